/** Logs every change to the library's tables, and then checks the log one transaction at a time. */
import type pg from "pg";

/** For each owner, the start and end of its lease and its fencing token. */
type Holders = Record<string, [number, number, number | null]>;

/** A change to a lock's row, or a request that joined (`came`) or left (`went`) the queue. */
interface Change {
  /** The ID of the transaction. */
  readonly x: string;
  readonly t: number;
  readonly id: string;
  readonly kind: "INSERT" | "UPDATE" | "DELETE" | "came" | "went";
  readonly owner: string;
  readonly ticket: string;
  readonly was: Holders | null;
  readonly holders: Holders | null;
}

/** What the test knows from calling the SQL functions, and the log doesn't show. */
export interface Known {
  /** Owners that were released, withdrawn or replaced on purpose. */
  readonly gone: ReadonlySet<string>;
  /** For each inbox, when its process died, by the server's clock. */
  readonly diedAt: ReadonlyMap<string, number>;
}

/** Creates the log, and the triggers that write to it. */
export async function audit(admin: pg.Client): Promise<void> {
  const now = "extract(epoch FROM clock_timestamp())::float8 * 1000";
  await admin.query(`
    CREATE SCHEMA audit;
    CREATE UNLOGGED TABLE audit.log (seq bigserial, x bigint DEFAULT txid_current(), t float8 DEFAULT ${now},
      id text, kind text, owner text, ticket bigint, was jsonb, holders jsonb);
    CREATE FUNCTION audit.on_locks() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
      INSERT INTO audit.log (id, kind, was, holders) VALUES (coalesce(NEW.id, OLD.id), TG_OP,
        CASE WHEN TG_OP <> 'INSERT' THEN OLD.holders END, CASE WHEN TG_OP <> 'DELETE' THEN NEW.holders END);
      RETURN NULL;
    END $$;
    CREATE FUNCTION audit.on_queue() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
      INSERT INTO audit.log (id, kind, owner, ticket) VALUES (coalesce(NEW.id, OLD.id),
        CASE TG_OP WHEN 'INSERT' THEN 'came' ELSE 'went' END, coalesce(NEW.owner, OLD.owner), coalesce(NEW.ticket, OLD.ticket));
      RETURN NULL;
    END $$;
    CREATE TRIGGER audit AFTER INSERT OR UPDATE OR DELETE ON dreamer_lock.locks FOR EACH ROW EXECUTE FUNCTION audit.on_locks();
    CREATE TRIGGER audit AFTER INSERT OR DELETE ON dreamer_lock.queue FOR EACH ROW EXECUTE FUNCTION audit.on_queue()`);
}

/** Returns how many holders `owner` allows, or 0 if it is exclusive. */
export function permitsOf(owner: string): number {
  const [, permits] = /&(\d*)$/.exec(owner) ?? [];
  return permits === undefined ? 0 : permits === "" ? Infinity : +permits;
}

/** Whether these owners may hold a lock at the same time. */
export function mayShare(owners: readonly string[]): boolean {
  const permits = owners.map(permitsOf);
  return owners.length < 2 ||
    !permits.includes(0) && owners.length <= Math.max(...permits);
}

/** Returns a description of each violation in the log. */
export async function faultsIn(
  admin: pg.Client,
  known: Known,
): Promise<string[]> {
  const { rows } = await admin.query("SELECT * FROM audit.log ORDER BY seq");
  return [...grouped(rows as Change[], "id")].flatMap(([key, changes]) =>
    new KeyAudit(known).check(changes).map((fault) => `${key}: ${fault}`)
  );
}

function grouped(
  all: readonly Change[],
  name: "id" | "x",
): Map<string, Change[]> {
  const groups = new Map<string, Change[]>();
  for (const one of all) {
    const group = groups.get(one[name]);
    if (group === undefined) groups.set(one[name], [one]);
    else group.push(one);
  }
  return groups;
}

/** Checks the history of one key. */
class KeyAudit {
  readonly #known: Known;
  readonly #faults: string[] = [];
  /** The ticket of each waiting request, by owner. */
  readonly #queue = new Map<string, number>();
  #rows = 0;
  #token = 0;

  constructor(known: Known) {
    this.#known = known;
  }

  check(changes: readonly Change[]): string[] {
    // The row lock makes the transactions of one key run one after another.
    for (const all of grouped(changes, "x").values()) {
      this.#checkTransaction(all);
    }
    return this.#faults;
  }

  #checkTransaction(changes: readonly Change[]): void {
    const { gone, diedAt } = this.#known;
    const waited = new Map(this.#queue);
    const granted = new Set<string>();
    let last: Change | undefined;
    for (const change of changes) {
      const { kind, owner, ticket, t } = change;
      if (kind === "came") {
        this.#queue.set(owner, Number(ticket));
        waited.set(owner, Number(ticket));
      } else if (kind === "went") this.#queue.delete(owner);
      else {
        last = change;
        if (kind === "INSERT") this.#rows++;
        if (kind === "DELETE") this.#rows--;
        if (this.#rows > 1) this.#faults.push("the lock has two rows");
        const was = change.was ?? {};
        const holders = change.holders ?? {};
        for (const owner in holders) if (!(owner in was)) granted.add(owner);
        for (const owner in was) {
          const leftMs = was[owner][1] - t;
          if (!(owner in holders) && leftMs > 1 && !gone.has(owner)) {
            this.#faults.push(`${owner} lost the lock ${leftMs} ms too early`);
          }
        }
      }
    }
    if (last?.holders) this.#checkHolders(last, last.holders, granted, waited);
    for (const owner of waited.keys()) {
      const isAccountedFor = this.#queue.has(owner) || granted.has(owner) ||
        gone.has(owner) || owner in (last?.holders ?? {});
      const inbox = /@([0-9a-f]*)/.exec(owner)![1];
      // Without an inbox, only the last poll shows whether a waiter is alive, so we can't check it.
      if (!isAccountedFor && inbox !== "" && !diedAt.has(inbox)) {
        this.#faults.push(
          `${owner} was dropped from the queue, although its process is alive`,
        );
      }
    }
  }

  #checkHolders(
    { t, was }: Change,
    holders: Holders,
    granted: ReadonlySet<string>,
    waited: ReadonlyMap<string, number>,
  ): void {
    const { gone } = this.#known;
    const live = Object.keys(holders).filter((owner) => holders[owner][1] > t);
    if (!mayShare(live)) {
      this.#faults.push(`${live} hold the lock together, but may not share it`);
    }
    if (Object.keys(holders).length === 0 && this.#queue.size > 0) {
      this.#faults.push(
        `the lock is free, but has the waiters ${[...this.#queue.keys()]}`,
      );
    }
    for (const owner of granted) {
      const [since, , token] = holders[owner] ?? [];
      // A request that replaces another one also inherits a lock that was already granted to it.
      const isSuccessor = Object.entries(was ?? {})
        .some(([other, hold]) => gone.has(other) && hold[0] === since);
      if (isSuccessor) continue;
      const ticket = waited.get(owner) ?? Infinity;
      const first = [...this.#queue].find(([, other]) => other < ticket);
      if (first) {
        this.#faults.push(
          `${owner} got the lock ahead of the earlier waiter ${first[0]}`,
        );
      }
      if (token == null) continue;
      // The log doesn't show the order of owners that were granted in the same transaction.
      if (token <= this.#token && granted.size === 1) {
        this.#faults.push(
          `the token ${token} is not greater than the earlier token ${this.#token}`,
        );
      }
      this.#token = Math.max(this.#token, token);
    }
  }
}
