-- Locks for @dreamer/utils. Safe to run again, and by several processes concurrently.
DO $setup$ DECLARE existing oid[]; callers text[]; added regprocedure; BEGIN
PERFORM pg_advisory_xact_lock(7161206134023001);
-- Reading a catalog makes the session notice functions that were replaced while it waited.
PERFORM FROM pg_catalog.pg_extension;
IF to_regprocedure('dreamer_lock.version()') IS NOT NULL THEN
  IF dreamer_lock.version() > 1 THEN
    RAISE EXCEPTION 'The schema "dreamer_lock" was installed by a newer version of this library';
  END IF;
  IF coalesce(substring(pg_get_functiondef(to_regprocedure('dreamer_lock.version()'))
    FROM 'revision ([0-9]+)')::int, 1) >= 9 THEN RETURN; END IF;
END IF;

SELECT array_agg(oid) INTO existing FROM pg_proc WHERE pronamespace = to_regnamespace('dreamer_lock');
SELECT coalesce(array_agg(CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END), '{PUBLIC}')
  INTO callers FROM pg_proc, aclexplode(proacl) WHERE oid = ANY (existing) AND proname = 'acquire';

-- IF NOT EXISTS would need the permission to create a schema, even if this one exists.
DO $$ BEGIN
  IF to_regnamespace('dreamer_lock') IS NULL THEN CREATE SCHEMA dreamer_lock; END IF;
END $$;

-- Times are in ms since 1970, by the server's clock. We name the collation, because an index with
-- another one would not be used, and an upgrade of the operating system could corrupt it.

-- One row for each key that was used in the last minute, or still stores a token, result or value.
-- There is no unique index: open() lets one transaction at a time insert a key.
CREATE TABLE IF NOT EXISTS dreamer_lock.locks (
  id           text   NOT NULL COLLATE "C",  -- the key, or the start and hash of a long key
  gen          bigint NOT NULL,              -- grows after every 32 versions of the row
  n            int    NOT NULL DEFAULT 0,    -- the number of the version in this gen
  key          text   NOT NULL,
  holders      jsonb  NOT NULL DEFAULT '{}', -- owner: [since, until, fencing token, seq]
  waiting      int    NOT NULL DEFAULT 0,    -- the number of requests in the queue
  head         bigint NOT NULL DEFAULT 0,    -- no request has a smaller ticket
  ticket       bigint NOT NULL DEFAULT 0,    -- the last ticket that was issued
  token        bigint NOT NULL DEFAULT 0,    -- the last fencing token
  token_until  float8 NOT NULL DEFAULT 0,
  result       text,                         -- the result of once()
  result_until float8 NOT NULL DEFAULT 0,
  value        text,                         -- the value of fencedSet()
  value_token  bigint NOT NULL DEFAULT 0,
  value_until  float8 NOT NULL DEFAULT 0,
  used         float8 NOT NULL DEFAULT 0     -- when the row was last written
) WITH (fillfactor = 50, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 1000);
-- This index is read from its end, where the newest version of a row is. While a long transaction
-- is open, older versions can't be removed, but no reader has to scan more than 32 of them.
DO $$ BEGIN
  IF to_regclass('dreamer_lock.locks_by_id') IS NULL THEN
    CREATE INDEX locks_by_id ON dreamer_lock.locks (id, gen);
  END IF;
END $$;

-- The wait queues. The request with the smallest ticket is next.
CREATE TABLE IF NOT EXISTS dreamer_lock.queue (
  id     text    NOT NULL COLLATE "C",
  owner  text    NOT NULL COLLATE "C",
  ticket bigint  NOT NULL,
  lease  float8  NOT NULL,
  fenced boolean NOT NULL,
  since  float8  NOT NULL,
  asked  float8  NOT NULL,                   -- the time of the request's last poll
  PRIMARY KEY (owner, id)
) WITH (fillfactor = 70, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 1000);
DO $$ BEGIN
  IF to_regclass('dreamer_lock.queue_by_ticket') IS NULL THEN
    CREATE INDEX queue_by_ticket ON dreamer_lock.queue (id, ticket);
  END IF;
END $$;

-- Requests that were withdrawn. Each statement may use another connection of a pool, so
-- a request can arrive after its withdrawal.
--
-- The row with an empty owner, which no lock can have, is the bookmark of an unfinished sweep. It has
-- the last id that was swept, and in seq the ms of the search so far. A table or column of its own
-- would stop logical replication until every subscriber had it too.
CREATE TABLE IF NOT EXISTS dreamer_lock.withdrawn (
  owner text   NOT NULL COLLATE "C",
  id    text   NOT NULL COLLATE "C",
  seq   float8 NOT NULL,                     -- a request with a greater seq is a new request
  at    float8 NOT NULL,
  PRIMARY KEY (owner, id)
);

CREATE TABLE IF NOT EXISTS dreamer_lock.swept (at float8 NOT NULL);
INSERT INTO dreamer_lock.swept SELECT 0 WHERE NOT EXISTS (SELECT FROM dreamer_lock.swept);

-- If a publication includes all tables, those without a primary key can only be changed with this
-- setting. We set it only where it is missing, because ALTER TABLE waits for all users of locks.
DO $$ DECLARE target regclass; BEGIN
  FOR target IN SELECT oid FROM pg_class WHERE relreplident <> 'f'
    AND oid IN ('dreamer_lock.locks'::regclass, 'dreamer_lock.swept'::regclass) LOOP
    EXECUTE format('ALTER TABLE %s REPLICA IDENTITY FULL', target);
  END LOOP;
END $$;

CREATE OR REPLACE FUNCTION dreamer_lock.ms() RETURNS float8 LANGUAGE sql VOLATILE AS $$
  SELECT extract(epoch FROM clock_timestamp())::float8 * 1000
$$;

CREATE OR REPLACE FUNCTION dreamer_lock.id(key text) RETURNS text LANGUAGE sql STABLE AS $$
  SELECT CASE WHEN octet_length(key) <= 500 THEN key
    ELSE left(key, 100) || '#' || encode(sha256(convert_to(key, 'UTF8')), 'hex') END
$$;

-- Returns how many holders this owner allows, or 0 if it is exclusive.
-- strpos() counts the digits, because a pattern with {32} is much slower.
CREATE OR REPLACE FUNCTION dreamer_lock.permits(o text) RETURNS float8 LANGUAGE sql STABLE AS $$
  SELECT CASE WHEN strpos(o, '&') = 0 OR strpos(o, '@') <> 33 THEN 0 ELSE coalesce(nullif(coalesce(
    substring(o FROM '^[0-9a-f]+@[0-9a-f]*[*]{0,1}#{0,1}&([0-9]*)'), '0'), '')::float8, 'Infinity') END
$$;

