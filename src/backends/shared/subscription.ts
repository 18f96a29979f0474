/** The channel on which a process is notified by one server, while it has waiters. */

import type { Verdict } from "../../core/backend/backend.ts";
import type {
  Notification,
  QueueGrant,
  QueueListener,
  QueuePosition,
  QueueRequest,
  Release,
} from "../../core/backend/server_queue.ts";
import { drawOwner } from "../../core/common/owners.ts";
import { systemClock } from "../../core/util/clock.ts";
import type { Listener, Subscriber } from "./connections.ts";
import { SubscriptionWatch } from "./subscription_watch.ts";

/** The name of a channel is this, followed by that of the inbox. */
export const CHANNEL = "lock:inbox:";

/** The length of the name of an inbox: 64 bits as hexadecimal digits. */
const INBOX_LENGTH = 16;
/**
 * How long to wait before subscribing again after that was refused, or after a connection
 * was lost that does not come back.
 */
const GIVEN_UP_MS = 5_000;
/**
 * How long a connection may be lost before the process polls instead. The time is counted
 * in steps, so that a busy event loop, which delays the steps, does not use it up at
 * once.
 */
const STEPS = 20;
/** The same for one that is opened: it takes several round trips. */
const OPENING_STEPS = 60;
const STEP_MS = 8;
/** A server hangs up right after some refusals, and few clients pass on what it has said. */
const NOT_OPENED = "No connection for notifications can be opened: the " +
  "server is away, has too many clients, or refuses the login";

/** What a process is told on its channel. */
export type Message =
  | Notification
  /** The lock of that owner was released by force. */
  | { readonly type: "force-released"; readonly owner: string }
  /** That owner, or all, should ask how their requests stand. */
  | { readonly type: "resync"; readonly owner?: string };

/** The channel of one process on the server behind `adapter`. The queues of servers extend it. */
export class Subscription {
  readonly #adapter: Subscriber;
  readonly #toMessage: (text: string) => Message | undefined;
  readonly #onReconnected: () => void;
  readonly #hasStar: boolean;
  readonly #watch: SubscriptionWatch;
  #listener: QueueListener | undefined;
  #drawnName: string | undefined;
  #state: "closed" | "connecting" | "subscribed" | "disconnected" = "closed";
  #givenUpAt = -Infinity;
  #disconnectedAt = -Infinity;
  /** When the connection last came back after the process had begun to poll. */
  #backAt = -Infinity;
  #close: (() => void) | undefined;
  /** Present while steps are counted. */
  #cancelSteps: (() => void) | undefined;
  /** Resolves when it is subscribed, or will not be for a while. */
  #opened: { promise: Promise<void>; resolve: () => void } | undefined;
  /** Why the server has refused the last connection, if it has. */
  #refusal: unknown;

  /**
   * @param toMessage The meaning of a text on the channel; `undefined` if it has none.
   * @param hasStar Whether the name of its inbox ends with a star. What that means is up to
   * the server.
   * @param onReconnected Called when the subscription is restored, maybe at another server.
   */
  constructor(
    adapter: Subscriber,
    toMessage: (text: string) => Message | undefined,
    hasStar = false,
    onReconnected: () => void = () => {},
  ) {
    this.#onReconnected = onReconnected;
    this.#adapter = adapter;
    this.#toMessage = toMessage;
    this.#hasStar = hasStar;
    this.#watch = new SubscriptionWatch(this, adapter.isCluster ?? false);
  }

  /**
   * Drawn when it is needed: a program may make a backend where it must not ask for random
   * numbers, as outside of the requests to a Cloudflare Worker.
   */
  get #name(): string {
    return this.#drawnName ??= drawOwner().slice(0, INBOX_LENGTH) +
      (this.#hasStar ? "*" : "");
  }

  /** Who is told, once somebody has subscribed. */
  get listener(): QueueListener | undefined {
    return this.#listener;
  }

  /** By this name the server notifies the process. `undefined` if it can't. */
  get inbox(): string | undefined {
    const isAway = this.#adapter.listen === undefined ||
      this.#state === "disconnected" ||
      this.#state === "closed" && this.#isGivenUp;
    return isAway ? undefined : this.#name;
  }

  /** Whether messages arrive. */
  get isSubscribed(): boolean {
    return this.#state === "subscribed";
  }

  /** Whether it holds a connection, or opens one. */
  get isOpen(): boolean {
    return this.#state !== "closed";
  }

  /** Changes with each loss that answers show. Read it when requests are sent, for `check()`. */
  get round(): number {
    return this.#watch.round;
  }

