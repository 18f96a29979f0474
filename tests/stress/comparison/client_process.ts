/**
 * A process that takes the lock when it is told to. While the library says that the
 * lock is held, it writes to the register every 10 ms.
 */
import process from "node:process";

import { args, lines, say } from "../../support/child.ts";
import { stall } from "../../support/stall.ts";
import { libraryNamed } from "./libraries/all.ts";
import { openRegister } from "./register.ts";

/** What a scenario tells it. */
export type Order =
  | {
    readonly do: "acquire";
    readonly hold: string;
    readonly key: string;
    readonly leaseMs: number;
    readonly waitMs: number;
    /** Whether to write without checking the lock, as code does that was stopped
     * between its check and its write. */
    readonly isUnchecked: boolean;
  }
  | { readonly do: "release" | "cancel" }
  | { readonly do: "block" | "setClock"; readonly ms: number };

const WRITE_EVERY_MS = 10;

const [name, registerUrl, ...urls] = args;
const register = await openRegister(registerUrl);
const withLock = await libraryNamed(name).connect(urls);
const sleep = (ms: number) => new Promise((done) => setTimeout(done, ms));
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
        // Read before the check, so that it never claims a time after it.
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

/** Makes `Date` tell another time, as after the system's clock was set. */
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
