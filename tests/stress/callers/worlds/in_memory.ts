/** Opens worlds whose servers are `memory()` backends. They are many times faster than a rig. */
import type { Clock } from "../../../../src/core/util/clock.ts";
import type { Host } from "../../simulation/globals.ts";
import type { Machine } from "../../simulation/machine.ts";
import { Random } from "../../simulation/random.ts";
import type { AllModules, FullProgram } from "../program.ts";
import { MemoryServer } from "./memory_server.ts";
import type { OnEvent, OpenWorld, Process } from "./world.ts";

/** Returns a function that opens a world with one server, or with a quorum of `serverCount`. */
export function inMemory(program: FullProgram, serverCount = 1): OpenWorld {
  let shared: SharedLibrary | undefined;
  return ({ timeline, machines, onChange, onEvent }) => {
    shared ??= new SharedLibrary(program, machines.A);
    shared.startRunOn(machines.A);
    const { modules } = shared;
    const servers = Array.from(
      { length: serverCount },
      () => new MemoryServer(modules, timeline, onChange),
    );
    return Promise.resolve({
      processes: {
        A: startProcess(modules, machines.A, servers, onEvent),
        B: startProcess(modules, machines.B, servers),
      },
      leasesOn: (key) => leasesOfMajority(servers, key),
    });
  };
}

/**
 * One copy of the library for both processes and all runs, because loading it takes longer than a
 * run. That works because the library keeps its state with a backend or a clock.
 */
class SharedLibrary implements Host {
  machine: Machine;
  random: Random = new Random(0);
  readonly modules: AllModules;
  #runs = 0;

  constructor(program: FullProgram, machine: Machine) {
    this.machine = machine;
    this.modules = program(this);
  }

  connect(): never {
    throw new Error("A world in memory has no sockets");
  }

  /** Moves the library's globals to `machine`, and makes each run generate the same owners. */
  startRunOn(machine: Machine): void {
    // After a jump of the clock, the library drops the random bytes that the last run has left.
    machine.stepWall(++this.#runs * 60_000);
    this.machine = machine;
    this.random = new Random(0);
  }
}

function startProcess(
  modules: AllModules,
  machine: Machine,
  servers: readonly MemoryServer[],
  onEvent?: OnEvent,
): Process {
  const clock: Clock = {
    now: () => machine.now(),
    wall: () => machine.wall(),
    setTimer: (run, ms) => machine.after(Math.max(1, Math.ceil(ms)), run),
  };
  const backends = servers.map((server) => server.connect(machine, clock));
  const on = backends.length === 1
    ? { ...backends[0], onEvent }
    : modules.library.redlock(backends, { onEvent });
  return { ...modules, machine, on, close() {} };
}

/** Returns the leases of the owners that hold `key` on more than half of the servers. */
function leasesOfMajority(servers: readonly MemoryServer[], key: string) {
  const votes = servers.flatMap((server) => server.leasesOn(key));
  const hasMajority = (owner: string) =>
    votes.filter(([other]) => other === owner).length > servers.length / 2;
  return new Map(votes.filter(([owner]) => hasMajority(owner)));
}
