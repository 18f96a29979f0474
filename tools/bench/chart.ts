/** Draws the README's chart as SVG, with one panel of bars for each figure. */

/** The figures of one library. */
export interface Bar {
  readonly name: string;
  readonly isOurs: boolean;
  readonly longestWaitMs: number;
  /** The longest wait as it is printed next to its bar. */
  readonly longestWaitText: string;
  /** How often the unluckiest process got the lock. A fair share is 1. */
  readonly worstOffShare: number;
}

const WIDTH = 760;
const ROW = 30;
const TOP = 100;
/** The bars of the two panels start at `LEFT` and `RIGHT`, and are at most `LONGEST` wide. */
const LEFT = 170;
const RIGHT = 480;
const LONGEST = 190;

// The chart has its own background, so that it is readable on any page.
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

/** Returns the SVG, laid out so that the formatter leaves it unchanged. */
export function chartOf(title: string, bars: readonly Bar[]): string {
  const height = TOP + bars.length * ROW + 12;
  const longestMs = Math.max(...bars.map((bar) => bar.longestWaitMs));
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
    ...headingOf(LEFT, "Longest wait for the lock", "lower is better"),
    ...headingOf(
      RIGHT,
      "Turns of the worst-off process",
      "100 % is a fair share",
    ),
  ];
  for (const [i, bar] of bars.entries()) {
    const y = TOP + i * ROW;
    const kind = bar.isOurs ? ' class="ours"' : "";
    const share = Math.min(bar.worstOffShare, 1);
    lines.push(
      `  <text${kind} x="24" y="${y + 14}">${bar.name}</text>`,
      ...barOf(
        LEFT,
        y,
        bar.longestWaitMs / longestMs,
        bar.longestWaitText,
        kind,
      ),
      ...barOf(RIGHT, y, share, `${Math.round(share * 100)} %`, kind),
    );
  }
  return [...lines, "</svg>", ""].join("\n");
}

function headingOf(x: number, heading: string, hint: string): string[] {
  return [
    `  <text x="${x}" y="68">${heading}</text>`,
    `  <text class="head" x="${x}" y="86">${hint}</text>`,
  ];
}

/** Draws a bar whose length is `part` of the longest, followed by its value. */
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
