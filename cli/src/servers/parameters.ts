/** Finds the settings in a URL that ask for TLS or for a database, but that no client would read. */
import { failUsage } from "../failure.ts";
import { plain } from "../terminal/text.ts";

/** The parameters that turn TLS on or off. */
export const TLS_SWITCH = /^(?:tls|ssl|ssl[-_.]?mode)$/i;
/** Any parameter that concerns TLS, in the spelling of any client. */
const ABOUT_TLS = /ssl|tls|^secure$|^encrypt$/i;
/** The values with which a parameter doesn't ask for TLS. */
const NO_TLS = /^(?:|0|false|no|none|off|disabled?|allow|prefer|preferred)$/i;

/** The parameters that name a database, in the spelling of any client. */
const NAMES_DATABASE =
  /^(?:default)?(?:db|database)[-_]?(?:name|index|num|number)?$/i;

/** Text in a URL that looks like a parameter. */
interface Written {
  readonly name: string;
  readonly value: string;
  /** Whether it is outside the query, or has no `&` before it, so that it isn't a parameter. */
  readonly isStray: boolean;
}

/** Returns the value of a parameter. If it is repeated, the last one counts, as it does in `pg`. */
export function lastOf(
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
  return TLS_SWITCH.test(name) && !NO_TLS.test(value);
}

/** Lists everything after the host that its author may have meant as a parameter. */
function writtenIn({ pathname, search, hash }: URL): Written[] {
  const read = (text: string): Written => {
    // A name without a value, as in `?ssl`, is a switch that is on.
    const [name, value = "true"] = text.split(/=|%3D/i);
    return { name, value, isStray: false };
  };
  const readStray = (text: string) => ({ ...read(text), isStray: true });
  const strays = (text: string) =>
    text.split(/[?&;#]|%20/).slice(1).map(readStray);
  const inQuery = search.slice(1).split("&").flatMap((text) => {
    const [first, ...rest] = text.split(/[?;]/);
    return [read(first), ...rest.map(readStray)];
  });
  return [...strays(pathname), ...inQuery, ...strays(hash)];
}

/**
 * Refuses a URL that is about to connect without TLS, although one of its settings asks for TLS.
 * That setting may be misspelled, meant for another client, or hidden behind a second `?`.
 *
 * @param isHarmless Whether a parameter with this name may stand in a URL without TLS.
 */
export function refuseUnreadTls(
  url: URL,
  isHarmless: (name: string) => boolean = () => false,
): void {
  for (const { name, value, isStray } of writtenIn(url)) {
    const asksForTls = ABOUT_TLS.test(name) && !NO_TLS.test(value);
    if (!asksForTls || (!isStray && isHarmless(name))) continue;
    failUsage(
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
 * @param spell Returns how this kind of URL names a database.
 */
export function warningAbout(
  url: URL,
  database: string | number,
  spell: (database: string) => string = (other) => `/${other} as the path`,
): string | undefined {
  const isOther = (value: string) =>
    typeof database === "number"
      ? /^\d{1,5}$/.test(value) && Number(value) !== database
      : /^[\w-]+$/.test(value) && value !== database;
  const ignored = writtenIn(url).find(({ name, value }) =>
    NAMES_DATABASE.test(name) && isOther(value)
  );
  if (ignored === undefined) return undefined;
  const { name, value } = ignored;
  const actual = database === ""
    ? "the default database"
    : plain(`database ${database}`);
  return `the URL's parameter ${name} is ignored, so this is ${actual}; ` +
    `to use database ${value}, write ${spell(value)} on every host`;
}
