/** What differs for a sentinel client of node-redis, which sends commands to the current primary. */

import { pause, systemClock } from "../../core/common/clock.ts";
import { literal, pages, type Port, SCAN_COUNT } from "../port.ts";
import { type Room, withRoom } from "../room.ts";
import { listenBySentinel, type SubscribingSentinel } from "./subscriptions.ts";

/** The members of a sentinel client that are used. */
export interface Sentinel extends SubscribingSentinel {
  readonly isReady: boolean;
  /** Since version 6. */
  readonly _keyPrefix?: unknown;
  getMasterNode(): unknown;
  /** Calls `fn` with the client that a command would be sent by. It is not documented. */
  _execute?(
    isReadonly: false,
    fn: (primary: Primary) => void,
  ): Promise<unknown>;
}

/** The client inside that is connected to the primary. */
interface Primary {
  readonly isOpen: boolean;
  readonly options?: { readonly commandsQueueMaxLength?: number };
  on(event: "error", listener: () => void): unknown;
}

/** What is seen of the connection of a sentinel client. */
interface Watch extends Room {
  /**
   * How often the client lost it, or found another primary, since it was connected for the
   * first time. It resends commands then.
   */
  breaks(): number;
}

const watches = new WeakMap<Sentinel, Watch>();

/** `port` with the differences of a sentinel client. */
export function bySentinel(port: Port, client: Sentinel): Port {
  const watch = watches.get(client) ?? watchOf(client);
  watches.set(client, watch);
  return {
    ...withRoom(port, watch),
    connection: watch.breaks,
    onReady: (fn) => void client.on("topology-change", fn),
    listen: (channel, listener) => listenBySentinel(client, channel, listener),
    scan(pattern) {
      const prefix = String(client._keyPrefix ?? "");
      return pages((cursor) =>
        // As a single command it would go to a different replica each time.
        client.sendCommand(false, [
          ...["SCAN", cursor, "MATCH", literal(prefix) + pattern],
          ...["COUNT", String(SCAN_COUNT), "TYPE", "string"],
        ]) as Promise<[unknown, unknown[]]>, prefix);
    },
  };
}

/** Only the client inside tells of a lost connection, and each primary gets a new one. */
function watchOf(client: Sentinel): Watch {
  let count = 0;
  let isNew = true;
  let primary: Primary | undefined;
  let isLooking = false;
  const onBreak = () => {
    isNew &&= !client.isReady;
    if (!isNew) count++;
  };
  const look = async () => {
    isLooking = true;
    // Not together with the command: node-redis would lease two clients, and return neither.
    await pause(systemClock, 0);
    // If it fails, the next command looks again.
    await client._execute?.(false, (found) => {
      primary = found;
      found.on("error", onBreak);
    }).catch(() => {});
    isLooking = false;
  };
  client.on("topology-change", onBreak);
  return {
    mayBeLimited: () =>
      primary === undefined || Boolean(primary.options?.commandsQueueMaxLength),
    breaks() {
      isNew &&= !client.isReady;
      if (!primary?.isOpen && !isLooking && client.isOpen) void look();
      return count;
    },
  };
}
