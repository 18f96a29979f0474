/** `lockKey()` joins its parts, and refuses those that would give a wrong key. */
import { assertEquals, assertThrows } from "@std/assert";

import { lockKey } from "@dreamer/utils/lock";
import { test } from "../../support/test.ts";

test("lockKey() joins its parts with colons, and leaves them unchanged", () => {
  const good: [parts: [string, ...(string | number)[]], key: string][] = [
    [["order", "user123", 456], "lock:order:user123:456"],
    // As in the original module, a prefix without parts keeps its colon.
    [["order"], "lock:order:"],
    [["order", 0, -1.5, " "], "lock:order:0:-1.5: "],
    [["a:b", "c:d"], "lock:a:b:c:d"],
    [["Zürich", "\u{1F512}"], "lock:Zürich:\u{1F512}"],
  ];
  for (const [parts, key] of good) assertEquals(lockKey(...parts), key);
});

const badParts: [
  parts: unknown[],
  kind: typeof TypeError | typeof RangeError,
  ending: string,
][] = [
  [[], TypeError, "prefix must be a string, got undefined"],
  [[7], TypeError, "prefix must be a string, got 7"],
  [[null, "a"], TypeError, "prefix must be a string, got null"],
  [["", "a"], RangeError, 'prefix must not be empty, got ""'],
  [
    ["p", undefined],
    TypeError,
    "part 1 must be a string, a finite number or a bigint, got undefined",
  ],
  [
    ["p", "a", null],
    TypeError,
    "part 2 must be a string, a finite number or a bigint, got null",
  ],
  [
    ["p", NaN],
    TypeError,
    "part 1 must be a string, a finite number or a bigint, got NaN",
  ],
  [
    ["p", -Infinity],
    TypeError,
    "part 1 must be a string, a finite number or a bigint, got -Infinity",
  ],
  [
    ["p", true],
    TypeError,
    "part 1 must be a string, a finite number or a bigint, got true",
  ],
  [
    ["p", {}],
    TypeError,
    "part 1 must be a string, a finite number or a bigint, got an object",
  ],
  [
    ["p", ["a"]],
    TypeError,
    "part 1 must be a string, a finite number or a bigint, got an array",
  ],
  [
    ["p", 2 ** 53],
    RangeError,
    "part 1 must be a string or a bigint, because a number this large is rounded, got 9007199254740992",
  ],
  [["p", ""], RangeError, 'part 1 must not be empty, got ""'],
  [["p", 7, ""], RangeError, 'part 2 must not be empty, got ""'],
  [
    ["p", "cut \ud83d"],
    RangeError,
    "the key must not contain half of a surrogate pair, " +
    'got "lock:p:cut \\ud83d"',
  ],
];

for (const [parts, kind, ending] of badParts) {
  test(`lockKey() throws: ${ending}`, () => {
    const build = lockKey as (...parts: unknown[]) => string;
    const error = assertThrows(() => build(...parts), kind);
    assertEquals(error.message, `Cannot build a key: ${ending}`);
  });
}

test("lockKey() accepts a bigint", () => {
  assertEquals(lockKey("row", 2n ** 64n), "lock:row:18446744073709551616");
});
