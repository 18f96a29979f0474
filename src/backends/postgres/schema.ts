/** The schema `dreamer_lock`, in which the locks live: see `docs/design/postgres.md`. */

import { LOCKS } from "./schema/locks.ts";
import { QUEUE } from "./schema/queue.ts";
import { ROWS } from "./schema/rows.ts";
import { TABLES } from "./schema/tables.ts";
import { VALUES } from "./schema/values.ts";

/** The version of the schema. Processes of this version can use every later one. */
export const VERSION = 1;

/** The functions that clients call, with one argument and one result, both JSON. */
export const FUNCTIONS = [
  ...["acquire", "acquire_all", "enqueue", "release", "withdraw", "extend"],
  ...[
    "prolong",
    "rename",
    "raise_fence",
    "force_release",
    "inquire",
    "inspect",
  ],
  ...["list", "read_result", "keep_result", "forget_result", "write", "sweep"],
] as const;

/** The name of such a function. */
export type FunctionName = typeof FUNCTIONS[number];

const BEGIN =
  `-- Locks for @dreamer/utils. Safe to run again, and by several processes at once.
SELECT pg_advisory_xact_lock(7161206134023001);
DO $$ BEGIN
  IF to_regprocedure('dreamer_lock.version()') IS NOT NULL THEN
    IF dreamer_lock.version() > ${VERSION} THEN
      RAISE EXCEPTION 'The schema "dreamer_lock" is of a newer version';
    END IF;
  END IF;
END $$;
`;

const END = `
CREATE OR REPLACE FUNCTION dreamer_lock.version() RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT ${VERSION}';

-- These functions run with the rights of the owner of the schema: all others need USAGE on
-- it, and nothing else. Their plans use the indexes, whose order they need, also if they
-- were made while a table was small. Nothing here is worth compiling, and no number is to be rounded.
DO $$ DECLARE f text; BEGIN
  FOREACH f IN ARRAY '{${FUNCTIONS}}'::text[] || 'guard'::text LOOP
    EXECUTE format('ALTER FUNCTION dreamer_lock.%I SECURITY DEFINER SET search_path = pg_catalog, pg_temp '
      'SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off '
      'SET extra_float_digits = 1', f);
    EXECUTE format('GRANT EXECUTE ON FUNCTION dreamer_lock.%I TO PUBLIC', f);
    IF f <> 'guard' THEN EXECUTE format('ALTER FUNCTION dreamer_lock.%I SET lock_timeout = 4000', f); END IF;
  END LOOP;
  GRANT EXECUTE ON FUNCTION dreamer_lock.version() TO PUBLIC;
END $$;
`;

/**
 * The script that makes the schema \`dreamer_lock\`, for databases in which the application
 * has no right to do so. Run it in one transaction, as the user that is to own the schema;
 * then \`GRANT USAGE ON SCHEMA dreamer_lock TO app\`. It has no question mark, which Knex
 * would take for a parameter.
 */
export const SETUP: string = BEGIN + TABLES + ROWS + QUEUE + LOCKS + VALUES +
  END;

/**
 * Runs `SETUP` unless another process has done so meanwhile. While others use locks, each
 * further run would hold them up.
 */
export const SETUP_ONCE: string = `DO $once$ BEGIN
  PERFORM pg_advisory_xact_lock(7161206134023001);
  IF to_regprocedure('dreamer_lock.version()') IS NOT NULL THEN
    IF dreamer_lock.version() >= ${VERSION} THEN RETURN; END IF;
  END IF;
  EXECUTE $setup$${SETUP}$setup$;
END $once$`;
