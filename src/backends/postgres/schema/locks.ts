/** The SQL functions that a client calls to acquire, extend and release locks. */
export const LOCKS: string = String.raw`
-- One attempt.
CREATE OR REPLACE FUNCTION dreamer_lock.acquire(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE q jsonb := a::jsonb; o text := q->>'owner'; k text := q->>'key';
  i text := dreamer_lock.id(k);
  t float8 := dreamer_lock.ms(); h jsonb; r record; x record;
BEGIN
  PERFORM dreamer_lock.check_transaction();
  SELECT l.gen, l.n, l.waiting, l.holders INTO r FROM dreamer_lock.locks l WHERE l.id = i
    ORDER BY l.gen DESC LIMIT 1;
  h := dreamer_lock.live(coalesce(r.holders, '{}'), t);
  IF h <> '{}' AND NOT jsonb_exists(h, o) AND (dreamer_lock.permits(o) = 0 OR dreamer_lock.is_exclusive(h)) THEN
    RETURN jsonb_build_object('granted', false, 'retryAfterMs', dreamer_lock.left_ms(h, o, t));
  END IF;
  -- The usual cases by one statement: nobody has the lock, or ever had.
  IF NOT (q->>'fencing')::boolean AND NOT dreamer_lock.is_withdrawn(i, q) THEN
    h := jsonb_build_object(o, jsonb_build_array(t, t + (q->>'ttlMs')::float8, NULL));
    IF r.gen IS NULL THEN
      PERFORM pg_advisory_xact_lock(hashtextextended(i, 7161206134023003));
      INSERT INTO dreamer_lock.locks (id, gen, key, holders, used)
        SELECT i, floor(t)::bigint, k, h, t
        WHERE NOT EXISTS (SELECT FROM dreamer_lock.locks l WHERE l.id = i)
          AND NOT dreamer_lock.is_withdrawn(i, q);
      IF FOUND THEN RETURN '{"granted": true}'; END IF;
    ELSIF r.waiting = 0 AND r.holders = '{}' THEN
      -- Unless the row has changed meanwhile, as by a withdrawal.
      UPDATE dreamer_lock.locks l
        SET holders = h, used = t, gen = l.gen + l.n / 31, n = (l.n + 1) % 32
        WHERE l.id = i AND l.gen = r.gen AND l.n = r.n;
      IF FOUND THEN RETURN '{"granted": true}'; END IF;
    END IF;
  END IF;
  x := dreamer_lock.request(q, true);
  IF NOT x.is_change THEN PERFORM dreamer_lock.hurry(); END IF;
  RETURN x.answer;
END $$;

-- Several keys, or none. Here and below, in the order of the keys, so that two calls can't
-- block each other.
CREATE OR REPLACE FUNCTION dreamer_lock.acquire_all(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE each record; q jsonb; o text; r dreamer_lock.locks; x record; t float8;
  answers jsonb[]; refusal jsonb; is_passed_on boolean;
BEGIN
  PERFORM dreamer_lock.check_transaction();
  -- A block of its own, or a refusal would undo what check_transaction() has set.
  BEGIN
    FOR each IN SELECT value, ordinality FROM jsonb_array_elements(a::jsonb) WITH ORDINALITY
      ORDER BY dreamer_lock.id(value->>'key') COLLATE "C" LOOP
      q := each.value;
      o := q->>'owner';
      r := dreamer_lock.open(q->>'key', true);
      t := dreamer_lock.ms();
      r.holders := dreamer_lock.present(r.id, r.holders, t);
      is_passed_on := false;
      IF r.holders = '{}' THEN
        x := dreamer_lock.grant_next(r, NULL, NULL);
        r := x.r;
        is_passed_on := x.granted > 0 AND NOT jsonb_exists(r.holders, o);
      END IF;
      IF dreamer_lock.is_withdrawn(r.id, q) OR NOT jsonb_exists(r.holders, o) AND r.holders <> '{}' THEN
        refusal := jsonb_build_object('granted', false, 'index', each.ordinality - 1,
          'retryAfterMs', dreamer_lock.left_ms(r.holders, o, t));
        -- Undoes what was granted in this block.
        RAISE EXCEPTION USING ERRCODE = 'LOCK1';
      END IF;
      IF jsonb_exists(r.holders, o) THEN
        -- It is sent again: the same token, and no shorter lease.
        r.holders := jsonb_set(r.holders, ARRAY[o, '1'],
          to_jsonb(greatest((r.holders->o->>1)::float8, t + (q->>'ttlMs')::float8)));
      ELSE
        r := dreamer_lock.hold(r, o, (q->>'ttlMs')::float8, (q->>'fencing')::boolean);
      END IF;
      PERFORM dreamer_lock.save(r);
      answers[each.ordinality] := dreamer_lock.answer(r, q);
    END LOOP;
    RETURN dreamer_lock.numbered(answers);
  EXCEPTION WHEN SQLSTATE 'LOCK1' THEN NULL;
  END;
  -- The grant to a waiter was undone, too. One that is stopped would be in the way for ever.
  IF is_passed_on THEN
    r := dreamer_lock.open(q->>'key', false);
    r.holders := dreamer_lock.present(r.id, r.holders, dreamer_lock.ms());
    x := dreamer_lock.grant_next(r, NULL, NULL);
    PERFORM dreamer_lock.save(x.r);
  ELSE
    PERFORM dreamer_lock.hurry();
  END IF;
  RETURN refusal;
END $$;

-- Many requests that wait. Those for one key are taken in the order of its queue.
CREATE OR REPLACE FUNCTION dreamer_lock.enqueue(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE each record; x record; is_change boolean := false;
  before jsonb; answer jsonb; answers jsonb[];
BEGIN
  PERFORM dreamer_lock.check_transaction();
  FOR each IN SELECT value AS q, ordinality AS nth,
      count(*) OVER (PARTITION BY (value->>'key') COLLATE "C") = 1 AS is_alone
    FROM jsonb_array_elements(a::jsonb) WITH ORDINALITY
    ORDER BY dreamer_lock.id(value->>'key') COLLATE "C", (value->>'ticket')::bigint, ordinality LOOP
    answer := CASE WHEN each.is_alone THEN dreamer_lock.repeat_alone(each.q)
      WHEN each.q->'key' = before->'key' THEN dreamer_lock.repeat_behind(each.q, before, answer) END;
    IF answer IS NULL THEN
      x := dreamer_lock.request(each.q, false);
      is_change := is_change OR x.is_change;
      answer := x.answer;
    END IF;
    answers[each.nth] := answer;
    before := each.q;
  END LOOP;
  IF NOT is_change THEN PERFORM dreamer_lock.hurry(); END IF;
  RETURN dreamer_lock.numbered(answers);
END $$;

-- Releases the lock to the next request. Before that, the request next is enqueued. A crash
-- may undo it if isHurried: then the process makes sure of it after the answer.
CREATE OR REPLACE FUNCTION dreamer_lock.release(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE q jsonb := a::jsonb; o text := q->>'owner'; next jsonb := q->'next';
  i text := dreamer_lock.id(q->>'key');
  r dreamer_lock.locks; x record; t float8 := dreamer_lock.ms();
BEGIN
  PERFORM dreamer_lock.check_transaction();
  IF next IS NULL AND NOT dreamer_lock.is_bound(i, o) THEN
    -- The usual case: nobody waits.
    UPDATE dreamer_lock.locks l
      SET holders = '{}', used = t, gen = l.gen + l.n / 31, n = (l.n + 1) % 32
      WHERE l.id = i AND l.gen =
          (SELECT m.gen FROM dreamer_lock.locks m WHERE m.id = i ORDER BY m.gen DESC LIMIT 1)
        AND l.waiting = 0 AND jsonb_exists(l.holders, o) AND l.holders - o = '{}'
        AND (l.holders->o->>1)::float8 > t;
    IF FOUND THEN
      PERFORM dreamer_lock.hurry();
      RETURN '{"verdict": "done", "isHurried": true}';
    END IF;
  END IF;
  r := dreamer_lock.open(q->>'key', false);
  t := dreamer_lock.ms();
  r.holders := dreamer_lock.present(r.id, r.holders, t);
  IF coalesce((r.holders->o->>1)::float8, 0) <= t THEN
    PERFORM dreamer_lock.hurry();
    RETURN jsonb_build_object('verdict', dreamer_lock.verdict(dreamer_lock.live(r.holders, t), o));
  END IF;
  r.holders := dreamer_lock.without(r.id, r.holders, o);
  IF next IS NOT NULL AND NOT dreamer_lock.is_withdrawn(r.id, next) THEN
    r := dreamer_lock.enter(r, next, NULL);
  END IF;
  x := dreamer_lock.grant_next(r, next->>'owner', q->>'inbox');
  IF x.granted = 0 THEN PERFORM dreamer_lock.hurry(), dreamer_lock.tell_of_bound(x.r); END IF;
  PERFORM dreamer_lock.save(x.r);
  RETURN jsonb_build_object('verdict', 'done', 'notes', x.notes, 'isHurried', x.granted = 0,
    'next', CASE WHEN next IS NOT NULL THEN dreamer_lock.answer(x.r, next) END);
END $$;

-- Takes a request back, also one that is yet to arrive, and releases what it was granted.
CREATE OR REPLACE FUNCTION dreamer_lock.withdraw(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE q jsonb := a::jsonb; o text := q->>'owner'; r dreamer_lock.locks; x record;
  was_held boolean;
BEGIN
  PERFORM dreamer_lock.check_transaction();
  r := dreamer_lock.open(q->>'key', true);
  was_held := jsonb_exists(r.holders, o);
  PERFORM dreamer_lock.remember_withdrawal(r.id, o, (q->>'seq')::float8);
  x := dreamer_lock.leave(r, o);
  r := x.r;
  r.holders := dreamer_lock.present(r.id, dreamer_lock.without(r.id, r.holders, o), dreamer_lock.ms());
  x := dreamer_lock.grant_next(r, NULL, NULL);
  IF x.granted = 0 THEN PERFORM dreamer_lock.tell_of_bound(x.r); END IF;
  -- Nobody would release it again after a crash.
  IF x.granted = 0 AND NOT was_held THEN PERFORM dreamer_lock.hurry(); END IF;
  PERFORM dreamer_lock.save(x.r);
  RETURN 'null';
END $$;

-- Makes each lock last its ttlMs from now; with atLeast it shortens none. Nor does it if
-- it arrives after a later extension. A row is written once, however many hold it.
CREATE OR REPLACE FUNCTION dreamer_lock.extend(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE q jsonb := a::jsonb; at_least boolean := (q->>'atLeast')::boolean; each record; r record;
  t float8; h jsonb; until float8; changes jsonb; answers jsonb[];
BEGIN
  PERFORM dreamer_lock.check_transaction();
  FOR each IN SELECT i, nth, c->>'owner' AS o, (c->>'ttlMs')::float8 AS ttl, (c->>'seq')::float8 AS seq,
      i IS DISTINCT FROM lead(i) OVER (ORDER BY i) AS is_last
    FROM jsonb_array_elements(q->'claims') WITH ORDINALITY claims (c, nth),
      LATERAL (SELECT dreamer_lock.id(c->>'key') COLLATE "C" AS i) ids ORDER BY i LOOP
    IF changes IS NULL THEN
      -- A copy, so that many holders are not unpacked again for each.
      SELECT l.gen, l.holders || '{}' AS holders INTO r FROM dreamer_lock.locks l WHERE l.id = each.i
        ORDER BY l.gen DESC LIMIT 1 FOR NO KEY UPDATE;
      t := dreamer_lock.ms();
      changes := '{}';
    END IF;
    h := coalesce(changes->each.o, r.holders->each.o);
    until := (h->>1)::float8;
    IF until > t THEN
      until := CASE WHEN at_least OR each.seq < (h->>3)::float8
        THEN greatest(until, t + each.ttl) ELSE t + each.ttl END;
      changes := changes || jsonb_build_object(each.o,
        jsonb_build_array(h->0, until, h->2, greatest((h->>3)::float8, each.seq)));
      answers[each.nth] := '"done"';
    ELSE
      answers[each.nth] := to_jsonb(dreamer_lock.verdict(dreamer_lock.live(r.holders, t), each.o));
    END IF;
    CONTINUE WHEN NOT each.is_last;
    UPDATE dreamer_lock.locks l
      SET holders = r.holders || changes, used = t, gen = l.gen + l.n / 31, n = (l.n + 1) % 32
      WHERE l.id = each.i AND l.gen = r.gen AND changes <> '{}';
    changes := NULL;
  END LOOP;
  RETURN dreamer_lock.numbered(answers);
END $$;

-- Adds ms, which may be negative, to what is left of the lease. It shortens nothing if it
-- arrives after a later extension.
CREATE OR REPLACE FUNCTION dreamer_lock.prolong(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE q jsonb := a::jsonb; o text := q->>'owner';
  r dreamer_lock.locks := dreamer_lock.open(q->>'key', false);
  t float8 := dreamer_lock.ms(); h jsonb := dreamer_lock.live(r.holders, t);
  v text := dreamer_lock.verdict(h, o);
  seq float8 := (q->>'seq')::float8; last_seq float8 := (h->o->>3)::float8;
  ms float8 := (q->>'ms')::float8;
  left_ms float8 := greatest(0, coalesce((h->o->>1)::float8 - t, 0) +
    CASE WHEN seq < last_seq THEN greatest(0, ms) ELSE ms END);
BEGIN
  PERFORM dreamer_lock.check_transaction();
  IF v = 'done' AND left_ms > 0 THEN
    r.holders := r.holders || jsonb_build_object(o,
      jsonb_build_array(h->o->0, t + left_ms, h->o->2, greatest(seq, last_seq)));
    PERFORM dreamer_lock.save(r);
  END IF;
  RETURN jsonb_build_object('verdict', v, 'leftMs', left_ms);
END $$;

CREATE OR REPLACE FUNCTION dreamer_lock.rename(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE q jsonb := a::jsonb; o text := q->>'owner';
  r dreamer_lock.locks := dreamer_lock.open(q->>'key', false);
  h jsonb := dreamer_lock.live(r.holders, dreamer_lock.ms()); v text := dreamer_lock.verdict(h, o);
BEGIN
  PERFORM dreamer_lock.check_transaction();
  -- Sent twice, it may have been done.
  IF jsonb_exists(h, q->>'to') THEN RETURN '"done"'; END IF;
  IF dreamer_lock.is_withdrawn(r.id, q || jsonb_build_object('owner', q->'to')) THEN
    RETURN '"absent"';
  END IF;
  IF v = 'done' THEN
    -- The former owner may have a request under way.
    PERFORM dreamer_lock.remember_withdrawal(r.id, o, 'Infinity') WHERE (q->>'isDrawn')::boolean;
    -- Without the seq of its last extension, which is by the clock of another process.
    r.holders := dreamer_lock.without(r.id, r.holders, o) || jsonb_build_object(q->>'to', (h->o) - 3);
    PERFORM dreamer_lock.save(r);
  END IF;
  RETURN to_jsonb(v);
END $$;

-- Makes the last fencing token at least as great, for a quorum.
CREATE OR REPLACE FUNCTION dreamer_lock.raise_fence(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE q jsonb := a::jsonb; r dreamer_lock.locks := dreamer_lock.open(q->>'key', false);
  t float8 := dreamer_lock.ms();
  v text := dreamer_lock.verdict(dreamer_lock.live(r.holders, t), q->>'owner');
BEGIN
  PERFORM dreamer_lock.check_transaction();
  IF v = 'done' THEN
    r.token := greatest(r.token, (q->>'token')::bigint);
    r.token_until := t + 86400000;
    PERFORM dreamer_lock.save(r);
  END IF;
  RETURN to_jsonb(v);
END $$;

-- Releases the lock of these owners, or of all, and tells those that wait for notifications.
CREATE OR REPLACE FUNCTION dreamer_lock.force_release(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE q jsonb := a::jsonb; r dreamer_lock.locks := dreamer_lock.open(q->>'key', false);
  h jsonb := dreamer_lock.live(r.holders, dreamer_lock.ms()); o text; x record;
BEGIN
  PERFORM dreamer_lock.check_transaction();
  FOR o IN SELECT jsonb_object_keys(r.holders) LOOP
    CONTINUE WHEN NOT jsonb_exists(q->'owners', o);
    PERFORM pg_notify('lock:inbox:' || dreamer_lock.inbox(o), 'end ' || o)
      WHERE dreamer_lock.inbox(o) IS NOT NULL AND octet_length(o) < 7900;
    r.holders := dreamer_lock.without(r.id, r.holders, o);
  END LOOP;
  x := dreamer_lock.grant_next(r, NULL, NULL);
  PERFORM dreamer_lock.save(x.r), dreamer_lock.tell_of_bound(x.r);
  RETURN to_jsonb(h <> '{}');
END $$;

-- In a transaction of the user: fails if the lock is lost, and nobody else gets the lock
-- before that transaction ends.
CREATE OR REPLACE FUNCTION dreamer_lock.guard(k text, o text) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE h jsonb; i text := dreamer_lock.id(k);
BEGIN
  -- True for a statement on its own, unless the client prepared it. The clock of
  -- PGlite is too coarse to tell.
  IF now() = statement_timestamp() AND version() !~* 'wasm|emscripten' THEN
    RAISE EXCEPTION 'guard() needs a transaction: begin one, and pass it'
      USING ERRCODE = 'no_active_sql_transaction';
  END IF;
  -- Its rows may be behind, and the primary does not see its advisory locks.
  IF pg_is_in_recovery() THEN
    RAISE EXCEPTION 'guard() needs the primary, and this server is a replica'
      USING ERRCODE = 'read_only_sql_transaction';
  END IF;
  -- Before the row is read: see is_bound().
  PERFORM pg_advisory_xact_lock_shared(dreamer_lock.binding(i, o));
  -- The end of the subtransaction unlocks row and table. Or nobody could renew this lock,
  -- and all others would wait behind a VACUUM FULL.
  BEGIN
    IF current_setting('transaction_isolation') = 'read committed' THEN
      SELECT l.holders INTO h FROM dreamer_lock.locks l WHERE l.id = i ORDER BY l.gen DESC LIMIT 1;
    ELSE
      -- Fails with 40001 if the row has changed since the snapshot of this transaction.
      SELECT l.holders INTO h FROM dreamer_lock.locks l WHERE l.id = i
        ORDER BY l.gen DESC LIMIT 1 FOR SHARE;
    END IF;
    RAISE EXCEPTION USING ERRCODE = 'LOCK2';
  EXCEPTION WHEN SQLSTATE 'LOCK2' THEN NULL;
  END;
  IF (h->o->>1)::float8 > dreamer_lock.ms() THEN RETURN true; END IF;
  RAISE EXCEPTION 'The lock "%" is lost: it is not held in the database "%"', k, current_database()
    USING ERRCODE = 'LOCK4';
END $$;
`;
