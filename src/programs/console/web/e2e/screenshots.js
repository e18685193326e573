// Takes the screenshots for the documentation.

import { fileURLToPath } from "node:url";
import { DESKTOP, PHONE, controls, sleep, splitAt, withPage } from "./browser.js";

/** The time for which the charts collect data. */
const WARM_UP_MS = 75_000;

await withPage(async (page) => {
  const { button, row, text } = controls(page);
  async function take(name, { colorScheme = "light", viewport = DESKTOP } = {}) {
    await page.emulateMedia({ colorScheme });
    await page.setViewportSize(viewport);
    await page.mouse.move(0, 0);
    await sleep(1000);
    await page.screenshot({
      path: fileURLToPath(new URL(`../../../../../docs/images/console-${name}.png`, import.meta.url)),
    });
  }

  for (const key of ["delivery/", "stock/020"]) await splitAt(key);
  await sleep(WARM_UP_MS);
  await page.goto("/");
  await text("1 saga is paused").waitFor();
  await take("overview", { viewport: { ...DESKTOP, height: 980 } });
  await take("phone", { colorScheme: "dark", viewport: PHONE });
  await page.goto("/#/shards");
  await row("Shards", "system").waitFor();
  await take("shards", { colorScheme: "dark" });
  await page.goto("/#/data?prefix=stock/007");
  await button("Live changes").click();
  await row("Changes", "stock/007").nth(4).waitFor();
  await take("data");
  await page.goto(
    `/#/indexes?${new URLSearchParams({ index: "by_city", where: 'city = "Oslo" and name prefix "A"', run: 1 })}`,
  );
  await row("Results", "Oslo").first().waitFor();
  await take("indexes", { colorScheme: "dark" });
  await page.goto("/#/saga?id=order-1017");
  await button("Retry").waitFor();
  await take("saga");
  await page.goto("/#/workflow?id=subscription-42");
  await button("Terminate").waitFor();
  await take("workflow", { colorScheme: "dark" });
});
