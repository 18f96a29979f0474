/** Lists and validates the finding codes that `check --ignore` accepts. */
import { throwUsageError } from "../failure.ts";
import { isTypoOf } from "./typos.ts";
import { sanitizeArgument } from "../terminal/passwords.ts";

/** The codes of the findings of `checkSetup()`. A test checks that they match docs/check.md. */
export const CHECK_CODES: readonly string[] = [
  "connection",
  "local-backend",
  "primary",
  "redis-eviction",
  "durability",
  "failover",
  "server-kind",
  "clock",
  "redis-permissions",
  "redis-database",
  "redis-prefix",
  "quorum-members",
  "postgres-schema",
  "postgres-subscriber",
  "postgres-publication",
  "postgres-access",
  "postgres-sweep",
  "client-timeouts",
  "client-failover",
  "client-errors",
  "client-version",
];

/** Returns `codes`, or throws a usage error if one of them is unknown. */
export function requireKnownCodes(
  codes: readonly string[] = [],
): readonly string[] {
  const unknownCode = codes.find((code) => !CHECK_CODES.includes(code));
  if (unknownCode === undefined) return codes;
  const similar = CHECK_CODES.find((code) => isTypoOf(unknownCode, code));
  const advice = similar
    ? `did you mean ${similar}?`
    : `the codes are ${CHECK_CODES.join(", ")}`;
  return throwUsageError(
    `--ignore: unknown code "${sanitizeArgument(unknownCode)}"; ${advice}`,
  );
}
