/** The adapter for Bun's built-in client. */

import {
  type ConnectionListener,
  keepListening,
  track,
} from "../../shared/connections.ts";
import type { RedisAdapter } from "./adapter.ts";
import { command } from "./command.ts";

/** The members of Bun's `RedisClient` that the library uses. */
export interface BunClient {
  /** Sends one command. */
  send(command: string, args: string[]): Promise<unknown>;
  /** Whether the client is connected. */
  readonly connected: boolean;
  /** Creates a client with the same options and its own connection. */
  duplicate(): Promise<unknown>;
}

/** A connection for subscribing. */
interface Subscriber extends BunClient {
  onconnect: (() => void) | null;
  onclose: ((reason: unknown) => void) | null;
  connect(): Promise<unknown>;
  subscribe(
    channel: string,
    listener: (message: string) => void,
  ): Promise<unknown>;
  unsubscribe(): Promise<unknown>;
  close(): void;
}

const ignore = () => {};

/**
 * Creates the adapter for a Bun client. From Bun 1.4 on, the client rejects the commands that have
 * no reply when its connection is lost.
 */
export function bun(client: BunClient): RedisAdapter {
  let hasFailed = false;
  /** Whether it has had no connection since its last answer. */
  let wasAway = false;
  const onReady: (() => void)[] = [];
  return {
    ...command(([name, ...args]) => {
      wasAway ||= !client.connected;
      return client.send(name, args).then((reply) => {
        hasFailed = false;
        if (wasAway) {
          wasAway = false;
          for (const fn of onReady) fn();
        }
        return reply;
      }, (error) => {
        wasAway ||= !client.connected;
        // Its message after it was closed or has given up, but not while it reconnects.
        hasFailed = /has failed/.test(String(error?.message));
        throw error;
      });
    }),
    // There is no event that others may listen to, so its next answer tells.
    onReady: (fn) => void onReady.push(fn),
    // The client only shows whether it is connected.
    isClosed: () => hasFailed && !client.connected,
    disconnected: () => hasFailed || client.connected ? undefined : "",
    listen: (channel, listener) =>
      keepListening({
        isClosed: () => !client.connected,
        nodes: () => [client],
        connect: (client, listener) => subscribeAt(client, channel, listener),
      }, {
        ...listener,
        // It may also be reconnecting, so waiters poll.
        onClosed() {
          wasAway = true;
          listener.onFail(new Error("The client is not connected"));
        },
      }),
  };
}

/** Subscribes by a new connection. Returns a function that closes it. */
function subscribeAt(
  client: BunClient,
  channel: string,
  listener: ConnectionListener,
): () => void {
  const made = client.duplicate() as Promise<Subscriber>;
  const cut = () => listener.onCut();
  let isWanted = true;
  made.then(async (twin) => {
    if (isWanted && !twin.connected) await twin.connect();
    if (!isWanted) return;
    // It reconnects by itself, without its subscription, and only `onconnect` tells of
    // that. It does so at the message about FLUSHALL, too, which it does not know.
    twin.onconnect = twin.onclose = cut;
    await track((args) => twin.send("CLIENT", args), channel).catch(ignore);
    await twin.subscribe(channel, listener.onMessage).then(
      listener.onReady,
      (reason) => twin.connected ? listener.onFail(reason) : cut(),
    );
  }).catch(cut);
  return () => {
    isWanted = false;
    made.then(hangUp, ignore);
  };
}

function hangUp(twin: Subscriber): void {
  // Before Bun 1.4.4, `null` crashes the process, and a subscription keeps it alive.
  twin.onconnect = twin.onclose = ignore;
  try {
    twin.unsubscribe().catch(ignore);
  } catch {
    // It has not subscribed yet.
  }
  twin.close();
}
