// Logs in to a cluster with TLS as a user with few permissions, and as a user who may write.

import assert from "node:assert/strict";
import { checkAccessibility, controls, kvorum, logIn, unusedEndpoints, withPage } from "./browser.js";

await withPage(async (page) => {
  const { button, field, group, heading, link, row, section, text } = controls(page);

  await page.goto("/");
  await logIn(page, "reader", "wrong password");
  await page.getByRole("alert").waitFor();
  await checkAccessibility(page);

  // The user corrects the password while the first attempt is still on its way.
  const corrected = Promise.withResolvers();
  await page.route("**/api/v1/login", (route) => corrected.promise.then(() => route.continue()), {
    times: 1,
  });
  await logIn(page, "reader", "another wrong password");
  await text("Logging in…").waitFor();
  await logIn(page, "reader");
  corrected.resolve();
  await link("order/1").click();
  await group("Value").getByText("tea").waitFor();
  assert.deepEqual(await section("").allInnerTexts(), ["Data", "Activity"]);
  assert.equal((await button("Edit").count()) + (await button("Delete").count()), 0);
  await section("Activity").click();
  await row("Locks", "held").filter({ hasText: "order/locked" }).getByText("root").waitFor();
  await row("Writes", "order/1").waitFor();
  await text(/Estimated keys\s*1/).waitFor();
  assert.equal((await button(/^Cancel/).count()) + (await page.getByText("salary/").count()), 0);
  await page.goto("/#/key?key=salary/1");
  await text("no read permission").waitFor();
  await page.goto("/#/overview");
  await heading("Page not available").waitFor();
  assert.deepEqual(await page.context().cookies(), []);

  await button("Log out").click();
  await heading("Log in").waitFor();
  assert.equal(await page.evaluate(() => sessionStorage.length + localStorage.length), 0);
  await logIn(page, "clerk");
  await section("Data").click();
  await link("stock/").click();
  await link("stock/1").waitFor();
  await link("All keys").click();
  await heading("Your prefixes").waitFor();
  await checkAccessibility(page);
  await link("order/").click();
  await link("order/1").waitFor();
  await section("Activity").click();
  await row("Writes", "stock/1").waitFor();
  await text("Enter a prefix to see its size").waitFor();
  await button("Log out").click();
  await heading("Log in").waitFor();

  await page.goto("/#/overview");
  await logIn(page, "writer");
  await heading("Nodes").waitFor();
  await section("Data").click();
  await button("New key").click();
  await field("Key").fill("order/1");
  await button("Continue").click();
  await text("This key already exists").waitFor();
  assert.equal(await field("New value").count(), 0);
  await section("Data").click();
  await button("New key").click();
  await field("Key").fill("order/2");
  await button("Continue").click();
  await field("New value").fill("coffee");
  const clickedAgain = Promise.withResolvers();
  await page.route("**/api/v1/key", (route) => clickedAgain.promise.then(() => route.continue()), {
    times: 1,
  });
  await Promise.all([page.waitForRequest("**/api/v1/key"), button("Save").click()]);
  await button("Save").click();
  await text("Your second request was not sent").waitFor();
  clickedAgain.resolve();
  await text("The value was saved").waitFor();
  assert.equal(kvorum("get", "order/2"), "coffee");

  await section("Activity").click();
  await button(/^Cancel \w{12}$/).click();
  await button("Cancel transaction").click();
  await text("No lock is held or awaited").waitFor();

  // An open page ends its session when the user is dropped.
  await section("Overview").click();
  kvorum("user", "drop", "writer");
  await heading("Log in").waitFor();
  assert(!unusedEndpoints.has("post /api/v1/login"));
});