-- Returns the inbox in which this owner's process is notified. A star at its end means that other
-- sessions can't see whether the process is listening.
CREATE OR REPLACE FUNCTION dreamer_lock.inbox(o text) RETURNS text LANGUAGE sql STABLE AS $$
  SELECT CASE WHEN strpos(o, '@') = 33 THEN substring(o FROM '^[0-9a-f]+@([0-9a-f]+[*]{0,1})') END
$$;

CREATE OR REPLACE FUNCTION dreamer_lock.live(h jsonb, t float8) RETURNS jsonb
LANGUAGE plpgsql IMMUTABLE SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  RETURN (SELECT coalesce(jsonb_object_agg(key, value), '{}') FROM jsonb_each(h)
    WHERE (value->>1)::float8 > t);
END $$;

-- Returns the advisory lock with which guard() binds a transaction. It depends on the key, or
-- concurrent checks of one owner's keys would mistake each other for a bound transaction.
CREATE OR REPLACE FUNCTION dreamer_lock.binding(i text, o text) RETURNS bigint
LANGUAGE sql STABLE AS $$
  SELECT hashtextextended(i, hashtextextended(o, 7161206134023001))
$$;

-- Whether guard() has bound an open transaction to this owner. If not, guard() can't bind one until
-- the calling transaction ends.
CREATE OR REPLACE FUNCTION dreamer_lock.is_bound(i text, o text) RETURNS boolean
LANGUAGE sql VOLATILE AS $$
  SELECT NOT pg_try_advisory_xact_lock(dreamer_lock.binding(i, o))
$$;

-- Returns the holders that still have a lease or a bound transaction.
CREATE OR REPLACE FUNCTION dreamer_lock.present(i text, h jsonb, t float8) RETURNS jsonb
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  RETURN (SELECT coalesce(jsonb_object_agg(key, value), '{}') FROM jsonb_each(h)
    WHERE CASE WHEN (value->>1)::float8 > t THEN true ELSE dreamer_lock.is_bound(i, key) END);
END $$;

-- Removes a holder. A holder with a bound transaction stays, but its lease expires.
CREATE OR REPLACE FUNCTION dreamer_lock.without(i text, h jsonb, o text) RETURNS jsonb
LANGUAGE sql VOLATILE AS $$
  SELECT CASE WHEN NOT jsonb_exists(h, o) THEN h
    WHEN dreamer_lock.is_bound(i, o) THEN jsonb_set(h, ARRAY[o, '1'], '0')
    ELSE h - o END
$$;

-- Checking one holder is enough, because an exclusive holder is the only one.
CREATE OR REPLACE FUNCTION dreamer_lock.is_exclusive(h jsonb) RETURNS boolean
LANGUAGE plpgsql IMMUTABLE SET search_path = pg_catalog, pg_temp AS $$
DECLARE holder pg_catalog.text;
BEGIN
  SELECT jsonb_object_keys(h) INTO holder;
  RETURN holder IS NOT NULL AND dreamer_lock.permits(holder) = 0;
END $$;

CREATE OR REPLACE FUNCTION dreamer_lock.verdict(h jsonb, o text) RETURNS text
LANGUAGE sql IMMUTABLE SET search_path = pg_catalog, pg_temp AS $$
  SELECT CASE WHEN jsonb_exists(h, o) THEN 'done'
    WHEN h IS NULL OR h = '{}' THEN 'absent'
    WHEN dreamer_lock.permits(o) > 0 AND NOT dreamer_lock.is_exclusive(h) THEN 'absent'
    ELSE 'taken' END
$$;

-- Returns the time until the last lease ends for an exclusive owner, and the first for others.
-- We can't know when a bound transaction ends, so it counts as 100 ms and the caller retries soon.
CREATE OR REPLACE FUNCTION dreamer_lock.left_ms(h jsonb, o text, t float8) RETURNS float8
LANGUAGE plpgsql IMMUTABLE SET search_path = pg_catalog, pg_temp AS $$
DECLARE least_ms pg_catalog.float8; most_ms pg_catalog.float8;
BEGIN
  SELECT min(ms), max(ms) INTO least_ms, most_ms FROM (
    SELECT CASE WHEN (value->>1)::float8 > t THEN (value->>1)::float8 - t ELSE 100 END AS ms
    FROM jsonb_each(h)
  ) each;
  RETURN coalesce(CASE WHEN dreamer_lock.permits(o) = 0 THEN most_ms ELSE least_ms END, 0);
END $$;

-- Turns an array of replies into a JSON object whose keys count from 1.
CREATE OR REPLACE FUNCTION dreamer_lock.numbered(answers jsonb[]) RETURNS jsonb
LANGUAGE plpgsql IMMUTABLE SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  RETURN (SELECT coalesce(jsonb_object_agg(nth, answer), '{}')
    FROM unnest(answers) WITH ORDINALITY each (answer, nth));
END $$;

-- Lets this transaction commit without waiting for the disk, so a crash may undo it.
CREATE OR REPLACE FUNCTION dreamer_lock.hurry() RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  PERFORM set_config('synchronous_commit', 'off', true);
END $$;

-- Requires READ COMMITTED, so that a statement sees what was committed while we waited for a row.
-- Refuses a replica, which may be out of date. Makes the commit durable even if the application's
-- own commits are not, because a crash or failover must not undo a grant.
CREATE OR REPLACE FUNCTION dreamer_lock.check_transaction() RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  IF current_setting('transaction_isolation') <> 'read committed' THEN
    RAISE EXCEPTION 'dreamer_lock needs READ COMMITTED' USING ERRCODE = 'LOCK3';
  ELSIF current_setting('transaction_read_only')::boolean THEN
    RAISE EXCEPTION 'dreamer_lock needs a primary' USING ERRCODE = 'read_only_sql_transaction';
  ELSIF current_setting('synchronous_commit') IN ('off', 'local') THEN
    PERFORM set_config('synchronous_commit', 'on', true);
  END IF;
END $$;

-- Locks and returns the row of a key. A missing row is created if make is true, or has a null id.
CREATE OR REPLACE FUNCTION dreamer_lock.open(k text, make boolean)
RETURNS dreamer_lock.locks LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE lock_key ALIAS FOR k; lock_row dreamer_lock.locks;
  lock_id pg_catalog.text := dreamer_lock.id(lock_key);
BEGIN
  SELECT * INTO lock_row FROM dreamer_lock.locks l WHERE l.id = lock_id
    ORDER BY l.gen DESC LIMIT 1 FOR NO KEY UPDATE;
  IF NOT FOUND THEN
    IF NOT make THEN
      lock_row.holders := '{}';
      RETURN lock_row;
    END IF;
    -- Only one transaction at a time may insert this key, so that it never gets a second row.
    PERFORM pg_advisory_xact_lock(hashtextextended(lock_id, 7161206134023003));
    SELECT * INTO lock_row FROM dreamer_lock.locks l WHERE l.id = lock_id
      ORDER BY l.gen DESC LIMIT 1 FOR NO KEY UPDATE;
    IF NOT FOUND THEN
      INSERT INTO dreamer_lock.locks (id, gen, key)
        VALUES (lock_id, floor(dreamer_lock.ms())::bigint, lock_key) RETURNING * INTO lock_row;
    END IF;
  END IF;
  RETURN lock_row;
