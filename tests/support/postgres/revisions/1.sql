-- Locks for @dreamer/utils. Safe to run again, and by several processes at once.
SELECT pg_advisory_xact_lock(7161206134023001);
DO $$ BEGIN
  IF to_regprocedure('dreamer_lock.version()') IS NOT NULL THEN
    IF dreamer_lock.version() > 1 THEN
      RAISE EXCEPTION 'The schema "dreamer_lock" is of a newer version';
    END IF;
  END IF;
END $$;

CREATE SCHEMA IF NOT EXISTS dreamer_lock;

-- Times are in ms since 1970, by the clock of the server. The collation is named, as an
-- index of another one would not be used, and be corrupt after an upgrade of the system.

-- One row for each key that was used in the last minute, or has something to remember.
-- There is no unique index: open() lets one transaction at a time insert a key.
CREATE TABLE IF NOT EXISTS dreamer_lock.locks (
  id           text   NOT NULL COLLATE "C",  -- the key; of a long one its start and hash
  gen          bigint NOT NULL,              -- greater after every 32 versions of the row
  n            int    NOT NULL DEFAULT 0,    -- the number of the version in this gen
  key          text   NOT NULL,
  holders      jsonb  NOT NULL DEFAULT '{}', -- owner: [since, until, fencing token, seq]
  waiting      int    NOT NULL DEFAULT 0,    -- the requests in the queue
  head         bigint NOT NULL DEFAULT 0,    -- no request has a smaller ticket
  ticket       bigint NOT NULL DEFAULT 0,    -- the last one
  token        bigint NOT NULL DEFAULT 0,    -- the last fencing token
  token_until  float8 NOT NULL DEFAULT 0,
  result       text,                         -- of once()
  result_until float8 NOT NULL DEFAULT 0,
  value        text,                         -- of fencedSet()
  value_token  bigint NOT NULL DEFAULT 0,
  value_until  float8 NOT NULL DEFAULT 0,
  used         float8 NOT NULL DEFAULT 0     -- when it was last written
) WITH (fillfactor = 50, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 1000);
-- Read from its end, where the newest version is. While a long transaction is open, older
-- versions can't be removed, but nobody meets more than 32 of them.
DO $$ BEGIN
  IF to_regclass('dreamer_lock.locks_by_id') IS NULL THEN
    CREATE INDEX locks_by_id ON dreamer_lock.locks (id, gen);
  END IF;
END $$;

-- The wait queues. The smallest ticket is the next.
CREATE TABLE IF NOT EXISTS dreamer_lock.queue (
  id     text    NOT NULL COLLATE "C",
  owner  text    NOT NULL COLLATE "C",
  ticket bigint  NOT NULL,
  lease  float8  NOT NULL,
  fenced boolean NOT NULL,
  since  float8  NOT NULL,
  asked  float8  NOT NULL,                   -- when the request was last repeated
  PRIMARY KEY (owner, id)
) WITH (fillfactor = 70, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 1000);
DO $$ BEGIN
  IF to_regclass('dreamer_lock.queue_by_ticket') IS NULL THEN
    CREATE INDEX queue_by_ticket ON dreamer_lock.queue (id, ticket);
  END IF;
END $$;

-- Requests that were withdrawn. Each statement may take another connection of a pool, so
-- a request can arrive after its withdrawal.
CREATE TABLE IF NOT EXISTS dreamer_lock.withdrawn (
  owner text   NOT NULL COLLATE "C",
  id    text   NOT NULL COLLATE "C",
  seq   float8 NOT NULL,                     -- a request with a greater one is a new one
  at    float8 NOT NULL,
  PRIMARY KEY (owner, id)
);

CREATE TABLE IF NOT EXISTS dreamer_lock.swept (at float8 NOT NULL);
INSERT INTO dreamer_lock.swept SELECT 0 WHERE NOT EXISTS (SELECT FROM dreamer_lock.swept);

-- Tables without a primary key need this to be written to, once somebody publishes all
-- tables of the database. Only if it is missing, as it waits for all who use locks.
DO $$ DECLARE t regclass; BEGIN
  FOR t IN SELECT oid FROM pg_class WHERE relreplident <> 'f'
    AND oid IN ('dreamer_lock.locks'::regclass, 'dreamer_lock.swept'::regclass) LOOP
    EXECUTE format('ALTER TABLE %s REPLICA IDENTITY FULL', t);
  END LOOP;
END $$;

CREATE OR REPLACE FUNCTION dreamer_lock.ms() RETURNS float8 LANGUAGE sql VOLATILE AS $$
  SELECT extract(epoch FROM clock_timestamp())::float8 * 1000
$$;

CREATE OR REPLACE FUNCTION dreamer_lock.id(key text) RETURNS text LANGUAGE sql STABLE AS $$
  SELECT CASE WHEN octet_length(key) <= 500 THEN key
    ELSE left(key, 100) || '#' || encode(sha256(convert_to(key, 'UTF8')), 'hex') END
$$;

