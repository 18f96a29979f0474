/** Re-exports the fake timers for the tests of other packages, which can't resolve that import. */
export { default as FakeTimers } from "@sinonjs/fake-timers";
