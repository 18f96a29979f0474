/**
 * A client process, which acquires the lock on command. It writes to the register every 10 ms for
 * as long as the library reports the lock as held.
 */
import process from "node:process";

import { args, lines, say } from "../../support/processes/child.ts";
import { sleep } from "../../support/time/sleep.ts";
import { stall } from "../../support/time/stall.ts";
import { libraryNamed } from "./libraries/all.ts";
import { openRegister } from "../servers/register.ts";

/** A command from the scenario. */
export type Order =
  | {
    readonly do: "acquire";
    readonly hold: string;
    readonly key: string;
    readonly leaseMs: number;
    readonly waitMs: number;
    /**
     * Whether to keep writing after the lock is lost, like code that was paused between checking
     * its lock and writing.
     */
    readonly isUnchecked: boolean;
  }
  | { readonly do: "release" | "cancel" }
  | { readonly do: "block" | "setClock"; readonly ms: number };

const WRITE_EVERY_MS = 10;

const [name, registerUrl, ...urls] = args;
const register = await openRegister(registerUrl);
const withLock = await libraryNamed(name).connect(urls);
let isToRelease = false;
let canceller = new AbortController();

async function acquire(order: Order & { do: "acquire" }): Promise<void> {
  const { key, hold, isUnchecked } = order;
  isToRelease = false;
  canceller = new AbortController();
  const request = { ...order, signal: canceller.signal };
  try {
    await withLock(request, async ({ isHeld, token }) => {
      let isLost = false;
      for (let writes = 0; !isToRelease; writes++) {
        // Read the time before checking the lock, so that a pause after the check can't make the
        // write look stale.
        const at = register.now();
        isLost = !isHeld();
        if (isLost && !isUnchecked) break;
        if (writes === 0) say({ type: "entered", at });
        await register.write(key, { hold, at, token });
        await sleep(WRITE_EVERY_MS);
      }
      say({ type: "left", at: register.now(), isLost });
    });
    say({ type: "done", at: register.now() });
  } catch (error) {
    const [reason] = String(error).split("\n");
    say({ type: "done", at: register.now(), error: reason });
  }
}

/** Shifts `Date` by `ms`, as if the system clock had been set. */
function setClock(ms: number): void {
  const RealDate = Date;
  globalThis.Date = class extends RealDate {
    constructor(value: number = RealDate.now() + ms) {
      super(value);
    }
    static override now(): number {
      return RealDate.now() + ms;
    }
  } as DateConstructor;
}

say({ type: "ready" });
for await (const order of lines<Order>()) {
  switch (order.do) {
    case "acquire":
      void acquire(order);
      break;
    case "release":
      isToRelease = true;
      break;
    case "cancel":
      canceller.abort(new Error("cancelled"));
      break;
    case "setClock":
      setClock(order.ms);
      break;
    case "block":
      stall(order.ms);
  }
}
process.exit();