-- How many may hold the lock together with this owner: 0 for an exclusive one.
CREATE OR REPLACE FUNCTION dreamer_lock.permits(o text) RETURNS float8 LANGUAGE sql IMMUTABLE AS $$
  SELECT CASE WHEN strpos(o, '&') = 0 THEN 0 ELSE coalesce(nullif(coalesce(
    substring(o FROM '^[0-9a-f]{32}@[0-9a-f]*[*]{0,1}#{0,1}&([0-9]*)'), '0'), '')::float8, 'Infinity') END
$$;

-- The name by which the process of this owner is notified. With a star at its end, nobody
-- can see whether that process listens.
CREATE OR REPLACE FUNCTION dreamer_lock.inbox(o text) RETURNS text LANGUAGE sql IMMUTABLE AS $$
  SELECT substring(o FROM '^[0-9a-f]{32}@([0-9a-f]+[*]{0,1})')
$$;

CREATE OR REPLACE FUNCTION dreamer_lock.live(h jsonb, t float8) RETURNS jsonb
LANGUAGE sql IMMUTABLE AS $$
  SELECT coalesce(jsonb_object_agg(key, value), '{}') FROM jsonb_each(h)
    WHERE (value->>1)::float8 > t
$$;

-- The advisory lock by which guard() binds a transaction. One for each key, as an owner may
-- have several, and two transactions that ask at once must not take each other for a bound one.
CREATE OR REPLACE FUNCTION dreamer_lock.binding(i text, o text) RETURNS bigint
LANGUAGE sql IMMUTABLE AS $$
  SELECT hashtextextended(i, hashtextextended(o, 7161206134023001))
$$;

-- Whether guard() has bound a transaction to this owner that is still open. If not, none
-- can be bound before this transaction ends.
CREATE OR REPLACE FUNCTION dreamer_lock.is_bound(i text, o text) RETURNS boolean
LANGUAGE sql VOLATILE AS $$
  SELECT NOT pg_try_advisory_xact_lock(dreamer_lock.binding(i, o))
$$;

-- The holders whose lease is not over, or who have bound a transaction.
CREATE OR REPLACE FUNCTION dreamer_lock.present(i text, h jsonb, t float8) RETURNS jsonb
LANGUAGE sql VOLATILE AS $$
  SELECT coalesce(jsonb_object_agg(key, value), '{}') FROM jsonb_each(h)
    WHERE CASE WHEN (value->>1)::float8 > t THEN true ELSE dreamer_lock.is_bound(i, key) END
$$;

-- Removes a holder. One that has bound a transaction stays, with a lease that is over.
CREATE OR REPLACE FUNCTION dreamer_lock.without(i text, h jsonb, o text) RETURNS jsonb
LANGUAGE sql VOLATILE AS $$
  SELECT CASE WHEN NOT jsonb_exists(h, o) THEN h
    WHEN dreamer_lock.is_bound(i, o) THEN jsonb_set(h, ARRAY[o, '1'], '0')
    ELSE h - o END
$$;

-- One of them tells, as an exclusive holder is alone.
CREATE OR REPLACE FUNCTION dreamer_lock.is_exclusive(h jsonb) RETURNS boolean
LANGUAGE sql IMMUTABLE AS $$
  SELECT coalesce(bool_or(dreamer_lock.permits(o) = 0), false) FROM (SELECT jsonb_object_keys(h) LIMIT 1) one (o)
$$;

CREATE OR REPLACE FUNCTION dreamer_lock.verdict(h jsonb, o text) RETURNS text
LANGUAGE sql IMMUTABLE AS $$
  SELECT CASE WHEN jsonb_exists(h, o) THEN 'done'
    WHEN h IS NULL OR h = '{}' THEN 'absent'
    WHEN dreamer_lock.permits(o) > 0 AND NOT dreamer_lock.is_exclusive(h) THEN 'absent'
    ELSE 'taken' END
$$;

-- When the lock may be free: for an exclusive owner after the last lease, else after the
-- first. When a bound transaction ends is unknown, so that is to be asked for soon.
CREATE OR REPLACE FUNCTION dreamer_lock.left_ms(h jsonb, o text, t float8) RETURNS float8
LANGUAGE sql IMMUTABLE AS $$
  SELECT coalesce(CASE WHEN dreamer_lock.permits(o) = 0 THEN max(ms) ELSE min(ms) END, 0) FROM (
    SELECT CASE WHEN (value->>1)::float8 > t THEN (value->>1)::float8 - t ELSE 100 END AS ms
    FROM jsonb_each(h)
  ) each
$$;

-- The answers to several requests, by the number of each.
CREATE OR REPLACE FUNCTION dreamer_lock.numbered(answers jsonb[]) RETURNS jsonb
LANGUAGE sql IMMUTABLE AS $$
  SELECT coalesce(jsonb_object_agg(nth, answer), '{}') FROM unnest(answers) WITH ORDINALITY each (answer, nth)
$$;

