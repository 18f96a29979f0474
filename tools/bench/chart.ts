/** The chart of the README: bars for each library, in an SVG of its own. */

/** One library, and how it did. */
export interface Bar {
  readonly name: string;
  readonly isOurs: boolean;
  readonly acquisitionsPerS: number;
  /** Of the waiter that got the lock least often: 1 is an equal share. */
  readonly leastShare: number;
}

const WIDTH = 760;
const ROW = 30;
const TOP = 92;
/** Where the bars of each panel begin, and how long the longest is. */
const LEFT = 190;
const RIGHT = 500;
const LONGEST = 200;

// A card with a background of its own is readable wherever it is shown.
const STYLE = `  text {
    font: 13px system-ui, "Segoe UI", Helvetica, Arial, sans-serif;
    fill: #1f2328;
  }
  .title {
    font-size: 16px;
    font-weight: 600;
  }
  .head {
    fill: #59636e;
  }
  .ours {
    font-weight: 600;
  }
  rect {
    fill: #9aa4ae;
  }
  rect.ours {
    fill: #0969da;
  }
  rect.card {
    fill: #ffffff;
    stroke: #d1d9e0;
  }
  @media (prefers-color-scheme: dark) {
    text {
      fill: #f0f6fc;
    }
    .head {
      fill: #9198a1;
    }
    rect {
      fill: #656c76;
    }
    rect.ours {
      fill: #4493f8;
    }
    rect.card {
      fill: #0d1117;
      stroke: #3d444d;
    }
  }`;

/** The chart as the text of an SVG file, as the formatter leaves it. */
export function chartOf(title: string, bars: readonly Bar[]): string {
  const height = TOP + bars.length * ROW + 12;
  const most = Math.max(...bars.map((bar) => bar.acquisitionsPerS));
  const lines = [
    `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 ${WIDTH} ${height}" width="${WIDTH}"`,
    `  height="${height}" role="img">`,
    `  <title>${title}</title>`,
    "  <style>",
    STYLE,
    "  </style>",
    `  <rect class="card" x="0.5" y="0.5" width="${WIDTH - 1}" height="${
      height - 1
    }" rx="8" />`,
    `  <text class="title" x="24" y="34">${title}</text>`,
    `  <text class="head" x="${LEFT}" y="70">Acquisitions per second</text>`,
    `  <text class="head" x="${RIGHT}" y="70">Worst-off waiter, % of a fair share</text>`,
  ];
  for (const [i, bar] of bars.entries()) {
    const y = TOP + i * ROW;
    const kind = bar.isOurs ? ' class="ours"' : "";
    const share = Math.min(bar.leastShare, 1);
    const perS = Math.round(bar.acquisitionsPerS).toLocaleString("en");
    lines.push(
      `  <text${kind} x="24" y="${y + 14}">${bar.name}</text>`,
      ...barOf(LEFT, y, bar.acquisitionsPerS / most, perS, kind),
      ...barOf(RIGHT, y, share, `${Math.round(share * 100)} %`, kind),
    );
  }
  return [...lines, "</svg>", ""].join("\n");
}

/** A bar as long as that part of the longest, and its value behind it. */
function barOf(
  x: number,
  y: number,
  part: number,
  value: string,
  kind: string,
): string[] {
  const width = Math.max(2, Math.round(part * LONGEST));
  return [
    `  <rect${kind} x="${x}" y="${y}" width="${width}" height="20" rx="2" />`,
    `  <text${kind} x="${x + width + 8}" y="${y + 14}">${value}</text>`,
  ];
}
