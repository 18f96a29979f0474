/** Whether a command that was given to a client without a connection was sent only once. */
import { assertEquals } from "@std/assert";

import { sendingOf, wasSentOnce } from "../../../src/backends/redis/sending.ts";
import type { Port } from "../../../src/clients/port.ts";
import { test } from "../../support/test.ts";

/** The verdict after so many `ready` events, by a client whose `connection()` stays the same. */
function after(events: number, tellsEachConnection: boolean): boolean {
  let ready = () => {};
  const port: Partial<Port> = {
    connection: () => "the same",
    disconnected: () => "",
    onReady: (fn) => ready = fn,
    tellsEachConnection,
  };
  const sending = sendingOf(port as Port);
  for (let i = 0; i < events; i++) ready();
  return wasSentOnce(port as Port, sending);
}

test("the next connection sends it once, and a further one may send it again", () => {
  assertEquals([after(1, true), after(2, true)], [true, false]);
});

test("events that are not one for each connection say nothing of that", () => {
  assertEquals([after(0, false), after(2, false)], [true, true]);
});
