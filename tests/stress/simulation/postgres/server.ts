/** Simulates the sessions, notifications and crashes of a PostgreSQL server. */
import { Buffer } from "node:buffer";

import type { Connection, Listener } from "../network.ts";
import type { Observer } from "../site.ts";
import { EPOCH } from "../timeline.ts";
import { type Database, NO_ROWS } from "./database.ts";
import * as protocol from "./protocol.ts";

/** The server's state for one connection. */
interface Session {
  readonly connection: Connection;
  /** The channel on which it listens. */
  channel?: string;
  /** Its advisory locks. */
  locks: string[];
  /** The statements of its open transaction, if it has one. */
  transaction?: string[] | undefined;
}

/** A row of the table `locks`. */
interface LockRow {
  readonly key: string;
  readonly holders: Record<string, [since: number, until: number]>;
}

/** A commit that doesn't wait for the disk is there after three times `wal_writer_delay`. */
const FLUSHED_MS = 600;
/** Matches the statement with which a process listens, and shows that it is alive. */
const LISTEN = /LISTEN "(.+)".*pg_advisory_lock_shared\((-?\d+)\)/s;
const KEYS_AND_OWNERS = /lock:\w+|[0-9a-f]{32}@[^"]*/g;
const SHUTDOWN = { code: "57P01", message: "terminating connection" };

/** The server. It runs each statement in an instant, so statements never wait for each other. */
export class PostgresServer implements Listener {
  readonly name = "postgres";
  frozenUntil = 0;
  readonly #database: Database;
  readonly #observer: Observer;
  readonly #sessions = new Set<Session>();
  #downUntil = 0;
  /** The rows after the last commit that has waited for the disk, and after each later one. */
  #commits = [{ at: -Infinity, rows: NO_ROWS }];
  #lockRows: LockRow[] = [];

  constructor(database: Database, observer: Observer) {
    this.#database = database;
    this.#observer = observer;
  }

  get isDown(): boolean {
    return this.#now < this.#downUntil;
  }

  get #now(): number {
    return this.#observer.timeline.now;
  }

  get #rows(): string {
    return this.#commits.at(-1)!.rows;
  }

  /** Returns each owner's remaining lease in ms. A guarded transaction keeps a lease from ending. */
  leasesOn(key: string): Map<string, number> {
    const holders = this.#lockRows.find((row) => row.key === key)?.holders;
    const leases = new Map<string, number>();
    for (const [owner, [, until]] of Object.entries(holders ?? {})) {
      const leftMs = until - (EPOCH + this.#now);
      if (leftMs > 0) leases.set(owner, leftMs);
      else if (this.#isGuarded(owner)) leases.set(owner, Infinity);
    }
    return leases;
  }

  /** Stops for `ms`, and undoes every commit that may not be on disk. */
  crash(ms: number): void {
    const flushedUntil = this.#now - FLUSHED_MS;
    const { rows } = this.#commits.findLast(({ at }) => at < flushedUntil)!;
    this.#downUntil = Math.max(this.#downUntil, this.#now + ms);
    for (const { connection } of [...this.#sessions]) connection.hangUp();
    this.#commit(rows, true);
  }

  /** Stops for `ms`, after it has written all commits and told its clients. */
  shutDown(ms: number): void {
    this.#commit(this.#rows, true);
    for (const { connection } of this.#sessions) {
      connection.reply(protocol.failure("FATAL", SHUTDOWN));
    }
    this.crash(ms);
  }

  accept(connection: Connection): (packet: Buffer | undefined) => unknown {
    const session: Session = { connection, locks: [] };
    this.#sessions.add(session);
    const finish = (reply: Buffer) => {
      const ready = protocol.ready(session.transaction !== undefined);
      connection.reply(Buffer.concat([reply, ready]));
    };
    return async (packet) => {
      if (packet === undefined) return this.#sessions.delete(session);
      if (protocol.isStartup(packet)) return finish(protocol.WELCOME);
      const statement = protocol.statementIn(packet);
      if (statement === undefined) return;
      finish(
        this.#changeSession(session, statement.sql) ??
          await this.#execute(session, statement),
      );
    };
  }

  /** Handles the statements that concern only their session. Returns `undefined` for any other. */
  #changeSession(session: Session, sql: string): Buffer | undefined {
    if (sql === "BEGIN" || sql === "COMMIT") {
      this.#trace(session, () => sql);
      session.transaction = sql === "BEGIN" ? [] : undefined;
      session.locks = [];
      return protocol.DONE;
    }
    const [, channel, lock] = LISTEN.exec(sql) ?? [];
    if (channel === undefined) return undefined;
    this.#trace(session, () => "LISTEN");
    session.connection.isSubscribed = true;
    session.channel = channel;
    session.locks = [lock];
    return Buffer.concat([protocol.DONE, protocol.result("is_direct", "t")]);
  }

  async #execute(
    session: Session,
    { sql, values }: protocol.Statement,
  ): Promise<Buffer> {
    const words = values.join().match(KEYS_AND_OWNERS) ?? [];
    this.#observer.onCommand(words, session.connection);
    const outcome = await this.#database.run(this.#rows, {
      sql,
      values,
      date: EPOCH + this.#now,
      locks: [...this.#sessions].flatMap(({ locks }) => locks),
    });
    const reply = "error" in outcome ? outcome.error.message : outcome.value;
    this.#trace(session, () => `${values.join(" ") || sql} -> ${reply}`);
    if ("error" in outcome) return protocol.failure("ERROR", outcome.error);

    session.transaction?.push(sql);
    session.locks.push(...outcome.locks);
    this.#commit(outcome.rows, outcome.isFlushed);
    for (const [channel, text] of outcome.notifications) {
      this.#notify(channel, text);
    }
    return protocol.result("value", outcome.value);
  }

  #commit(rows: string, isFlushed: boolean): void {
    if (isFlushed) this.#commits = [{ at: -Infinity, rows }];
    else this.#commits.push({ at: this.#now, rows });
    this.#lockRows = JSON.parse(rows).locks ?? [];
    this.#observer.onChange();
  }

  #notify(channel: string, text: string): void {
    for (const session of this.#sessions) {
      if (session.channel !== channel) continue;
      this.#trace(session, () => `is notified: ${text}`);
      session.connection.reply(protocol.notification(channel, text));
    }
  }

  /** Whether an open transaction has called `guard()`, which writes the owner into its SQL. */
  #isGuarded(owner: string): boolean {
    return [...this.#sessions].some(({ transaction }) =>
      transaction?.some((sql) => sql.includes(owner))
    );
  }

  #trace({ connection }: Session, text: () => string): void {
    this.#observer.timeline.trace(() =>
      `${connection.name} ${text().replaceAll('"', "")}`
    );
  }
}
