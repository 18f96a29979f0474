/** Runs examples/supabase_webhook.ts with the global that Supabase's runtime adds to Deno. */
import { say } from "../../support/processes/child.ts";

Object.assign(globalThis, { EdgeRuntime: { waitUntil() {} } });
await import("../../../examples/supabase_webhook.ts");
say({ type: "ready" });