END $$;

CREATE OR REPLACE FUNCTION dreamer_lock.save(r dreamer_lock.locks) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE lock_row ALIAS FOR r;
BEGIN
  IF lock_row.id IS NULL THEN RETURN; END IF;
  UPDATE dreamer_lock.locks l
    SET gen = lock_row.gen + lock_row.n / 31, n = (lock_row.n + 1) % 32, used = dreamer_lock.ms(),
    holders = lock_row.holders, waiting = lock_row.waiting, head = lock_row.head, ticket = lock_row.ticket,
    token = lock_row.token, token_until = lock_row.token_until, result_until = lock_row.result_until,
    value_token = lock_row.value_token, value_until = lock_row.value_until,
    -- A large text is stored outside the row. Assigning an equal copy would write it again.
    result = CASE WHEN l.result = lock_row.result THEN l.result ELSE lock_row.result END,
    value = CASE WHEN l.value = lock_row.value THEN l.value ELSE lock_row.value END
    WHERE l.id = lock_row.id AND l.gen = lock_row.gen;
  IF NOT FOUND THEN RAISE EXCEPTION 'The row of "%" was saved twice', lock_row.key; END IF;
END $$;

-- Adds a holder, and issues a new fencing token if fenced is true.
CREATE OR REPLACE FUNCTION dreamer_lock.hold(
  r dreamer_lock.locks, o text, lease float8, fenced boolean
) RETURNS dreamer_lock.locks LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE lock_row ALIAS FOR r; holder ALIAS FOR o; now_ms pg_catalog.float8 := dreamer_lock.ms();
BEGIN
  IF fenced THEN
    -- Tokens follow the time in microseconds, because the last token is forgotten after a day.
    lock_row.token := greatest(lock_row.token + 1, floor(now_ms * 1000)::bigint);
    lock_row.token_until := now_ms + 86400000;
  END IF;
  lock_row.holders := lock_row.holders || jsonb_build_object(holder,
    jsonb_build_array(now_ms, now_ms + lease, CASE WHEN fenced THEN lock_row.token END));
  RETURN lock_row;
END $$;

-- Whether a process is listening, which its session shows by holding a shared advisory lock.
-- Concurrent checks take turns, so that they don't mistake each other for that session. Rolling
-- back the block releases both advisory locks, whatever happens.
CREATE OR REPLACE FUNCTION dreamer_lock.listens(inbox text) RETURNS boolean
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $$
DECLARE is_free boolean;
BEGIN
  PERFORM pg_advisory_xact_lock(hashtextextended(inbox, 7161206134023002));
  is_free := pg_try_advisory_xact_lock(('x' || inbox)::bit(64)::bigint);
  RAISE EXCEPTION USING ERRCODE = 'LOCK2';
EXCEPTION WHEN SQLSTATE 'LOCK2' THEN RETURN NOT is_free;
END $$;

-- Whether a waiter has died. If we can't see its session, the time of its last poll decides.
CREATE OR REPLACE FUNCTION dreamer_lock.is_gone(w dreamer_lock.queue, inbox text, t float8)
RETURNS boolean LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  IF inbox IS NULL OR right(inbox, 1) = '*' THEN RETURN w.asked < t - 5000; END IF;
  RETURN NOT dreamer_lock.listens(inbox);
END $$;

-- Grants the lock to the first waiter, and to the following ones that may share it. Notifications
-- for the caller's own inbox are returned, and the others are sent. The requester needs none.
CREATE OR REPLACE FUNCTION dreamer_lock.grant_next(
  INOUT r dreamer_lock.locks, asker text, mine text, OUT notes jsonb, OUT granted int
) LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE lock_row ALIAS FOR r; requester ALIAS FOR asker; own_inbox ALIAS FOR mine;
  waiter dreamer_lock.queue; now_ms pg_catalog.float8; lease_ms pg_catalog.float8;
  inbox pg_catalog.text; note pg_catalog.text; holder_count int; permits pg_catalog.float8;
  is_exclusive boolean; is_blocked boolean; is_other boolean;
BEGIN
  notes := '[]';
  granted := 0;
  IF lock_row.id IS NULL OR lock_row.waiting = 0 THEN RETURN; END IF;
  SELECT count(*) INTO holder_count FROM jsonb_object_keys(lock_row.holders);
  is_exclusive := dreamer_lock.is_exclusive(lock_row.holders);
  WHILE lock_row.waiting > 0 LOOP
    SELECT * INTO waiter FROM dreamer_lock.queue each
      WHERE each.id = lock_row.id AND each.ticket >= lock_row.head ORDER BY each.ticket LIMIT 1;
    IF NOT FOUND THEN
      lock_row.waiting := 0;
      EXIT;
    END IF;
    lock_row.head := waiter.ticket;
    EXIT WHEN is_exclusive;
    permits := dreamer_lock.permits(waiter.owner);
    now_ms := dreamer_lock.ms();
    inbox := dreamer_lock.inbox(waiter.owner);
    is_other := waiter.owner IS DISTINCT FROM requester
      AND (own_inbox IS NULL OR inbox IS DISTINCT FROM own_inbox);
    is_blocked := holder_count > 0 AND holder_count >= permits;
    -- A dead waiter must not block the waiters behind it that could join the holders.
    EXIT WHEN is_blocked AND (NOT is_other OR NOT dreamer_lock.is_gone(waiter, inbox, now_ms));
    DELETE FROM dreamer_lock.queue each WHERE each.owner = waiter.owner AND each.id || '' = lock_row.id;
    lock_row.waiting := lock_row.waiting - 1;
    CONTINUE WHEN is_blocked;
    lease_ms := waiter.lease;
    IF is_other THEN
      CONTINUE WHEN dreamer_lock.is_gone(waiter, inbox, now_ms);
      -- If we can't see a waiter's session, or it has missed its polls (one every 1.2 s), its
      -- process may have stopped. So it gets a short lease, and has to poll for the full one.
      IF inbox IS NULL OR right(inbox, 1) = '*' OR waiter.asked < now_ms - 3000 THEN
        lease_ms := least(lease_ms, 2000);
      END IF;
    END IF;
    lock_row := dreamer_lock.hold(lock_row, waiter.owner, lease_ms, waiter.fenced);
    IF waiter.owner IS DISTINCT FROM requester AND inbox IS NOT NULL THEN
      -- NOTIFY is sent even if a shutdown or a cancel ends the wait for the standby. A lease of 0
      -- makes the waiter poll, and the reply to that poll waits for the standby again.
      IF inbox IS DISTINCT FROM own_inbox AND current_setting('synchronous_standby_names') <> '' THEN
        lease_ms := 0;
      END IF;
      note := format('turn %s %s %s %s', lease_ms, now_ms,
        coalesce(lock_row.holders->waiter.owner->>2, '-'), waiter.owner);
      -- The limit of NOTIFY is 8,000 bytes.
      IF octet_length(note) > 7900 THEN note := 'look'; END IF;
      IF inbox = own_inbox THEN notes := notes || to_jsonb(note);
      ELSE PERFORM pg_notify('lock:inbox:' || inbox, note);
      END IF;
    END IF;
    granted := granted + 1;
    holder_count := holder_count + 1;
    is_exclusive := permits = 0;
  END LOOP;
