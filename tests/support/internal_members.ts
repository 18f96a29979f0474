/**
 * Lets tests use the internal members of `memory()` and the other backends without a cast. Nothing
 * imports this file, so it only applies when all tests are checked together.
 */
import type { InternalMembers } from "../../src/core/backend/backend.ts";

declare module "../../src/core/backend/contract.ts" {
  interface Backend extends InternalMembers {}
}
