/** Serves `@supabase/lite`, Supabase's second implementation of its Data API. It needs Bun. */
import { join } from "node:path";
import process from "node:process";

import { ROOT } from "../../../tools/support/programs.mjs";

const { Bun } = Object(globalThis);

/** The keys for the roles `anon` and `service_role`. */
export const KEYS = {
  publishable_key: "sb_publishable_for_tests",
  secret_key: "sb_secret_for_tests",
};

/** A running API. */
export interface Lite extends AsyncDisposable {
  readonly url: string;
}

const load = (name: string) =>
  import(Bun.resolveSync(name, join(ROOT, "tools", "supabase")));

/** Starts the API for the database at `url`, on a free port of 127.0.0.1. */
export async function startLite(url: string): Promise<Lite> {
  process.env.DO_NOT_TRACK = "1";
  const { App } = await load("@supabase/lite");
  const { createPostgresConnection } = await load("@supabase/lite/postgres");
  const connection = createPostgresConnection({ url });
  const auth = { enabled: true, jwt_secret: crypto.randomUUID(), ...KEYS };
  const app = new App({ connection, auth });
  const server = Bun.serve({
    hostname: "127.0.0.1",
    port: 0,
    fetch: (request: Request) => app.fetch(request),
  });
  return {
    url: server.url.origin,
    async [Symbol.asyncDispose]() {
      await server.stop(true);
      await connection.close();
    },
  };
}
