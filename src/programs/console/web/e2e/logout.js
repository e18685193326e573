// After a logout, no page shows data or can write: neither one from the back/forward cache, nor one in another tab.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { TIMEOUT_MS, controls, kvorum, logIn, nodes, sleep, unusedEndpoints, withPage } from "./browser.js";

const server = createServer((_, response) => {
  response.setHeader("content-type", "text/html");
  response.end(`<!doctype html><title>Another site</title><a href="${nodes[0].url}#/data">Return</a>`);
});
await once(server.listen(0, "127.0.0.1"), "listening");
const otherSite = `http://127.0.0.1:${server.address().port}/`;

/** Logs in, and shows the data. Returns the token. */
async function openData(page) {
  await page.goto("/#/data");
  await logIn(page, "admin");
  await controls(page).text("confidential").waitFor();
  return page.evaluate(() => sessionStorage.getItem("kvorum.token"));
}

/** Returns the status of a request that creates a key. */
async function write(page, token, key) {
  const headers = { authorization: `Bearer ${token}` };
  const data = { key, value: "written", expected_commit_ts: 0 };
  return (await page.request.post("/api/v1/key", { headers, data })).status();
}

async function assertLoggedOut(page) {
  await controls(page).heading("Log in").waitFor();
  assert(!(await page.content()).includes("confidential"));
}

async function restoredPageShowsNothing(page, isRevoked) {
  const { button, link, text } = controls(page);
  const token = await openData(page);
  await page.evaluate(() =>
    addEventListener("pageshow", (event) => Object.assign(window, { isRestored: event.persisted })),
  );
  await page.evaluate(() =>
    addEventListener("pagehide", () => Object.assign(window, { cachedText: document.body.textContent })),
  );
  await page.goto(otherSite);
  await link("Return").click();
  await text("confidential").waitFor();
  if (!isRevoked) await page.route("**/api/v1/logout", (route) => route.abort(), { times: 1 });
  await button("Log out").click();
  await assertLoggedOut(page);
  assert.equal(await write(page, token, `before-${isRevoked}`), isRevoked ? 401 : 200);

  // Playwright doesn't support pages that are restored from the cache, so use Chromium's own protocol.
  const protocol = await page.context().newCDPSession(page);
  const evaluate = async (expression) =>
    (await protocol.send("Runtime.evaluate", { expression })).result.value;
  async function waitFor(expression) {
    const deadline = Date.now() + TIMEOUT_MS;
    // An evaluation fails while the document is being replaced.
    while (!(await evaluate(expression).catch(() => false))) {
      assert(Date.now() < deadline, `timed out: ${expression}`);
      await sleep(50);
    }
  }
  await evaluate("history.back()");
  await waitFor("document.title === 'Another site'");
  await evaluate("history.back()");
  await waitFor("document.querySelector('h1')?.textContent === 'Log in'");
  assert.equal(await evaluate("window.isRestored"), true, "the page is from the back/forward cache");
  assert(!(await evaluate("window.cachedText + document.body.textContent")).includes("confidential"));
  if (isRevoked) assert.equal(await write(page, token, "after"), 401);
}

async function otherTabsAreLoggedOut(page) {
  const { button } = controls(page);
  const token = await openData(page);
  // A copy of a tab has the same token. A new tab needs its own login.
  const [copy] = await Promise.all([
    page.waitForEvent("popup"),
    page.evaluate(() => void open(location.href)),
  ]);
  await controls(copy).text("confidential").waitFor();
  const other = await page.context().newPage();
  const otherToken = await openData(other);
  await other.goto("/#/key?key=note");
  await controls(other).button("Edit").click();
  await controls(other).field("New value").fill("confidential, and mine");

  await button("Log out").click();
  for (const tab of [page, copy, other]) await assertLoggedOut(tab);
  for (const revoked of [token, otherToken]) assert.equal(await write(page, revoked, "tab"), 401);

  // Only the tab in which the user logs out deletes its drafts, and it asks first.
  await logIn(other, "admin");
  assert.equal(
    await other.getByRole("textbox", { name: "New value" }).inputValue(),
    "confidential, and mine",
  );
  await controls(other).button("Log out").click();
  await controls(other).button("Discard and log out").click();
  await assertLoggedOut(other);
  assert.equal(await other.evaluate(() => sessionStorage.length + localStorage.length), 0);
}

async function failedRevocationIsReported(page) {
  const { button, text } = controls(page);
  const token = await openData(page);
  await page.route("**/api/v1/logout", (route) => route.abort(), { times: 1 });
  await button("Log out").click();
  await text("Your login could not be revoked").waitFor();
  await assertLoggedOut(page);
  await Promise.all([page.waitForResponse(/logout/), button("Revoke it again").click()]);
  await assertLoggedOut(page);
  assert.equal(await page.getByRole("alert").count(), 0);
  assert.equal(await write(page, token, "retried"), 401);
}

try {
  kvorum("put", "note", "confidential");
  for (const isRevoked of [false, true])
    await withPage((page) => restoredPageShowsNothing(page, isRevoked), { otherSite });
  await withPage(otherTabsAreLoggedOut);
  await withPage(failedRevocationIsReported);
  assert(!unusedEndpoints.has("post /api/v1/logout"));
} finally {
  server.close();
}
