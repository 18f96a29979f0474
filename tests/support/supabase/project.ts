/** Gives a test file an imitation of a Supabase project, to which the migration was applied. */
import {
  createClient,
  type SupabaseClientOptions,
} from "@supabase/supabase-js";

import { migration } from "@dreamer/utils/lock/supabase";
import { type OpenPostgres, pgKind } from "../postgres/clients.ts";
import { type DataApi, rolesFor, startDataApi } from "./data_api.ts";
import { startSmallPostgres } from "../postgres/server.ts";
import { after, before, timersEnd } from "../test.ts";

/** The members are available once the tests have started. */
export interface Project {
  api: DataApi;
  /** The URL of the database. */
  url: string;
  /** A pool of the role that runs the migrations. */
  owner: OpenPostgres;
  /** A pool of the superuser. */
  root: OpenPostgres;
}

/** Starts the project before the tests of the calling file, and stops it afterwards. */
export function useProject() {
  const opened = new AsyncDisposableStack();
  const project = {} as Project;
  before(async () => {
    const { url } = opened.use(await startSmallPostgres());
    project.url = url;
    const rootUrl = url.replace("//lock@", "//postgres@");
    project.root = opened.use(await pgKind.open(rootUrl));
    project.owner = opened.use(await pgKind.open(url));
    await project.root.query(rolesFor("lock"));
    await project.owner.query(migration());
    project.api = opened.use(await startDataApi(url));
  });
  after(async () => {
    await opened[Symbol.asyncDispose]();
    await timersEnd();
  });

  /** Creates a real supabase-js client. */
  const connect = (
    key = "service-key",
    options: SupabaseClientOptions<"public"> = {},
    { url }: { url: string } = project.api,
  ) =>
    createClient(url, key, {
      // With a token of its own, the client starts no timers for a session.
      accessToken: () => Promise.resolve(key),
      ...options,
    });

  return { project, connect };
}
