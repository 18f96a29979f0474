/** The subcommand `forget`, which removes a result that the library's `once()` has stored. */
import { forgetResult } from "@dreamer/utils/lock";

import { EXIT } from "../failure.ts";
import { stateOf, type View } from "./inspect.ts";
import type { Servers } from "../servers/connected.ts";
import { sendRequest } from "../servers/unavailable.ts";
import { print } from "../terminal/streams.ts";
import { jsonLine, plain } from "../terminal/text.ts";

/** Removes the result that `show` displays for `key`. Returns the exit code. */
export async function forget(
  servers: Servers,
  key: string,
  { json }: Pick<View, "json">,
): Promise<number> {
  const { held, resultMs } = await stateOf(servers, key);
  // Without this check, we would erase the exit code that `lock-cli once` stores in the same place
  // for other hosts. A quorum has no results, so it never gets past the check.
  const forgotten = resultMs !== undefined &&
    await sendRequest(servers, () => forgetResult(servers.on, key));
  const advice = held ? "; to release its lock, use `lock-cli free`" : "";
  if (json) print(jsonLine({ key, forgotten }));
  else if (forgotten) print(`forgot the result of "${plain(key)}"\n`);
  else print(`"${plain(key)}" has no stored result${advice}\n`);
  return forgotten ? 0 : EXIT.notHeld;
}
