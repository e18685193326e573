// Tries the ways in which the editor could lose somebody's text, and follows links whose targets are gone.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { checkAccessibility, controls, kvorum, logIn, withPage } from "./browser.js";

const stored = (key) => JSON.parse(kvorum("--output", "json", "get", key)).value;
const inputOf = (page) => page.getByRole("textbox", { name: "New value" });
const saved = (page) => controls(page).text("The value was saved").waitFor();
const refused = (page) => controls(page).text("has changed since it was read").waitFor();

/** Stores a value, and shows its key. */
async function open(page, key, value) {
  kvorum("put", key, value);
  await page.goto(`/#/key?key=${key}`);
  await controls(page).heading(key).waitFor();
  await controls(page).group("Value").waitFor();
}

async function edit(page, key, value, text) {
  await open(page, key, value);
  await controls(page).button("Edit").click();
  await inputOf(page).fill(text);
}

/** Clicks a button, and holds back its request for a key. Returns a function that lets the request continue. */
async function clickAndHold(page, name) {
  let hold;
  const held = new Promise((resolve) => {
    hold = resolve;
  });
  await page.route(/api\/v1\/key/, hold, { times: 1 });
  await controls(page).button(name).click();
  const route = await held;
  return () => route.continue();
}

async function refusedSaveShowsBothTexts(page) {
  const { button, group } = controls(page);
  await edit(page, "refused", "first", "mine");
  kvorum("put", "refused", "theirs");
  await button("Save").click();
  await refused(page);
  await group("Current value").getByText("theirs").waitFor();
  await checkAccessibility(page);
  await Promise.all([page.waitForResponse(/api\/v1\/key/), button("Read").click()]);
  assert.equal(await inputOf(page).inputValue(), "mine");

  // A version that the user hasn't seen is not replaced either.
  const release = await clickAndHold(page, "Save over version 2");
  kvorum("put", "refused", "theirs again", "--ttl=1h");
  await release();
  await group("Current value").getByText("theirs again").waitFor();
  await button("Save over version 3").click();
  await page.getByRole("dialog").getByText("the key won't expire").waitFor();
  assert.equal(stored("refused"), "theirs again");
  await button("Save anyway").click();
  await saved(page);
  assert.equal(stored("refused"), "mine");
}

async function lateReplyDoesNotRenewTheEditor(page) {
  const { button, group } = controls(page);
  await open(page, "late", "old");
  kvorum("put", "late", "theirs");
  const release = await clickAndHold(page, "Read");
  await button("Edit").click();
  await inputOf(page).fill("old and mine");
  await release();
  await group("Current value").getByText("theirs").waitFor();
  await button("Save").click();
  await refused(page);
  assert.equal(stored("late"), "theirs");
  await button("Discard").click();
  await button("Go back").click();
  assert.equal(await inputOf(page).inputValue(), "old and mine");
  await button("Discard").click();
  await button("Discard text").click();
  await group("Value").getByText("theirs").waitFor();
}

async function lateReplyDoesNotRenewADeletion(page) {
  const { button, group } = controls(page);
  await open(page, "doomed", "old");
  kvorum("put", "doomed", "theirs");
  const release = await clickAndHold(page, "Read");
  await button("Delete").click();
  await release();
  await group("Value").getByText("theirs").waitFor();
  await button("Delete key").click();
  await refused(page);
  assert.equal(stored("doomed"), "theirs");
}

async function deletedAndCreatedKeysKeepTheDraft(page) {
  const { button, group } = controls(page);
  await edit(page, "deleted", "first", "mine");
  kvorum("delete", "deleted");
  await button("Save").click();
  await button("Save and create the key again").click();
  await saved(page);
  assert.equal(stored("deleted"), "mine");

  await page.goto("/#/key?key=created&edit=1");
  await inputOf(page).fill("mine");
  kvorum("put", "created", "theirs");
  await button("Save").click();
  await group("Current value").getByText("theirs").waitFor();
  await button("Save over version 1").click();
  await saved(page);
  assert.equal(stored("created"), "mine");
}

async function typingDuringASaveIsKept(page) {
  const { button } = controls(page);
  await edit(page, "typing", "first", "second");
  const release = await clickAndHold(page, "Save");
  await inputOf(page).fill("third");
  await release();
  await saved(page);
  assert.deepEqual([stored("typing"), await inputOf(page).inputValue()], ["second", "third"]);
  await button("Save").click();
  await inputOf(page).waitFor({ state: "detached" });
  assert.equal(stored("typing"), "third");
}

async function navigationKeepsTheDraft(page) {
  const { button, group, link, section } = controls(page);
  await edit(page, "travelling", "first", "mine");
  await link("Version 1").click();
  await group("Value").getByText("first").waitFor();
  assert.equal(await inputOf(page).inputValue(), "mine");
  await open(page, "another", "value");
  assert.equal(await inputOf(page).count(), 0);
  await section("Shards").click();
  await link("travelling").click();
  assert.equal(await inputOf(page).inputValue(), "mine");

  await Promise.all([page.waitForEvent("dialog").then((dialog) => dialog.accept()), page.reload()]);
  assert.equal(await inputOf(page).inputValue(), "mine");
  await button("Save").click();
  await saved(page);
  assert.equal(stored("travelling"), "mine");
}

