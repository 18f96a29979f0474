/**
 * Removes the settings for the developer's own database, such as `PGSSLMODE`, from the environment.
 * Clients and PostgreSQL's programs would otherwise apply them to the servers of the tests.
 */
import process from "node:process";

for (const name of Object.keys(process.env)) {
  if (/^PG[A-Z]/.test(name)) delete process.env[name];
}
