/** Texts that a shell would expand, split or run if they were badly quoted. */
import { scratchFile } from "./cli.ts";

/** The file that some of the texts would create if a shell expanded them. */
export const MARKER = scratchFile("expanded");

export const TEXTS = [
  `$(touch ${MARKER})`,
  `\`touch ${MARKER}\``,
  `\\';touch ${MARKER};'`,
  "Q1 report.pdf",
  "o'neil",
  'a "b"',
  "*",
  "[a]?",
  "{a,b};$HOME",
  "~",
  "=ls",
  "!!",
  "a:b=c@d",
  "dir\\",
  "Müller",
];