async function expiredLoginKeepsTheDraft(page) {
  const { button, heading, link } = controls(page);
  await edit(page, "expired", "first", "mine");
  const env = { ...process.env, KVORUM_PASSWORD: process.env.CONSOLE_PASSWORD };
  const login = ["--output=json", "login", "admin", "--lifetime=1s"];
  const { token } = JSON.parse(execFileSync(process.env.KVORUM_BIN, login, { env }));
  const headers = { authorization: `Bearer ${token}` };
  while ((await page.request.get("/api/v1/session", { headers })).ok()) await page.waitForTimeout(100);
  const expireLogin = () => page.evaluate((token) => sessionStorage.setItem("kvorum.token", token), token);
  await expireLogin();
  await button("Save").click();
  await heading("Log in").waitFor();

  // Another user doesn't see the draft.
  await logIn(page, "reader");
  await link("Version 1").waitFor();
  assert.equal(await inputOf(page).count(), 0);
  await expireLogin();
  await button("Read").click();

  await logIn(page, "admin");
  assert.equal(await inputOf(page).inputValue(), "mine");
  await button("Save").click();
  await saved(page);
  assert.equal(stored("expired"), "mine");
}

async function brokenJsonNeedsAConfirmation(page) {
  const { button, text } = controls(page);
  await edit(page, "json", '{"a":1}', "");
  for (const broken of ["", '\ufeff{"a":2}', '{"a":"\\ud800"}', '{"a":2,}']) {
    await inputOf(page).fill(broken);
    await button("Save").click();
    await text("is not valid JSON").waitFor();
    await button("Go back").click();
    await text("is not valid JSON").waitFor({ state: "detached" });
    assert.deepEqual([stored("json"), await inputOf(page).inputValue()], ['{"a":1}', broken]);
  }
  await button("Save").click();
  await button("Save anyway").click();
  await saved(page);
  assert.equal(stored("json"), '{"a":2,}');
}

async function savingChangesNothingElse(page) {
  const { button, text } = controls(page);
  const values = [
    '{"id": 89490200001234567891,\t"x":1.10}\n',
    "\ufeffmarked",
    "\n\u0085\u2028\u00a0e\u0301 ",
  ];
  for (const [number, value] of values.entries()) {
    await open(page, `exact${number}`, value);
    await button("Edit").click();
    await inputOf(page).press("Control+End");
    await inputOf(page).press("Space");
    await button("Save").click();
    await saved(page);
    assert.equal(stored(`exact${number}`), `${value} `);
  }
  kvorum("put", "windows", "a\r\nb");
  await page.goto("/#/key?key=windows&edit=1");
  await text("Not editable: it has carriage returns").waitFor();
  assert.equal((await button("Edit").count()) + (await inputOf(page).count()), 0);
}

async function failedActionKeepsItsReason(page) {
  const { button, field, row } = controls(page);
  const input = JSON.stringify({ name: "trip", version: 1, steps: [{ name: "wait", signal: "go" }] });
  execFileSync(process.env.KVORUM_BIN, ["saga", "define", "-"], { input });
  kvorum("saga", "start", "trip", "trip-1");
  await page.goto("/#/saga?id=trip-1");
  await page.route("**/api/v1/saga", (route) => route.abort(), { times: 1 });
  await button("Cancel").click();
  await field("Reason").fill("the customer has called");
  await button("Cancel saga").click();
  await page.getByRole("alert").waitFor();
  await button("Cancel").click();
  await button("Cancel saga").click();
  await row("History", "the customer has called").first().waitFor();
}

async function missingTargetsAreReported(page) {
  const { heading, row, text } = controls(page);
  for (const name of ["kept", "gone"])
    kvorum("index", "create", name, "--prefix=row/", "--kind=value", "--on=$.a", "--wait");
  kvorum("index", "drop", "gone", "--wait");
  kvorum("watch", "--consumer=kept", "--since=scan", "--limit=1", "--ack=printed");
  kvorum("cluster", "split", "0", "--at", "row/999");
  const queries = [];
  page.on("request", (request) => request.url().includes("/api/v1/query") && queries.push(request.url()));

  await page.goto("/#/indexes?index=gone&where=a+%3D+1&run=1");
  await text("Index gone doesn't exist").waitFor();
  await row("Indexes", "kept").waitFor();
  assert.equal(await heading(/of kept|Query/).count(), 0);
  await page.goto("/#/consumers?name=gone");
  await text("Consumer gone doesn't exist").waitFor();
  await row("Consumers", "kept").waitFor();
  assert.equal(await heading(/of kept/).count(), 0);
  await page.goto("/#/shards?search=999");
  await row("Shards", "row/999").waitFor();
  await page.goto("/#/shards?id=999");
  await text("Shard 999 doesn't exist").waitFor();
  await page.goto("/#/saga?id=gone");
  await page.getByRole("alert").filter({ hasText: "gone" }).waitFor();
  assert.deepEqual(queries, []);
}

/** This must be the last step, because Playwright can't intercept requests after an attempt to close the page. */
async function closingTheTabNeedsAConfirmation(page) {
  await edit(page, "closing", "first", "mine");
  const closing = page.waitForEvent("dialog");
  await page.close({ runBeforeUnload: true });
  await (await closing).dismiss();
  assert.equal(await inputOf(page).inputValue(), "mine");
}

await withPage(async (page) => {
  await page.goto("/");
  await logIn(page, "admin");
  await controls(page).button("Log out").waitFor();
  for (const step of [
    refusedSaveShowsBothTexts,
    lateReplyDoesNotRenewTheEditor,
    lateReplyDoesNotRenewADeletion,
    deletedAndCreatedKeysKeepTheDraft,
    typingDuringASaveIsKept,
    navigationKeepsTheDraft,
    expiredLoginKeepsTheDraft,
    brokenJsonNeedsAConfirmation,
    savingChangesNothingElse,
    failedActionKeepsItsReason,
    missingTargetsAreReported,
    closingTheTabNeedsAConfirmation,
  ]) {
    await step(page);
    console.log(`${step.name}: ok after ${Math.round(performance.now() / 1000)} s`);
  }
});
