/** Computes SHA-256 with whichever function of the platform suits the size of the input. */

import { endWithRequest } from "../../core/util/platform.ts";
import type { Bytes } from "./bytes.ts";

/** The longest input that may block the process while it is hashed. */
const SHORT_BYTES = 65_536;

/** The part of `node:crypto` that we use. */
interface NodeCrypto {
  createHash(algorithm: "sha256"): {
    update(bytes: Bytes): { digest(encoding: "hex"): string };
  };
}

/**
 * Returns the hash of `bytes` in hexadecimal. `crypto.subtle` works everywhere, but it sends each
 * input to another thread, which takes longer than hashing a short one here.
 */
export async function sha256(bytes: Bytes): Promise<string> {
  const nodeCrypto = findNodeCrypto();
  if (nodeCrypto !== undefined && bytes.length <= SHORT_BYTES) {
    return nodeCrypto.createHash("sha256").update(bytes).digest("hex");
  }
  const hash = new Uint8Array(await crypto.subtle.digest("SHA-256", bytes));
  return Array.from(hash, (byte) => byte.toString(16).padStart(2, "0")).join(
    "",
  );
}

/** Finds `node:crypto` without an import, which would fail on a platform that lacks it. */
function findNodeCrypto(): NodeCrypto | undefined {
  // An edge runtime can have a stand-in for `process`, whose functions throw.
  if (endWithRequest) return undefined;
  const { process } = globalThis as {
    process?: { getBuiltinModule?(name: string): unknown };
  };
  return process?.getBuiltinModule?.("node:crypto") as NodeCrypto | undefined;
}
