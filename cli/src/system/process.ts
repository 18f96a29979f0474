/**
 * The runtime's `process` object. We don't import `node:process`, because the import would read all
 * its members. As soon as `process.stdout` is read, Node makes an inherited pipe non-blocking,
 * which breaks other programs that share the pipe. See `terminal/streams.ts`.
 */
const { process } = globalThis as unknown as { process: NodeJS.Process };

export default process;
