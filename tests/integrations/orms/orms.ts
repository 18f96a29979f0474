/** Opens each ORM that the manual names, and writes to the table `entry` with the ORM's own API. */
import {
  defineContract,
  postgres15,
  postgresDriver,
} from "@prisma/orm-postgres/contract-builder";
import prisma from "@prisma/orm-postgres/runtime";
import { drizzle } from "drizzle-orm/node-postgres";
import { pgTable, text } from "drizzle-orm/pg-core";
import knex from "knex";
import { Kysely, PostgresDialect } from "kysely";
import pg from "pg";
import { DataTypes, Sequelize } from "sequelize";
import { DataSource, EntitySchema } from "typeorm";
import type { PostgresDriver } from "typeorm/driver/postgres/PostgresDriver.js";

import type { PostgresClient, Transaction } from "@dreamer/utils/lock/postgres";

export const CREATE_TABLE = "CREATE TABLE entry (key text PRIMARY KEY)";

type Entry = { key: string };
type Insert = (entry: Entry) => PromiseLike<unknown>;

/** An open ORM. */
export interface Orm extends AsyncDisposable {
  /** The ORM's main object, which sends each statement through its pool. */
  readonly db: object;
  /** Runs `fn` in a transaction, to which `insert` belongs too. */
  transaction(
    fn: (tx: Transaction, insert: Insert) => Promise<void>,
  ): Promise<void>;
}

/** An ORM whose pool can also hold locks. */
interface SharingOrm extends Orm {
  /** The result of the expression in "Using an ORM" of docs/postgres.md. */
  readonly pool: PostgresClient;
}

/** For each ORM, a function that opens it on a database's URL. */
export const ORMS = {
  Kysely: openKysely,
  Knex: openKnex,
  Drizzle: openDrizzle,
  Sequelize: openSequelize,
  TypeORM: openTypeOrm,
  Prisma: openPrisma,
};

function openKysely(url: string): Orm {
  const pool = new pg.Pool({ connectionString: url });
  const db = new Kysely<{ entry: Entry }>({
    dialect: new PostgresDialect({ pool }),
  });
  return {
    db,
    transaction: (fn) =>
      db.transaction().execute((tx) =>
        fn(tx, (entry) => tx.insertInto("entry").values(entry).execute())
      ),
    [Symbol.asyncDispose]: () => db.destroy(),
  };
}

function openKnex(url: string): Orm {
  const db = knex({ client: "pg", connection: url });
  return {
    db,
    transaction: (fn) =>
      db.transaction((tx) => fn(tx, (entry) => tx("entry").insert(entry))),
    [Symbol.asyncDispose]: () => db.destroy(),
  };
}

function openDrizzle(url: string): SharingOrm {
  const entries = pgTable("entry", { key: text().primaryKey() });
  const db = drizzle(url);
  return {
    db,
    pool: db.$client,
    transaction: (fn) =>
      db.transaction((tx) =>
        fn(tx, (entry) => tx.insert(entries).values(entry))
      ),
    [Symbol.asyncDispose]: () => db.$client.end(),
  };
}

function openSequelize(url: string): Orm {
  const db = new Sequelize(url, { logging: false });
  const entries = db.define(
    "Entry",
    { key: { type: DataTypes.TEXT, primaryKey: true } },
    { tableName: "entry", timestamps: false },
  );
  return {
    db,
    transaction: (fn) =>
      db.transaction((tx) =>
        fn(tx, (entry) => entries.create(entry, { transaction: tx }))
      ),
    [Symbol.asyncDispose]: () => db.close(),
  };
}

async function openTypeOrm(url: string): Promise<SharingOrm> {
  const entries = new EntitySchema<Entry>({
    name: "entry",
    columns: { key: { type: "text", primary: true } },
  });
  const dataSource = new DataSource({
    type: "postgres",
    url,
    entities: [entries],
  });
  await dataSource.initialize();
  return {
    db: dataSource,
    pool: (dataSource.driver as PostgresDriver).master,
    transaction: (fn) =>
      dataSource.transaction((tx) =>
        fn(tx, (entry) => tx.insert(entries, entry))
      ),
    [Symbol.asyncDispose]: () => dataSource.destroy(),
  };
}

function openPrisma(url: string): Orm {
  // A contract in TypeScript needs neither Prisma's CLI nor generated code.
  const contract = defineContract(
    { requiredCapabilities: [...postgres15, ...postgresDriver] },
    ({ field, model, type }) => ({
      models: {
        Entry: model("Entry", {
          fields: { key: field.column(type.String()).id() },
        }).sql({ table: "entry" }),
      },
    }),
  );
  const db = prisma({ contract, url, verifyContractSignature: false });
  return {
    db,
    transaction: (fn) =>
      db.transaction((tx) =>
        fn(tx, (entry) => tx.orm.public.Entry.create(entry))
      ),
    [Symbol.asyncDispose]: () => db.close(),
  };
}
