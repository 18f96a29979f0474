/**
 * Runs a NestJS application on Node's built-in HTTP server. It routes only by path, and its
 * responses have the methods that Express and Fastify have in common.
 */
import {
  createServer,
  type IncomingMessage,
  type Server,
  ServerResponse,
} from "node:http";
import type { AddressInfo } from "node:net";

import type { INestApplication } from "@nestjs/common";
import { AbstractHttpAdapter, NestFactory } from "@nestjs/core";

interface Request extends IncomingMessage {
  query: Record<string, string>;
}

type Handler = (
  request: IncomingMessage,
  response: Response,
  next: () => void,
) => void;

class Response extends ServerResponse {
  status(code: number): this {
    this.statusCode = code;
    return this;
  }
  header(name: string, value: string): this {
    return this.setHeader(name, value);
  }
  send(body: unknown): void {
    this.end(JSON.stringify(body));
  }
}

/** Maps each path to its handler. */
class Routes extends Map<string, Handler> {
  override get(path: string): Handler | undefined;
  override get(path: string, handler: Handler): undefined;
  override get(path: string, handler?: Handler): Handler | undefined {
    if (handler === undefined) return super.get(path);
    this.set(path, handler);
  }
}

class NodeAdapter extends AbstractHttpAdapter<Server, Request, Response> {
  readonly #routes: Routes;

  constructor(routes = new Routes()) {
    super(routes);
    this.#routes = routes;
  }
  override initHttpServer(): void {
    this.httpServer = createServer(
      { ServerResponse: Response },
      (request, response) => {
        const url = new URL(request.url ?? "", "http://localhost");
        const query = Object.fromEntries(url.searchParams);
        const handler = this.#routes.get(url.pathname);
        if (handler === undefined) response.status(404).end();
        else handler(Object.assign(request, { query }), response, () => {});
      },
    ) as Server;
  }
  override listen(port: string | number, ...rest: unknown[]): unknown {
    return this.httpServer.listen(Number(port), ...rest as []);
  }
  override close(): Promise<void> {
    return new Promise((done) => this.httpServer.close(() => done()));
  }
  override reply(response: Response, body: unknown, code?: number): void {
    response.status(code ?? response.statusCode).send(body);
  }
  override status(response: Response, code: number): void {
    response.status(code);
  }
  override setHeader(response: Response, name: string, value: string): void {
    response.setHeader(name, value);
  }
  override isHeadersSent(response: Response): boolean {
    return response.headersSent;
  }
  override getRequestMethod(request: Request): string | undefined {
    return request.method;
  }
  override getRequestUrl(request: Request): string | undefined {
    return request.url;
  }
  override getType(): string {
    return "node";
  }
  override end(response: Response): void {
    response.end();
  }
  // No test needs the remaining methods.
  override useStaticAssets(): void {}
  override setViewEngine(): void {}
  override getRequestHostname(): void {}
  override render(): void {}
  override redirect(): void {}
  override setErrorHandler(): void {}
  override setNotFoundHandler(): void {}
  override getHeader(): void {}
  override appendHeader(): void {}
  override registerParserMiddleware(): void {}
  override enableCors(): void {}
  override createMiddlewareFactory(): () => void {
    return () => {};
  }
  override applyVersionFilter(
    handler: CallableFunction,
  ): () => CallableFunction {
    return () => handler;
  }
}

/** Starts an application of `module` on a free port of this machine. */
export async function startApp(
  module: new () => object,
): Promise<{ app: INestApplication; url: string }> {
  const app = await NestFactory.create(module, new NodeAdapter(), {
    logger: false,
    abortOnError: false,
  });
  await app.listen(0, "127.0.0.1");
  const { port } = app.getHttpServer().address() as AddressInfo;
  return { app, url: `http://127.0.0.1:${port}` };
}