-- A crash may undo this transaction, so it need not wait for the disk.
CREATE OR REPLACE FUNCTION dreamer_lock.hurry() RETURNS void LANGUAGE sql VOLATILE AS $$
  SELECT set_config('synchronous_commit', 'off', true)
$$;

-- After waiting for a row, the next statement has to see what was committed meanwhile. And a
-- replica may be behind, so nothing that it says of a lock counts. A crash or a failover
-- must not undo a grant, also where the application lets it undo its own writes.
CREATE OR REPLACE FUNCTION dreamer_lock.check_transaction() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  IF current_setting('transaction_isolation') <> 'read committed' THEN
    RAISE EXCEPTION 'dreamer_lock needs READ COMMITTED' USING ERRCODE = 'LOCK3';
  ELSIF current_setting('transaction_read_only')::boolean THEN
    RAISE EXCEPTION 'dreamer_lock needs a primary' USING ERRCODE = 'read_only_sql_transaction';
  ELSIF current_setting('synchronous_commit') IN ('off', 'local') THEN
    PERFORM set_config('synchronous_commit', 'on', true);
  END IF;
END $$;

-- The locked row of a key. If there is none, it is made, or its id is null.
CREATE OR REPLACE FUNCTION dreamer_lock.open(k text, make boolean)
RETURNS dreamer_lock.locks LANGUAGE plpgsql AS $$
DECLARE r dreamer_lock.locks; i text := dreamer_lock.id(k);
BEGIN
  SELECT * INTO r FROM dreamer_lock.locks l WHERE l.id = i
    ORDER BY l.gen DESC LIMIT 1 FOR NO KEY UPDATE;
  IF NOT FOUND THEN
    IF NOT make THEN
      r.holders := '{}';
      RETURN r;
    END IF;
    -- One at a time, until it commits: so there is never a second row.
    PERFORM pg_advisory_xact_lock(hashtextextended(i, 7161206134023003));
    SELECT * INTO r FROM dreamer_lock.locks l WHERE l.id = i
      ORDER BY l.gen DESC LIMIT 1 FOR NO KEY UPDATE;
    IF NOT FOUND THEN
      INSERT INTO dreamer_lock.locks (id, gen, key)
        VALUES (i, floor(dreamer_lock.ms())::bigint, k) RETURNING * INTO r;
    END IF;
  END IF;
  RETURN r;
END $$;

CREATE OR REPLACE FUNCTION dreamer_lock.save(r dreamer_lock.locks) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
  IF r.id IS NULL THEN RETURN; END IF;
  UPDATE dreamer_lock.locks l
    SET gen = r.gen + r.n / 31, n = (r.n + 1) % 32, used = dreamer_lock.ms(),
    holders = r.holders, waiting = r.waiting, head = r.head, ticket = r.ticket,
    token = r.token, token_until = r.token_until, result = r.result, result_until = r.result_until,
    value = r.value, value_token = r.value_token, value_until = r.value_until
    WHERE l.id = r.id AND l.gen = r.gen;
  IF NOT FOUND THEN RAISE EXCEPTION 'The row of "%" was saved twice', r.key; END IF;
END $$;

-- Makes o a holder from now on, with a new fencing token if one is wanted.
CREATE OR REPLACE FUNCTION dreamer_lock.hold(
  r dreamer_lock.locks, o text, lease float8, fenced boolean
) RETURNS dreamer_lock.locks LANGUAGE plpgsql AS $$
DECLARE t float8 := dreamer_lock.ms();
BEGIN
  IF fenced THEN
    -- By the time in microseconds, as the last token is forgotten after a day.
    r.token := greatest(r.token + 1, floor(t * 1000)::bigint);
    r.token_until := t + 86400000;
  END IF;
  r.holders := r.holders || jsonb_build_object(o,
    jsonb_build_array(t, t + lease, CASE WHEN fenced THEN r.token END));
  RETURN r;
END $$;

-- Whether a process listens: as long as it does, its session shares this advisory lock.
-- Two transactions that ask at once must not take each other for that session, so they
-- take turns. The end of the subtransaction gives both locks back, whatever happens.
CREATE OR REPLACE FUNCTION dreamer_lock.listens(inbox text) RETURNS boolean
LANGUAGE plpgsql VOLATILE AS $$
DECLARE is_free boolean;
BEGIN
  PERFORM pg_advisory_xact_lock(hashtextextended(inbox, 7161206134023002));
  is_free := pg_try_advisory_xact_lock(('x' || inbox)::bit(64)::bigint);
  RAISE EXCEPTION USING ERRCODE = 'LOCK2';
EXCEPTION WHEN SQLSTATE 'LOCK2' THEN RETURN NOT is_free;
END $$;

-- Whether a waiter died. Of one that can't be seen, the last question tells.
CREATE OR REPLACE FUNCTION dreamer_lock.is_gone(w dreamer_lock.queue, inbox text, t float8)
RETURNS boolean LANGUAGE plpgsql VOLATILE AS $$
BEGIN
  IF inbox IS NULL OR right(inbox, 1) = '*' THEN RETURN w.asked < t - 5000; END IF;
  RETURN NOT dreamer_lock.listens(inbox);