END $$;

-- If a bound transaction keeps the lock after its release, this makes the first waiter poll. The
-- reply then tells the waiter to poll again soon.
CREATE OR REPLACE FUNCTION dreamer_lock.tell_of_bound(r dreamer_lock.locks) RETURNS void
LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp AS $$
  SELECT pg_notify('lock:inbox:' || dreamer_lock.inbox(w.owner), 'look')
  FROM (SELECT owner FROM dreamer_lock.queue
    WHERE id = r.id AND ticket >= r.head ORDER BY ticket LIMIT 1) w
  WHERE r.waiting > 0 AND r.holders <> '{}' AND dreamer_lock.inbox(w.owner) IS NOT NULL
    AND dreamer_lock.live(r.holders, dreamer_lock.ms()) = '{}'
$$;

CREATE OR REPLACE FUNCTION dreamer_lock.is_withdrawn(i text, q jsonb) RETURNS boolean
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  RETURN EXISTS (SELECT FROM dreamer_lock.withdrawn w
    WHERE w.owner = q->>'owner' AND w.id = i AND w.seq > (q->>'seq')::float8);
END $$;

-- Records a withdrawal, so that all earlier requests of this owner are refused.
CREATE OR REPLACE FUNCTION dreamer_lock.remember_withdrawal(i text, o text, seq float8)
RETURNS void LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp AS $$
  INSERT INTO dreamer_lock.withdrawn AS w VALUES (o, i, seq, dreamer_lock.ms())
    ON CONFLICT (owner, id) DO UPDATE SET seq = greatest(w.seq, excluded.seq), at = excluded.at
$$;

-- Enqueues a request, unless it is already in the queue. It keeps its earlier ticket, if any.
CREATE OR REPLACE FUNCTION dreamer_lock.enter(r dreamer_lock.locks, q jsonb, ticket bigint)
RETURNS dreamer_lock.locks LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE lock_row ALIAS FOR r; request ALIAS FOR q; now_ms pg_catalog.float8 := dreamer_lock.ms();
  new_ticket bigint := coalesce(ticket, greatest(lock_row.ticket + 1, floor(now_ms * 1000)::bigint));
BEGIN
  INSERT INTO dreamer_lock.queue VALUES
    (lock_row.id, request->>'owner', new_ticket, (request->>'ttlMs')::float8,
      (request->>'fencing')::boolean, now_ms, now_ms)
    ON CONFLICT DO NOTHING;
  IF FOUND THEN
    lock_row.head := CASE WHEN lock_row.waiting = 0 THEN new_ticket ELSE least(lock_row.head, new_ticket) END;
    lock_row.ticket := greatest(lock_row.ticket, new_ticket);
    lock_row.waiting := lock_row.waiting + 1;
  END IF;
  RETURN lock_row;
END $$;

-- Removes a request from the queue, and returns its ticket.
CREATE OR REPLACE FUNCTION dreamer_lock.leave(
  INOUT r dreamer_lock.locks, o text, OUT ticket bigint
) LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  DELETE FROM dreamer_lock.queue w WHERE w.owner = o AND w.id || '' = r.id RETURNING w.ticket INTO ticket;
  IF FOUND THEN r.waiting := r.waiting - 1; END IF;
END $$;

-- Builds the reply to a request, which is either a grant or a position in the queue.
CREATE OR REPLACE FUNCTION dreamer_lock.answer(r dreamer_lock.locks, q jsonb)
RETURNS jsonb LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE lock_row ALIAS FOR r; request ALIAS FOR q; requester pg_catalog.text := request->>'owner';
  now_ms pg_catalog.float8 := dreamer_lock.ms(); own_ticket bigint; own_position bigint;
BEGIN
  IF (lock_row.holders->requester->>1)::float8 > now_ms THEN
    RETURN jsonb_build_object('granted', true, 'leftMs', (request->>'ttlMs')::float8,
      'fencingToken', lock_row.holders->requester->2);
  END IF;
  SELECT w.ticket INTO own_ticket FROM dreamer_lock.queue w WHERE w.owner = requester AND w.id || '' = lock_row.id;
  -- With the count inside a CASE, the statement would be planned again for every request.
  IF own_ticket = lock_row.ticket THEN own_position := lock_row.waiting;
  ELSIF own_ticket IS NOT NULL THEN
    own_position := (SELECT count(*) FROM dreamer_lock.queue w
      WHERE w.id = lock_row.id AND w.ticket BETWEEN lock_row.head AND own_ticket);
  END IF;
  RETURN jsonb_build_object('granted', false, 'serverTime', now_ms,
    'retryAfterMs', dreamer_lock.left_ms(lock_row.holders, requester, now_ms),
    'ticket', own_ticket, 'position', own_position);
END $$;

-- Handles the poll of a waiter behind one that this transaction has just replied to. It reuses that
-- reply, because reading the holders and counting from the head for thousands of waiters would
-- overload the database. Returns NULL if this shortcut doesn't apply.
CREATE OR REPLACE FUNCTION dreamer_lock.repeat_behind(q jsonb, ahead jsonb, told jsonb)
RETURNS jsonb LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE request ALIAS FOR q; ahead_reply ALIAS FOR told; requester pg_catalog.text := request->>'owner';
  lock_id pg_catalog.text := dreamer_lock.id(request->>'key'); now_ms pg_catalog.float8 := dreamer_lock.ms();
  ahead_ticket bigint := (ahead_reply->>'ticket')::bigint; own_ticket bigint;
BEGIN
  IF ahead_ticket IS NULL OR request->'ticket' IS NULL OR request->'replaces' IS NOT NULL
    OR (dreamer_lock.permits(requester) = 0) <> (dreamer_lock.permits(ahead->>'owner') = 0) THEN
    RETURN NULL;
  END IF;
  UPDATE dreamer_lock.queue w SET asked = now_ms WHERE w.owner = requester AND w.id || '' = lock_id
    RETURNING w.ticket INTO own_ticket;
  IF NOT FOUND OR own_ticket <= ahead_ticket THEN RETURN NULL; END IF;
  RETURN ahead_reply || jsonb_build_object('wasDropped', false, 'ticket', own_ticket,
    'position', (ahead_reply->>'position')::int + (SELECT count(*) FROM dreamer_lock.queue w
      WHERE w.id = lock_id AND w.ticket > ahead_ticket AND w.ticket <= own_ticket));
END $$;

