/**
 * The subcommands `acquire`, `extend` and `release`, for scripts that hold a lock across several
 * steps. The lock stays held after lock-cli exits.
 */
import { Buffer } from "node:buffer";

import type { Hold, Verdict } from "@dreamer/utils/lock";

import { exitCodeForSignal } from "../child/command.ts";
import { CliError, EXIT, throwUsageError } from "../failure.ts";
import {
  connectAndAcquireOrReport,
  extendIfPossiblyExpired,
  type LockRequest,
  releaseAndFindLoss,
  reportLossAndRelease,
  waitAndCatchLoss,
} from "../lock/acquire_release.ts";
import { sendLeaseChange } from "../lock/lease.ts";
import { sendWithTimeout } from "../servers/unavailable.ts";
import { printMessage, Reporter, type Verbosity } from "../terminal/report.ts";
import {
  finishReleasesBeforeExit,
  type Servers,
} from "../servers/connected.ts";
import { SignalListener } from "../child/signals.ts";
import { formatKeys } from "../terminal/lists.ts";
import { print } from "../terminal/streams.ts";
import { formatJsonLine } from "../terminal/passwords.ts";

/** How many random hexadecimal digits a lock's owner string starts with. */
const RANDOM_DIGIT_COUNT = 32;

/**
 * Encodes a lock's owner string as the token that `acquire` prints. The owner includes the label,
 * which may contain spaces and quotes, but the token is safe to use as a shell argument.
 */
function encodeToken(owner: string): string {
  const rest = Buffer.from(owner.slice(RANDOM_DIGIT_COUNT)).toString(
    "base64url",
  );
  return owner.slice(0, RANDOM_DIGIT_COUNT) + rest;
}

function decodeTokenOrThrow(input: string): string {
  // A token that was saved in a file may still have its line ending.
  const token = input.trim();
  // Reject a token that starts with 32 zeros instead of random digits. If a lock has several
  // holders, Redis stores such a value in the lock's key in place of an owner, so a request with
  // that owner could affect all holders.
  if (!/^(?!0{32})[0-9a-f]{32}[\w-]+$/.test(token)) {
    throwUsageError("invalid token; pass the whole token that acquire printed");
  }
  const rest = Buffer.from(token.slice(RANDOM_DIGIT_COUNT), "base64url")
    .toString();
  return token.slice(0, RANDOM_DIGIT_COUNT) + rest;
}

/** Acquires a lock, and prints its token for `extend` and `release`. Returns the exit code. */
export async function runAcquire(request: LockRequest): Promise<number> {
  const signals = new SignalListener();
  const reporter = new Reporter(request);
  const acquired = await connectAndAcquireOrReport(request, signals, reporter);
  if (typeof acquired === "number") return acquired;
  await reporter.waitForFlush();
  const { lock, servers } = acquired;
  if (signals.firstSignal !== undefined) {
    await releaseAndFindLoss(lock);
    await finishReleasesBeforeExit(servers);
    return exitCodeForSignal(signals.firstSignal);
  }
  await waitAndCatchLoss(extendIfPossiblyExpired(lock));
  if (!lock.isAcquired()) {
    await reportLossAndRelease(lock, reporter);
    return EXIT.lost;
  }
  const { key, fencingToken, remainingMs } = lock;
  const expiresAtMs = Date.now() + Math.floor(remainingMs);
  // Hand the lock over, so that it isn't released when lock-cli exits.
  const { owner } = lock.handOver();
  const token = encodeToken(owner);
  const printError = await print(
    request.json
      ? formatJsonLine({ key, token, fencingToken, expiresAtMs })
      : `${token}\n`,
  );
  if (!printError) {
    await servers.waitForMinority?.();
    return 0;
  }
  // The token couldn't be printed, so release the lock now, because nobody else could.
  await releaseAndWaitForServers(servers, { key, owner });
  throw new CliError(
    EXIT.writeFailed,
    `cannot print the token (${printError.code ?? printError.name}), ` +
      `so ${formatKeys([key])} was released`,
  );
}

/** Makes the lock of `token` expire `ttlMs` from now. Returns the exit code. */
export async function runExtend(
  servers: Servers,
  key: string,
  token: string,
  ttlMs: number,
  { json }: Pick<Verbosity, "json">,
): Promise<number> {
  const owner = decodeTokenOrThrow(token);
  const sentAtMs = Date.now();
  const { verdict, leftMs } = await sendWithTimeout(
    servers,
    () => sendLeaseChange(servers.backend, { key, owner, ttlMs }),
  );
  await servers.waitForMinority?.();
  const expiresAtMs = sentAtMs + Math.min(ttlMs, leftMs);
  printSuccessOrNotHeld(verdict, key, json, { expiresAtMs });
  return isSuccess(verdict) ? 0 : EXIT.lost;
}

/** Releases the lock of `token`. Returns the exit code. */
export async function runRelease(
  servers: Servers,
  key: string,
  token: string,
  { json }: Pick<Verbosity, "json">,
): Promise<number> {
  const owner = decodeTokenOrThrow(token);
  const verdict = await releaseAndWaitForServers(servers, { key, owner });
  printSuccessOrNotHeld(verdict, key, json, { released: true });
  return isSuccess(verdict) ? 0 : EXIT.lost;
}

async function releaseAndWaitForServers(
  servers: Servers,
  hold: Hold,
): Promise<Verdict> {
  const verdict = await sendWithTimeout(
    servers,
    () => servers.backend.release(hold),
  );
  await finishReleasesBeforeExit(servers);
  return verdict;
}

function isSuccess(verdict: Verdict): boolean {
  // `unclear` means that the client sent the request twice, and the first of the two requests may
  // have succeeded. We count that as a success.
  return verdict === "done" || verdict === "unclear";
}

/** Prints an error if the token no longer held the lock. Success is only printed with `--json`. */
function printSuccessOrNotHeld(
  verdict: Verdict,
  key: string,
  json: boolean,
  jsonFields: Record<string, unknown>,
): void {
  if (isSuccess(verdict)) {
    if (json) print(formatJsonLine({ key, ...jsonFields }));
    return;
  }
  const reason = verdict === "taken" ? "taken" : "expired";
  const explanation = verdict === "taken"
    ? "someone else holds the lock"
    : "the lock has expired or was released";
  const text = `${formatKeys([key])} is not held by that token: ${explanation}`;
  printMessage(text, { event: "lost", keys: [key], reason }, json);
}
