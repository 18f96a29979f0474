/** The faults of a Redis primary and its replica. */
import type { Random } from "../random.ts";
import type { Fault, Lasting, ServerGroup } from "../site.ts";
import type { Node, Shard } from "./shard.ts";
import type { Setup } from "./setups.ts";

const REFUSALS = [
  "NOREPLICAS Not enough good replicas to write.",
  "OOM command not allowed when used memory > 'maxmemory'.",
];

/** Returns `shard` as a target for faults. */
export function groupOf(shard: Shard, setup: Setup): ServerGroup {
  return {
    get name() {
      return shard.primary.name;
    },
    listFaults: (lasting, random) => faultsOf(shard, setup, lasting, random),
  };
}

function faultsOf(
  shard: Shard,
  setup: Setup,
  lasting: () => Lasting,
  random: Random,
): Fault[] {
  const inPlace: Fault[] = [
    function freeze() {
      const { primary } = shard;
      const { until, over } = lasting();
      primary.frozenUntil = until;
      return over;
    },
    async function refuseWrites() {
      const { primary } = shard;
      primary.refusal = random.pick(REFUSALS);
      await lasting().over;
      primary.refusal = "";
    },
    function setClockBack() {
      shard.behindMs += Math.round(random.span(10, 3_000));
    },
    async function restartWithData() {
      const { primary } = shard;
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
    function failOver() {
      shard.promote();
      if (setup !== "cluster") shard.replica.hangUp();
    },
    async function failOverAndStayOpen() {
      shard.promote();
      if (random.chance(0.5)) await shard.breakLink();
      await lasting().over;
      shard.restoreLink();
      if (setup !== "cluster") shard.replica.hangUp();
    },
    async function crashAndFailOver() {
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

function crash(node: Node): void {
  node.isDown = true;
  node.scripts.clear();
  node.hangUp();
}
