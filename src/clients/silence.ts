/**
 * Notices commands that a Cluster leaves without an answer. Its clients learn of a failover
 * by a redirection or a broken connection, and a master that hangs gives them neither. They
 * would stay with it until TCP gives up, although its replica has taken over.
 */

import { unlessAnswered } from "../core/backend/timeout.ts";
import { systemClock } from "../core/common/clock.ts";
import type { Port } from "./port.ts";

/** How long an answer may take. */
const SILENT_MS = 1_000;

/** `port`, which calls `onSilent` with the key of each command whose answer is overdue. */
export function noticingSilence(
  port: Port,
  onSilent: (key: string) => void,
): Port {
  const watch = <T>(key: string, answer: Promise<T>) => {
    const overdue = () => void (port.isClosed?.() || onSilent(key));
    const now = systemClock.now();
    const answered = unlessAnswered(systemClock, now, SILENT_MS, overdue);
    answer.then(answered, (error) => {
      answered();
      // The `commandTimeout` of ioredis may be shorter.
      if (/Command timed out/.test(String(error))) overdue();
    });
    return answer;
  };
  return {
    ...port,
    setIfAbsent: (key, ...rest) => watch(key, port.setIfAbsent(key, ...rest)),
    eval: (lua, keys, args) => watch(keys[0], port.eval(lua, keys, args)),
    evalSha: (sha, keys, ...rest) =>
      watch(keys[0], port.evalSha!(sha, keys, ...rest)),
  };
}
