/**
 * Defines `dreamer_lock_call`, the only function of ours that the Data API exposes: see
 * `docs/design/postgres.md`. It runs with its caller's permissions, and only chooses among fixed
 * calls of the schema `dreamer_lock`.
 */

import {
  type FunctionName,
  FUNCTIONS,
  INSTALLED_REVISION,
} from "../../backends/postgres/schema.ts";

/**
 * The name of the RPC function. Users' databases keep the function, so its name, its parameters and
 * its released operations must not change.
 */
export const RPC_FUNCTION_NAME = "dreamer_lock_call";

/** What a client can ask the RPC function to do. */
export type Operation = FunctionName | "status";

/**
 * SQL that refuses every role but `service_role`, because a blanket `GRANT` or the restore of a
 * dump can let visitors execute the function.
 *
 * The SQL also checks that the role has USAGE on the schema. PostgreSQL checks that permission too,
 * but not for a plan that the session has already cached, and all roles share the API's sessions.
 */
const CHECK_ROLE = `
  IF NOT pg_has_role('service_role', 'USAGE') OR NOT has_schema_privilege('dreamer_lock', 'USAGE') THEN
    RAISE insufficient_privilege;
  END IF;`;

const callAndSetReplySql = (name: FunctionName) =>
  `reply := dreamer_lock.${name}(argument);`;

/**
 * Returns SQL that runs `firstSql` when a request first arrives, and `duplicateSql` each time that
 * Supabase's gateway repeats that request within a day.
 *
 * To recognize a duplicate, the SQL writes to a key named after the request's nonce. The function
 * `write` refuses a fencing token that is lower than the key's last one. The SQL writes with the
 * token 0, and if that succeeds, raises the token to 1. So the write with the token 0 fails for
 * every duplicate. That write also locks the row, so concurrent duplicates run one at a time.
 */
const deduplicatedRequestSql = (firstSql: string, duplicateSql: string) => `
    receipt := jsonb_build_object('key', 'dreamer_lock:receipt:' || nonce, 'value', '', 'ms', 86400000);
    IF dreamer_lock.write((receipt || '{"token": 0}')::text)::boolean THEN
      PERFORM dreamer_lock.write((receipt || '{"token": 1}')::text);
      ${firstSql}
    ELSE
      ${duplicateSql}
    END IF;`;

/**
 * Returns SQL that runs `releaseSql`, and then withdraws the earlier requests of the owners in
 * `ownersSql`. Otherwise, if the gateway repeated such a request later, it would acquire the lock
 * again.
 *
 * The SQL withdraws nothing for the custom owner of an exclusive lock. Sequence numbers follow each
 * host's clock. So if a host with a slower clock used that owner next, the server would mistake
 * that host's request for an earlier one.
 *
 * The commit waits for the disk. That is faster than a second request to flush the release, and the
 * client's process may end before it could send one.
 */
const releaseAndWithdrawSql = (releaseSql: string, ownersSql: string) => `
    PERFORM dreamer_lock.check_transaction();
    durability := current_setting('synchronous_commit');
    ${releaseSql}
    PERFORM dreamer_lock.withdraw((argument::jsonb || jsonb_build_object('owner', owner))::text)
      FROM ${ownersSql} owner WHERE owner ~ '^[0-9a-f]{32}@';
    PERFORM set_config('synchronous_commit', durability, true);`;

/** The SQL of the operations that do more than call the stored function of the same name. */
const SPECIAL_OPERATIONS: Partial<Record<Operation, string>> = {
  release: releaseAndWithdrawSql(
    "reply := dreamer_lock.release(argument)::jsonb - 'isHurried';",
    "jsonb_extract_path_text(argument::jsonb, 'owner')",
  ),
  force_release: releaseAndWithdrawSql(
    callAndSetReplySql("force_release"),
    "jsonb_array_elements_text(argument::jsonb->'owners')",
  ),
  // A late copy of a request that shortens a lease could end it while its holder relies on it.
  prolong: deduplicatedRequestSql(
    callAndSetReplySql("prolong"),
    callAndSetReplySql("inquire"),
  ),
  // A late copy of the request would delete the result of the next run of `once()`.
  forget_result: deduplicatedRequestSql(
    callAndSetReplySql("forget_result"),
    "reply := 'false';",
  ),
  inspect: `
    IF argument LIKE '[%' THEN
      SELECT json_agg(dreamer_lock.inspect(one)::json ORDER BY n) INTO reply
        FROM json_array_elements_text(argument::json) WITH ORDINALITY each (one, n);
    ELSE
      ${callAndSetReplySql("inspect")}
    END IF;`,
  status: `
    PERFORM dreamer_lock.check_transaction();
    reply := json_build_object('unsweptMs', dreamer_lock.unswept_ms('{}')::float8, 'revision', ${INSTALLED_REVISION});`,
};

/**
 * Returns a `WHEN` branch for each operation. `sweep` is left out, because it has an UPDATE without
 * WHERE, which Supabase forbids in the sessions of its API.
 */
function caseBranchesSql(): string {
  const plainOperations = FUNCTIONS
    .filter((name) => name !== "sweep" && name !== "unswept_ms")
    .map((name) => [name, ` ${callAndSetReplySql(name)}`]);
  return Object.entries({
    ...Object.fromEntries(plainOperations),
    ...SPECIAL_OPERATIONS,
  })
    .map(([operation, code]) => `WHEN '${operation}' THEN${code}`)
    .join("\n  ");
}

/**
 * Returns the statement that creates the RPC function under the qualified `name`. The function has
 * the setting `default_transaction_isolation`, because PostgREST reads that setting, and starts the
 * transaction for each call with that level.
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