  get #isGivenUp(): boolean {
    return systemClock.now() - this.#givenUpAt < GIVEN_UP_MS;
  }

  /** Subscribes. Resolves when that is done, or takes too long. */
  subscribe(listener: QueueListener): Promise<void> {
    const isNew = this.#listener !== listener;
    this.#listener = listener;
    if (this.#opened !== undefined) return this.#opened.promise;
    if (this.#adapter.listen === undefined && isNew) {
      listener.onDisconnected(new Error("The client can't SUBSCRIBE"));
    }
    if (this.#adapter.listen === undefined || this.#isGivenUp) {
      return Promise.resolve();
    }
    let resolve = () => {};
    const promise = new Promise<void>((done) => resolve = done);
    this.#opened = { promise, resolve };
    this.#state = "connecting";
    this.#refusal = undefined;
    // Before it listens, as that may fail at once.
    this.#afterSteps("It takes long to subscribe", OPENING_STEPS);
    this.#listen();
    return promise;
  }

  /** Subscribes by a new connection, as this one may be dead. */
  renew(): void {
    if (this.#close === undefined) return;
    this.#close();
    this.#afterSteps("The connection was silent");
    this.#listen();
  }

  /** Stops subscribing for a while, as no messages arrive. */
  giveUp(reason: unknown = new Error("The server can't be heard")): void {
    this.#givenUpAt = systemClock.now();
    this.unsubscribe();
    this.#listener?.onDisconnected(reason);
  }

  /** Ends the subscription. */
  unsubscribe(): void {
    this.#state = "closed";
    this.#backAt = -Infinity;
    this.#endSteps();
    this.#close?.();
    this.#close = undefined;
    this.#opened?.resolve();
    this.#opened = undefined;
  }

  /**
   * Takes in the answers to requests, which may show that notifications are lost, or that
   * the server is there, and the connection is not. Subscribes by a new connection then.
   */
  check(
    requests: readonly QueueRequest[],
    answers: readonly (QueueGrant | QueuePosition)[],
    round: number = this.round,
  ): void {
    this.#watch.check(requests, answers, round);
    if (this.#state !== "disconnected") return;
    // Some versions of clients stop reconnecting, and do not tell.
    const now = systemClock.now();
    if (now - this.#disconnectedAt < GIVEN_UP_MS) return;
    this.#disconnectedAt = now;
    this.renew();
  }

  /** Takes in the answer to a release, which names the grants to this process. */
  checkRelease({ notifications }: Release): void {
    notifications?.forEach(({ owner }) => this.#watch.onGrant(owner));
  }

  /** The verdict of a release without a next request. Passes on the grants to this process. */
  protected async relay(
    key: string,
    releasing: Promise<Release>,
  ): Promise<Verdict> {
    let release: Release | undefined;
    try {
      release = await releasing;
      return release.verdict;
    } finally {
      const listener = this.#listener;
      // Without a clear answer, a request of this process may have been granted the lock.
      if (release?.verdict !== "done") listener?.onResync(undefined, key);
      release?.notifications?.forEach((each) => listener?.onNotified(each));
    }
  }

  #receive(text: string): void {
    this.#watch.onMessage();
    const message = this.#toMessage(text);
    if (message === undefined) return;
    const { type, owner } = message;
    if (owner !== undefined) this.#watch.onGrant(owner);
    if (type === "notified") this.#listener?.onNotified(message);
    else if (type === "resync") this.#resync(owner);
    else this.#listener?.onForceReleased(message.owner);
  }

  /** Has `owner` ask, or all. */
  #resync(owner?: string): void {
    if (owner === undefined) this.#watch.onResync();
    this.#listener?.onResync(owner);
  }

  #listen(): void {
    /** Messages of a connection that was given up are ignored. */
    let isCurrent = true;
    const ifCurrent =
      <Args extends unknown[]>(fn: (...args: Args) => void) =>
      (...args: Args) => {
        if (isCurrent) fn(...args);
      };
    const listener: Listener = {
      onMessage: ifCurrent((message) => this.#receive(message)),
      onReady: ifCurrent(() => this.#isReady()),
      onFail: ifCurrent((reason) => this.giveUp(reason)),
      onCut: ifCurrent((refusal) => {
        this.#watch.onCut();
        this.#refusal = refusal ??
          (this.#state === "connecting" ? new Error(NOT_OPENED) : undefined);
        // Most connections are restored at once. One that is lost again and again must not
        // keep the process from polling.
        const isCounted = this.#cancelSteps !== undefined;
        if (!isCounted && this.#state !== "disconnected") {
          this.#afterSteps("The connection is lost");
        }
      }),
      onClosed: ifCurrent(() => {
        this.unsubscribe();
        this.#listener?.onClosed();
      }),
    };
    let close = () => {};
    this.#close = () => {
      isCurrent = false;
      close();
    };
    try {
      close = this.#adapter.listen!(CHANNEL + this.#name, listener);
      // It may have failed meanwhile.
      if (!isCurrent) close();
    } catch (reason) {
      listener.onFail(reason);
    }
  }

  #isReady(): void {
    this.#endSteps();
    if (this.#isFlapping()) return this.#onReconnected();
    const isFirst = this.#state === "connecting";
    this.#state = "subscribed";
    this.#refusal = undefined;
    this.#opened?.resolve();
    if (isFirst) return;
    this.#onReconnected();
    this.#resync();
  }

  /**
   * Whether the process goes on polling although the connection is back, as it keeps breaking.
   * Each change replaces all requests, which may take the server longer than the connection
   * lasts. If it lasts after all, `check()` ends that.
   */
  #isFlapping(): boolean {
    if (this.#state !== "disconnected") return false;
    const now = systemClock.now();
    const isAgain = now - this.#backAt < GIVEN_UP_MS;
    this.#backAt = this.#disconnectedAt = now;
    return isAgain;
  }

  #endSteps(): void {
    this.#cancelSteps?.();
    this.#cancelSteps = undefined;
  }

  /** Reports that it is disconnected, unless it is ready after all steps. */
  #afterSteps(reason: string, limit = STEPS): void {
    this.#endSteps();
    let steps = 0;
    const next = () => {
      if (++steps <= limit) {
        this.#cancelSteps = systemClock.setTimer(next, STEP_MS);
        return;
      }
      this.#cancelSteps = undefined;
      this.#state = "disconnected";
      this.#disconnectedAt = systemClock.now();
      this.#opened?.resolve();
      this.#listener?.onDisconnected(this.#refusal ?? new Error(reason));
    };
    next();
  }
}