-- Handles a poll behind an exclusive holder without locking the key's row, which renewals need.
-- Returns NULL if this shortcut doesn't apply. The transaction must not lock that row afterwards,
-- because a release may have locked it and be waiting for this request's row.
CREATE OR REPLACE FUNCTION dreamer_lock.repeat_alone(q jsonb) RETURNS jsonb
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE request ALIAS FOR q; requester pg_catalog.text := request->>'owner';
  lock_id pg_catalog.text := dreamer_lock.id(request->>'key'); now_ms pg_catalog.float8 := dreamer_lock.ms();
  lock_row pg_catalog.record; holder pg_catalog.text; left_ms pg_catalog.float8; own_ticket bigint;
BEGIN
  IF request->'ticket' IS NULL OR request->'replaces' IS NOT NULL THEN RETURN NULL; END IF;
  SELECT l.holders, l.head INTO lock_row FROM dreamer_lock.locks l WHERE l.id = lock_id
    ORDER BY l.gen DESC LIMIT 1;
  SELECT jsonb_object_keys(lock_row.holders) INTO holder;
  left_ms := (lock_row.holders->holder->>1)::float8 - now_ms;
  IF holder IS NULL OR holder = requester OR left_ms <= 0 OR dreamer_lock.permits(holder) > 0
    THEN RETURN NULL; END IF;
  -- If the request was granted in the meantime, it is no longer in the queue.
  UPDATE dreamer_lock.queue w SET asked = now_ms WHERE w.owner = requester AND w.id || '' = lock_id
    RETURNING w.ticket INTO own_ticket;
  IF NOT FOUND THEN RETURN NULL; END IF;
  RETURN jsonb_build_object('granted', false, 'serverTime', now_ms, 'retryAfterMs', left_ms,
    'wasDropped', false, 'ticket', own_ticket, 'position',
    (SELECT count(*) FROM dreamer_lock.queue w
      WHERE w.id = lock_id AND w.ticket BETWEEN lock_row.head AND own_ticket));
END $$;

-- Grants a request if it is next and the lock is free, and otherwise enqueues it. A single attempt
-- never enters the queue. Sets is_change if a crash must not undo the outcome.
CREATE OR REPLACE FUNCTION dreamer_lock.request(
  q jsonb, is_attempt boolean, OUT answer jsonb, OUT is_change boolean
) LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE request ALIAS FOR q; reply ALIAS FOR answer; requester pg_catalog.text := request->>'owner';
  former pg_catalog.text := request->>'replaces'; is_fenced boolean := (request->>'fencing')::boolean;
  lock_row dreamer_lock.locks; old_row dreamer_lock.locks; outcome pg_catalog.record;
  now_ms pg_catalog.float8; former_ticket bigint; was_dropped boolean := false;
BEGIN
  is_change := false;
  lock_row := dreamer_lock.open(request->>'key', true);
  now_ms := dreamer_lock.ms();
  lock_row.holders := dreamer_lock.present(lock_row.id, lock_row.holders, now_ms);
  old_row := lock_row;
  IF dreamer_lock.is_withdrawn(lock_row.id, request) THEN
    reply := dreamer_lock.answer(lock_row, request);
    RETURN;
  END IF;
  IF former IS NOT NULL THEN
    -- The request takes over the former one's position, or its lock if that was granted.
    PERFORM dreamer_lock.remember_withdrawal(lock_row.id, former, (request->>'seq')::float8);
    outcome := dreamer_lock.leave(lock_row, former);
    lock_row := outcome.r;
    former_ticket := outcome.ticket;
    IF jsonb_exists(lock_row.holders, former) THEN
      lock_row.holders := dreamer_lock.without(lock_row.id, lock_row.holders, former)
        || jsonb_build_object(requester, lock_row.holders->former);
    END IF;
  END IF;
  IF jsonb_exists(lock_row.holders, requester) THEN
    -- After a lost notification or a repeated request, grant a full lease with the same token.
    lock_row.holders := jsonb_set(lock_row.holders, ARRAY[requester, '1'],
      to_jsonb(greatest((lock_row.holders->requester->>1)::float8, now_ms + (request->>'ttlMs')::float8)));
    outcome := dreamer_lock.leave(lock_row, requester);
    lock_row := outcome.r;
    is_change := true;
    reply := dreamer_lock.answer(lock_row, request) || '{"wasOurs": true}';
  ELSIF lock_row.holders = '{}' AND lock_row.waiting = 0 THEN
    lock_row := dreamer_lock.hold(lock_row, requester, (request->>'ttlMs')::float8, is_fenced);
    is_change := true;
    reply := dreamer_lock.answer(lock_row, request);
  ELSIF is_attempt THEN
    -- Decide here, because passing through the queue would leave a dead row, and a custom owner that
    -- is used for many keys would have to read all of those.
    outcome := dreamer_lock.grant_next(lock_row, requester, NULL);
    lock_row := outcome.r;
    is_change := outcome.granted > 0;
    IF lock_row.waiting = 0 AND (lock_row.holders = '{}' OR (NOT dreamer_lock.is_exclusive(lock_row.holders)
      AND (SELECT count(*) FROM jsonb_object_keys(lock_row.holders)) < dreamer_lock.permits(requester))) THEN
      lock_row := dreamer_lock.hold(lock_row, requester, (request->>'ttlMs')::float8, is_fenced);
      is_change := true;
    END IF;
    reply := dreamer_lock.answer(lock_row, request);
  ELSE
    UPDATE dreamer_lock.queue w SET asked = now_ms WHERE w.owner = requester AND w.id || '' = lock_row.id;
    IF NOT FOUND THEN
      was_dropped := former_ticket IS NULL AND request->'ticket' IS NOT NULL;
      lock_row := dreamer_lock.enter(lock_row, request,
        coalesce(former_ticket, (request->>'ticket')::bigint));
    END IF;
    outcome := dreamer_lock.grant_next(lock_row, requester, NULL);
    lock_row := outcome.r;
    is_change := outcome.granted > 0;
    reply := dreamer_lock.answer(lock_row, request) || jsonb_build_object('wasDropped', was_dropped);
  END IF;
  IF lock_row IS DISTINCT FROM old_row THEN PERFORM dreamer_lock.save(lock_row); END IF;
END $$;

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
      (element->>'seq')::float8 AS seq, id IS DISTINCT FROM lead(id) OVER (ORDER BY id) AS is_last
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
      changes := changes || jsonb_build_object(claim.owner,
        jsonb_build_array(lease->0, until_ms, lease->2, greatest((lease->>3)::float8, claim.seq)));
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

