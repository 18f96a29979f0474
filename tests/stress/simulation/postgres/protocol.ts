/** Decodes and encodes the few messages of PostgreSQL's protocol that `pg` needs. */
import { Buffer } from "node:buffer";

/** A statement with its parameters. */
export interface Statement {
  readonly sql: string;
  readonly values: readonly string[];
}

/** An error with its SQLSTATE. */
export interface SqlError {
  readonly code: string;
  readonly message: string;
}

/** Whether a packet opens a session. That message has no type, and starts with its small length. */
export function isStartup(packet: Buffer): boolean {
  return packet[0] === 0;
}

/** Decodes a Query, or a Parse with the Bind after it. `pg` sends a statement in one packet. */
export function statementIn(packet: Buffer): Statement | undefined {
  const type = packet.toString("latin1", 0, 1);
  const textAt = (start: number) =>
    packet.toString("utf8", start, packet.indexOf(0, start));
  if (type === "Q") return { sql: textAt(5), values: [] };
  if (type !== "P") return undefined;

  // After its header and two empty names, a Bind has the format of each value, and then the values.
  const bind = 1 + packet.readInt32BE(1);
  const count = packet.readInt16BE(bind + 7);
  let start = bind + 11 + 2 * count;
  const values: string[] = [];
  while (values.length < count) {
    const end = start + 4 + packet.readInt32BE(start);
    values.push(packet.toString("utf8", start + 4, end));
    start = end;
  }
  return { sql: textAt(6), values };
}

/** The process id of every session. */
const PID = int(1, 4);

/** Accepts a login. */
export const WELCOME: Buffer = Buffer.concat([
  message("R", int(0, 4)),
  message("K", PID, int(0, 4)),
]);

/** Ends a statement that returns no rows. */
export const DONE: Buffer = message("C", "DO\0");

/** Returns one row with one column of text. */
export function result(column: string, value: string): Buffer {
  const untypedText = Buffer.alloc(18);
  return Buffer.concat([
    message("T", int(1, 2), `${column}\0`, untypedText),
    message("D", int(1, 2), int(Buffer.byteLength(value), 4), value),
    message("C", "SELECT 1\0"),
  ]);
}

/** Ends a statement with an `ERROR`, or a session with a `FATAL`. */
export function failure(severity: "ERROR" | "FATAL", error: SqlError): Buffer {
  return message("E", `S${severity}\0C${error.code}\0M${error.message}\0\0`);
}

/** Delivers a notification. */
export function notification(channel: string, text: string): Buffer {
  return message("A", PID, `${channel}\0${text}\0`);
}

/** Says that the session is ready for the next statement. */
export function ready(isInTransaction: boolean): Buffer {
  return message("Z", isInTransaction ? "T" : "I");
}

function message(type: string, ...parts: (Buffer | string)[]): Buffer {
  const body = Buffer.concat(parts.map((part) => Buffer.from(part)));
  return Buffer.concat([Buffer.from(type), int(4 + body.length, 4), body]);
}

function int(value: number, size: 2 | 4): Buffer {
  const bytes = Buffer.alloc(size);
  bytes.writeIntBE(value, 0, size);
  return bytes;
}
