/** Runs lock-cli against a Redis server that all tests of one file share. */
import { untilNotifiable } from "../../../tests/support/notifiable.ts";
import {
  type RedisServer,
  startRedis,
} from "../../../tests/support/redis/server.ts";
import { after, before } from "../../../tests/support/test.ts";
import { until } from "../../../tests/support/time/until.ts";
import type { Outcome } from "./caller.ts";
import { callShared, type Cli, lockCli, runToExit } from "./cli.ts";

type Args = (string | number)[];

/**
 * Options for a test that waits for a renewal. The lease is short enough for that, and the short
 * `--grace` lets a renewal be late by several seconds before lock-cli stops the command.
 */
export const SHORT_LEASE: readonly string[] = [
  "--ttl",
  "10s",
  "--grace",
  "100ms",
];

/** A lock-cli process that is running a command under a lock. */
export interface Holder extends Cli {
  /** The command's pid. */
  readonly command: number;
  /** Lets the command finish. Resolves with the exit code of lock-cli. */
  end(): Promise<number>;
}

/** Ways to run lock-cli with the test server as its `REDIS_URL`. */
export interface OnServer {
  /** The environment for lock-cli. The URL is filled in before the first test runs. */
  readonly env: { REDIS_URL: string };
  /** Sends a command to the server. */
  readonly redis: RedisServer["command"];
  /** Runs lock-cli in the shared process. Don't use it for slow commands, or for many of them. */
  invoke(...args: Args): Promise<Outcome>;
  /** Runs lock-cli in its own process until it exits. */
  call(...args: Args): Promise<Outcome>;
  /** Starts lock-cli without waiting for it to exit. */
  start(...args: Args): Cli;
  /** Runs a command under a lock, until it gets a line of input or a signal. */
  hold(...args: Args): Promise<Holder>;
  /** Waits until the queue for `key` has `count` requests, which can be notified. */
  queued(key: string, count: number): Promise<void>;
  /** Waits until the lock of `key` has been renewed `count` times. */
  renewed(key: string, count: number): Promise<void>;
}

/** Starts a server before the tests of the file, and stops it after them. */
export function onServer(): OnServer {
  let server: RedisServer;
  const env = { REDIS_URL: "" };
  before(async () => {
    server = await startRedis();
    env.REDIS_URL = server.url;
  });
  after(() => server.stop());
  return {
    env,
    redis: (...words) => server.command(...words),
    invoke: (...args) => callShared(args, { env }),
    call: (...args) => runToExit(args, { env }),
    start: (...args) => lockCli(args, { env }),
    hold: (...args) => holdOn(env, ["run", ...args]),
    queued: (key, count) => untilNotifiable(server, key, count),
    async renewed(key, count) {
      let renewals = 0;
      let leftBefore = Infinity;
      await until(`${key} is renewed ${count} time(s)`, async () => {
        const left = Number(await server.command("PTTL", key));
        if (left > leftBefore) renewals++;
        leftBefore = left;
        return renewals === count;
      });
    },
  };
}

/**
 * Starts `run` or `once` with these options, and waits until its command is running.
 *
 * @param shell The command, which has to print `up` and its pid.
 */
export async function holdOn(
  env: Record<string, string>,
  args: Args,
  shell = "echo up $$; read x",
): Promise<Holder> {
  const command = [...args, "--", "sh", "-c", shell];
  const cli = lockCli(command, { env, isOpen: true });
  await cli.waitForOutput(/^up \d+$/m);
  const pid = Number(/^up (\d+)$/m.exec(`${cli.stdout}\n${cli.stderr}`)![1]);
  return Object.assign(cli, {
    command: pid,
    end() {
      cli.write("\n");
      return cli.exited;
    },
  });
}
