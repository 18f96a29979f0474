/** Causes the faults of a schedule, and records when they happen. */
import type { Random } from "./random.ts";
import type { Machine } from "./machine.ts";
import type { Connection, Network } from "./network.ts";
import type { Node, Shard } from "./shard.ts";
import type { Site } from "./site.ts";
import type { Timeline } from "./timeline.ts";

/** When a fault started and ended. */
export interface Period {
  readonly from: number;
  /** `Infinity` until the fault is over. */
  to: number;
  /** Whether the library must recover from this fault, provided that it is the only one. */
  readonly isOrdinary: boolean;
}

/** Everything that a fault can affect. */
export interface Targets {
  readonly site: Site;
  readonly network: Network;
  readonly machines: readonly Machine[];
  /** Whether the client can work without this connection, even if it never learns of its death. */
  isSpare(connection: Connection): boolean;
}

/** Causes a fault, which has the function's name and is over when its promise resolves. */
type Fault<Target> = (target: Target) => unknown;

/** The maximum duration of a stall or an outage, in milliseconds. */
const LONGEST_MS = 6_000;

/** An unresponsive connection counts as a fault for this long, until its commands time out. */
const SILENT_MS = 5_000;
/** Identifies the kind of a command: SET, or a script by its length or hash. */
const COMMAND = /\n(set\r|eval[^]{16})/i;
const REFUSALS = [
  "NOREPLICAS Not enough good replicas to write.",
  "OOM command not allowed when used memory > 'maxmemory'.",
];

/** Causes faults. */
export class Faults {
  /** The periods of all faults that have started. */
  readonly periods: Period[] = [];
  readonly #timeline: Timeline;
  readonly #random: Random;
  readonly #targets: Targets;
  /** The shards that have a fault now. A second, concurrent fault could lose all their data. */
  readonly #busy = new Set<Shard>();

  constructor(timeline: Timeline, random: Random, targets: Targets) {
    this.#timeline = timeline;
    this.#random = random;
    this.#targets = targets;
  }

