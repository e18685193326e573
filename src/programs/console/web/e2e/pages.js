// Uses every page of the console, on a cluster without TLS that has the data of tests/cluster/console/shop.rs.

import assert from "node:assert/strict";
import { mkdtempSync, readdirSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { spawn, spawnSync } from "node:child_process";
import {
  checkAccessibility,
  checkedPages,
  controls,
  killNode,
  kvorum,
  nodes,
  sleep,
  splitAt,
  unusedEndpoints,
  withPage,
} from "./browser.js";

async function overview(page) {
  const { row, text } = controls(page);
  await page.goto("/");
  for (const node of nodes)
    await row("Nodes", node.grpc).filter({ hasText: node.zone }).getByText("serving").waitFor();
  await text("1 saga is paused").waitFor();
  await text("The cluster now tolerates 1 node failure.").waitFor();
  await text("kvorum index dead-letters by_city").waitFor();
  await page.getByRole("img", { name: /^Requests per second.*Writes: now .*, at most [1-9]/ }).waitFor();
  await page.getByRole("img", { name: /^Latency.*p99: now [\d.]+ m?s/ }).waitFor();
  await row("Nodes", /yes.*\d %.*MiB/)
    .nth(nodes.length - 1)
    .waitFor();
  await text(/Age of last backup\s*None/).waitFor();
  const backups = mkdtempSync(join(tmpdir(), "kvorum-backups-"));
  kvorum("backup", "create", backups);
  rmSync(backups, { recursive: true });
  await text(/Age of last backup\s*\d/).waitFor();
  await checkAccessibility(page);
}

/** The problems of applications come from another endpoint than the warnings about the cluster. */
async function criticalProblemsFirst(page) {
  const { text } = controls(page);
  const halt = ["--kind=value", "--prefix=customer/", "--on=$.city", "--on-error=halt"];
  kvorum("index", "create", "strict", ...halt);
  while (!kvorum("index", "list").includes("halted")) await sleep(200);
  await page.reload();
  await text("index strict has halted").waitFor();
  await text("Changes of replicas are paused").waitFor();
  const severities = await page.locator(".problems .badge").allInnerTexts();
  assert.deepEqual(severities, severities.toSorted());
  kvorum("index", "drop", "strict");
}

async function keyboardAndTheme(page) {
  const { button, heading } = controls(page);
  await page.reload();
  await heading("Nodes").waitFor();
  for (let press = 0; press < 4; press++) await page.keyboard.press("Tab");
  await page.keyboard.press("Enter");
  await heading("Keyspace").waitFor();
  await page.locator("main:focus").waitFor();
  const background = () => page.evaluate(() => getComputedStyle(document.body).backgroundColor);
  const light = await background();
  await button("Switch to the dark theme").click();
  await page.locator("html[data-theme=dark]").waitFor();
  assert.notEqual(await background(), light);
  await button("Switch to the light theme").click();
}

async function shards(page) {
  const { button, field, row, section } = controls(page);
  await section("Shards").click();
  await row("Shards", "system").waitFor();
  const rows = await row("Shards", "").count();
  await splitAt("customer/050");
  await row("Decisions", "an operator has requested it").waitFor();
  // One shard ends at the key, and another one starts there.
  await row("Shards", "customer/050").nth(1).waitFor();
  assert.equal(await row("Shards", "").count(), rows + 1);
  await checkAccessibility(page);

  await field("Shard of the key").fill("customer/049");
  await button("Search").click();
  await row("Shards", "system").waitFor({ state: "detached" });
  await row("Shards", "user-keys").waitFor();
  assert.equal(await row("Shards", "").getByRole("cell").nth(3).innerText(), "customer/050");
  await field("Shard of the key").fill('("unclosed');
  await button("Search").click();
  await page.getByRole("alert").waitFor();

  await page.locator(".keyspace .leader rect").first().click();
  await row("Shards", "system").waitFor();
  assert.equal(await row("Shards", "").count(), 1);
}

/** An operator finds out who blocks a key, and cancels this transaction. */
async function activity(page) {
  const { button, field, link, row, section, text } = controls(page);
  const key = `job/${"0123456789".repeat(12)}<i>`;
  await section("Activity").click();
  const holder = row("Locks", "held").filter({ hasText: "<b>import</b>" });
  await holder.getByText("blocks 1 other").waitFor();
  assert.equal(await holder.getByRole("link").innerText(), key);
  const id = await holder.locator("code").innerText();
  await row("Locks", "checkout").getByText(`waits for ${id} (<b>import</b>)`).waitFor();
  await row("Reads", "stock/").first().waitFor();
  await row("Conflicts", key).waitFor();
  await text(/Estimated keys\s*\d/).waitFor();
  await checkAccessibility(page);

  await button(`Cancel ${id}`).click();
  await page.getByRole("dialog").getByText("<b>import</b>").waitFor();
  await checkAccessibility(page);
  await button("Go back").click();
  await button(`Cancel ${id}`).click();
  await button("Cancel transaction").click();
  await text(`Transaction ${id} was cancelled, which released 1 lock.`).waitFor();
  await text("No lock is held or awaited").waitFor();
  assert.equal(kvorum("get", key), "checkout");

  await field("Prefix").fill("customer/");
  await button("Show").click();
  await text("No conflicts").waitFor();
  await button("Count exactly").click();
  await text("Exactly 121 keys").waitFor();

  await section("Data").click();
  await button("Size").click();
  await button("Count exactly").click();
  await text(/^Exactly \d/).waitFor();
  await link("customer/").click();
  await text(/Estimated keys\s*121/).waitFor();
  assert.equal(await page.getByText(/^Exactly \d/).count(), 0);
  await checkAccessibility(page);
  await button("Size").click();
}

/** Descending keys split the same shard again and again. */
async function repeatedSplits(page) {
  const { button, row } = controls(page);
  await page.goto("/#/shards");
  const keys = Array.from({ length: 11 }, (_, number) => `customer/${199 - number}`);
  for (const key of keys) await splitAt(key);
  await button(/^Show all/).click();
  for (const key of keys) await row("Decisions", key).getByText("a split has completed").waitFor();
  assert.equal(await row("Decisions", "split the shard in two").count(), keys.length + 1);
}

async function data(page) {
  const { button, field, group, link, row, section, text } = controls(page);
  await section("Data").click();
  await link("customer/").click();
  await link("customer/049").waitFor();
  await checkAccessibility(page);
  await link("Next page").click();
  await link("customer/050").waitFor();
  assert.equal(await link("customer/049").count(), 0);

  await field("Prefix").fill("note/");
  await button("Browse").click();
  await text("There are no keys with this prefix").waitFor();
  await button("Live changes").click();
  await text("Waiting for changes").waitFor();
  // Stored data must never be interpreted as HTML, and large numbers must keep their digits.
  const key = "note/<img src=x onerror=alert(1)>";
  kvorum("put", key, '{"id":89490200001234567891,"text":"<script>alert(2)</script>"}');
  await row("Changes", "<script>alert(2)</script>").waitFor();
  await checkAccessibility(page);
  await link(key).click();
  assert.equal(
    await group("Value").innerText(),
    '{\n  "id": 89490200001234567891,\n  "text": "<script>alert(2)</script>"\n}',
  );

  await button("Edit").click();
  await field("New value").fill("from the console");
  await button("Save").click();
  await button("Save anyway").click();
  await link("Version 2").waitFor();
  assert.equal(kvorum("get", key), "from the console");
  await link("Version 1").click();
  await group("Value").getByText("89490200001234567891").waitFor();
  assert.equal(await button("Edit").count(), 0);
  await checkAccessibility(page);
  await link("Show the current version").click();
  await button("Delete").click();
  await button("Delete key").click();
  await text("The key doesn't exist").waitFor();
}

async function longKeys(page) {
  const { link } = controls(page);
  const keys = [1, 2].map((number) => `long/${"0123456789".repeat(15)}-${number}`);
  for (const key of keys) kvorum("put", key, "value");
  await page.goto("/#/data?prefix=long/");
  for (const key of keys) assert(await link(key).evaluate((shown) => shown.scrollWidth <= shown.clientWidth));
  await checkAccessibility(page);
}

async function consumersAndIndexes(page) {
  const { button, field, group, link, row, section, text } = controls(page);
  await section("Consumers").click();
  await link("warehouse").click();
  await page.getByRole("img", { name: /^Unprocessed changes of warehouse.*now [1-9]/ }).waitFor();
  await row("Consumers", "warehouse").getByText("ok", { exact: true }).waitFor();
  await checkAccessibility(page);

  await section("Indexes").click();
  await row("Indexes", "by_city").getByText("value on").waitFor();
  await field("Where").fill("city = ");
  await button("Run query").click();
  await page.getByRole("alert").waitFor();
  await field("Where").fill('city = "Oslo"');
  await button("Run query").click();
  await row("Results", "customer/002").waitFor();
  assert.equal(await row("Results", '"Oslo"').count(), 20);
  assert.match(await group("Plan").innerText(), /Oslo/);
  await field("Where").fill("city = null");
  await button("Run query").click();
  await page.getByRole("alert").filter({ hasText: "customer/imported" }).waitFor();
  await field("Incomplete results").selectOption("Show");
  await text("1 row could not be indexed").waitFor();
  await page.getByRole("img", { name: /^Lag of by_city/ }).waitFor();
  await checkAccessibility(page);
}

async function failingSink(page) {
  const { row, section } = controls(page);
  const name = "orders_for_the_data_warehouse_of_the_finance_department";
  const target = "postgres://replication@127.0.0.1:1/the_data_warehouse_of_the_finance_department";
  const sink = spawn(process.env.KVORUM_BIN, ["sink", "run", name, "--prefix=order/", `--to=${target}`], {
    stdio: "ignore",
  });
  try {
    await section("Consumers").click();
    await row("Sinks", name)
      .getByText(/refused/i)
      .waitFor();
    await checkAccessibility(page);
  } finally {
    sink.kill("SIGKILL");
  }
}

async function searchAndExpiry(page) {
  const { button, field, link, row, section, text } = controls(page);
  const key = '("sim", 89490200001234567891)';
  kvorum("put", key, '{"about":"<b>Prepaid</b> cards","tags":["Red","new"],"sold":false}', "--ttl=1h");
  const definition = ["--kind=text", "--on=$.about", "--stemming=english", "--where=sold = false"];
  const covering = ["--covering=id=key-element:0", "--covering=$.tags[*] nocase"];
  kvorum("index", "create", "sims", '--prefix=("sim")', ...definition, ...covering, "--wait");
  await section("Indexes").click();
  await row("Indexes", "sims").getByText("where sold = false").waitFor();
  await link("sims").click();
  await field("Search").fill("card -phone");
  await field("Where").fill('id = 89490200001234567891 and (tags = "RED" or tags = "blue")');
  await button("Run query").click();
  await text("1 hit as of").waitFor();
  const hit = row("Results", "<b>Prepaid</b> cards");
  assert.equal(await hit.locator("mark").innerText(), "cards");
  assert.match(await hit.innerText(), /89490200001234567891\s+\["Red","new"\]/);
  await checkAccessibility(page);
  await link(key).click();
  await text("Expires").waitFor();
}

/** An operator notices a paused saga, finds the cause, corrects the data, and retries the saga. */
async function failedSaga(page) {
  const { button, field, link, row, section, text } = controls(page);
  await section("Overview").click();
  await link("Show sagas").click();
  await row("Sagas", "order-1017").getByText("paused").waitFor();
  await checkAccessibility(page);
  await link("order-1017").click();
  const shipment = page.getByRole("listitem").filter({ hasText: "shipment" });
  await shipment.getByText("3 attempts").waitFor();
  await shipment.getByText("customer/017 has no postcode").waitFor();
  assert.equal(await shipment.locator(".span.bad").count(), 3);
  await checkAccessibility(page);
  await button("Retry").click();
  await shipment.getByText("6 attempts").waitFor();
  await button("Resolve").waitFor();
  assert.equal(
    await page.getByRole("status").innerText(),
    "The retry was requested. The timeline shows its outcome.",
  );
  assert.equal(await button("Resume").count(), 0);

  await page.goto("/#/key?key=customer/017");
  await button("Edit").click();
  await field("New value").fill('{"name":"Lena Novak","city":"Vienna","postcode":"1010"}');
  await button("Save").click();
  await text("The value was saved").waitFor();
  await page.goBack();
  await button("Retry").click();
  await row("History", "closed").getByText("completed").waitFor();
  assert.equal(JSON.parse(kvorum("--output", "json", "saga", "show", "order-1017")).status, "completed");
}

/** An operator ships an order by hand, and declares its step done. */
async function resolvedSaga(page) {
  const { button, field, row, text } = controls(page);
  kvorum("put", "customer/999", '{"name":"Ada Berg","city":"Lyon"}');
  kvorum("saga", "start", "order", "order-1999", '--input={"customer":"customer/999"}');
  await page.goto("/#/saga?id=order-1999");
  await text("or resolve it").waitFor();
  await button("Resolve").click();
  await checkAccessibility(page);
  // Without a choice, the dialog stays open.
  await button("Resolve saga").click();
  await field("Step shipment has taken effect").check();
  await button("Resolve saga").click();
  await row("History", "closed").getByText("completed").waitFor();
  await button("Resolve").waitFor({ state: "detached" });
}

async function otherSagaActions(page) {
  const { button, field, heading, link, row, section } = controls(page);
  await section("Sagas").click();
  await link("order-1017").waitFor();
  await field("ID contains").fill("return-");
  await button("Search").click();
  await link("order-1017").waitFor({ state: "detached" });
  await link("return-1").click();
  await button("Pause").click();
  await button("Resume").click();
  await button("Pause").waitFor();
  await button("Cancel").click();
  await field("Reason").fill("the customer keeps the goods");
  await checkAccessibility(page);
  await button("Cancel saga").click();
  await row("History", "closed").getByText("cancelled").waitFor();
  await heading("label (compensation)").waitFor();
  await row("History", "the customer keeps the goods").first().waitFor();
}

async function workflows(page) {
  const { button, field, group, link, row, section, text } = controls(page);
  await section("Workflows").click();
  await field("ID starts with").fill("invoice-");
  await field("Status").selectOption("Running");
  await text("No workflows were found").waitFor();
  await field("ID starts with").fill("subscription-");
  await field("Query").fill('WorkflowType = "Subscription"');
  await button("Search").click();
  await row("Workflows", "subscription-42").getByText("running").waitFor();
  await checkAccessibility(page);
  await link("subscription-42").click();
  const step = (name) => page.getByRole("listitem").filter({ hasText: name });
  await step("charge-card").getByText("the card has expired").waitFor();
  await step("renewal").getByText("waiting").waitFor();
  await step("send-welcome").getByText("Result").click();
  assert.equal(await group("Result").innerText(), '"sent"');
  await checkAccessibility(page);
  await button("Cancel").click();
  await button("Cancel workflow").click();
  await row("History", "cancel requested").waitFor();
  await button("Terminate").click();
  await field("Reason").fill("no worker will clean up");
  await button("Terminate workflow").click();
  await row("History", "terminated").getByText("no worker will clean up").waitFor();
  await button("Terminate").waitFor({ state: "detached" });
}

async function failingWorkflow(page) {
  const { link, row, section, text } = controls(page);
  await section("Workflows").click();
  await row("Workflows", "report-7").getByText("running, but failing").waitFor();
  await link("report-7").click();
  await text("5 attempts of its task failed: division by zero").waitFor();
  await text("running, but failing").waitFor();
}

async function hiddenPage(page) {
  const { heading, section } = controls(page);
  await section("Overview").click();
  await heading("Nodes").waitFor();
  let requests = 0;
  const setHidden = (value) => {
    Object.defineProperty(document, "hidden", { value, configurable: true });
    document.dispatchEvent(new Event("visibilitychange"));
  };
  await page.evaluate(setHidden, true);
  page.on("request", (request) => (requests += request.url().includes("/overview")));
  await sleep(3500);
  // One request may have been on its way.
  assert(requests <= 1, `a hidden page has sent ${requests} requests`);
  await Promise.all([page.waitForRequest(/overview/), page.evaluate(setHidden, false)]);
}

async function failedNode(page) {
  const { row, section, text } = controls(page);
  console.log(`the overview has shown the killed node after ${await killNode(page)} ms`);
  await text("shards have a replica on an unreachable node").waitFor();
  const doctor = spawnSync(process.env.KVORUM_BIN, ["--output=json", "doctor"], { encoding: "utf8" });
  const { fix } = JSON.parse(doctor.stdout).problems.find(({ kind }) => kind === "node_down");
  assert.match(fix, /kvorum cluster mark-lost \d/);
  await text(fix.replaceAll("`", "")).waitFor();
  await text(/is not safe to stop: shard \d+ needs 2/).waitFor();
  await checkAccessibility(page);
  await section("Shards").click();
  await row("Shards", "system").getByText("unreachable").waitFor();
  await checkAccessibility(page);
}

async function lostMajority(page) {
  const { row, text } = controls(page);
  const get = async (path) => (await fetch(`${nodes[0].url}api/v1/${path}`)).json();
  const survivor = (await get("overview")).served_by;
  let leader;
  while (!(leader = (await get("shards")).shards?.[0].leader)) await sleep(200);
  process.kill(nodes[1].pid, "SIGKILL");
  await row("Shards", "system").locator(".badge.bad", { hasText: "no majority" }).waitFor();
  // If the last node was the leader of the system shard, its surveys continue.
  if (leader !== survivor) await text("may be out of date").waitFor();
  await page.goto("/#/overview");
  await page
    .getByRole("listitem")
    .filter({ hasText: "no majority" })
    .getByText("kvorum cluster recover")
    .waitFor();
}

await withPage(async (page) => {
  const steps = [
    overview,
    criticalProblemsFirst,
    keyboardAndTheme,
    activity,
    shards,
    data,
    consumersAndIndexes,
    failingSink,
    searchAndExpiry,
  ];
  for (const step of [
    ...steps,
    repeatedSplits,
    longKeys,
    failedSaga,
    resolvedSaga,
    otherSagaActions,
    workflows,
    failingWorkflow,
    hiddenPage,
    failedNode,
    lostMajority,
  ]) {
    await step(page);
    console.log(`${step.name}: ok after ${Math.round(performance.now() / 1000)} s`);
  }
  const pages = readdirSync(new URL("../src/pages", import.meta.url)).map((file) => file.split(".")[0]);
  assert.deepEqual(checkedPages, new Set(pages));
  // login.js and logout.js use these endpoints.
  assert.deepEqual([...unusedEndpoints], ["post /api/v1/login", "post /api/v1/logout"]);
});
