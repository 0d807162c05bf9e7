// Finds an unused metric on the status page.
import assert from "node:assert/strict";
import { after, before } from "node:test";
import { launchBrowser, settled, startVarve, write } from "./harness.js";
import { button, card, link, shows, testsOf } from "./page.js";

let browser, varve;
const uiTest = testsOf(() => ({ browser, varve }));

before(async () => {
  [browser, varve] = await Promise.all([launchBrowser(), startVarve([])]);
  const samples = [[Math.floor(Date.now() / 1000) - 60, 1]];
  const seriesOf = (__name__) => ["a", "b"].map((pod) => ({ labels: { __name__, pod }, samples }));
  await write(varve.url, ["ignored", "watched", "node_cpu_seconds_total"].flatMap(seriesOf));
  await fetch(`${varve.url}/api/v1/query?query=watched`);
});
after(() => Promise.all([browser.close(), varve.stop()]));

uiTest("from a metric's use to a rule that drops it", { path: "status", token: "", statuses: [400] }, async (page) => {
  const metrics = card(page, "Series by metric");
  const row = (name) => metrics.getByRole("row", { name });
  await shows(row("ignored"), /pod \(2\).*Not read/);
  await shows(row("watched"), /\d\d:\d\d/);
  await shows(row("node_cpu_seconds_total"), "pages");
  await shows(metrics, /recorded since.*Direct reads of the bucket are not counted/);

  // By now, the page has queried the metric in each way that it can. None of them may count as a read.
  await link(page, "ignored").click();
  await shows(card(page, "Values by label"), /Of one metric.*pod/);
  await settled(page);

  const unused = card(page, "Unused metrics");
  const ask = async (time) => {
    await unused.getByLabel("Not read for").fill(time);
    await page.keyboard.press("Enter");
  };
  await ask("30d");
  await shows(unused, "30d is longer than the record of reads");
  await ask("1ms");
  await shows(unused.locator("pre"), /Saves 2 of 6 active series.*write_relabel_configs.*regex: "ignored"/s);
  await shows(unused.locator("tbody"), /ignored\s*2/);
  await button(unused, "Varve").click();
  await shows(unused.locator("pre"), /metric_relabel_configs.*regex: "ignored"/s);

  await page.getByLabel("Find metrics").fill("WATCH");
  await row("ignored").waitFor({ state: "detached" });
  assert.equal(await metrics.locator("tbody tr").count(), 1);
});
