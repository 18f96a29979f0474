/** Causes the faults of a schedule, and records when they happen. */
import type { Random } from "./random.ts";
import type { Machine } from "./machine.ts";
import type { Connection, Network } from "./network.ts";
import type { Period } from "./records.ts";
import type { Fault, Lasting, ServerGroup, Site } from "./site.ts";
import type { Timeline } from "./timeline.ts";

/** Everything that a fault can affect. */
export interface Targets {
  readonly site: Site;
  readonly network: Network;
  readonly machines: readonly Machine[];
  /** Whether the client can work without this connection, even if it never learns of its death. */
  isSpare(connection: Connection): boolean;
}

/** The maximum duration of a stall or an outage, in milliseconds. */
const LONGEST_MS = 6_000;

/** An unresponsive connection counts as a fault for this long, until its commands time out. */
const SILENT_MS = 5_000;

/** Causes faults. */
export class Faults {
  /** The periods of all faults that have started. */
  readonly periods: Period[] = [];
  readonly #timeline: Timeline;
  readonly #random: Random;
  readonly #targets: Targets;
  /** The groups that have a fault now. A second, concurrent fault could lose all their data. */
  readonly #busy = new Set<ServerGroup>();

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
    const hitServers = () => {
      const group = random.pick(site.groups);
      if (this.#busy.has(group)) return;
      this.#busy.add(group);
      const all = group.listFaults(() => this.#lasting(), random);
      void this.#hit(all, group.name).then(() => this.#busy.delete(group));
    };
    const hitMachine = (machine = random.pick(machines)) =>
      void this.#hit(this.#ofMachine(machine), machine.name);
    const hitConnection = (one: Connection) =>
      void this.#hit(this.#ofConnection(one), one.name);
    const hitAnyConnection = () =>
      network.open.size > 0 && hitConnection(random.pick([...network.open]));
    for (let left = timed; left > 0; left--) {
      const hit = random.pick([
        hitServers,
        hitServers,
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
      const kind = site.kindOf(bytes);
      const nth = kind ? (sent.get(kind) ?? 0) + 1 : 25;
      if (kind) sent.set(kind, nth);
      if (!random.chance(rate / Math.sqrt(nth)) || left-- <= 0) return;
      const hit = random.chance(0.8)
        ? () => hitConnection(connection)
        : random.pick([hitServers, () => hitMachine(connection.machine)]);
      // Start the fault before the command arrives, or before its reply does.
      this.#timeline.after(random.pick([0, 1, 1.5]) * network.latencyMs(), hit);
    };
    this.#timeline.after(4 * ms, () => network.onSend = () => {});
  }

  async #hit(all: Fault[], name: string): Promise<void> {
    const fault = this.#random.pickAllowed(all);
    const isOrdinary = fault.name !== "cutAndDeliverLate";
    const period = { from: this.#timeline.now, to: Infinity, isOrdinary };
    this.periods.push(period);
    this.#timeline.trace(() => `FAULT ${fault.name} ${name}`);
    await fault();
    period.to = this.#timeline.now;
    if (period.to === period.from) return;
    this.#timeline.trace(() => `FAULT ${fault.name} ${name} is over`);
  }

  #lasting(): Lasting {
    const ms = this.#random.span(this.#random.pick([5, 500]), LONGEST_MS);
    const until = this.#timeline.now + ms;
    return { ms, until, over: this.#timeline.pause(ms) };
  }

  #ofConnection(connection: Connection): Fault[] {
    const { requests, replies } = connection;
    const lasting = () => this.#lasting();
    const fallSilent = () => {
      replies.stalledUntil = Infinity;
      if (this.#random.chance(0.5)) requests.stalledUntil = Infinity;
      return this.#timeline.pause(SILENT_MS);
    };
    return [
      ...this.#targets.isSpare(connection) ? [fallSilent] : [],
      function cut() {
        connection.cut();
      },
      function cutAndDeliverLate() {
        const { ms, over } = lasting();
        connection.cut(ms);
        return over;
      },
      function stallRequests() {
        const { until, over } = lasting();
        requests.stalledUntil = Math.max(requests.stalledUntil, until);
        return over;
      },
      function stallReplies() {
        const { until, over } = lasting();
        replies.stalledUntil = Math.max(replies.stalledUntil, until);
        return over;
      },
      async function stallRepliesAndCut() {
        const { until, over } = lasting();
        replies.stalledUntil = until + 1;
        await over;
        connection.cut();
      },
    ];
  }

  #ofMachine(machine: Machine): Fault[] {
    const random = this.#random;
    const lasting = () => this.#lasting();
    const [first, , third] = this.#targets.machines;
    // A machine either sleeps or has its clock stepped, because the library can't detect a sleep
    // that a backward step cancels out.
    const sleeps = first === machine;
    const kill = () => {
      machine.isDead = true;
      for (const connection of this.#targets.network.open) {
        if (connection.machine === machine) connection.close();
      }
    };
    return [
      ...third === machine ? [kill] : [],
      function pause() {
        return machine.pause(lasting().ms, false);
      },
      function cutOff() {
        const { until, over } = lasting();
        machine.cutOffUntil = Math.max(machine.cutOffUntil, until);
        return over;
      },
      sleeps
        ? function sleep() {
          return machine.pause(lasting().ms, true);
        }
        : function stepClock() {
          machine.stepWall(random.pick([-1, 1]) * random.span(100, 100_000));
        },
    ];
  }
}
