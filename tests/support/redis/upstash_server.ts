/**
 * Imitates Upstash's HTTP API in front of a real Redis server. A POST to `/` has one command as its
 * body, and a POST to `/pipeline` or `/multi-exec` has several. Each command is an array of words.
 */
import { Buffer } from "node:buffer";
import { createServer, type IncomingMessage } from "node:http";
import type { AddressInfo } from "node:net";

import { AdminConnection, type Reply } from "./resp.ts";

/** A running server. */
export interface UpstashServer extends AsyncDisposable {
  readonly url: string;
  /** The token that clients must send. */
  readonly token: string;
  /** Connects to the Redis server, and rejects if that fails. */
  connect(): Promise<unknown>;
  /** Breaks every connection and frees the port. */
  stop(): Promise<void>;
}

/** The words of one command. */
type Words = (string | number)[];

/** The outcome of one command, which is a result or the text of an error reply. */
type Outcome = { result: unknown } | { error: string };

const TOKEN = "a-token";

/** Starts an HTTP server in front of the Redis server at `url`. */
export async function startUpstash(url: string): Promise<UpstashServer> {
  const { port, password } = new URL(url);
  const redis = new AdminConnection(Number(port), password || undefined);

  /** Resolves to an `Error` for an error reply, and rejects only if there is no reply. */
  const send = (words: Words): Promise<Reply> =>
    redis.send(...words).catch((error) => {
      if (/^[A-Z]{2,} /.test(error.message)) return error;
      throw error;
    }) as Promise<Reply>;

  async function handle(path: string, body: unknown): Promise<unknown> {
    switch (path) {
      case "/":
        return toOutcome(await send(body as Words));
      case "/pipeline":
        return (await Promise.all((body as Words[]).map(send))).map(toOutcome);
      case "/multi-exec": {
        const all = [["MULTI"], ...body as Words[], ["EXEC"]];
        const reply = (await Promise.all(all.map(send))).at(-1)!;
        return Array.isArray(reply) ? reply.map(toOutcome) : toOutcome(reply);
      }
      default:
        return { error: `ERR no such path: ${path}` };
    }
  }

  const server = createServer(async (request, response) => {
    try {
      const body = JSON.parse(await textOf(request));
      const { authorization, "upstash-encoding": encoding } = request.headers;
      const outcome = authorization === `Bearer ${TOKEN}`
        ? await handle(request.url!, body)
        : { error: "WRONGPASS invalid or missing auth token" };
      const isError = Object.hasOwn(outcome as object, "error");
      response.statusCode = isError ? 400 : 200;
      response.setHeader("Content-Type", "application/json");
      response.end(
        JSON.stringify(encoding === "base64" ? inBase64(outcome) : outcome),
      );
    } catch {
      // If Redis doesn't reply, the client gets no response either.
      request.socket.destroy();
    }
  });
  await new Promise<void>((done) => server.listen(0, "127.0.0.1", done));
  const stop = () => {
    redis.close();
    server.closeAllConnections();
    return new Promise<void>((done) => server.close(() => done()));
  };
  return {
    url: `http://127.0.0.1:${(server.address() as AddressInfo).port}`,
    token: TOKEN,
    connect: () => redis.send("PING"),
    stop,
    [Symbol.asyncDispose]: stop,
  };
}

async function textOf(request: IncomingMessage): Promise<string> {
  const chunks: Buffer[] = [];
  for await (const chunk of request) chunks.push(chunk);
  return Buffer.concat(chunks).toString();
}

function toOutcome(reply: Reply): Outcome {
  return reply instanceof Error ? { error: reply.message } : { result: reply };
}

/** Encodes every string in base64, except for errors and the plain "OK". */
function inBase64(outcome: unknown): unknown {
  if (Array.isArray(outcome)) return outcome.map(inBase64);
  const { result } = outcome as { result?: unknown };
  if (result === undefined) return outcome;
  const encoded = (value: unknown): unknown =>
    typeof value === "string"
      ? Buffer.from(value).toString("base64")
      : Array.isArray(value)
      ? value.map(encoded)
      : value;
  return { result: result === "OK" ? result : encoded(result) };
}