  /**
   * Plans faults for the next `ms`. Some start at random times, and others when a command is sent.
   *
   * @param isSingle Whether to plan only one fault, with either trigger.
   */
  plan(ms: number, isSingle: boolean): void {
    const random = this.#random;
    const timed = random.pick(isSingle ? [0, 1] : [1, 2, 3, 4, 6]);
    const { site, network, machines } = this.#targets;
    const hitShard = () => {
      const shard = random.pick(site.shards);
      if (this.#busy.has(shard)) return;
      this.#busy.add(shard);
      void this.#hit(this.#ofShards(), shard, shard.primary.name)
        .then(() => this.#busy.delete(shard));
    };
    const hitMachine = (machine = random.pick(machines)) =>
      void this.#hit(this.#ofMachines(machine), machine, machine.name);
    const hitConnection = (one: Connection) =>
      void this.#hit(this.#ofConnections(one), one, one.name);
    const hitAnyConnection = () =>
      network.open.size > 0 && hitConnection(random.pick([...network.open]));
    for (let left = timed; left > 0; left--) {
      const hit = random.pick([
        hitShard,
        hitShard,
        hitMachine,
        hitAnyConnection,
      ]);
      this.#timeline.after(ms * random.next(), hit);
    }
    // A short burst of faults reveals more than a long storm, which would excuse every failure.
    const from = this.#timeline.now + ms * random.next() ** 2;
    const rate = random.pick([0.1, 0.3, 0.6]);
    let left = isSingle ? 1 - timed : random.pick([2, 4, 8, 16, 32]);
    const sent = new Map<string, number>();
    network.onSend = (connection, bytes) => {
      if (this.#timeline.now < from) return;
      // Faults are more likely to hit rare commands, and less likely to hit a handshake.
      const kind = COMMAND.exec(bytes.toString("latin1", 0, 40))?.[0];
      const nth = kind ? (sent.get(kind) ?? 0) + 1 : 25;
      if (kind) sent.set(kind, nth);
      if (!random.chance(rate / Math.sqrt(nth)) || left-- <= 0) return;
      const hit = random.chance(0.8)
        ? () => hitConnection(connection)
        : random.pick([hitShard, () => hitMachine(connection.machine)]);
      // Start the fault before the command arrives, or before its reply does.
      this.#timeline.after(random.pick([0, 1, 1.5]) * network.latencyMs(), hit);
    };
    this.#timeline.after(4 * ms, () => network.onSend = () => {});
  }

  async #hit<T>(all: Fault<T>[], target: T, name: string): Promise<void> {
    const fault = this.#random.pickAllowed(all);
    const isOrdinary = fault.name !== "cutAndDeliverLate";
    const period = { from: this.#timeline.now, to: Infinity, isOrdinary };
    this.periods.push(period);
    this.#timeline.trace(() => `FAULT ${fault.name} ${name}`);
    await fault(target);
    period.to = this.#timeline.now;
    if (period.to === period.from) return;
    this.#timeline.trace(() => `FAULT ${fault.name} ${name} is over`);
  }

  /** Chooses the duration of a fault, and returns it with its end and a promise for that end. */
  #lasting(): { ms: number; until: number; over: Promise<void> } {
    const ms = this.#random.span(this.#random.pick([5, 500]), LONGEST_MS);
    const until = this.#timeline.now + ms;
    return { ms, until, over: this.#timeline.pause(ms) };
  }

  #ofConnections(connection: Connection): Fault<Connection>[] {
    const lasting = () => this.#lasting();
    const fallSilent: Fault<Connection> = ({ requests, replies }) => {
      replies.stalledUntil = Infinity;
      if (this.#random.chance(0.5)) requests.stalledUntil = Infinity;
      return this.#timeline.pause(SILENT_MS);
    };
    return [
      ...this.#targets.isSpare(connection) ? [fallSilent] : [],
      function cut(connection) {
        connection.cut();
      },
      function cutAndDeliverLate(connection) {
        const { ms, over } = lasting();
        connection.cut(ms);
        return over;
      },
      function stallRequests({ requests }) {
        const { until, over } = lasting();
        requests.stalledUntil = Math.max(requests.stalledUntil, until);
        return over;
      },
      function stallReplies({ replies }) {
        const { until, over } = lasting();
        replies.stalledUntil = Math.max(replies.stalledUntil, until);
        return over;
      },
      async function stallRepliesAndCut(connection) {
        const { until, over } = lasting();
        connection.replies.stalledUntil = until + 1;
        await over;
        connection.cut();
      },
    ];
  }

  #ofMachines({ name }: Machine): Fault<Machine>[] {
    const random = this.#random;
    const lasting = () => this.#lasting();
    const [first, , third] = this.#targets.machines;
    // A machine either sleeps or has its clock stepped, because the library can't detect a sleep
    // that a backward step cancels out.
    const sleeps = first.name === name;
    const kill: Fault<Machine> = (machine) => {
      machine.isDead = true;
      for (const connection of this.#targets.network.open) {
        if (connection.machine === machine) connection.close();
      }
    };
    return [
      ...third?.name === name ? [kill] : [],
      function pause(machine) {
        return machine.pause(lasting().ms, false);
      },
      function cutOff(machine) {
        const { until, over } = lasting();
        machine.cutOffUntil = Math.max(machine.cutOffUntil, until);
        return over;
      },
      sleeps
        ? function sleep(machine) {
          return machine.pause(lasting().ms, true);
        }
        : function stepClock(machine) {
          machine.stepWall(random.pick([-1, 1]) * random.span(100, 100_000));
        },
    ];
  }

  #ofShards(): Fault<Shard>[] {
    const random = this.#random;
    const lasting = () => this.#lasting();
    const { setup } = this.#targets.site;
    const crash = (node: Node) => {
      node.isDown = true;
      node.scripts.clear();
      node.hangUp();
    };
    const inPlace: Fault<Shard>[] = [
      function freeze({ primary }) {
        const { until, over } = lasting();
        primary.frozenUntil = until;
        return over;
      },
      async function refuseWrites({ primary }) {
        primary.refusal = random.pick(REFUSALS);
        await lasting().over;
        primary.refusal = "";
      },
      function setClockBack(shard) {
        shard.behindMs += Math.round(random.span(10, 3_000));
      },
      async function restartWithData({ primary }) {
        crash(primary);
        await lasting().over;
        const { until, over } = lasting();
        primary.isDown = false;
        primary.loadingUntil = until;
        await over;
      },
    ];
    if (setup === "quorum") return inPlace;
    return [
      ...inPlace,
      function failOver(shard) {
        shard.promote();
        if (setup !== "cluster") shard.replica.hangUp();
      },
      async function failOverAndStayOpen(shard) {
        shard.promote();
        if (random.chance(0.5)) await shard.breakLink();
        await lasting().over;
        shard.restoreLink();
        if (setup !== "cluster") shard.replica.hangUp();
      },
      async function crashAndFailOver(shard) {
        const former = shard.primary;
        await shard.breakLink();
        await lasting().over;
        crash(former);
        await lasting().over;
        shard.promote();
        await lasting().over;
        former.isDown = false;
      },
    ];
  }
}