END $$;

-- Grants the lock to the first of the queue, and to those behind it that may hold it at
-- the same time. The notifications for the process with the inbox mine are returned,
-- those for others are sent, and asker needs none.
CREATE OR REPLACE FUNCTION dreamer_lock.grant_next(
  INOUT r dreamer_lock.locks, asker text, mine text, OUT notes jsonb, OUT granted int
) LANGUAGE plpgsql AS $$
DECLARE w dreamer_lock.queue; t float8; lease float8; box text; note text;
  inside int; p float8; is_exclusive boolean; is_blocked boolean; is_other boolean;
BEGIN
  notes := '[]';
  granted := 0;
  IF r.id IS NULL OR r.waiting = 0 THEN RETURN; END IF;
  SELECT count(*) INTO inside FROM jsonb_object_keys(r.holders);
  is_exclusive := dreamer_lock.is_exclusive(r.holders);
  WHILE r.waiting > 0 LOOP
    SELECT * INTO w FROM dreamer_lock.queue each
      WHERE each.id = r.id AND each.ticket >= r.head ORDER BY each.ticket LIMIT 1;
    IF NOT FOUND THEN
      r.waiting := 0;
      EXIT;
    END IF;
    r.head := w.ticket;
    p := dreamer_lock.permits(w.owner);
    t := dreamer_lock.ms();
    box := dreamer_lock.inbox(w.owner);
    is_other := w.owner IS DISTINCT FROM asker AND (mine IS NULL OR box IS DISTINCT FROM mine);
    is_blocked := inside > 0 AND (is_exclusive OR inside >= p);
    -- One that died must not keep out those behind it that may join the holders.
    EXIT WHEN is_blocked AND (is_exclusive OR NOT is_other OR NOT dreamer_lock.is_gone(w, box, t));
    DELETE FROM dreamer_lock.queue each WHERE each.id = r.id AND each.owner = w.owner;
    r.waiting := r.waiting - 1;
    CONTINUE WHEN is_blocked;
    lease := w.lease;
    IF is_other THEN
      CONTINUE WHEN dreamer_lock.is_gone(w, box, t);
      -- One that can't be seen, or has missed to ask every 1.2 s as if its process was stopped,
      -- has to ask for the rest of its lease.
      IF box IS NULL OR right(box, 1) = '*' OR w.asked < t - 3000 THEN
        lease := least(lease, 2000);
      END IF;
    END IF;
    r := dreamer_lock.hold(r, w.owner, lease, w.fenced);
    IF w.owner IS DISTINCT FROM asker AND box IS NOT NULL THEN
      -- NOTIFY is sent even if a shutdown or a cancel ends the wait for the standby. Without a
      -- lease the waiter asks, and that answer waits for the standby again.
      IF box IS DISTINCT FROM mine AND current_setting('synchronous_standby_names') <> '' THEN
        lease := 0;
      END IF;
      note := format('turn %s %s %s %s', lease, t, coalesce(r.holders->w.owner->>2, '-'), w.owner);
      -- The limit of NOTIFY is 8,000 bytes.
      IF octet_length(note) > 7900 THEN note := 'look'; END IF;
      IF box = mine THEN notes := notes || to_jsonb(note);
      ELSE PERFORM pg_notify('lock:inbox:' || box, note);
      END IF;
    END IF;
    granted := granted + 1;
    inside := inside + 1;
    is_exclusive := is_exclusive OR p = 0;
  END LOOP;
END $$;

-- After a release: if a bound transaction still keeps the lock, the first of the queue is to
-- ask, as it is told then to ask again soon.
CREATE OR REPLACE FUNCTION dreamer_lock.tell_of_bound(r dreamer_lock.locks) RETURNS void
LANGUAGE sql VOLATILE AS $$
  SELECT pg_notify('lock:inbox:' || dreamer_lock.inbox(w.owner), 'look')
  FROM (SELECT owner FROM dreamer_lock.queue
    WHERE id = r.id AND ticket >= r.head ORDER BY ticket LIMIT 1) w
  WHERE r.waiting > 0 AND r.holders <> '{}' AND dreamer_lock.inbox(w.owner) IS NOT NULL
    AND dreamer_lock.live(r.holders, dreamer_lock.ms()) = '{}'
$$;

CREATE OR REPLACE FUNCTION dreamer_lock.is_withdrawn(i text, q jsonb) RETURNS boolean
LANGUAGE sql STABLE AS $$
  SELECT EXISTS (SELECT FROM dreamer_lock.withdrawn w
    WHERE w.owner = q->>'owner' AND w.id = i AND w.seq > (q->>'seq')::float8)
$$;

-- From now on, no earlier request of this owner counts.
CREATE OR REPLACE FUNCTION dreamer_lock.remember_withdrawal(i text, o text, seq float8)
RETURNS void LANGUAGE sql VOLATILE AS $$
  INSERT INTO dreamer_lock.withdrawn AS w VALUES (o, i, seq, dreamer_lock.ms())
    ON CONFLICT (owner, id) DO UPDATE SET seq = greatest(w.seq, excluded.seq), at = excluded.at
