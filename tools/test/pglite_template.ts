/**
 * Creates the data that the tests' PGlite databases start with, unless it exists. On a busy
 * machine, that takes longer than a test's time limit.
 */
import { pglite } from "../../tests/support/postgres/clients.ts";

await (await pglite.open("")).close();
