/**
 * Finds settings in a server URL that ask for TLS or name a database, but that would be silently
 * ignored.
 */
import { throwUsageError } from "../failure.ts";
import { escapeForTerminal } from "../terminal/escaping.ts";

/** The parameters that turn TLS on or off. */
export const TLS_SWITCH = /^(?:tls|ssl|ssl[-_.]?mode)$/i;
/** Matches the name of any parameter that concerns TLS, in the spelling of any database client. */
const TLS_RELATED_NAME = /ssl|tls|^secure$|^encrypt$/i;
/** Matches the values, such as `false` or `prefer`, with which a parameter doesn't require TLS. */
const TLS_OFF_VALUE =
  /^(?:|0|false|no|none|off|disabled?|allow|prefer|preferred)$/i;

/** Matches the name of a parameter that selects a database, in the spelling of any client. */
const DATABASE_PARAMETER =
  /^(?:default)?(?:db|database)[-_]?(?:name|index|num|number)?$/i;

/** Text in a URL that looks like a parameter. */
interface ParameterCandidate {
  readonly name: string;
  readonly value: string;
  /**
   * Whether it isn't really a parameter, because it is outside the query or has no `&` before it.
   */
  readonly isMisplaced: boolean;
}

/** Returns the value of a parameter. If it is repeated, the last one counts, as it does in `pg`. */
export function lastValueOf(
  parameters: URLSearchParams,
  name: string,
): string | undefined {
  return parameters.getAll(name).at(-1);
}

/**
 * Whether a URL parameter turns TLS on. Database clients spell such parameters in many ways. We
 * treat an unknown value as "on", so that the password is never sent unencrypted by mistake.
 */
export function requiresTls([name, value]: [string, string]): boolean {
  return TLS_SWITCH.test(name) && !TLS_OFF_VALUE.test(value);
}

/** Lists everything after the URL's host that the user may have meant as a parameter. */
function listParameterCandidates(
  { pathname, search, hash }: URL,
): ParameterCandidate[] {
  const parseParameter = (text: string): ParameterCandidate => {
    // A name without a value, as in `?ssl`, means `true`.
    const [name, value = "true"] = text.split(/=|%3D/i);
    return { name, value, isMisplaced: false };
  };
  const parseMisplacedParameter = (text: string) => ({
    ...parseParameter(text),
    isMisplaced: true,
  });
  const listMisplacedParameters = (text: string) =>
    text.split(/[?&;#]|%20/).slice(1).map(parseMisplacedParameter);
  const inQuery = search.slice(1).split("&").flatMap((text) => {
    const [first, ...rest] = text.split(/[?;]/);
    return [parseParameter(first), ...rest.map(parseMisplacedParameter)];
  });
  return [
    ...listMisplacedParameters(pathname),
    ...inQuery,
    ...listMisplacedParameters(hash),
  ];
}

/**
 * Call this for a URL that will connect without TLS. It throws a usage error if one of the URL's
 * settings seems to ask for TLS. That setting may be misspelled, meant for another client, or
 * placed after a second `?`.
 *
 * @param isHarmless Whether a parameter with this name is allowed in a URL without TLS.
 */
export function checkNoIgnoredTlsSetting(
  url: URL,
  isHarmless: (name: string) => boolean = () => false,
): void {
  for (const { name, value, isMisplaced } of listParameterCandidates(url)) {
    const asksForTls = TLS_RELATED_NAME.test(name) &&
      !TLS_OFF_VALUE.test(value);
    if (!asksForTls || (!isMisplaced && isHarmless(name))) continue;
    throwUsageError(
      "the URL has a TLS setting that is unknown, overridden, or has no & before it; " +
        "write sslmode=require to use TLS, or remove that setting",
    );
  }
}

/**
 * Returns a warning if the URL has an ignored setting, such as `?database=3`, that names a
 * different database than the one we use. We don't obey the setting, because the application's
 * client ignores it too, and lock-cli has to lock in the same database as the application.
 *
 * @param database The number of the Redis database, or the name of the PostgreSQL database, in use.
 * @param formatDatabase Returns the correct way to select a database in this kind of URL.
 */
export function findIgnoredDatabaseWarning(
  url: URL,
  database: string | number,
  formatDatabase: (database: string) => string = (other) =>
    `/${other} as the path`,
): string | undefined {
  const isOtherDatabase = (value: string) =>
    typeof database === "number"
      ? /^\d{1,5}$/.test(value) && Number(value) !== database
      : /^[\w-]+$/.test(value) && value !== database;
  const ignored = listParameterCandidates(url).find(({ name, value }) =>
    DATABASE_PARAMETER.test(name) && isOtherDatabase(value)
  );
  if (ignored === undefined) return undefined;
  const { name, value } = ignored;
  const actual = database === ""
    ? "the default database"
    : escapeForTerminal(`database ${database}`);
  return `the URL's parameter ${name} is ignored, so this is ${actual}; ` +
    `to use database ${value}, write ${formatDatabase(value)} on every host`;
}
