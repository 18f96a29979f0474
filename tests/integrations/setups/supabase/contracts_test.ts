/** The contracts hold through supabase-js. */
import { type LockEvent, releaseAll } from "@dreamer/utils/lock";
import { supabaseLocks } from "@dreamer/utils/lock/supabase";
import { eventContract } from "../../../api/contracts/event.ts";
import { leadContract } from "../../../api/contracts/lead.ts";
import { lockContract } from "../../../api/contracts/lock.ts";
import { onceContract } from "../../../api/contracts/once.ts";
import { permitsContract } from "../../../api/contracts/permits.ts";
import {
  onPostgres,
  twoOnPostgres,
} from "../../../api/contracts/postgres_worlds.ts";
import { severalKeysContract } from "../../../api/contracts/several_keys.ts";
import { shutdownContract } from "../../../api/contracts/shutdown.ts";
import { waitContract } from "../../../api/contracts/wait.ts";
import { useProject } from "../../../support/supabase/project.ts";
import { sleep } from "../../../support/time/sleep.ts";

const NAME = "supabase-js";
const { project, connect } = useProject();

function one() {
  const { owner } = project;
  const on = supabaseLocks(connect());
  return Promise.resolve({
    ...onPostgres(owner, owner),
    on,
    [Symbol.asyncDispose]: async () =>
      void await releaseAll(on, { force: true }),
  });
}

function two() {
  const { owner } = project;
  const events: LockEvent[] = [];
  const all = [
    supabaseLocks(connect()),
    supabaseLocks(connect()),
    supabaseLocks(connect(), { onEvent: (event) => events.push(event) }),
  ];
  return Promise.resolve({
    ...twoOnPostgres(owner, owner, owner),
    here: { on: all[0] },
    there: { on: all[1] },
    observed: { on: all[2], events },
    async [Symbol.asyncDispose]() {
      await Promise.all(all.map((on) => releaseAll(on, { force: true })));
    },
  });
}

lockContract(NAME, one);
waitContract(NAME, "polling", two);
onceContract(NAME, two);
permitsContract(NAME, "polling", two);
leadContract(NAME, two);
shutdownContract(NAME, two);
severalKeysContract(NAME, async () => {
  const world = await two();
  return { ...world, client: world.here.on };
});
eventContract(NAME, (onEvent) => {
  const fail = (isDown: boolean) => {
    project.api.behind((_, forward) =>
      isDown ? Promise.resolve([502, "Bad Gateway"]) : forward()
    );
  };
  return Promise.resolve({
    on: supabaseLocks(connect(), { onEvent }),
    pass: sleep,
    fail,
    [Symbol.asyncDispose]: () => Promise.resolve(fail(false)),
  });
});
