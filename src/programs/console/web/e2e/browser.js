// Drives Chromium against a cluster. The tests in tests/cluster/console start the cluster, and then run a scenario.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { existsSync, readFileSync } from "node:fs";
import { delimiter, join } from "node:path";
import Ajv from "ajv/dist/2020.js";
import axe from "axe-core";
import { chromium } from "playwright-core";

/** Only limits how long a failing test runs. It is generous, because the machine may be busy. */
export const TIMEOUT_MS = 90_000;
export const DESKTOP = { width: 1280, height: 860 };
export const PHONE = { width: 360, height: 740 };

/** The URL, gRPC address and process ID of each node. The first node serves the console. */
export const nodes = JSON.parse(process.env.CONSOLE_NODES);

export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** Runs the `kvorum` command. */
export const kvorum = (...args) => execFileSync(process.env.KVORUM_BIN, args, { encoding: "utf8" }).trim();

/** Splits the shard that contains a key. */
export async function splitAt(key) {
  for (;;) {
    const { shards } = await (await fetch(`${nodes[0].url}api/v1/shards`)).json();
    const shard = shards?.findLast(({ keyspace, start }) => keyspace === "keys" && start <= key);
    if (shard?.leader) return kvorum("cluster", "split", `${shard.id}`, "--at", key);
    await sleep(200);
  }
}

function findChromium() {
  const candidates = process.env.PATH.split(delimiter).flatMap((directory) =>
    ["chromium", "chromium-browser", "google-chrome"].map((name) => join(directory, name)),
  );
  const found = process.env.CHROMIUM ?? candidates.find(existsSync);
  assert(found, "Chromium is missing: run scripts/setup --browser, or set CHROMIUM to its path");
  return found;
}

const description = JSON.parse(readFileSync(new URL("../dist/openapi.json", import.meta.url)));
const schemas = new Ajv({ strict: false }).addSchema(description, "api");

/** The endpoints that have not yet returned a successful reply. */
export const unusedEndpoints = new Set(
  Object.entries(description.paths).flatMap(([path, methods]) =>
    Object.keys(methods).map((method) => `${method} ${path}`),
  ),
);

/** Checks a reply against the OpenAPI description. Returns the mismatch, if there is one. */
function mismatch(method, path, status, body) {
  const responses = description.paths[path]?.[method]?.responses;
  if (status === 204) return responses?.[204] ? undefined : "the status 204 is not described";
  const pointer = `/paths/${path.replaceAll("/", "~1")}/${method}/responses/${status === 200 ? 200 : "default"}`;
  const validate = schemas.getSchema(`api#${pointer}/content/application~1json/schema`);
  if (status === 200) unusedEndpoints.delete(`${method} ${path}`);
  return validate(JSON.parse(body))
    ? undefined
    : `${schemas.errorsText(validate.errors)} in ${body.slice(0, 500)}`;
}

/** Collects script errors, violations of the content security policy, external requests, and undocumented replies. */
function watch(page, problems, otherSite) {
  page.on("pageerror", (error) => problems.push(error.stack));
  page.on("dialog", (dialog) => {
    if (dialog.type() !== "beforeunload") problems.push(`a script has opened a dialog: ${dialog.message()}`);
  });
  page.on("console", (message) => {
    // Chromium also logs replies with an error status, which the scenarios cause on purpose.
    if (message.type() === "error" && !message.text().startsWith("Failed to load resource"))
      problems.push(message.text());
  });
  page.on("request", (request) => {
    if (![nodes[0].url, otherSite].some((site) => site && request.url().startsWith(site)))
      problems.push(`an external request: ${request.url()}`);
  });
  page.on("requestfinished", async (request) => {
    const { pathname } = new URL(request.url());
    // The body is gone if the page has been closed or reloaded in the meantime.
    const response = await request.response().catch(() => undefined);
    const body = response?.status() === 204 ? "" : await response?.text().catch(() => undefined);
    if (!pathname.startsWith("/api/") || body === undefined) return;
    const problem = mismatch(request.method().toLowerCase(), pathname, response.status(), body);
    if (problem) problems.push(`${request.url()} doesn't match the OpenAPI description: ${problem}`);
  });
}

/** Runs a scenario in a new browser. Fails if `watch` has found a problem. It may visit the URL `otherSite`. */
export async function withPage(scenario, { isWatched = true, otherSite } = {}) {
  const browser = await chromium.launch({
    executablePath: findChromium(),
    args: ["--disable-gpu", "--disable-quic", "--no-proxy-server"],
    // Users' browsers have this cache.
    ignoreDefaultArgs: ["--disable-back-forward-cache"],
  });
  try {
    const context = await browser.newContext({
      viewport: DESKTOP,
      baseURL: nodes[0].url,
      ignoreHTTPSErrors: true,
    });
    context.setDefaultTimeout(TIMEOUT_MS);
    const [page, problems] = [await context.newPage(), []];
    if (isWatched) watch(page, problems, otherSite);
    await scenario(page).catch(async (error) => {
      console.error(`${page.url()} shows:\n${await page.innerText("body")}\nProblems:`, problems);
      throw error;
    });
    assert.deepEqual(problems, []);
  } finally {
    await browser.close();
  }
}

