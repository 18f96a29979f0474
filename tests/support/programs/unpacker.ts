/** Unpacks Redis into the cache, as the tests do for a user without root. */
import { unpackRedis } from "../../../tools/system/unpack.mjs";

await unpackRedis();
