/**
 * Lets a test stop a call of the schema's functions before any statement that touches shared state,
 * and run another call meanwhile. It also gives the schema a clock that only the test moves.
 */
import type pg from "pg";

/** With these settings, the server tells a session after 1 ms that it is waiting for a lock. */
export const REPORTS_WAITS = {
  log_lock_waits: "on",
  deadlock_timeout: 1,
  client_min_messages: "log",
};

/** A call stops by waiting for this advisory lock. */
export const GATE = 1;

const SUPPORT = `
CREATE SEQUENCE public.clock;
CREATE SEQUENCE public.countdown MINVALUE -1000;
CREATE FUNCTION public.pause() RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN
  -- A sequence is not rolled back with a subtransaction.
  IF current_setting('application_name') = 'paused' THEN
    IF nextval('public.countdown') = 0 THEN
      PERFORM pg_advisory_lock_shared(${GATE}), pg_advisory_unlock_shared(${GATE});
    END IF;
  END IF;
  RETURN true;
END $$;
CREATE OR REPLACE FUNCTION dreamer_lock.ms() RETURNS float8 LANGUAGE sql VOLATILE
  AS 'SELECT last_value::float8 FROM public.clock';`;

/** A statement that touches a table or an advisory lock. The others commute with everything. */
const SHARED =
  /dreamer_lock\.(locks|queue|withdrawn|is_bound|without|present)\b|advisory/;

/** Rewrites the installed functions. Only the session named `paused` stops in them. */
export async function addPauses(client: pg.Client): Promise<void> {
  await client.query(SUPPORT);
  const { rows } = await client.query(
    `SELECT prosrc AS body, pg_get_functiondef(p.oid) AS definition
    FROM pg_proc p JOIN pg_language l ON l.oid = prolang
    WHERE pronamespace = 'dreamer_lock'::regnamespace AND lanname = 'plpgsql'`,
  );
  for (const { body, definition } of rows) {
    // On a busy machine, a pause may outlast the time limit.
    const patient = definition.replace(/SET lock_timeout TO '\d+'/, "");
    await client.query(patient.replace(body, () => withPauses(body)));
  }
}

function withPauses(body: string): string {
  const code = body.replace(/--.*/g, "");
  const first = code.indexOf("BEGIN");
  const starts = [0];
  let cases = 0;
  for (const { 0: word, index } of code.matchAll(/'[^']*'|\w+|;/g)) {
    if (word === "CASE") cases++;
    else if (word === "END" && cases > 0) cases--;
    else if (cases === 0 && index >= first) {
      if (/^(;|BEGIN|THEN|ELSE|LOOP)$/.test(word)) {
        starts.push(index + word.length);
      }
    }
  }
  return starts.map((start, i) => {
    const part = code.slice(start, starts[i + 1]);
    const isStatement = i > 0 && !/^\s*ELSIF/.test(part);
    // Unlike PERFORM, an IF leaves FOUND as it is.
    return isStatement && SHARED.test(part)
      ? ` IF public.pause() THEN END IF;${part}`
      : part;
  }).join("");
}

/** Resolves once `call` has finished, or its session waits for a lock. Returns whether it waits. */
export async function isWaiting(
  client: pg.Client,
  call: Promise<unknown>,
): Promise<boolean> {
  const waiting = new Promise<boolean>((resolve) => {
    client.on("notice", ({ message }: { message?: string }) => {
      if (message?.includes("still waiting")) resolve(true);
    });
  });
  try {
    return await Promise.race([waiting, call.then(() => false)]);
  } finally {
    client.removeAllListeners("notice");
  }
}
