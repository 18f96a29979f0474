/** Runs the contracts on the imitation of a hosted service. */
import { eventContract } from "../../../api/contracts/event.ts";
import {
  cutFromRedis,
  twoOnRedis,
} from "../../../api/contracts/feature_worlds.ts";
import { leadContract } from "../../../api/contracts/lead.ts";
import { lockContract } from "../../../api/contracts/lock.ts";
import { onceContract } from "../../../api/contracts/once.ts";
import { permitsContract } from "../../../api/contracts/permits.ts";
import { severalKeysContract } from "../../../api/contracts/several_keys.ts";
import { shutdownContract } from "../../../api/contracts/shutdown.ts";
import { waitContract, type Way } from "../../../api/contracts/wait.ts";
import {
  type HostedRedis,
  startHosted,
} from "../../../support/redis/hosted.ts";
import { keysLeft } from "../../../support/redis/keys_left.ts";
import type { Provider } from "../../../support/redis/providers.ts";
import { after, before, timersEnd } from "../../../support/test.ts";
import { sleep } from "../../../support/time/sleep.ts";
import { clientNamed } from "./services.ts";

/**
 * Registers every contract.
 *
 * @param way How waiters learn of their turn. Without it, the contract of waiting is left out.
 */
export function hostedContracts(
  provider: Provider,
  clientName: string,
  way?: Way,
): void {
  let hosted: HostedRedis;
  before(async () => {
    hosted = await startHosted(provider);
  });
  after(async () => {
    await hosted.stop();
    await timersEnd();
  });

  const { name } = provider;
  const kind = clientNamed(clientName);
  const open = () => kind.open(hosted.url);
  const two = () => twoOnRedis(kind, hosted);

  lockContract(name, async () => {
    await hosted.command("FLUSHALL");
    const { client, close } = await open();
    return {
      on: client,
      pass: sleep,
      keysLeft: () => keysLeft(hosted),
      [Symbol.asyncDispose]: close,
    };
  });
  if (way !== undefined) waitContract(name, way, two);
  severalKeysContract(name, open, () => hosted);
  permitsContract(name, way ?? "polling", two);
  onceContract(name, two);
  leadContract(name, two);
  shutdownContract(name, two);
  eventContract(name, (onEvent) => cutFromRedis(kind, hosted, onEvent));
}
