// Measures how long each page needs to load, and how much CPU time the nodes need for it. Fails if a target is missed.

import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import { controls, killNode, nodes, sleep, withPage } from "./browser.js";

const MAX_LOAD_MS = 1000;
const MAX_CPU_PERCENT = 1;
const MAX_DETECTION_MS = 3000;
const LOADS = 5;
/** A multiple of the intervals of the nodes' periodic tasks, so that each window contains the same number of them. */
const WINDOW_S = Number(process.env.CONSOLE_WINDOW_S ?? 120);
/** The time after which the shards that a page has woken hibernate again. */
const SETTLE_MS = 15_000;

/** The address of each page, and an element that appears when the page has its data. */
const PAGES = {
  overview: ["overview", "table[aria-label=Nodes]"],
  shards: ["shards", "table[aria-label=Shards]"],
  "data, folders": ["data", "table[aria-label=Keys]"],
  "data, keys": ["data?prefix=mm/", "table[aria-label=Keys]"],
  key: ["key?key=mm/000100", "table[aria-label=Versions]"],
  activity: ["activity", ".hot-keys"],
  consumers: ["consumers", "table[aria-label=Consumers]"],
  indexes: ['indexes?index=by_city&where=city="Oslo"&run=1', "table[aria-label=Results]"],
  sagas: ["sagas", "table[aria-label=Sagas]"],
  "sagas, search": ["sagas?search=9999", "table[aria-label=Sagas]"],
  saga: ["saga?id=order-1017", "table[aria-label=History]"],
  workflows: ["workflows", "table[aria-label=Workflows]"],
  workflow: ["workflow?id=subscription-42", "table[aria-label=History]"],
};
/** The other pages send no requests after they have loaded, unless the user turns on live changes. */
const POLLING_PAGES = ["overview", "shards", "activity", "consumers", "indexes", "saga", "workflow"];

const ticksPerS = Number(execFileSync("getconf", ["CLK_TCK"]));

function cpuSeconds() {
  const times = nodes.flatMap(({ pid }) =>
    readFileSync(`/proc/${pid}/stat`, "utf8").split(") ")[1].split(" ").slice(11, 13),
  );
  return times.reduce((sum, ticks) => sum + Number(ticks), 0) / ticksPerS;
}

async function cpuPercent() {
  await sleep(SETTLE_MS);
  const [before, began] = [cpuSeconds(), performance.now()];
  await sleep(WINDOW_S * 1000);
  return ((cpuSeconds() - before) / (performance.now() - began)) * 100_000;
}

/** Returns the time from the start of the navigation until the page has painted its data. */
async function open(page, name) {
  const [address, selector] = PAGES[name];
  await page.goto("about:blank");
  await page.goto(`/#/${address}`, { waitUntil: "commit" });
  return page.evaluate(async (selector) => {
    const frame = () => new Promise(requestAnimationFrame);
    while (!document.querySelector(selector) && performance.now() < 60_000) await frame();
    await frame();
    return Math.round(performance.now());
  }, selector);
}

function report(line, isMet) {
  console.log(`${line}${isMet ? "" : "  TARGET MISSED"}`);
  if (!isMet) process.exitCode = 1;
}

await withPage(
  async (page) => {
    await sleep(SETTLE_MS);
    for (const name of Object.keys(PAGES)) {
      const times = [];
      while (times.length < LOADS) times.push(await open(page, name));
      const median = [...times].sort((a, b) => a - b)[LOADS >> 1];
      report(`${name}: usable after ${median} ms (median of ${times.join(", ")})`, median < MAX_LOAD_MS);
    }
    const idlePercent = () => page.goto("about:blank").then(cpuPercent);
    let before = await idlePercent();
    for (const name of process.env.CONSOLE_PAGES?.split(",") ?? POLLING_PAGES) {
      await open(page, name);
      const [during, after] = [await cpuPercent(), await idlePercent()];
      const cost = during - (before + after) / 2;
      const figures = [before, during, after].map((percent) => percent.toFixed(2)).join(", ");
      report(
        `${name}: costs ${cost.toFixed(2)}% of a core (closed, open, closed: ${figures})`,
        cost < MAX_CPU_PERCENT,
      );
      before = after;
    }
    await open(page, "overview");
    await controls(page).heading("Nodes").waitFor();
    const detectionMs = await killNode(page);
    report(`the overview shows a killed node after ${detectionMs} ms`, detectionMs < MAX_DETECTION_MS);
  },
  { isWatched: false },
);
