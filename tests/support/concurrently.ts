/** Overlaps tests that spend most of their time waiting. */
import { loadClientsFirst } from "./redis/load_clients.ts";
import {
  openScene,
  type Scene,
  subscribingClients,
} from "./redis/queue_scene.ts";
import { test, timersEnd } from "./test.ts";

interface Registrar {
  /** Adds a test, which must not share a server with the others. */
  test(name: string, fn: () => unknown): void;
  /** Adds a test for each kind of client, each in a scene of its own. */
  queueTest(name: string, fn: (scene: Scene) => unknown): void;
}

/** A batch shares one time limit, which must also suffice in the full tier. */
const BATCH_SIZE = 24;

/** Runs the tests that `define` adds, and then checks that the library's timers end. */
export function concurrently(
  define: (registrar: Registrar) => void,
  { atOnce = 4, kinds = subscribingClients } = {},
): void {
  const tests: [name: string, fn: () => unknown][] = [];
  define({
    test: (name, fn) => void tests.push([name, fn]),
    queueTest(name, fn) {
      for (const kind of kinds) {
        tests.push([`${kind.name}: ${name}`, async () => {
          await using scene = await openScene(kind);
          await fn(scene);
        }]);
      }
    },
  });
  loadClientsFirst();
  while (tests.length > 0) {
    test.sideBySide(tests.splice(0, BATCH_SIZE), timersEnd, { atOnce });
  }
}