$$;

-- Enqueues a request, unless it is there. It keeps a ticket that it had before.
CREATE OR REPLACE FUNCTION dreamer_lock.enter(r dreamer_lock.locks, q jsonb, ticket bigint)
RETURNS dreamer_lock.locks LANGUAGE plpgsql AS $$
DECLARE t float8 := dreamer_lock.ms();
  n bigint := coalesce(ticket, greatest(r.ticket + 1, floor(t * 1000)::bigint));
BEGIN
  INSERT INTO dreamer_lock.queue VALUES
    (r.id, q->>'owner', n, (q->>'ttlMs')::float8, (q->>'fencing')::boolean, t, t)
    ON CONFLICT DO NOTHING;
  IF FOUND THEN
    r.head := CASE WHEN r.waiting = 0 THEN n ELSE least(r.head, n) END;
    r.ticket := greatest(r.ticket, n);
    r.waiting := r.waiting + 1;
  END IF;
  RETURN r;
END $$;

-- Takes a request out of the queue.
CREATE OR REPLACE FUNCTION dreamer_lock.leave(
  INOUT r dreamer_lock.locks, o text, OUT ticket bigint
) LANGUAGE plpgsql AS $$
BEGIN
  DELETE FROM dreamer_lock.queue w WHERE w.id = r.id AND w.owner = o RETURNING w.ticket INTO ticket;
  IF FOUND THEN r.waiting := r.waiting - 1; END IF;
END $$;

-- What a request is told: that it was granted, or its position.
CREATE OR REPLACE FUNCTION dreamer_lock.answer(r dreamer_lock.locks, q jsonb)
RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE o text := q->>'owner'; t float8 := dreamer_lock.ms(); n bigint;
BEGIN
  IF (r.holders->o->>1)::float8 > t THEN
    RETURN jsonb_build_object('granted', true, 'leftMs', (q->>'ttlMs')::float8,
      'fencingToken', r.holders->o->2);
  END IF;
  SELECT w.ticket INTO n FROM dreamer_lock.queue w WHERE w.id = r.id AND w.owner = o;
  RETURN jsonb_build_object('granted', false, 'serverTime', t,
    'retryAfterMs', dreamer_lock.left_ms(r.holders, o, t),
    'ticket', n, 'position', CASE WHEN n = r.ticket THEN r.waiting WHEN n IS NOT NULL THEN
      (SELECT count(*) FROM dreamer_lock.queue w
        WHERE w.id = r.id AND w.ticket BETWEEN r.head AND n) END);
END $$;

-- Repeats a request that waits behind one which was just told its position, in this
-- transaction. So it need not look at the holders, nor count from the head: with thousands
-- of waiters the database would do nothing else. Null if the request is of another kind.
CREATE OR REPLACE FUNCTION dreamer_lock.repeat_behind(q jsonb, ahead jsonb, told jsonb)
RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE i text := dreamer_lock.id(q->>'key'); o text := q->>'owner'; t float8 := dreamer_lock.ms();
  after bigint := (told->>'ticket')::bigint; n bigint;
BEGIN
  IF after IS NULL OR q->'ticket' IS NULL OR q->'replaces' IS NOT NULL
    OR (dreamer_lock.permits(o) = 0) <> (dreamer_lock.permits(ahead->>'owner') = 0) THEN
    RETURN NULL;
  END IF;
  UPDATE dreamer_lock.queue w SET asked = t WHERE w.id = i AND w.owner = o RETURNING w.ticket INTO n;
  IF NOT FOUND OR n <= after THEN RETURN NULL; END IF;
  RETURN told || jsonb_build_object('wasDropped', false, 'ticket', n, 'position', (told->>'position')::int
    + (SELECT count(*) FROM dreamer_lock.queue w WHERE w.id = i AND w.ticket > after AND w.ticket <= n));
END $$;

-- Repeats a request that waits for an exclusive holder, and leaves the row of its key unlocked:
-- renewals need that. Null if the request is of another kind. Its transaction must not lock
-- that row afterwards, as a release that has it may be waiting for the request.
CREATE OR REPLACE FUNCTION dreamer_lock.repeat_alone(q jsonb) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE i text := dreamer_lock.id(q->>'key'); o text := q->>'owner'; t float8 := dreamer_lock.ms();
  r record; holder text; left_ms float8; n bigint;
