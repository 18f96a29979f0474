/** Creates the data that the tests' PostgreSQL servers start with, unless it exists. */
import { prepareTemplates } from "../../tests/support/postgres/server.ts";

prepareTemplates();
