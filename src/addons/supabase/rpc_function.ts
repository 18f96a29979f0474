/**
 * Defines the one function that the Data API exposes: see `docs/design/postgres.md`. It runs as its
 * caller, and only chooses among fixed calls of the schema `dreamer_lock`.
 */

import {
  type FunctionName,
  FUNCTIONS,
  INSTALLED_REVISION,
} from "../../backends/postgres/schema.ts";

/** The function's name. The name, the parameters and the operations are a stored format. */
export const RPC_FUNCTION_NAME = "dreamer_lock_call";

/** What a client can ask the function to do. */
export type Operation = FunctionName | "status";

/**
 * Refuses every other role, because a blanket `GRANT` or the restore of a dump lets visitors execute
 * the function. It also checks the schema, because all roles share the API's sessions, and the server
 * skips its own check for a plan that a session already has.
 */
const CHECK_ROLE = `
  IF NOT pg_has_role('service_role', 'USAGE') OR NOT has_schema_privilege('dreamer_lock', 'USAGE') THEN
    RAISE insufficient_privilege;
  END IF;`;

const callSql = (name: FunctionName) =>
  `reply := dreamer_lock.${name}(argument);`;

/**
 * Runs `firstSql` for a request, and `duplicateSql` for each copy of it that the gateway sends within a day.
 *
 * The request leaves a receipt, which is a fenced value with the token 1. So only the first write
 * with the token 0 succeeds. That write also locks the row, which makes concurrent copies take turns.
 */
const onlyOnceSql = (firstSql: string, duplicateSql: string) => `
    receipt := jsonb_build_object('key', 'dreamer_lock:receipt:' || nonce, 'value', '', 'ms', 86400000);
    IF dreamer_lock.write((receipt || '{"token": 0}')::text)::boolean THEN
      PERFORM dreamer_lock.write((receipt || '{"token": 1}')::text);
      ${firstSql}
    ELSE
      ${duplicateSql}
    END IF;`;

/**
 * Runs `code`, which releases the locks of `ownersSql`, and then withdraws their earlier requests.
 * Otherwise a late copy of one would grant the lock again. The custom owner of an exclusive lock
 * is left out, because a host with a slower clock may use it next.
 *
 * The commit waits for the disk. That is faster than a second request for a flush, which the client
 * may not live to send.
 */
const releaseAndWithdrawSql = (releaseSql: string, ownersSql: string) => `
    PERFORM dreamer_lock.check_transaction();
    durability := current_setting('synchronous_commit');
    ${releaseSql}
    PERFORM dreamer_lock.withdraw((argument::jsonb || jsonb_build_object('owner', owner))::text)
      FROM ${ownersSql} owner WHERE owner ~ '^[0-9a-f]{32}@';
    PERFORM set_config('synchronous_commit', durability, true);`;

/** The code of the operations that do more than call the function of the same name. */
const SPECIAL_OPERATIONS: Partial<Record<Operation, string>> = {
  release: releaseAndWithdrawSql(
    "reply := dreamer_lock.release(argument)::jsonb - 'isHurried';",
    "jsonb_extract_path_text(argument::jsonb, 'owner')",
  ),
  force_release: releaseAndWithdrawSql(
    callSql("force_release"),
    "jsonb_array_elements_text(argument::jsonb->'owners')",
  ),
  // A late copy could end a lease while its holder still relies on it.
  prolong: onlyOnceSql(callSql("prolong"), callSql("inquire")),
  // A late copy would forget the result of the next run.
  forget_result: onlyOnceSql(callSql("forget_result"), "reply := 'false';"),
  inspect: `
    IF argument LIKE '[%' THEN
      SELECT json_agg(dreamer_lock.inspect(one)::json ORDER BY n) INTO reply
        FROM json_array_elements_text(argument::json) WITH ORDINALITY each (one, n);
    ELSE
      ${callSql("inspect")}
    END IF;`,
  status: `
    PERFORM dreamer_lock.check_transaction();
    reply := json_build_object('unsweptMs', dreamer_lock.unswept_ms('{}')::float8, 'revision', ${INSTALLED_REVISION});`,
};

/**
 * Returns a branch for each operation. `sweep` is left out, because it has an UPDATE without WHERE, which
 * Supabase forbids in the sessions of its API.
 */
function caseBranchesSql(): string {
  const plainOperations = FUNCTIONS
    .filter((name) => name !== "sweep" && name !== "unswept_ms")
    .map((name) => [name, ` ${callSql(name)}`]);
  return Object.entries({
    ...Object.fromEntries(plainOperations),
    ...SPECIAL_OPERATIONS,
  })
    .map(([operation, code]) => `WHEN '${operation}' THEN${code}`)
    .join("\n  ");
}

/**
 * Returns the statement that creates the function with the qualified `name`. PostgREST begins each
 * transaction with the isolation level that the function sets.
 */
export function rpcFunctionSql(name: string): string {
  return `CREATE OR REPLACE FUNCTION ${name}(operation text, argument text, nonce text) RETURNS text
LANGUAGE plpgsql VOLATILE SET search_path = '' SET default_transaction_isolation = 'read committed' AS $$
DECLARE reply text; durability text; receipt jsonb;
BEGIN${CHECK_ROLE}
  CASE operation
  ${caseBranchesSql()}
  ELSE RAISE undefined_function;
  END CASE;
  RETURN nonce || reply;
END $$;`;
}
