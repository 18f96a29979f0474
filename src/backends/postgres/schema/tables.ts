/** The SQL that creates the schema `dreamer_lock`, its tables and their indexes. */

/**
 * Creates an index if it is missing. With `IF NOT EXISTS`, all locks would have to wait until a
 * migration that runs the script again has finished.
 */
const index = (name: string, on: string) =>
  `DO $$ BEGIN
  IF to_regclass('dreamer_lock.${name}') IS NULL THEN
    CREATE INDEX ${name} ON dreamer_lock.${on};
  END IF;
END $$;`;

/** The tables of the schema `dreamer_lock`. */
export const TABLES: string = String.raw`
-- IF NOT EXISTS would need the permission to create a schema, even if this one exists.
DO $$ BEGIN
  IF to_regnamespace('dreamer_lock') IS NULL THEN CREATE SCHEMA dreamer_lock; END IF;
END $$;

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
${index("locks_by_id", "locks (id, gen)")}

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
${index("queue_by_ticket", "queue (id, ticket)")}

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
`;
