/** Puts a generated section into a page of the documentation. */

const BEGIN = "<!-- begin: npm run faults -- --write -->";
const END = "<!-- end -->";

/** The page with `section` between its markers. */
export function withSection(page: string, section: string): string {
  const begin = page.indexOf(BEGIN);
  const end = page.indexOf(END, begin);
  if (begin < 0 || end < 0) throw new Error(`The page has no "${BEGIN}"`);
  const before = page.slice(0, begin + BEGIN.length);
  return `${before}\n\n${section}\n\n${page.slice(end)}`;
}
