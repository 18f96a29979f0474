/**
 * The runtime's `process` object. Importing `node:process` would read all of its members, and
 * Node makes inherited pipes non-blocking as soon as `process.stdout` is read. See
 * `terminal/streams.ts`.
 */
const { process } = globalThis as unknown as { process: NodeJS.Process };

export default process;
