/** A test file that fails to load before it registers a test. See `tools/test/broken_files.mjs`. */
import "../test.ts";

throw new Error("Broken while loading");
