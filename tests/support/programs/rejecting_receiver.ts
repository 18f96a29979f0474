/** Runs `examples/outbox.ts`, which delivers by logging, with a receiver that rejects one message. */
const { log } = console;
console.log = (line: string) => {
  if (line.endsWith(": invalid")) throw new Error("The receiver says no");
  log(line);
};

await import("../../../examples/outbox.ts");
