/** The SQL functions that a client calls to acquire, extend and release locks. */
export const LOCKS: string = String.raw`
-- Makes one attempt, without joining the queue.
CREATE OR REPLACE FUNCTION dreamer_lock.acquire(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE request pg_catalog.jsonb := a::jsonb; requester pg_catalog.text := request->>'owner';
  lock_key pg_catalog.text := request->>'key'; lock_id pg_catalog.text := dreamer_lock.id(lock_key);
  lock_row pg_catalog.record; now_ms pg_catalog.float8 := dreamer_lock.ms();
  live_holders pg_catalog.jsonb; new_holders pg_catalog.jsonb; outcome pg_catalog.record;
BEGIN
  PERFORM dreamer_lock.check_transaction();
  SELECT l.gen, l.n, l.waiting, l.holders INTO lock_row FROM dreamer_lock.locks l
    WHERE l.id = lock_id ORDER BY l.gen DESC LIMIT 1;
  live_holders := dreamer_lock.live(coalesce(lock_row.holders, '{}'), now_ms);
  IF live_holders <> '{}' AND NOT jsonb_exists(live_holders, requester)
    AND (dreamer_lock.permits(requester) = 0 OR dreamer_lock.is_exclusive(live_holders)) THEN
    RETURN jsonb_build_object('granted', false,
      'retryAfterMs', dreamer_lock.left_ms(live_holders, requester, now_ms));
  END IF;
  -- The usual cases need only one write: the key has no row yet, or no holders and no waiters.
  IF NOT (request->>'fencing')::boolean AND NOT dreamer_lock.is_withdrawn(lock_id, request) THEN
    new_holders := jsonb_build_object(requester,
      jsonb_build_array(now_ms, now_ms + (request->>'ttlMs')::float8, NULL));
    IF lock_row.gen IS NULL THEN
      PERFORM pg_advisory_xact_lock(hashtextextended(lock_id, 7161206134023003));
      INSERT INTO dreamer_lock.locks (id, gen, key, holders, used)
        SELECT lock_id, floor(now_ms)::bigint, lock_key, new_holders, now_ms
        WHERE NOT EXISTS (SELECT FROM dreamer_lock.locks l WHERE l.id = lock_id)
          AND NOT dreamer_lock.is_withdrawn(lock_id, request);
      IF FOUND THEN RETURN '{"granted": true}'; END IF;
    ELSIF lock_row.waiting = 0 AND lock_row.holders = '{}' THEN
      -- This matches nothing if the row has changed since, for example through a withdrawal.
      UPDATE dreamer_lock.locks l
        SET holders = new_holders, used = now_ms, gen = l.gen + l.n / 31, n = (l.n + 1) % 32
        WHERE l.id = lock_id AND l.gen = lock_row.gen AND l.n = lock_row.n;
      IF FOUND THEN RETURN '{"granted": true}'; END IF;
    END IF;
  END IF;
  outcome := dreamer_lock.request(request, true);
  IF NOT outcome.is_change THEN PERFORM dreamer_lock.hurry(); END IF;
  RETURN outcome.answer;
END $$;

-- Acquires all keys or none. Like every function that locks several rows, it goes through the keys
-- in order, so that two calls can't deadlock.
CREATE OR REPLACE FUNCTION dreamer_lock.acquire_all(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE item pg_catalog.record; request pg_catalog.jsonb; requester pg_catalog.text;
  lock_row dreamer_lock.locks; outcome pg_catalog.record; now_ms pg_catalog.float8;
  replies pg_catalog.jsonb[]; refusal pg_catalog.jsonb; is_passed_on boolean;
BEGIN
  PERFORM dreamer_lock.check_transaction();
  -- Without this inner block, a refusal would also undo the setting from check_transaction().
  BEGIN
    FOR item IN SELECT value, ordinality FROM jsonb_array_elements(a::jsonb) WITH ORDINALITY
      ORDER BY dreamer_lock.id(value->>'key') COLLATE "C" LOOP
      request := item.value;
      requester := request->>'owner';
      lock_row := dreamer_lock.open(request->>'key', true);
      now_ms := dreamer_lock.ms();
      lock_row.holders := dreamer_lock.present(lock_row.id, lock_row.holders, now_ms);
      is_passed_on := false;
      IF lock_row.holders = '{}' THEN
        outcome := dreamer_lock.grant_next(lock_row, NULL, NULL);
        lock_row := outcome.r;
        is_passed_on := outcome.granted > 0 AND NOT jsonb_exists(lock_row.holders, requester);
      END IF;
      IF dreamer_lock.is_withdrawn(lock_row.id, request)
        OR NOT jsonb_exists(lock_row.holders, requester) AND lock_row.holders <> '{}' THEN
        refusal := jsonb_build_object('granted', false, 'index', item.ordinality - 1,
          'retryAfterMs', dreamer_lock.left_ms(lock_row.holders, requester, now_ms));
        -- This undoes all grants in this block.
        RAISE EXCEPTION USING ERRCODE = 'LOCK1';
      END IF;
      IF jsonb_exists(lock_row.holders, requester) THEN
        -- A repeated request keeps its token, and never shortens the lease.
        lock_row.holders := jsonb_set(lock_row.holders, ARRAY[requester, '1'],
          to_jsonb(greatest((lock_row.holders->requester->>1)::float8,
            now_ms + (request->>'ttlMs')::float8)));
      ELSE
        lock_row := dreamer_lock.hold(lock_row, requester,
          (request->>'ttlMs')::float8, (request->>'fencing')::boolean);
      END IF;
      PERFORM dreamer_lock.save(lock_row);
      replies[item.ordinality] := dreamer_lock.answer(lock_row, request);
    END LOOP;
    RETURN dreamer_lock.numbered(replies);
  EXCEPTION WHEN SQLSTATE 'LOCK1' THEN NULL;
  END;
  -- A grant to a waiter was undone too. Repeat it, or a stopped waiter would block us forever.
  IF is_passed_on THEN
    lock_row := dreamer_lock.open(request->>'key', false);
    lock_row.holders := dreamer_lock.present(lock_row.id, lock_row.holders, dreamer_lock.ms());
    outcome := dreamer_lock.grant_next(lock_row, NULL, NULL);
    PERFORM dreamer_lock.save(outcome.r);
  ELSE
    PERFORM dreamer_lock.hurry();
  END IF;
  RETURN refusal;
END $$;

-- Grants or enqueues each request. The requests for one key are handled in the order of its queue.
CREATE OR REPLACE FUNCTION dreamer_lock.enqueue(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE item pg_catalog.record; outcome pg_catalog.record; is_change boolean := false;
  previous pg_catalog.jsonb; reply pg_catalog.jsonb; replies pg_catalog.jsonb[];
BEGIN
  PERFORM dreamer_lock.check_transaction();
  FOR item IN SELECT value AS request, ordinality AS nth,
      count(*) OVER (PARTITION BY (value->>'key') COLLATE "C") = 1 AS is_alone
    FROM jsonb_array_elements(a::jsonb) WITH ORDINALITY
    ORDER BY dreamer_lock.id(value->>'key') COLLATE "C", (value->>'ticket')::bigint, ordinality LOOP
    reply := CASE WHEN item.is_alone THEN dreamer_lock.repeat_alone(item.request)
      WHEN item.request->'key' = previous->'key'
        THEN dreamer_lock.repeat_behind(item.request, previous, reply) END;
    IF reply IS NULL THEN
      outcome := dreamer_lock.request(item.request, false);
      is_change := is_change OR outcome.is_change;
      reply := outcome.answer;
    END IF;
    replies[item.nth] := reply;
    previous := item.request;
  END LOOP;
  IF NOT is_change THEN PERFORM dreamer_lock.hurry(); END IF;
  RETURN dreamer_lock.numbered(replies);
END $$;

-- Enqueues the request in "next", if there is one, and passes the lock to the first waiter.
-- "isHurried" in the reply means that a crash may undo the release, so the client flushes it later.
CREATE OR REPLACE FUNCTION dreamer_lock.release(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE request pg_catalog.jsonb := a::jsonb; holder pg_catalog.text := request->>'owner';
  next_request pg_catalog.jsonb := request->'next';
  lock_id pg_catalog.text := dreamer_lock.id(request->>'key'); lock_row dreamer_lock.locks;
  outcome pg_catalog.record; now_ms pg_catalog.float8 := dreamer_lock.ms();
BEGIN
  PERFORM dreamer_lock.check_transaction();
  IF next_request IS NULL AND NOT dreamer_lock.is_bound(lock_id, holder) THEN
    -- In the usual case, nobody is waiting.
    UPDATE dreamer_lock.locks l
      SET holders = '{}', used = now_ms, gen = l.gen + l.n / 31, n = (l.n + 1) % 32
      WHERE l.id = lock_id AND l.gen =
          (SELECT m.gen FROM dreamer_lock.locks m WHERE m.id = lock_id ORDER BY m.gen DESC LIMIT 1)
        AND l.waiting = 0 AND jsonb_exists(l.holders, holder) AND l.holders - holder = '{}'
        AND (l.holders->holder->>1)::float8 > now_ms;
    IF FOUND THEN
      PERFORM dreamer_lock.hurry();
      RETURN '{"verdict": "done", "isHurried": true}';
    END IF;
  END IF;
  lock_row := dreamer_lock.open(request->>'key', false);
  now_ms := dreamer_lock.ms();
  lock_row.holders := dreamer_lock.present(lock_row.id, lock_row.holders, now_ms);
  IF coalesce((lock_row.holders->holder->>1)::float8, 0) <= now_ms THEN
    PERFORM dreamer_lock.hurry();
    RETURN jsonb_build_object('verdict',
      dreamer_lock.verdict(dreamer_lock.live(lock_row.holders, now_ms), holder));
  END IF;
  lock_row.holders := dreamer_lock.without(lock_row.id, lock_row.holders, holder);
  IF next_request IS NOT NULL AND NOT dreamer_lock.is_withdrawn(lock_row.id, next_request) THEN
    lock_row := dreamer_lock.enter(lock_row, next_request, NULL);
  END IF;
  outcome := dreamer_lock.grant_next(lock_row, next_request->>'owner', request->>'inbox');
  IF outcome.granted = 0 THEN PERFORM dreamer_lock.hurry(), dreamer_lock.tell_of_bound(outcome.r); END IF;
  PERFORM dreamer_lock.save(outcome.r);
  RETURN jsonb_build_object('verdict', 'done', 'notes', outcome.notes, 'isHurried', outcome.granted = 0,
    'next', CASE WHEN next_request IS NOT NULL THEN dreamer_lock.answer(outcome.r, next_request) END);
END $$;

-- Withdraws a request, even if it hasn't arrived yet, and releases the lock if it was granted.
CREATE OR REPLACE FUNCTION dreamer_lock.withdraw(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE request pg_catalog.jsonb := a::jsonb; requester pg_catalog.text := request->>'owner';
  lock_row dreamer_lock.locks; outcome pg_catalog.record; was_held boolean;
BEGIN
  PERFORM dreamer_lock.check_transaction();
  lock_row := dreamer_lock.open(request->>'key', true);
  was_held := jsonb_exists(lock_row.holders, requester);
  PERFORM dreamer_lock.remember_withdrawal(lock_row.id, requester, (request->>'seq')::float8);
  outcome := dreamer_lock.leave(lock_row, requester);
  lock_row := outcome.r;
  lock_row.holders := dreamer_lock.present(lock_row.id,
    dreamer_lock.without(lock_row.id, lock_row.holders, requester), dreamer_lock.ms());
  outcome := dreamer_lock.grant_next(lock_row, NULL, NULL);
  IF outcome.granted = 0 THEN PERFORM dreamer_lock.tell_of_bound(outcome.r); END IF;
  -- If this released a lock, wait for the disk, because nobody would repeat it after a crash.
  IF outcome.granted = 0 AND NOT was_held THEN PERFORM dreamer_lock.hurry(); END IF;
  PERFORM dreamer_lock.save(outcome.r);
  RETURN 'null';
END $$;

-- Makes each lock expire ttlMs from now, and writes each row only once. It never shortens a lease
-- if "atLeast" is set, or if the request arrives after a later extension.
CREATE OR REPLACE FUNCTION dreamer_lock.extend(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE request pg_catalog.jsonb := a::jsonb; at_least boolean := (request->>'atLeast')::boolean;
  claim pg_catalog.record; lock_row pg_catalog.record; now_ms pg_catalog.float8; lease pg_catalog.jsonb;
  until_ms pg_catalog.float8; changes pg_catalog.jsonb; replies pg_catalog.jsonb[];
BEGIN
  PERFORM dreamer_lock.check_transaction();
  FOR claim IN SELECT id, nth, element->>'owner' AS owner, (element->>'ttlMs')::float8 AS ttl,
      (element->>'seq')::float8 AS seq, to_jsonb((element->>'process')::numeric) AS process,
      id IS DISTINCT FROM lead(id) OVER (ORDER BY id) AS is_last
    FROM jsonb_array_elements(request->'claims') WITH ORDINALITY claims (element, nth),
      LATERAL (SELECT dreamer_lock.id(element->>'key') COLLATE "C" AS id) ids ORDER BY id LOOP
    IF changes IS NULL THEN
      -- Copy the holders, so that a large value isn't unpacked again for each claim.
      SELECT l.gen, l.holders || '{}' AS holders INTO lock_row FROM dreamer_lock.locks l
        WHERE l.id = claim.id ORDER BY l.gen DESC LIMIT 1 FOR NO KEY UPDATE;
      now_ms := dreamer_lock.ms();
      changes := '{}';
    END IF;
    lease := coalesce(changes->claim.owner, lock_row.holders->claim.owner);
    until_ms := (lease->>1)::float8;
    IF until_ms > now_ms THEN
      until_ms := CASE WHEN at_least OR claim.seq < (lease->>3)::float8
        THEN greatest(until_ms, now_ms + claim.ttl) ELSE now_ms + claim.ttl END;
      changes := changes || jsonb_build_object(claim.owner, jsonb_build_array(lease->0, until_ms,
        lease->2, greatest((lease->>3)::float8, claim.seq), coalesce(claim.process, lease->4)));
      replies[claim.nth] := '"done"';
    ELSE
      replies[claim.nth] :=
        to_jsonb(dreamer_lock.verdict(dreamer_lock.live(lock_row.holders, now_ms), claim.owner));
    END IF;
    CONTINUE WHEN NOT claim.is_last;
    UPDATE dreamer_lock.locks l
      SET holders = lock_row.holders || changes, used = now_ms, gen = l.gen + l.n / 31, n = (l.n + 1) % 32
      WHERE l.id = claim.id AND l.gen = lock_row.gen AND changes <> '{}';
    changes := NULL;
  END LOOP;
  RETURN dreamer_lock.numbered(replies);
END $$;

-- Adds ms, which may be negative, to what is left of the lease. It shortens nothing if it
-- arrives after a later extension.
CREATE OR REPLACE FUNCTION dreamer_lock.prolong(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE request pg_catalog.jsonb := a::jsonb; holder pg_catalog.text := request->>'owner';
  lock_row dreamer_lock.locks := dreamer_lock.open(request->>'key', false);
  now_ms pg_catalog.float8 := dreamer_lock.ms();
  live_holders pg_catalog.jsonb := dreamer_lock.live(lock_row.holders, now_ms);
  verdict pg_catalog.text := dreamer_lock.verdict(live_holders, holder);
  seq pg_catalog.float8 := (request->>'seq')::float8;
  last_seq pg_catalog.float8 := (live_holders->holder->>3)::float8;
  ms pg_catalog.float8 := (request->>'ms')::float8;
  left_ms pg_catalog.float8 := greatest(0, coalesce((live_holders->holder->>1)::float8 - now_ms, 0) +
    CASE WHEN seq < last_seq THEN greatest(0, ms) ELSE ms END);
BEGIN
  PERFORM dreamer_lock.check_transaction();
  IF verdict = 'done' AND left_ms > 0 THEN
    lock_row.holders := lock_row.holders || jsonb_build_object(holder,
      jsonb_build_array(live_holders->holder->0, now_ms + left_ms,
        live_holders->holder->2, greatest(seq, last_seq)));
    PERFORM dreamer_lock.save(lock_row);
  END IF;
  RETURN jsonb_build_object('verdict', verdict, 'leftMs', left_ms);
END $$;

CREATE OR REPLACE FUNCTION dreamer_lock.rename(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE request pg_catalog.jsonb := a::jsonb; holder pg_catalog.text := request->>'owner';
  lock_row dreamer_lock.locks := dreamer_lock.open(request->>'key', false);
  live_holders pg_catalog.jsonb := dreamer_lock.live(lock_row.holders, dreamer_lock.ms());
  verdict pg_catalog.text := dreamer_lock.verdict(live_holders, holder);
BEGIN
  PERFORM dreamer_lock.check_transaction();
  -- If the request was sent twice, the first copy may have renamed the lock already.
  IF jsonb_exists(live_holders, request->>'to') THEN RETURN '"done"'; END IF;
  IF dreamer_lock.is_withdrawn(lock_row.id, request || jsonb_build_object('owner', request->'to')) THEN
    RETURN '"absent"';
  END IF;
  IF verdict = 'done' THEN
    -- A delayed request of the former owner may still arrive, and must be refused.
    PERFORM dreamer_lock.remember_withdrawal(lock_row.id, holder, 'Infinity')
      WHERE (request->>'isDrawn')::boolean;
    -- Drop the seq of the last extension, because it comes from the clock of another process.
    -- The number that names that process moves into its place, where it means the same as no seq.
    lock_row.holders := dreamer_lock.without(lock_row.id, lock_row.holders, holder)
      || jsonb_build_object(request->>'to', (live_holders->holder) - 3);
    PERFORM dreamer_lock.save(lock_row);
  END IF;
  RETURN to_jsonb(verdict);
END $$;

-- Raises the key's last fencing token to at least the given one. A quorum needs this.
CREATE OR REPLACE FUNCTION dreamer_lock.raise_fence(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE request pg_catalog.jsonb := a::jsonb;
  lock_row dreamer_lock.locks := dreamer_lock.open(request->>'key', false);
  now_ms pg_catalog.float8 := dreamer_lock.ms();
  verdict pg_catalog.text :=
    dreamer_lock.verdict(dreamer_lock.live(lock_row.holders, now_ms), request->>'owner');
BEGIN
  PERFORM dreamer_lock.check_transaction();
  IF verdict = 'done' THEN
    lock_row.token := greatest(lock_row.token, (request->>'token')::bigint);
    lock_row.token_until := now_ms + 86400000;
    PERFORM dreamer_lock.save(lock_row);
  END IF;
  RETURN to_jsonb(verdict);
END $$;

-- Releases the lock of the given owners, and notifies those that have an inbox.
CREATE OR REPLACE FUNCTION dreamer_lock.force_release(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE request pg_catalog.jsonb := a::jsonb;
  lock_row dreamer_lock.locks := dreamer_lock.open(request->>'key', false);
  live_holders pg_catalog.jsonb := dreamer_lock.live(lock_row.holders, dreamer_lock.ms());
  holder pg_catalog.text; outcome pg_catalog.record;
BEGIN
  PERFORM dreamer_lock.check_transaction();
  FOR holder IN SELECT jsonb_object_keys(lock_row.holders) LOOP
    CONTINUE WHEN NOT jsonb_exists(request->'owners', holder);
    PERFORM pg_notify('lock:inbox:' || dreamer_lock.inbox(holder), 'end ' || holder)
      WHERE dreamer_lock.inbox(holder) IS NOT NULL AND octet_length(holder) < 7900;
    lock_row.holders := dreamer_lock.without(lock_row.id, lock_row.holders, holder);
  END LOOP;
  outcome := dreamer_lock.grant_next(lock_row, NULL, NULL);
  PERFORM dreamer_lock.save(outcome.r), dreamer_lock.tell_of_bound(outcome.r);
  RETURN to_jsonb(live_holders <> '{}');
END $$;

-- Runs in the application's transaction, and fails if the lock is lost. If it succeeds, nobody else
-- can acquire the lock until that transaction ends.
CREATE OR REPLACE FUNCTION dreamer_lock.guard(k text, o text) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE lock_key ALIAS FOR k; holder ALIAS FOR o;
  all_holders pg_catalog.jsonb; lock_id pg_catalog.text := dreamer_lock.id(lock_key);
BEGIN
  -- The two times are equal outside a transaction, unless the client prepared the statement.
  -- PGlite is exempt, because its clock is too coarse for this test.
  IF now() = statement_timestamp() AND version() !~* 'wasm|emscripten' THEN
    RAISE EXCEPTION 'guard() needs a transaction: begin one, and pass it'
      USING ERRCODE = 'no_active_sql_transaction';
  END IF;
  -- A replica's rows may be out of date, and the primary doesn't see its advisory locks.
  IF pg_is_in_recovery() THEN
    RAISE EXCEPTION 'guard() needs the primary, and this server is a replica'
      USING ERRCODE = 'read_only_sql_transaction';
  END IF;
  -- Bind the transaction before reading the row, so the holder can't be removed after the check.
  PERFORM pg_advisory_xact_lock_shared(dreamer_lock.binding(lock_id, holder));
  -- Rolling back this block unlocks the row and the table. Otherwise nobody could renew this lock,
  -- and a VACUUM FULL that waits for the table would block all other locks.
  BEGIN
    IF current_setting('transaction_isolation') = 'read committed' THEN
      SELECT l.holders INTO all_holders FROM dreamer_lock.locks l WHERE l.id = lock_id
        ORDER BY l.gen DESC LIMIT 1;
    ELSE
      -- This fails with 40001 if the row has changed since the snapshot of this transaction.
      SELECT l.holders INTO all_holders FROM dreamer_lock.locks l WHERE l.id = lock_id
        ORDER BY l.gen DESC LIMIT 1 FOR SHARE;
    END IF;
    RAISE EXCEPTION USING ERRCODE = 'LOCK2';
  EXCEPTION WHEN SQLSTATE 'LOCK2' THEN NULL;
  END;
  IF (all_holders->holder->>1)::float8 > dreamer_lock.ms() THEN RETURN true; END IF;
  RAISE EXCEPTION 'The lock "%" is lost: it is not held in the database "%"', lock_key, current_database()
    USING ERRCODE = 'LOCK4';
END $$;
`;
