/** A process that calls a recipe of the manual with a job that never ends, until a test kills it. */
import { postgres } from "@dreamer/utils/lock/postgres";
import { pgKind } from "../postgres/clients.ts";
import { args, say } from "../processes/child.ts";
import { allClients } from "../redis/clients.ts";
import { loadRecipes } from "../../project/examples/recipes.ts";

const [url, recipe, key] = args;
const locks = url.startsWith("redis:")
  ? (await allClients.find(({ name }) => name === "ioredis")!.open(url)).client
  : postgres((await pgKind.open(url)).client);

function job(): Promise<never> {
  say({ type: "running" });
  return new Promise(() => setInterval(() => {}, 1_000));
}

const { runFresh, withBoundedQueue, withPermits } = await loadRecipes();
if (recipe === "withPermits") await withPermits(locks, key, 5, 4, job);
if (recipe === "withBoundedQueue") await withBoundedQueue(locks, key, job, 0);
if (recipe === "runFresh") await runFresh(locks, key, job);
