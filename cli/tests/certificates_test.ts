/** The check for damaged certificates accepts what a runtime's TLS can use. */
import { assertEquals } from "@std/assert";
import { writeFileSync } from "node:fs";
import { rootCertificates } from "node:tls";

import { test } from "../../tests/support/test.ts";
import { readCaCertificatesOrThrow } from "../src/servers/certificates.ts";
import { scratchFile } from "./support/cli.ts";

test("certificates that were joined without a line break are accepted, because Deno trusts them", () => {
  const path = scratchFile("joined.pem");
  const joined = rootCertificates.slice(0, 2).map((it) => it.trim()).join("");
  writeFileSync(path, joined);
  assertEquals(readCaCertificatesOrThrow(path, "--cacert"), joined);
});
