/** Opens worlds with real clients, scripts and SQL, on a rig of the exploration. */
import type { redis } from "../../../../mod.ts";
import { isBackend } from "../../../../src/core/backend/backend.ts";
import type { Rig } from "../../exploration/rig.ts";
import type { Machine } from "../../simulation/machine.ts";
import { Network } from "../../simulation/network.ts";
import { FixedRandom, Random } from "../../simulation/random.ts";
import { ENTRY } from "../../simulation/site.ts";
import type { FullProgram } from "../program.ts";
import {
  LATENCY_MS,
  type OnEvent,
  type OpenWorld,
  type Process,
} from "./world.ts";

type RedisClient = Parameters<typeof redis>[0];

/** Has the latency of the worlds in memory, to which the times of the scenarios are tuned. */
class SteadyNetwork extends Network {
  override readonly latencyMs: () => number = () => LATENCY_MS;
}

/** Returns a function that opens a world on `rig`. */
export function onRig(program: FullProgram, rig: Rig): OpenWorld {
  const random = new FixedRandom(0.5);
  return async ({ timeline, machines, onChange, onEvent }) => {
    const network = new SteadyNetwork(timeline, random);
    const site = await rig.openSite({ timeline, onCommand() {}, onChange });

    async function start(
      machine: Machine,
      seed: number,
      onEvent?: OnEvent,
    ): Promise<Process> {
      const connect = () =>
        network.connect(machine, () => site.serverAt(ENTRY));
      const modules = program({ machine, random: new Random(seed), connect });
      const dependencies = { modules, random, connect, onEvent };
      const { target, close } = rig.openClient?.(dependencies) ??
        await site.openClient(dependencies);
      // A client of PostgreSQL comes with its backend, but a client of Redis doesn't.
      const on = isBackend(target)
        ? target
        : modules.library.redis(target as RedisClient, { onEvent });
      return { ...modules, machine, on, close };
    }

    return {
      processes: {
        A: await start(machines.A, 0, onEvent),
        B: await start(machines.B, 1),
      },
      leasesOn: (key) =>
        new Map(site.ownersOf(key).map((it) => [it, site.leftMs(key, it)])),
    };
  };
}
