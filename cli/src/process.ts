/**
 * The `process` of the runtime. Not from `node:process`: that import reads all its
 * members, and Node makes inherited pipes non-blocking as soon as somebody reads
 * `process.stdout`. See `terminal/streams.ts`.
 */
const { process } = globalThis as unknown as { process: NodeJS.Process };

export default process;
