/** The subcommand `forget`, which removes a result that the library's `once()` has stored. */
import { forgetResult } from "@dreamer/utils/lock";

import { EXIT } from "../failure.ts";
import { fetchLockState, type ViewOptions } from "./inspect.ts";
import type { Servers } from "../servers/connected.ts";
import { sendWithTimeout } from "../servers/unavailable.ts";
import { print } from "../terminal/streams.ts";
import { escapeForTerminal } from "../terminal/escaping.ts";
import { formatJsonLine } from "../terminal/passwords.ts";

/** Removes the result that `show` displays for `key`. Returns the exit code. */
export async function runForget(
  servers: Servers,
  key: string,
  { json }: Pick<ViewOptions, "json">,
): Promise<number> {
  const { held, resultMs } = await fetchLockState(servers, key);
  // Call `forgetResult()` only if the library's `once()` has stored a result. Otherwise, it would
  // erase the exit code that `lock-cli once` stores in the same place for other hosts. A quorum
  // stores no results, so there `resultMs` is always `undefined`.
  const forgotten = resultMs !== undefined &&
    await sendWithTimeout(servers, () => forgetResult(servers.backend, key));
  const advice = held ? "; to release its lock, use `lock-cli free`" : "";
  if (json) print(formatJsonLine({ key, forgotten }));
  else if (forgotten) {
    print(`forgot the result of "${escapeForTerminal(key)}"\n`);
  } else print(`"${escapeForTerminal(key)}" has no stored result${advice}\n`);
  return forgotten ? 0 : EXIT.notHeld;
}