BEGIN
  IF q->'ticket' IS NULL OR q->'replaces' IS NOT NULL THEN RETURN NULL; END IF;
  SELECT l.holders, l.head INTO r FROM dreamer_lock.locks l WHERE l.id = i ORDER BY l.gen DESC LIMIT 1;
  SELECT jsonb_object_keys(r.holders) INTO holder;
  left_ms := (r.holders->holder->>1)::float8 - t;
  IF holder IS NULL OR holder = o OR left_ms <= 0 OR dreamer_lock.permits(holder) > 0 THEN RETURN NULL; END IF;
  -- A grant since then has taken it out of the queue.
  UPDATE dreamer_lock.queue w SET asked = t WHERE w.id = i AND w.owner = o RETURNING w.ticket INTO n;
  IF NOT FOUND THEN RETURN NULL; END IF;
  RETURN jsonb_build_object('granted', false, 'serverTime', t, 'retryAfterMs', left_ms,
    'wasDropped', false, 'ticket', n, 'position',
    (SELECT count(*) FROM dreamer_lock.queue w WHERE w.id = i AND w.ticket BETWEEN r.head AND n));
END $$;

-- One request: granted if it is the next and the lock is free, else enqueued. An attempt
-- does not stay in the queue. Sets is_change if a crash must not undo it.
CREATE OR REPLACE FUNCTION dreamer_lock.request(
  q jsonb, is_attempt boolean, OUT answer jsonb, OUT is_change boolean
) LANGUAGE plpgsql AS $$
DECLARE o text := q->>'owner'; former text := q->>'replaces';
  fenced boolean := (q->>'fencing')::boolean;
  r dreamer_lock.locks; old dreamer_lock.locks; x record; t float8; place bigint;
  was_dropped boolean := false;
BEGIN
  is_change := false;
  r := dreamer_lock.open(q->>'key', true);
  t := dreamer_lock.ms();
  r.holders := dreamer_lock.present(r.id, r.holders, t);
  old := r;
  IF dreamer_lock.is_withdrawn(r.id, q) THEN
    answer := dreamer_lock.answer(r, q);
    RETURN;
  END IF;
  IF former IS NOT NULL THEN
    -- It takes over the position, or the lock if that was granted meanwhile.
    PERFORM dreamer_lock.remember_withdrawal(r.id, former, (q->>'seq')::float8);
    x := dreamer_lock.leave(r, former);
    r := x.r;
    place := x.ticket;
    IF jsonb_exists(r.holders, former) THEN
      r.holders := dreamer_lock.without(r.id, r.holders, former)
        || jsonb_build_object(o, r.holders->former);
    END IF;
  END IF;
  IF jsonb_exists(r.holders, o) THEN
    -- A notification was lost, or the request is sent again: the full lease, with the same token.
    r.holders := jsonb_set(r.holders, ARRAY[o, '1'],
      to_jsonb(greatest((r.holders->o->>1)::float8, t + (q->>'ttlMs')::float8)));
    x := dreamer_lock.leave(r, o);
    r := x.r;
    is_change := true;
    answer := dreamer_lock.answer(r, q) || '{"wasOurs": true}';
  ELSIF r.holders = '{}' AND r.waiting = 0 THEN
    r := dreamer_lock.hold(r, o, (q->>'ttlMs')::float8, fenced);
    is_change := true;
    answer := dreamer_lock.answer(r, q);
  ELSE
    UPDATE dreamer_lock.queue w SET asked = t WHERE w.id = r.id AND w.owner = o;
    IF NOT FOUND THEN
      was_dropped := place IS NULL AND q->'ticket' IS NOT NULL;
      r := dreamer_lock.enter(r, q, coalesce(place, (q->>'ticket')::bigint));
    END IF;
    x := dreamer_lock.grant_next(r, o, NULL);
    r := x.r;
    is_change := x.granted > 0;
    answer := dreamer_lock.answer(r, q) || jsonb_build_object('wasDropped', was_dropped);
    IF is_attempt AND NOT jsonb_exists(r.holders, o) THEN
      x := dreamer_lock.leave(r, o);
      r := x.r;
    END IF;
  END IF;
  IF r IS DISTINCT FROM old THEN PERFORM dreamer_lock.save(r); END IF;
END $$;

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

