/** Finds the settings in a URL that ask for TLS or for a database, but that no client would read. */
import { throwUsageError } from "../failure.ts";
import { escapeForTerminal } from "../terminal/text.ts";

/** The parameters that turn TLS on or off. */
export const TLS_SWITCH = /^(?:tls|ssl|ssl[-_.]?mode)$/i;
/** Any parameter that concerns TLS, in the spelling of any client. */
const TLS_RELATED_NAME = /ssl|tls|^secure$|^encrypt$/i;
/** The values with which a parameter doesn't ask for TLS. */
const TLS_OFF_VALUE =
  /^(?:|0|false|no|none|off|disabled?|allow|prefer|preferred)$/i;

/** The parameters that name a database, in the spelling of any client. */
const DATABASE_PARAMETER =
  /^(?:default)?(?:db|database)[-_]?(?:name|index|num|number)?$/i;

/** Text in a URL that looks like a parameter. */
interface ParameterCandidate {
  readonly name: string;
  readonly value: string;
  /** Whether it is outside the query, or has no `&` before it, so that it isn't a parameter. */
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
 * Whether a URL parameter turns TLS on. Clients spell it in many ways. An unknown value counts as
 * on, because that protects the password.
 */
export function requiresTls([name, value]: [string, string]): boolean {
  return TLS_SWITCH.test(name) && !TLS_OFF_VALUE.test(value);
}

/** Lists everything after the host that its author may have meant as a parameter. */
function listParameterCandidates(
  { pathname, search, hash }: URL,
): ParameterCandidate[] {
  const parseParameter = (text: string): ParameterCandidate => {
    // A name without a value, as in `?ssl`, is a switch that is on.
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
 * Refuses a URL that is about to connect without TLS, although one of its settings asks for TLS.
 * That setting may be misspelled, meant for another client, or hidden behind a second `?`.
 *
 * @param isHarmless Whether a parameter with this name may stand in a URL without TLS.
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
 * Returns a warning if a setting names another database than `database`, as `?database=3` does. The
 * application's client ignores it too, so following it would give the two separate locks.
 *
 * @param database The number of a Redis database, or the name of a PostgreSQL database.
 * @param formatDatabase Returns how this kind of URL names a database.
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
