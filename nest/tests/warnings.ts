/** Records what the package logs through NestJS. */
import { Logger } from "@nestjs/common";

/**
 * Returns the warnings that `fn` logs. Logging is off afterwards, as in the tests' applications.
 */
export function warningsOf(fn: () => unknown): string[] {
  const warnings: string[] = [];
  const warn = (message: string) => warnings.push(message);
  Logger.overrideLogger({ log() {}, error() {}, warn });
  try {
    fn();
  } finally {
    Logger.overrideLogger(false);
  }
  return warnings;
}
