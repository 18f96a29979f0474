/** Extends the node-redis adapter for sentinel clients, which follow the current primary. */

import { pause, systemClock } from "../../../../core/util/clock.ts";
import type { RedisAdapter } from "../adapter.ts";
import { withBackpressure } from "../backpressure.ts";
import { scan } from "../command.ts";
import { type Duplicable, listening } from "./subscriptions.ts";

/** The members of a sentinel client that are used. */
export interface Sentinel {
  readonly isOpen: boolean;
  readonly isReady: boolean;
  on(event: string, listener: () => void): unknown;
  off(event: string, listener: () => void): unknown;
  getMasterNode(): unknown;
  sendCommand(isReadonly: boolean, words: string[]): Promise<unknown>;
  /**
   * Calls `fn` with the client that a command would be sent by. It is not documented:
   * without it, waiters poll.
   */
  _execute?(isReadonly: false, fn: (primary: Primary) => void): Promise<void>;
}

/** The client inside. Only it tells of a lost connection, and each primary gets a new one. */
interface Primary extends Duplicable {
  readonly isOpen: boolean;
  on(event: string, listener: () => void): unknown;
}

/** `adapter` with the differences of a sentinel client. */
export function bySentinel(
  adapter: RedisAdapter,
  client: Sentinel,
): RedisAdapter {
  let primary: Primary | undefined;
  let isLooking = false;
  const listeners: (() => void)[] = [];
  const onReady = () => listeners.forEach((fn) => fn());
  /** How often it has lost its primary since it was first connected. It resends commands then. */
  let breaks = 0;
  let isNew = true;
  const onBreak = () => {
    isNew &&= !client.isReady;
    if (!isNew) breaks++;
  };
  const watch = (found: Primary) => {
    primary = found;
    found.on("error", onBreak);
    found.on("ready", onReady);
  };
  const followPrimary = () => {
    if (primary?.isOpen || isLooking || !client.isOpen) return;
    isLooking = true;
    // Not together with a command: node-redis would lease two clients, and return neither.
    pause(systemClock, 0).then(() => client._execute?.(false, watch))
      // The next command looks again.
      .catch(() => {}).finally(() => isLooking = false);
  };
  client.on("topology-change", () => {
    onBreak();
    onReady();
    // A process that only renews its locks never asks for `resends()`.
    if (primary !== undefined) followPrimary();
  });
  const primaries = () => {
    followPrimary();
    return primary?.isOpen ? [primary] : [];
  };
  const sendToPrimary = (words: string[]) => client.sendCommand(false, words);
  return {
    ...withBackpressure(adapter),
    resends() {
      isNew &&= !client.isReady;
      followPrimary();
      return breaks;
    },
    onReady: (fn) => void listeners.push(fn),
    listen: listening(client, primaries, (primary) => primary),
    // As a command that only reads, it would go to a different replica each time.
    scan: (pattern) => scan(sendToPrimary, pattern, adapter.keyPrefix),
  };
}
