/** The table of commands and their options, for parsing, help and completion. */

/** One option. */
export interface Option {
  /** The placeholder for its value in the help. A switch has none. */
  readonly value?: string;
  readonly short?: string;
  readonly help: string;
  /** The default, as the help shows it. */
  readonly preset?: string;
  readonly multiple?: true;
  /** Whether help and completion leave it out. */
  readonly isHidden?: true;
  /** The possible values, for completion. */
  readonly choices?: readonly string[];
}

/** One command. */
export interface Subcommand {
  /** The arguments after its name, for the help. */
  readonly usage: string;
  readonly help: string;
  /** More lines for its own help page. */
  readonly more: readonly string[];
  readonly options: Readonly<Record<string, Option>>;
  /** The names of the operands, for messages. */
  readonly operands: readonly string[];
  /** How many operands there may be, if not exactly one for each name. */
  readonly count?: readonly [least: number, most: number];
}

/** Whether a command to run follows after `--`. */
export function takesCommand({ options }: Subcommand): boolean {
  return "command" in options;
}

const ANYWHERE: Record<string, Option> = {
  server: {
    value: "URL",
    help: "the server; three or more: a quorum",
    preset: "$LOCK_SERVER",
    multiple: true,
  },
  redis: {
    value: "URL",
    help: "the same as --server",
    multiple: true,
    isHidden: true,
  },
  cacert: { value: "FILE", help: "certificates to trust for TLS" },
  json: { help: "output for programs" },
  help: { short: "h", help: "this page" },
};

const WAIT: Option = {
  short: "w",
  value: "TIME",
  help: "how long to wait for the lock",
  preset: "no limit",
};

const NO_WAIT: Option = { short: "n", help: "fail at once if it is taken" };

const CONFLICT: Option = {
  short: "E",
  value: "N",
  help: "exit code if it is taken",
  preset: "75",
};

const SHARING: Record<string, Option> = {
  permits: {
    value: "N",
    help: "how many may hold the lock at the same time",
  },
  shared: { short: "s", help: "hold it along with others that are --shared" },
};

const LABEL: Option = { value: "TEXT", help: "who holds it, shown to others" };
const VERBOSE: Option = { short: "v", help: "tell what happens" };

const COMMAND: Record<string, Option> = {
  command: {
    short: "c",
    value: "LINE",
    help: "a line for /bin/sh, in place of -- COMMAND",
  },
  wait: WAIT,
  ttl: {
    value: "TIME",
    help: "how long a crashed host keeps the lock",
    preset: "30s",
  },
  "on-lost": {
    value: "stop|ignore",
    help: "the command, if the lock is lost",
    preset: "stop",
    choices: ["stop", "ignore"],
  },
  grace: {
    value: "TIME",
    help: "from SIGTERM to SIGKILL",
    preset: "5s, at most ttl/3",
  },
  label: LABEL,
  "conflict-exit-code": CONFLICT,
  verbose: VERBOSE,
};

const ALL: Option = { short: "a", help: "keys of other programs, too" };
const WAITING: Option = { help: "only locks that somebody waits for" };

export const SUBCOMMANDS: Readonly<Record<string, Subcommand>> = {
  run: {
    usage: "KEY... -- COMMAND [ARGS]",
    help: "run a command while holding a lock",
    more: [
      "The exit code is the command's, or 64 usage, 69 no server, 75 taken,",
      "76 lock lost, 126/127 no such command, 128+N signal N.",
      "The command has LOCK_KEY, LOCK_FENCING_TOKEN and LOCK_DEADLINE_MS.",
    ],
    options: { ...COMMAND, "no-wait": NO_WAIT, ...SHARING, ...ANYWHERE },
    operands: ["KEY"],
    count: [1, Infinity],
  },
  once: {
    usage: "KEY --keep TIME -- COMMAND",
    help: "run it on one of several hosts",
    more: [
      "If another host was first, it says nothing and exits with 0.",
      "A command that fails releases the lock, unless --keep-failed.",
    ],
    options: {
      keep: { value: "TIME", help: "from the start: hold it at least" },
      "keep-failed": { help: "also if the command fails" },
      ...COMMAND,
      wait: { ...WAIT, preset: "0" },
      "conflict-exit-code": { ...CONFLICT, preset: "0" },
      ...ANYWHERE,
    },
    operands: ["KEY"],
  },
  acquire: {
    usage: "KEY --ttl TIME",
    help: "take a lock, and print its token",
    more: [
      "Nobody renews it: it expires after --ttl, unless extend or release",
      "come first. Exits with 75 if it is taken.",
    ],
    options: {
      ttl: { value: "TIME", help: "how long to hold it" },
      wait: WAIT,
      "no-wait": NO_WAIT,
      ...SHARING,
      label: LABEL,
      "conflict-exit-code": CONFLICT,
      verbose: VERBOSE,
      ...ANYWHERE,
    },
    operands: ["KEY"],
  },
  extend: {
    usage: "KEY TOKEN --ttl TIME",
    help: "hold it for longer",
    more: ["Exits with 76 if it has expired, or was taken away."],
    options: {
      ttl: { value: "TIME", help: "how long to hold it from now" },
      ...ANYWHERE,
    },
    operands: ["KEY", "TOKEN"],
  },
  release: {
    usage: "KEY TOKEN",
    help: "release what acquire took",
    more: ["Exits with 76 if it had expired, or was taken away."],
    options: ANYWHERE,
    operands: ["KEY", "TOKEN"],
  },
  ls: {
    usage: "[PATTERN]",
    help: "list locks and their holders",
    more: [
      "PATTERN is a glob: *, ?, [a-z]. Without one all keys are looked at.",
    ],
    options: {
      all: ALL,
      waiting: WAITING,
      quiet: { short: "q", help: "the keys alone" },
      limit: {
        value: "TIME",
        help: "list what is found in that time",
        preset: "no limit",
      },
      ...ANYWHERE,
    },
    operands: ["PATTERN"],
    count: [0, 1],
  },
  show: {
    usage: "KEY",
    help: "show one lock and its wait queue",
    more: ["Exits with 1 if nobody holds it."],
    options: ANYWHERE,
    operands: ["KEY"],
  },
  watch: {
    usage: "[KEY|PATTERN]",
    help: "the same as ls or show, live",
    more: ["Not at a terminal it prints what changes, line by line."],
    options: {
      every: { value: "TIME", help: "how often to look", preset: "1s" },
      all: ALL,
      waiting: WAITING,
      ...ANYWHERE,
    },
    operands: ["PATTERN"],
    count: [0, 1],
  },
  free: {
    usage: "KEY",
    help: "take a lock away from its holder",
    more: [
      "The holder is told, and stops its command. Exits with 1 if nobody",
      "held it.",
    ],
    options: {
      yes: { short: "y", help: "do not ask" },
      ...ANYWHERE,
    },
    operands: ["KEY"],
  },
  completion: {
    usage: "bash|zsh",
    help: "a script that completes all this",
    more: ['For example, in .bashrc:  eval "$(lock-cli completion bash)"'],
    options: { help: ANYWHERE.help },
    operands: ["shell: bash or zsh"],
  },
};

/** The options of all commands together. */
export const ALL_OPTIONS: Subcommand["options"] = Object.assign(
  {},
  ...Object.values(SUBCOMMANDS).map(({ options }) => options),
);
