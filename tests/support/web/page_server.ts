/** Serves the status page over HTTP, as `docs/page.md` says for Express. */
import {
  createServer,
  type IncomingMessage,
  type RequestListener,
} from "node:http";
import type { AddressInfo } from "node:net";

type Page = (request: Request) => Promise<Response>;

/** A running server for the status page. */
export interface PageServer {
  readonly url: string;
  close(): void;
}

/** Adapts the page to Express and `node:http`, for requests without a body. */
export function toNode(page: Page): RequestListener {
  return async (req: IncomingMessage & { originalUrl?: string }, res) => {
    const { originalUrl = req.url! } = req;
    let request: Request;
    try {
      const url = new URL(originalUrl, `http://${req.headers.host}`);
      const headers = new Headers(req.headers as Record<string, string>);
      request = new Request(url, { method: req.method!, headers });
    } catch {
      return void res.writeHead(400).end(); // a bad path, host or method
    }
    const response = await page(request);
    res.writeHead(response.status, Object.fromEntries(response.headers));
    res.end(await response.text());
  };
}

/** Serves `page` on 127.0.0.1, by default on a free port. */
export async function servePage(page: Page, port = 0): Promise<PageServer> {
  const server = createServer(toNode(page));
  await new Promise<void>((done) => server.listen(port, "127.0.0.1", done));
  const address = server.address() as AddressInfo;
  return {
    url: `http://127.0.0.1:${address.port}/admin/locks`,
    close() {
      server.closeAllConnections();
      server.close();
    },
  };
}
