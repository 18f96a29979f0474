/**
 * Drives a headless Chromium from PATH with Puppeteer. The browser gets a temporary profile, and
 * contacts no other host.
 */
import { existsSync } from "node:fs";
import { createRequire } from "node:module";
import { delimiter, join } from "node:path";
import process from "node:process";

import { sleep } from "../time/sleep.ts";
import { until } from "../time/until.ts";

const MANIFEST = new URL(
  "../../../tools/browser/package.json",
  import.meta.url,
);

/** Only the full tier installs Puppeteer with npm, so this file doesn't import its types. */
// deno-lint-ignore no-explicit-any
type PuppeteerPage = any;

/**
 * Chrome comes first, because the Chromium on GitHub's runners doesn't start: Ubuntu lets only
 * packaged browsers create their sandbox.
 */
const NAMES = ["google-chrome", "chromium", "chromium-browser"];

const ARGS = [
  ...["--disable-background-networking", "--disable-component-update"],
  ...["--disable-sync", "--disable-quic", "--disable-gpu"],
  // Chromium refuses to run as root with a sandbox.
  ...process.getuid?.() === 0 ? ["--no-sandbox"] : [],
];

/** Two clicks that are this far apart don't form a double click. */
const CLICK_PAUSE_MS = 600;

/** The size and appearance of a tab. */
export interface TabOptions {
  width?: number;
  height?: number;
  /** Whether the user prefers dark colours. */
  isDark?: boolean;
  /** The number of screenshot pixels for each CSS pixel. The default is 1. */
  scale?: number;
}

/** A page in the browser. */
export interface Tab {
  /** Evaluates an expression in the page, and awaits its value. */
  read<T = unknown>(expression: string): Promise<T>;
  /** Returns the lines that a screen reader would announce, such as `button Cancel`. */
  readAloud(): Promise<string[]>;
  /**
   * Clicks the middle of the first matching element with the mouse. It first pauses if the click
   * would otherwise form a double click with the previous one.
   */
  click(selector: string): Promise<void>;
  /** Like `click()`, but with a finger. */
  tap(selector: string): Promise<void>;
  /** Like `click()`, but clicks twice. */
  doubleClick(selector: string): Promise<void>;
  /**
   * Clicks with the mouse, or taps on a phone, and waits until the page has got the click. However
   * busy the machine is, the event's time stamp is `atMs` after the opening of the tab.
   */
  clickAt(selector: string, atMs: number): Promise<void>;
  /** Presses and releases a key. */
  press(key: "Tab" | "Enter" | "Escape"): Promise<void>;
  /** Types text into the focused element. */
  type(text: string): Promise<void>;
  /** Hides the tab by opening another one in front of it. */
  hide(): Promise<void>;
  /** Brings the tab to the front again. */
  show(): Promise<void>;
  close(): Promise<void>;
  /** Takes a screenshot of the visible area, in WebP format. */
  picture(): Promise<Uint8Array>;
  /** The browser's log entries and exceptions, such as content security policy violations. */
  readonly complaints: readonly string[];
}

/** A running browser. */
export interface Browser extends AsyncDisposable {
  open(url: string, options?: TabOptions): Promise<Tab>;
}

/** Returns the path of a browser on PATH, if there is one. */
export function findBrowser(PATH = process.env.PATH ?? ""): string | undefined {
  const folders = PATH.split(delimiter);
  return NAMES.flatMap((name) => folders.map((folder) => join(folder, name)))
    .find((path) => existsSync(path));
}

/** Starts the browser. */
export async function startBrowser(): Promise<Browser> {
  const program = findBrowser();
  if (program === undefined) {
    throw new Error(
      "No browser was found. Add chromium or google-chrome to PATH",
    );
  }
  // Deno resolves the imports of an ES module only in a package that it has installed itself.
  const puppeteer = process.versions.deno
    ? await import("puppeteer-core")
    : createRequire(MANIFEST)("puppeteer-core");
  const browser = await puppeteer.launch({
    executablePath: program,
    args: ARGS,
    pipe: true,
  });
  return {
    open: async (url, options) =>
      openTab(await browser.newPage(), url, options),
    [Symbol.asyncDispose]: () => browser.close(),
  };
}