-- Neither this nor inquire() is STABLE, because a pooler might then send it to a standby.
CREATE OR REPLACE FUNCTION dreamer_lock.read_result(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE lock_row dreamer_lock.locks; now_ms pg_catalog.float8 := dreamer_lock.ms();
BEGIN
  IF (a::jsonb->>'isFinal')::boolean THEN PERFORM dreamer_lock.check_transaction(); END IF;
  SELECT * INTO lock_row FROM dreamer_lock.locks l WHERE l.id = dreamer_lock.id(a::jsonb->>'key')
    ORDER BY l.gen DESC LIMIT 1;
  IF lock_row.result IS NULL OR lock_row.result_until <= now_ms THEN
    PERFORM dreamer_lock.check_transaction();
    RETURN 'null';
  END IF;
  RETURN jsonb_build_object('record', lock_row.result, 'leftMs', lock_row.result_until - now_ms);
END $$;

-- Stores the result of once(), if nobody else has had the lock since. If another result
-- was stored or forgotten since the run started, only callers that waited get the new one.
CREATE OR REPLACE FUNCTION dreamer_lock.keep_result(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE request pg_catalog.jsonb := a::jsonb; holder pg_catalog.text := request->>'owner';
  lock_row dreamer_lock.locks := dreamer_lock.open(request->>'key', false);
  now_ms pg_catalog.float8 := dreamer_lock.ms();
  is_ours boolean := jsonb_exists(lock_row.holders, holder); stored pg_catalog.text;
BEGIN
  PERFORM dreamer_lock.check_transaction();
  IF lock_row.result_until > now_ms THEN stored := split_part(lock_row.result, ' ', 1); END IF;
  IF stored = request->>'id' THEN RETURN '"done"'; END IF;
  IF NOT is_ours THEN
    RETURN to_jsonb(dreamer_lock.verdict(dreamer_lock.live(lock_row.holders, now_ms), holder));
  END IF;
  lock_row.result := request->>'record';
  lock_row.result_until := now_ms + (request->>'spareMs')::float8 +
    CASE WHEN stored IS NULL OR stored = request->>'before' THEN (request->>'keepMs')::float8 ELSE 0 END;
  PERFORM dreamer_lock.save(lock_row);
  RETURN '"done"';
END $$;

-- Forgets the result of once(). If a holder may still store one, even after its lease has expired,
-- this leaves a record that keep_result() will notice.
CREATE OR REPLACE FUNCTION dreamer_lock.forget_result(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE request pg_catalog.jsonb := a::jsonb;
  lock_row dreamer_lock.locks := dreamer_lock.open(request->>'key', false);
  now_ms pg_catalog.float8 := dreamer_lock.ms();
  spare pg_catalog.text := split_part(lock_row.result, ' ', 2);
  was_kept boolean :=
    coalesce(spare <> '-' AND lock_row.result_until - now_ms > nullif(spare, '-')::float8, false);
BEGIN
  PERFORM dreamer_lock.check_transaction();
  IF lock_row.holders <> '{}' THEN
    lock_row.result := request->>'record';
    lock_row.result_until := now_ms + 86400000;
  ELSE
    lock_row.result := NULL;
    lock_row.result_until := 0;
  END IF;
  PERFORM dreamer_lock.save(lock_row);
  RETURN to_jsonb(was_kept);
END $$;

-- Implements fencedSet().
CREATE OR REPLACE FUNCTION dreamer_lock.write(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE request pg_catalog.jsonb := a::jsonb;
  lock_row dreamer_lock.locks := dreamer_lock.open(request->>'key', true);
  now_ms pg_catalog.float8 := dreamer_lock.ms(); token bigint := (request->>'token')::bigint;
  may_write boolean := lock_row.value_until <= now_ms OR token >= lock_row.value_token;
BEGIN
  PERFORM dreamer_lock.check_transaction();
  IF may_write THEN
    lock_row.value := request->>'value';
    lock_row.value_token := token;
    lock_row.value_until := coalesce(now_ms + (request->>'ms')::float8, 'Infinity');
    PERFORM dreamer_lock.save(lock_row);
  END IF;
  RETURN to_jsonb(may_write);
END $$;

-- Returns the state of one hold.
CREATE OR REPLACE FUNCTION dreamer_lock.inquire(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE request pg_catalog.jsonb := a::jsonb; holder pg_catalog.text := request->>'owner';
  now_ms pg_catalog.float8 := dreamer_lock.ms(); live_holders pg_catalog.jsonb;
BEGIN
  PERFORM dreamer_lock.check_transaction();
  SELECT dreamer_lock.live(l.holders, now_ms) INTO live_holders FROM dreamer_lock.locks l
    WHERE l.id = dreamer_lock.id(request->>'key') ORDER BY l.gen DESC LIMIT 1;
  -- Each flush asks about released locks, and verdict() is planned again in each transaction.
  RETURN jsonb_build_object('verdict', CASE WHEN coalesce(live_holders, '{}') = '{}' THEN 'absent'
    ELSE dreamer_lock.verdict(live_holders, holder) END, 'leftMs',
    coalesce((live_holders->holder->>1)::float8 - now_ms, 0));
END $$;

-- Maps the advisory lock of each guarded transaction to its process id, or to null if the caller
-- may not see that. Returns NULL if the schema's owner may not read pg_locks either. Reading it
-- briefly stalls the whole server, so one transaction does that only once.
CREATE OR REPLACE FUNCTION dreamer_lock.guards() RETURNS jsonb
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE guards pg_catalog.text := nullif(current_setting('dreamer_lock.guards', true), '');
BEGIN
  IF guards IS NULL AND has_table_privilege('pg_locks', 'SELECT') THEN
    SELECT coalesce(jsonb_object_agg((classid::bigint << 32) | objid::bigint,
        CASE WHEN has_table_privilege(session_user, 'pg_locks', 'SELECT') THEN pid END), '{}')
      INTO guards FROM pg_locks WHERE locktype = 'advisory' AND mode = 'ShareLock' AND granted
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database());
    PERFORM set_config('dreamer_lock.guards', guards, true);
  END IF;
  RETURN guards;
END $$;

-- Describes the holders that keep others out: those with a lease, and those with a guarded
-- transaction. Without pg_locks, it tries the advisory lock of each expired holder, and ends the
-- subtransaction to release that immediately.
CREATE OR REPLACE FUNCTION dreamer_lock.describe_holders(lock_id text, holders jsonb, now_ms float8)
RETURNS SETOF jsonb LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE guards pg_catalog.jsonb; holder pg_catalog.record; pid pg_catalog.jsonb;
BEGIN
  FOR holder IN SELECT key AS owner, (value->>0)::float8 AS since, (value->>1)::float8 AS until
    FROM jsonb_each(holders) ORDER BY since LOOP
    guards := coalesce(guards, dreamer_lock.guards());
    pid := guards->(dreamer_lock.binding(lock_id, holder.owner)::text);
    IF guards IS NULL AND holder.until <= now_ms THEN
      BEGIN
        IF dreamer_lock.is_bound(lock_id, holder.owner) THEN pid := 'null'; END IF;
        RAISE EXCEPTION USING ERRCODE = 'LOCK2';
      EXCEPTION WHEN SQLSTATE 'LOCK2' THEN NULL;
      END;
    END IF;
    CONTINUE WHEN pid IS NULL AND holder.until <= now_ms;
    RETURN NEXT jsonb_build_object('owner', holder.owner, 'heldMs', now_ms - holder.since,
      'leftMs', greatest(0, holder.until - now_ms), 'guardPid', pid,
      'isGuarded', CASE WHEN pid IS NOT NULL THEN true END);
  END LOOP;
END $$;

-- Returns the state of a key, with its first 100 holders unless all are wanted.
CREATE OR REPLACE FUNCTION dreamer_lock.inspect(a text) RETURNS text LANGUAGE plpgsql STABLE AS $$
DECLARE request pg_catalog.jsonb := a::jsonb; now_ms pg_catalog.float8 := dreamer_lock.ms();
  lock_row dreamer_lock.locks; shown pg_catalog.jsonb[];
BEGIN
  SELECT * INTO lock_row FROM dreamer_lock.locks l WHERE l.id = dreamer_lock.id(request->>'key')
    ORDER BY l.gen DESC LIMIT 1;
  shown := ARRAY(SELECT dreamer_lock.describe_holders(lock_row.id, lock_row.holders, now_ms));
  RETURN jsonb_strip_nulls(coalesce(shown[1], '{}') || jsonb_build_object(
    'leftMs', (SELECT max((holder->>'leftMs')::float8) FROM unnest(shown) holder),
    'holders', CASE WHEN dreamer_lock.permits(shown[1]->>'owner') > 0 THEN
      CASE WHEN jsonb_exists(request, 'all') THEN shown ELSE shown[1:100] END END,
    'fencingToken', CASE WHEN lock_row.token_until > now_ms THEN lock_row.token END,
    'waiting', coalesce(lock_row.waiting, 0),
    'line', (SELECT coalesce(jsonb_agg(
        jsonb_build_object('owner', w.owner, 'waitedMs', now_ms - w.since) ORDER BY w.ticket), '[]')
      FROM (SELECT * FROM dreamer_lock.queue WHERE id = lock_row.id AND ticket >= lock_row.head
        ORDER BY ticket LIMIT 100) w),
    -- In SQL_ASCII, left() may end within a character.
    'result', CASE WHEN lock_row.result_until > now_ms
      THEN substring(left(lock_row.result, 64) FROM '^[ -~]*') END,
    'resultLeftMs', CASE WHEN lock_row.result_until > now_ms THEN lock_row.result_until - now_ms END));
END $$;

-- Returns the held keys that begin with a text. With "waiting", it returns only those with a queue.
CREATE OR REPLACE FUNCTION dreamer_lock.list(a text) RETURNS text LANGUAGE plpgsql STABLE AS $$
DECLARE request pg_catalog.jsonb := a::jsonb; key_start pg_catalog.text := request->>'start';
  now_ms pg_catalog.float8 := dreamer_lock.ms();
BEGIN
  -- The status page polls for these, so start from the queue, which stays small.
  IF jsonb_exists(request, 'waiting') THEN
    RETURN (SELECT coalesce(jsonb_agg(l.key), '[]')
      FROM (SELECT DISTINCT id FROM dreamer_lock.queue) w,
        LATERAL (SELECT * FROM dreamer_lock.locks WHERE id = w.id ORDER BY gen DESC LIMIT 1) l
      WHERE l.waiting > 0 AND starts_with(l.key, key_start)
        AND EXISTS (SELECT FROM dreamer_lock.describe_holders(l.id, l.holders, now_ms)));
  END IF;
  RETURN (SELECT coalesce(jsonb_agg(l.key), '[]') FROM dreamer_lock.locks l
    WHERE l.holders <> '{}' AND starts_with(l.key, key_start)
      AND EXISTS (SELECT FROM dreamer_lock.describe_holders(l.id, l.holders, now_ms)));
END $$;

-- Makes this transaction the only one that sweeps. Returns false if another one is sweeping, or if
-- no sweep is due.
CREATE OR REPLACE FUNCTION dreamer_lock.claim_sweep(idle_since float8) RETURNS boolean
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  -- The lock on the row is not enough, because a copy of the schema has no row yet.
  IF NOT pg_try_advisory_xact_lock(7161206134023004) THEN RETURN false; END IF;
  INSERT INTO dreamer_lock.swept SELECT 0 WHERE NOT EXISTS (SELECT FROM dreamer_lock.swept);
  PERFORM FROM dreamer_lock.swept WHERE at <= idle_since FOR UPDATE SKIP LOCKED;
  RETURN FOUND;
END $$;

-- Removes and returns the bookmark. Without one, the sweep starts before the first id.
CREATE OR REPLACE FUNCTION dreamer_lock.take_bookmark(OUT last_id text, OUT search_ms float8)
LANGUAGE sql SET search_path = pg_catalog, pg_temp AS $$
  WITH bookmark AS (DELETE FROM dreamer_lock.withdrawn WHERE owner = '' RETURNING id, seq)
  SELECT coalesce(min(id), ''), coalesce(min(seq), 0) FROM bookmark
$$;

CREATE OR REPLACE FUNCTION dreamer_lock.leave_bookmark(last_id text, search_ms float8) RETURNS void
LANGUAGE sql SET search_path = pg_catalog, pg_temp AS $$
  INSERT INTO dreamer_lock.withdrawn VALUES ('', last_id, search_ms, dreamer_lock.ms())
$$;

-- Clears a row that the caller has locked, unless it has a holder or a living waiter. A row that
-- keeps a token, result or value only loses its holders and waiters. Returns whether it was removed.
CREATE OR REPLACE FUNCTION dreamer_lock.sweep_row(
  lock_id text, lock_gen bigint, lock_holders jsonb, is_kept boolean, now_ms float8
) RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  IF dreamer_lock.present(lock_id, lock_holders, now_ms) <> '{}'
    OR EXISTS (SELECT FROM dreamer_lock.queue w WHERE w.id = lock_id AND w.asked > now_ms - 10000) THEN
    RETURN false;
  END IF;
  DELETE FROM dreamer_lock.queue w WHERE w.id = lock_id;
  IF is_kept THEN
    UPDATE dreamer_lock.locks l SET holders = '{}', waiting = 0, gen = l.gen + l.n / 31, n = (l.n + 1) % 32
      WHERE l.id = lock_id AND l.gen = lock_gen;
    RETURN false;
  END IF;
  -- A restore may have put an older row behind this one.
  DELETE FROM dreamer_lock.locks l WHERE l.id = lock_id AND l.gen <= lock_gen;
  RETURN true;
END $$;

-- Sweeps the rows after last_id. They stay locked until the commit, so it stops after for_ms, and
-- returns the last id that it has dealt with. At the end of the table, that id is NULL.
CREATE OR REPLACE FUNCTION dreamer_lock.sweep_rows(
  INOUT last_id text, idle_since float8, for_ms float8, OUT removed int, OUT search_ms float8
) LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE now_ms pg_catalog.float8 := dreamer_lock.ms(); stop_at pg_catalog.float8 := now_ms + for_ms;
  range_end pg_catalog.text; range_size int; lock_row pg_catalog.record; locked int := 0;
  found_at pg_catalog.float8; removal_ms pg_catalog.float8 := 0;
BEGIN
  removed := 0;
  <<ranges>> LOOP
    SELECT max(id), count(*) INTO range_end, range_size
      FROM (SELECT id FROM dreamer_lock.locks WHERE id > last_id ORDER BY id LIMIT 500) ids;
    FOR lock_row IN
      SELECT id, gen, holders, greatest(token_until, result_until, value_until) > now_ms AS is_kept
      FROM dreamer_lock.locks WHERE id > last_id AND id <= range_end AND used <= idle_since
        AND (greatest(token_until, result_until, value_until) <= now_ms OR waiting > 0 OR holders <> '{}')
        AND dreamer_lock.live(holders, now_ms) = '{}'
      ORDER BY id FOR UPDATE SKIP LOCKED
    LOOP
      found_at := dreamer_lock.ms();
      EXIT ranges WHEN locked = 1000 OR (locked > 0 AND found_at > stop_at);
      IF dreamer_lock.sweep_row(lock_row.id, lock_row.gen, lock_row.holders, lock_row.is_kept, now_ms) THEN
        removed := removed + 1;
      END IF;
      last_id := lock_row.id;
      locked := locked + 1;
      removal_ms := removal_ms + dreamer_lock.ms() - found_at;
    END LOOP;
    last_id := CASE WHEN range_size = 500 THEN range_end END;
    EXIT WHEN last_id IS NULL OR dreamer_lock.ms() > stop_at;
  END LOOP;
  -- Deduct the removals twice, because fetching and locking a row was part of its removal too.
  search_ms := dreamer_lock.ms() - now_ms - 2 * removal_ms;
END $$;

-- Starts the pause after a sweep, which is 300 times as long as its search. The pause lasts an hour
-- at most, because a stall of the server during the search would be multiplied too. The time for
-- removing rows doesn't count, because postponing that work would only pile it up.
CREATE OR REPLACE FUNCTION dreamer_lock.pause_sweeps(now_ms float8, idle_ms float8, search_ms float8)
RETURNS void LANGUAGE sql SET search_path = pg_catalog, pg_temp AS $$
  -- The next sweep is due idle_ms after this time, which is in the future if the pause is longer.
  UPDATE dreamer_lock.swept SET at = now_ms + idle_ms * least(59, greatest(0, 300 * search_ms / 60000 - 1))
$$;

-- Starts or continues a sweep. Any process may call it at any time. It returns its argument if
-- another call is needed, null if it had nothing to do, and otherwise how many rows it has removed.
CREATE OR REPLACE FUNCTION dreamer_lock.sweep(a text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE request pg_catalog.jsonb := a::jsonb; now_ms pg_catalog.float8 := dreamer_lock.ms();
  idle_ms pg_catalog.float8 := coalesce((request->>'idleMs')::float8, 60000);
  for_ms pg_catalog.float8 := coalesce((request->>'forMs')::float8, 150);
  -- After this long, no delayed request can still arrive.
  late_ms pg_catalog.float8 := coalesce((request->>'lateMs')::float8, 600000);
  bookmark pg_catalog.record; step pg_catalog.record;
BEGIN
  PERFORM dreamer_lock.check_transaction(), dreamer_lock.hurry();
  IF NOT dreamer_lock.claim_sweep(now_ms - idle_ms) THEN RETURN 'null'; END IF;
  bookmark := dreamer_lock.take_bookmark();
  DELETE FROM dreamer_lock.withdrawn WHERE at <= now_ms - late_ms;
  step := dreamer_lock.sweep_rows(bookmark.last_id, now_ms - idle_ms, for_ms);
  IF step.last_id IS NOT NULL THEN
    PERFORM dreamer_lock.leave_bookmark(step.last_id, bookmark.search_ms + step.search_ms);
    RETURN request;
  END IF;
  PERFORM dreamer_lock.pause_sweeps(now_ms, idle_ms, bookmark.search_ms + step.search_ms);
  RETURN step.removed;
END $$;

-- Returns for how many ms no sweep has finished, or up to an hour less. If none ever has, the
-- oldest of a few rows shows how long the table has been in use. A row's gen starts at the time of
-- its creation, and stays close to that even if its key is always in use.
CREATE OR REPLACE FUNCTION dreamer_lock.unswept_ms(a text) RETURNS text LANGUAGE sql AS $$
  SELECT greatest(0, dreamer_lock.ms() - coalesce(
    (SELECT max(at) FROM dreamer_lock.swept WHERE at > 0),
    (SELECT min(gen) FROM (SELECT gen FROM dreamer_lock.locks ORDER BY id LIMIT 500) few)
  ))::text
$$;

CREATE OR REPLACE FUNCTION dreamer_lock.version() RETURNS int LANGUAGE sql IMMUTABLE
  AS 'SELECT 1 /* revision 8 */';

-- The functions that clients call run with their owner's permissions, so other roles only need
-- USAGE on the schema. They depend on the order of the indexes, so their plans must use them even
-- while a table is small. JIT compilation would only cost time, and numbers must not be rounded.
DO $$ DECLARE command text; target text; BEGIN
  -- If a superuser upgrades the schema, the new functions must belong to the owner of the others.
  FOR command IN SELECT format('ALTER FUNCTION %s OWNER TO %s', p.oid::regprocedure, v.proowner::regrole)
    FROM pg_proc v JOIN pg_proc p ON p.pronamespace = v.pronamespace AND p.proowner <> v.proowner
    WHERE v.oid = to_regprocedure('dreamer_lock.version()') LOOP EXECUTE command; END LOOP;
  FOREACH target IN ARRAY '{acquire,acquire_all,enqueue,release,withdraw,extend,prolong,rename,raise_fence,force_release,inquire,inspect,list,read_result,keep_result,forget_result,write,sweep,unswept_ms}'::text[] || 'guard'::text LOOP
    EXECUTE format('ALTER FUNCTION dreamer_lock.%I SECURITY DEFINER SET search_path = pg_catalog, pg_temp '
      'SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off '
      'SET extra_float_digits = 1', target);
    IF target <> 'guard' THEN
      EXECUTE format('ALTER FUNCTION dreamer_lock.%I SET lock_timeout = 4000', target);
    END IF;
  END LOOP;
END $$;

-- Existing functions keep their privileges, because an administrator may have restricted them. A new
-- function may be called by the roles that could already acquire locks.
FOR added IN SELECT oid FROM pg_proc WHERE pronamespace = to_regnamespace('dreamer_lock')
  AND (prosecdef OR proname = 'version') AND oid <> ALL (coalesce(existing, '{}')) LOOP
  IF 'PUBLIC' <> ALL (callers) THEN EXECUTE format('REVOKE EXECUTE ON FUNCTION %s FROM PUBLIC', added); END IF;
  EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO %s', added, array_to_string(callers, ', '));
END LOOP;
END $setup$;