/** Returns shortcuts that find elements as a user of a screen reader would: by their role and name. */
export function controls(page) {
  const byRole = (role) => (name) => page.getByRole(role, { name, exact: typeof name === "string" });
  return {
    button: byRole("button"),
    link: byRole("link"),
    heading: byRole("heading"),
    group: byRole("group"),
    field: (label) => page.getByLabel(label, { exact: true }),
    text: (text) => page.getByText(text).first(),
    row: (table, text) => byRole("table")(table).locator("tbody tr").filter({ hasText: text }),
    section: (name) => page.getByRole("navigation", { name: "Sections" }).getByRole("link", { name }),
  };
}

export async function logIn(page, user, password = process.env.CONSOLE_PASSWORD) {
  const { button, field } = controls(page);
  await field("User").fill(user);
  await field("Password").fill(password);
  await button("Log in").click();
}

/** The pages whose layout has been checked. */
export const checkedPages = new Set();

/** Runs in the browser. Returns the tables that scroll, and the cells and keys that overflow, also with very long names in them. */
function findCutOffTables() {
  const overflowing = (box) =>
    [box, ...box.querySelectorAll("th, td, td .key")]
      .filter((part) => part.scrollWidth > part.clientWidth + 1)
      .map((part) => `${box.ariaLabel}: ${part.textContent.slice(0, 40)}`);
  return [...document.querySelectorAll(".scroll")].flatMap((box) => {
    const copy = box.cloneNode(true);
    for (const name of copy.querySelectorAll("td :is(a, code)")) name.append("x".repeat(200));
    box.after(copy);
    const found = [box, copy].flatMap(overflowing);
    copy.remove();
    return found;
  });
}

/** Checks the current page with axe-core: light, dark, and at the width of a phone. On a desktop, all tables must fit. */
export async function checkAccessibility(page) {
  if (await page.evaluate(() => !window.axe)) await page.evaluate(axe.source);
  for (const [colorScheme, viewport] of [
    ["dark", PHONE],
    ["light", DESKTOP],
  ]) {
    await page.emulateMedia({ colorScheme });
    await page.setViewportSize(viewport);
    await page.locator(`html[data-theme=${colorScheme}]`).waitFor();
    const violations = await page.evaluate(async () => {
      // Without `preload: false`, axe-core would fetch the style sheet again.
      const rules = { "target-size": { enabled: true } };
      const { violations } = await axe.run({ preload: false, resultTypes: ["violations"], rules });
      return violations.flatMap(({ id, nodes }) =>
        nodes.map((node) => `${id}: ${node.html}: ${node.failureSummary}`),
      );
    });
    assert.deepEqual(violations, [], `${page.url()} in the ${colorScheme} theme`);
    const width = await page.evaluate(() => document.documentElement.scrollWidth);
    assert(
      width <= viewport.width,
      `${page.url()} needs ${width} pixels, but the screen has ${viewport.width}`,
    );
  }
  const name = new URL(page.url()).hash.match(/\w+/)?.[0] ?? "overview";
  const directory = process.env.CONSOLE_SCREENSHOTS;
  if (directory)
    await page.screenshot({ path: join(directory, `${Date.now()}-${name}.png`), fullPage: true });
  assert.deepEqual(await page.evaluate(findCutOffTables), [], `${page.url()} has tables that are cut off`);
  checkedPages.add(name);
}

/** Kills the last node while the overview is open. Returns the time until the overview shows it. */
export async function killNode(page) {
  const { row, text } = controls(page);
  const victim = nodes.at(-1);
  await row("Nodes", victim.grpc).getByText("serving").waitFor();
  process.kill(victim.pid, "SIGKILL");
  const killed = performance.now();
  // `waitFor` of locators backs off to half a second, which would distort the time.
  const isShown = (address) =>
    [...document.querySelectorAll("tr")].some(
      ({ textContent: row }) => row.includes(address) && row.includes("unreachable"),
    );
  while (!(await page.evaluate(isShown, victim.grpc))) {
    assert(performance.now() - killed < TIMEOUT_MS, "the overview doesn't show the killed node");
    await sleep(25);
  }
  const elapsedMs = Math.round(performance.now() - killed);
  await text(`at ${victim.grpc} is unreachable`).waitFor();
  return elapsedMs;
}
