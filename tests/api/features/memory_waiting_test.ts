/** The wait contract on `memory()`, with a fake clock. */
import { waitContract } from "../contracts/wait.ts";
import { inFakeMemory } from "../contracts/wait_worlds.ts";

waitContract("memory, fake clock", "notified", inFakeMemory);
