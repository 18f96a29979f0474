/** For the tests of other packages, from whose folders this one is not found. */
export { default as FakeTimers } from "@sinonjs/fake-timers";