-- Neither this nor inquire() is STABLE, as a pooler might then send it to a standby.
CREATE OR REPLACE FUNCTION dreamer_lock.read_result(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE r dreamer_lock.locks; t float8 := dreamer_lock.ms();
BEGIN
  IF (a::jsonb->>'isFinal')::boolean THEN PERFORM dreamer_lock.check_transaction(); END IF;
  SELECT * INTO r FROM dreamer_lock.locks l WHERE l.id = dreamer_lock.id(a::jsonb->>'key')
    ORDER BY l.gen DESC LIMIT 1;
  IF r.result IS NULL OR r.result_until <= t THEN
    PERFORM dreamer_lock.check_transaction();
    RETURN 'null';
  END IF;
  RETURN jsonb_build_object('record', r.result, 'leftMs', r.result_until - t);
END $$;

-- Stores the result of once(), if nobody else has had the lock since. If another result
-- was stored, or forgotten, since the run began, it is kept for waiting callers only.
CREATE OR REPLACE FUNCTION dreamer_lock.keep_result(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE q jsonb := a::jsonb; o text := q->>'owner';
  r dreamer_lock.locks := dreamer_lock.open(q->>'key', false);
  t float8 := dreamer_lock.ms(); is_ours boolean := jsonb_exists(r.holders, o); stored text;
BEGIN
  PERFORM dreamer_lock.check_transaction();
  IF r.result_until > t THEN stored := split_part(r.result, ' ', 1); END IF;
  IF stored = q->>'id' THEN RETURN '"done"'; END IF;
  IF NOT is_ours THEN
    RETURN to_jsonb(dreamer_lock.verdict(dreamer_lock.live(r.holders, t), o));
  END IF;
  r.result := q->>'record';
  r.result_until := t + (q->>'spareMs')::float8 +
    CASE WHEN stored IS NULL OR stored = q->>'before' THEN (q->>'keepMs')::float8 ELSE 0 END;
  PERFORM dreamer_lock.save(r);
  RETURN '"done"';
END $$;

-- Forgets the result of once(). While a holder may still store one, also after its lease, a
-- record stays for keep_result().
CREATE OR REPLACE FUNCTION dreamer_lock.forget_result(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE q jsonb := a::jsonb; r dreamer_lock.locks := dreamer_lock.open(q->>'key', false);
  t float8 := dreamer_lock.ms(); spare text := split_part(r.result, ' ', 2);
  was_kept boolean :=
    coalesce(spare <> '-' AND r.result_until - t > nullif(spare, '-')::float8, false);
BEGIN
  PERFORM dreamer_lock.check_transaction();
  IF r.holders <> '{}' THEN
    r.result := q->>'record';
    r.result_until := t + 86400000;
  ELSE
    r.result := NULL;
    r.result_until := 0;
  END IF;
  PERFORM dreamer_lock.save(r);
  RETURN to_jsonb(was_kept);
END $$;

-- fencedSet()
CREATE OR REPLACE FUNCTION dreamer_lock.write(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE q jsonb := a::jsonb; r dreamer_lock.locks := dreamer_lock.open(q->>'key', true);
  t float8 := dreamer_lock.ms();
  token bigint := (q->>'token')::bigint;
  may_write boolean := r.value_until <= t OR token >= r.value_token;
BEGIN
  PERFORM dreamer_lock.check_transaction();
  IF may_write THEN
    r.value := q->>'value';
    r.value_token := token;
    r.value_until := coalesce(t + (q->>'ms')::float8, 'Infinity');
    PERFORM dreamer_lock.save(r);
  END IF;
  RETURN to_jsonb(may_write);
END $$;

-- The state of one hold.
CREATE OR REPLACE FUNCTION dreamer_lock.inquire(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE q jsonb := a::jsonb; o text := q->>'owner'; t float8 := dreamer_lock.ms(); h jsonb;
BEGIN
  PERFORM dreamer_lock.check_transaction();
  SELECT dreamer_lock.live(l.holders, t) INTO h FROM dreamer_lock.locks l
    WHERE l.id = dreamer_lock.id(q->>'key') ORDER BY l.gen DESC LIMIT 1;
  RETURN jsonb_build_object('verdict', dreamer_lock.verdict(h, o), 'leftMs',
    coalesce((h->o->>1)::float8 - t, 0));
END $$;

-- The state of a key, with its first 100 holders unless all are wanted.
CREATE OR REPLACE FUNCTION dreamer_lock.inspect(a text) RETURNS text LANGUAGE plpgsql STABLE AS $$
DECLARE q jsonb := a::jsonb; t float8 := dreamer_lock.ms(); r dreamer_lock.locks; h jsonb;
  first text;
BEGIN
  SELECT * INTO r FROM dreamer_lock.locks l WHERE l.id = dreamer_lock.id(q->>'key')
    ORDER BY l.gen DESC LIMIT 1;
  h := dreamer_lock.live(coalesce(r.holders, '{}'), t);
  SELECT key INTO first FROM jsonb_each(h) ORDER BY value->0 LIMIT 1;
  RETURN jsonb_strip_nulls(jsonb_build_object(
    'owner', first,
    'leftMs', (SELECT max((value->>1)::float8) - t FROM jsonb_each(h)),
    'heldMs', t - (h->first->>0)::float8,
    'holders', CASE WHEN dreamer_lock.permits(first) > 0 THEN
      (SELECT jsonb_agg(jsonb_build_object('owner', key,
        'leftMs', (value->>1)::float8 - t, 'heldMs', t - (value->>0)::float8))
       FROM (SELECT * FROM jsonb_each(h) ORDER BY value->0
         LIMIT CASE WHEN NOT jsonb_exists(q, 'all') THEN 100 END) each) END,
    'fencingToken', CASE WHEN r.token_until > t THEN r.token END,
    'waiting', coalesce(r.waiting, 0),
    'line', (SELECT coalesce(jsonb_agg(
        jsonb_build_object('owner', w.owner, 'waitedMs', t - w.since) ORDER BY w.ticket), '[]')
      FROM (SELECT * FROM dreamer_lock.queue WHERE id = r.id AND ticket >= r.head
        ORDER BY ticket LIMIT 100) w),
    -- In SQL_ASCII, left() may end within a character.
    'result', CASE WHEN r.result_until > t THEN substring(left(r.result, 64) FROM '^[ -~]*') END,
    'resultLeftMs', CASE WHEN r.result_until > t THEN r.result_until - t END));
END $$;

-- The held keys that begin with a text; if wanted, only those with a queue.
CREATE OR REPLACE FUNCTION dreamer_lock.list(a text) RETURNS text LANGUAGE sql STABLE AS $$
  SELECT coalesce(jsonb_agg(l.key), '[]')::text FROM dreamer_lock.locks l
  WHERE starts_with(l.key, a::jsonb->>'start')
    AND dreamer_lock.live(l.holders, dreamer_lock.ms()) <> '{}'
    AND (l.waiting > 0 OR a::jsonb->'waiting' IS NULL)
$$;

-- Removes what nobody has used for a while. Any process may call it at any time; it is
-- done once a minute. It keeps at most 1,000 rows locked, for 200 ms: an expired holder takes
-- an advisory lock, too, and the server has room for some thousands. If there are more rows,
-- it returns the argument by which it goes on.
CREATE OR REPLACE FUNCTION dreamer_lock.sweep(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE q jsonb := a::jsonb; idle float8 := coalesce((q->>'idleMs')::float8, 60000);
  t float8 := dreamer_lock.ms();
  each record; count int := 0; seen int := 0; after text := coalesce(q->>'after', '');
BEGIN
  PERFORM dreamer_lock.check_transaction(), dreamer_lock.hurry();
  -- A copy of the schema has no row yet.
  INSERT INTO dreamer_lock.swept SELECT 0 WHERE NOT EXISTS (SELECT FROM dreamer_lock.swept);
  PERFORM FROM dreamer_lock.swept WHERE at <= t - idle OR after <> '' FOR UPDATE SKIP LOCKED;
  IF NOT FOUND THEN RETURN 'null'; END IF;
  UPDATE dreamer_lock.swept SET at = t;
  -- By then no request can be under way any more.
  DELETE FROM dreamer_lock.withdrawn WHERE at <= t - coalesce((q->>'lateMs')::float8, 600000);
  FOR each IN SELECT id, gen, holders, greatest(token_until, result_until, value_until) > t AS is_kept
    FROM dreamer_lock.locks l WHERE l.id > after AND used <= t - idle
      AND (greatest(token_until, result_until, value_until) <= t OR waiting > 0 OR holders <> '{}')
      AND dreamer_lock.live(l.holders, t) = '{}' ORDER BY l.id FOR UPDATE SKIP LOCKED LOOP
    IF seen = 1000
      OR seen > 0 AND dreamer_lock.ms() > t + coalesce((q->>'forMs')::float8, 200) THEN
      RETURN q || jsonb_build_object('after', after);
    END IF;
    after := each.id;
    seen := seen + 1;
    CONTINUE WHEN dreamer_lock.present(each.id, each.holders, t) <> '{}'
      OR EXISTS (SELECT FROM dreamer_lock.queue w WHERE w.id = each.id AND w.asked > t - 10000);
    DELETE FROM dreamer_lock.queue w WHERE w.id = each.id;
    IF each.is_kept THEN
      UPDATE dreamer_lock.locks l
        SET holders = '{}', waiting = 0, gen = l.gen + l.n / 31, n = (l.n + 1) % 32
        WHERE l.id = each.id AND l.gen = each.gen;
      CONTINUE;
    END IF;
    -- A restore may have put an older row behind this one.
    DELETE FROM dreamer_lock.locks l WHERE l.id = each.id AND l.gen <= each.gen;
    count := count + 1;
  END LOOP;
  RETURN count;
END $$;

CREATE OR REPLACE FUNCTION dreamer_lock.version() RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT 1';

-- These functions run with the rights of the owner of the schema: all others need USAGE on
-- it, and nothing else. Their plans use the indexes, whose order they need, also if they
-- were made while a table was small. Nothing here is worth compiling, and no number is to be rounded.
DO $$ DECLARE f text; BEGIN
  FOREACH f IN ARRAY '{acquire,acquire_all,enqueue,release,withdraw,extend,prolong,rename,raise_fence,force_release,inquire,inspect,list,read_result,keep_result,forget_result,write,sweep}'::text[] || 'guard'::text LOOP
    EXECUTE format('ALTER FUNCTION dreamer_lock.%I SECURITY DEFINER SET search_path = pg_catalog, pg_temp '
      'SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off '
      'SET extra_float_digits = 1', f);
    EXECUTE format('GRANT EXECUTE ON FUNCTION dreamer_lock.%I TO PUBLIC', f);
    IF f <> 'guard' THEN EXECUTE format('ALTER FUNCTION dreamer_lock.%I SET lock_timeout = 4000', f); END IF;
  END LOOP;
  GRANT EXECUTE ON FUNCTION dreamer_lock.version() TO PUBLIC;
END $$;
