/** What the exploration needs to know about a server and its client. */
import type { Client, Dependencies } from "../simulation/client.ts";
import type { Observer, Site } from "../simulation/site.ts";
import type { Scenario } from "./scenarios.ts";

/** A real server, and the kind of client that each process uses with it. */
export interface Rig extends AsyncDisposable {
  /** The scenarios that suit it, by name. */
  readonly scenarios: Readonly<Record<string, Scenario>>;
  /** Whether the library must also recover from a single fault, instead of only staying safe. */
  readonly checksRecovery: boolean;
  /** Whether requests can overtake each other, so that their order decides when a lease ends. */
  readonly mayReorder: boolean;
  /** Returns a new server without data. */
  openSite(observer: Observer): Promise<Site>;
  /** Opens a client, if that isn't left to the site. */
  openClient?(dependencies: Dependencies): Client;
  /** Keeps what the last run has added to the server's caches, and returns whether it added anything. */
  warmUp?(): boolean;
  /** Makes a line of the trace readable, or returns `undefined` to leave it out. */
  tidy?(line: string): string | undefined;
}
