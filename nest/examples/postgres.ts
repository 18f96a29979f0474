/** A module that keeps its locks in PostgreSQL, and closes its pool on shutdown. */
import process from "node:process";
import { Module } from "@nestjs/common";
import {
  DistributedLockModule,
  redisMutexLockAdapter,
} from "@dreamer/lock-nest";
import { releaseAll } from "@dreamer/utils/lock";
import { postgres } from "@dreamer/utils/lock/postgres";
import pg from "pg";

const pool = new pg.Pool({
  connectionString: process.env.DATABASE_URL,
  max: 3,
  idleTimeoutMillis: 0,
  query_timeout: 5_000,
});
// Without these listeners, a broken connection crashes the process.
pool.on("error", console.error);
pool.on(
  "connect",
  (client: NodeJS.EventEmitter) => client.on("error", () => {}),
);

@Module({
  imports: [
    DistributedLockModule.register({
      name: "postgres",
      config: { client: postgres(pool), lockPrefix: "lock" },
      adapter: redisMutexLockAdapter,
    }),
  ],
})
export class LocksModule {
  async onApplicationShutdown() {
    await releaseAll(postgres(pool));
    await pool.end();
  }
}
