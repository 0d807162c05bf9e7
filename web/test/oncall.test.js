// Follows the demo's incidents from the notifications of a real Alertmanager to their cause, their owner and a silence.
import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { json } from "node:stream/consumers";
import { after, before } from "node:test";
import { eventually, launchBrowser, settled, startAlertmanager, startDemo } from "./harness.js";
import { alerts, button, card, link, shows, testsOf, unfold } from "./page.js";

const notifications = [];
const pager = createServer(async (request, response) => {
  notifications.push(...(await json(request)).alerts);
  response.end();
});

let browser, alertmanager, varve;
before(async () => {
  await once(pager.listen(0, "127.0.0.1"), "listening");
  alertmanager = await startAlertmanager({
    route: { receiver: "pager", group_by: ["..."], group_wait: "0s" },
    receivers: [{ name: "pager", webhook_configs: [{ url: `http://127.0.0.1:${pager.address().port}` }] }],
  });
  varve = await startDemo([`--alertmanager.url=${alertmanager.url}`]);
  browser = await launchBrowser();
});
after(async () => {
  await Promise.all([browser?.close(), varve?.stop(), alertmanager?.stop()]);
  pager.close();
});

const uiTest = testsOf(() => ({ browser, varve }));

/** Follows the link of a notification, which is the first click. */
async function openNotification(page, alertname) {
  const url = await eventually(() => notifications.find((n) => n.labels.alertname === alertname).generatorURL);
  await page.goto(url);
}

/** Waits until Alertmanager has an alert in a state. */
const hasState = (alertname, state) =>
  eventually(async () => {
    const [alert] = await (await fetch(`${alertmanager.url}/api/v2/alerts?filter=alertname="${alertname}"`)).json();
    assert.equal(alert.status.state, state);
  });

/** Silences an alert of the page with two clicks. */
async function silence(page, alertname, comment) {
  await button(
    alerts(page)
      .getByRole("listitem")
      .filter({ hasText: new RegExp(`^${alertname}`) }),
    "Silence",
  ).click();
  await page.getByRole("dialog").waitFor();
  await page.keyboard.type(comment);
  await page.keyboard.press("Tab");
  await page.keyboard.type("Ada");
  await button(page, "Create silence").click();
  await shows(alerts(page), new RegExp(`Silenced by Ada until .*: ${comment}`));
  await hasState(alertname, "suppressed");
}

uiTest("a GPU has fallen off the bus", {}, async (page) => {
  await openNotification(page, "GPULost");
  await shows(alerts(page), "XID 79: The GPU has fallen off the bus");
  assert.equal(await alerts(page).getByText("fallen off the bus").count(), 1, "the alert stands for its fault");
  await silence(page, "GPULost", "RMA 4711");
  await page.getByRole("group", { name: "State" }).getByRole("link").click();
  await shows(page.locator("main"), /This workload (is|was still) blocked.*hardware of gpu-eu-01-node-00006/);
  await shows(card(page, "Owner"), /Team.+Pods.+/);
  await shows(alerts(page), "RMA 4711");
});

uiTest("a rack has lost its coolant", {}, async (page) => {
  await openNotification(page, "GPURackCoolingFailure");
  await shows(alerts(page), "CoolantFlowLow");
  await card(page, "Coolant flow, liters per minute").locator("canvas").waitFor();
  await silence(page, "GPURackCoolingFailure", "Facilities are on site");
  await card(page, "Workloads").locator("tbody a").first().click();
  await shows(card(page, "Owner"), /Team.+Pods.+/);
});

uiTest("a job hangs", {}, async (page) => {
  await openNotification(page, "GPUWorkloadStalled");
  await shows(card(page, "Owner"), /Team.+Pods.+/);
  await unfold(page, "Its GPUs");
  await shows(card(page, "GPUs side by side"), /Stalled.*Lost share/);
  await settled(page);
  const [, start] = (await page.locator("main").innerText()).match(
    /This workload is stalled \(alert active (since .*? GMT)/,
  );
  await shows(page.locator("main"), /Its work stopped at .*\d+:\d+ GMT/);
  await shows(
    alerts(page)
      .getByRole("listitem")
      .filter({ hasText: /^GPUWorkloadStalled/ }),
    start,
  );
  await silence(page, "GPUWorkloadStalled", "Told the team");

  // The next engineer finds it out of the way, and can bring it back.
  await link(page, "Alerts").click();
  await shows(page.locator("details"), /silenced alert.*Told the team/s);
  await button(page, "History").click();
  await shows(page.getByRole("row", { name: "GPUWorkloadStalled" }), start.match(/\d+:\d+ GMT/)[0]);
  await link(page, "Fleet").click();
  await page.getByText(/\d silenced problem/).click();
  await button(page.locator("details").getByRole("row", { name: "Told the team" }), "Expire").click();
  await button(page, "Expire it, and notify again").click();
  await hasState("GPUWorkloadStalled", "active");
});

uiTest("a node is silenced ahead of a reboot", { path: "node?node=gpu-eu-01-node-00015" }, async (page) => {
  await button(page, "Silence node").click();
  await page.getByLabel("Add an alert").selectOption("GPUMissing");
  await page.getByLabel("Your name").fill("Bob");
  await page.getByLabel("Comment").fill("<b>Reboot</b>");
  await page.keyboard.press("Enter");
  await shows(page.locator("main"), /GPUMissing Silenced by Bob.*<b>Reboot<\/b>/);
  await page.goto("./alerts?tab=silences");
  await shows(card(page, "Silences"), "GPUMissinggpu-eu-01-node-00015");
});

uiTest("pages work while Alertmanager is down", { statuses: [503] }, async (page) => {
  await alertmanager.stop();
  for (const path of ["", "alerts", "node?node=gpu-eu-01-node-00006"]) {
    await page.goto(`./${path}`);
    await shows(page.locator("main"), /Silences are unavailable.*GPULost/s);
  }
});