/** Waits until `text` is visible in the tab. */
export function shows(tab: Tab, text: string): Promise<void> {
  return until(`the page shows "${text}"`, async () => {
    const shown = await tab.read<string>("document.body?.innerText ?? ''");
    return shown.replace(/\s+/g, " ").includes(text);
  });
}

async function openTab(
  page: PuppeteerPage,
  url: string,
  { width = 1_200, height = 900, isDark = false, scale = 1 }: TabOptions = {},
): Promise<Tab> {
  const complaints: string[] = [];
  page.on(
    "console",
    (entry: { text(): string }) => complaints.push(entry.text()),
  );
  page.on("pageerror", (error: unknown) => complaints.push(String(error)));
  await page.setViewport({
    width,
    height,
    deviceScaleFactor: scale,
    isMobile: width < 600,
    hasTouch: width < 600,
  });
  await page.emulateMediaFeatures([
    { name: "prefers-color-scheme", value: isDark ? "dark" : "light" },
  ]);
  await page.goto(url);
  const openedAt = Date.now();
  let lastClickAt = -Infinity;
  const clickAfterPause = async (click: () => Promise<void>) => {
    await sleep(Math.max(0, lastClickAt + CLICK_PAUSE_MS - performance.now()));
    await click();
    lastClickAt = performance.now();
  };
  return {
    complaints,
    read: (expression) => page.evaluate(expression),
    readAloud: async () =>
      linesOf(await page.accessibility.snapshot({ interestingOnly: false })),
    click: (selector) => clickAfterPause(() => page.click(selector)),
    tap: (selector) => clickAfterPause(() => page.tap(selector)),
    doubleClick: (selector) =>
      clickAfterPause(() => page.click(selector, { count: 2 })),
    clickAt: (selector, atMs) => sendClick(page, selector, openedAt + atMs),
    press: (key) => page.keyboard.press(key),
    type: (text) => page.keyboard.sendCharacter(text),
    hide: () => page.browser().newPage(),
    show: () => page.bringToFront(),
    close: () => page.close(),
    picture: () => page.screenshot({ type: "webp", quality: 80 }),
  };
}

/** Clicks or taps through the DevTools protocol, because Puppeteer can't set an event's time. */
async function sendClick(page: PuppeteerPage, selector: string, at: number) {
  const point = await (await page.$(selector)).clickablePoint();
  await page.evaluate(`{
    window.hasClick = false;
    addEventListener("click", () => hasClick = true, { capture: true, once: true });
  }`);
  const timestamp = at / 1_000;
  const session = await page.createCDPSession();
  if (page.viewport().hasTouch) {
    for (const type of ["touchStart", "touchEnd"]) {
      const touch = { type, timestamp, touchPoints: [point] };
      await session.send("Input.dispatchTouchEvent", touch);
    }
  } else {
    for (const type of ["mousePressed", "mouseReleased"]) {
      const click = { type, timestamp, button: "left", clickCount: 1 };
      await session.send("Input.dispatchMouseEvent", { ...click, ...point });
    }
  }
  await until("the page has got the click", () => page.evaluate("hasClick"));
}

/** An element as the browser describes it to a screen reader. */
interface AccessibilityNode {
  role: string;
  name?: string;
  description?: string;
  children?: AccessibilityNode[];
}

/** Returns what a screen reader announces for a node and its descendants, in document order. */
function linesOf(node: AccessibilityNode): string[] {
  const { role, name, description, children = [] } = node;
  const below = children.flatMap(linesOf);
  if (!name || role === "InlineTextBox") return below;
  return [[role, name, description].filter(Boolean).join(" "), ...below];
}
