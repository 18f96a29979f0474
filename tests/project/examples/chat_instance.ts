/** An instance of a chat gateway, which calls the manual's recipe when a test tells it to. */
import { Redis } from "ioredis";

import { args, lines, say } from "../../support/processes/child.ts";
import { createModel, loadStopping } from "./stopping.ts";

/** What the test wants. `finish` ends the stream of the latest reply. */
interface Order {
  readonly type: "stream" | "stop" | "finish";
  readonly replyId: string;
}

const [url, chat] = args;
const redis = new Redis(url);
const { stopReply, streamReply } = await loadStopping();
let model = createModel();

for await (const { type, replyId } of lines<Order>()) {
  if (type === "stream") {
    model = createModel();
    await streamReply(redis, chat, replyId, model.generate);
    model.signal!.addEventListener("abort", () => say({ type: "aborted" }));
  }
  if (type === "stop") await stopReply(redis, chat, replyId);
  if (type === "finish") model.finish();
  say({ type });
}
redis.disconnect();
