/**
 * The simplest possible queue in Redis, as a baseline. It is a list of owners, and a release
 * grants the lock to the next owner and notifies it. It has no leases, so one dead waiter
 * blocks it.
 */

/** The methods of an ioredis client that the queue calls. */
export interface Commands {
  evalsha(...args: (string | number)[]): Promise<unknown>;
  script(command: "LOAD", lua: string): Promise<unknown>;
}

/** The connection that receives the notifications. */
export interface Subscriber {
  subscribe(channel: string): Promise<unknown>;
  on(
    event: "message",
    listener: (channel: string, message: string) => void,
  ): unknown;
}

/** Runs `inside` while holding the lock. */
export type Hold = (inside: () => Promise<void> | void) => Promise<void>;

/** Acquires the lock or joins the queue. The expiry only removes keys that a run leaves behind. */
const ACQUIRE = `if redis.call("SET", KEYS[1], ARGV[1], "NX", "PX", 60000) then
return 1 end
redis.call("RPUSH", KEYS[2], ARGV[1])
return 0`;

/** Grants the lock to the next waiter. Each owner starts with the name of its channel. */
const HAND_OVER = `local next = redis.call("LPOP", KEYS[2])
if not next then return redis.call("DEL", KEYS[1]) end
redis.call("SET", KEYS[1], next, "PX", 60000)
return redis.call("PUBLISH", string.match(next, "^%S+"), next)`;

/** The waiters of one process. */
export class BareQueue {
  readonly #commands: Commands;
  readonly #channel: string;
  readonly #acquireSha: string;
  readonly #handOverSha: string;
  readonly #waiting = new Map<string, () => void>();
  #count = 0;

  private constructor(
    commands: Commands,
    channel: string,
    acquireSha: string,
    handOverSha: string,
  ) {
    this.#commands = commands;
    this.#channel = channel;
    this.#acquireSha = acquireSha;
    this.#handOverSha = handOverSha;
  }

  static async open(
    commands: Commands,
    subscriber: Subscriber,
  ): Promise<BareQueue> {
    const channel = `bench:queue:${crypto.randomUUID()}`;
    const acquireSha = String(await commands.script("LOAD", ACQUIRE));
    const handOverSha = String(await commands.script("LOAD", HAND_OVER));
    const queue = new BareQueue(commands, channel, acquireSha, handOverSha);
    subscriber.on("message", (_, owner) => queue.#grant(owner));
    await subscriber.subscribe(channel);
    return queue;
  }

  /** Returns a function that runs its callback under the lock on `key`. */
  hold(key: string): Hold {
    return async (inside) => {
      await this.#acquire(key);
      const during = inside();
      if (during) await during;
      await this.#commands.evalsha(this.#handOverSha, 2, key, `${key}:queue`);
    };
  }

  #acquire(key: string): Promise<void> {
    const owner = `${this.#channel} ${this.#count++}`;
    return new Promise((resolve, reject) => {
      // The waiter registers first, because the notification can arrive before the reply.
      this.#waiting.set(owner, resolve);
      this.#commands.evalsha(this.#acquireSha, 2, key, `${key}:queue`, owner)
        .then((reply) => {
          if (reply === 1) this.#grant(owner);
        }, reject);
    });
  }

  #grant(owner: string): void {
    const resolve = this.#waiting.get(owner);
    this.#waiting.delete(owner);
    resolve?.();
  }
}
