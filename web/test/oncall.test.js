// Follows the demo's incidents from the notifications of a real Alertmanager to their cause, their owner and a silence.
import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { json } from "node:stream/consumers";
import { after, before } from "node:test";
import { eventually, launchBrowser, settled, startAlertmanager, startDemo, write } from "./harness.js";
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

const api = async (path) => (await (await fetch(`${varve.url}/api/v1/${path}`)).json()).data;

/** Sends an alert on the node of the lost GPU as Prometheus does, and returns the labels of GPULost. */
async function sendExternalAlert(alertname, more = {}) {
  const lost = await eventually(() => notifications.find((n) => n.labels.alertname === "GPULost").labels);
  const labels = { __name__: "ALERTS", alertstate: "firing", alertname, cluster: lost.cluster, node: lost.node };
  const now = Math.floor(Date.now() / 1000);
  const samples = [180, 120, 60, 0].map((age) => [now - age, 1]);
  await write(varve.url, [{ labels: { ...labels, ...more }, samples }]);
  return lost;
}

uiTest("an alert of Prometheus is silenced in Alertmanager", {}, async (page) => {
  const { node } = await sendExternalAlert("KubeNodeNotReady");
  await page.goto(`./node?node=${node}`);
  const item = alerts(page)
    .getByRole("listitem")
    .filter({ hasText: /^KubeNodeNotReady/ });
  await shows(item, "From Prometheus");
  assert.equal(await alerts(page).getByText("From Prometheus").count(), 1);
  assert.equal(await button(item, "Silence").count(), 0);
  const target = decodeURIComponent(await link(item, "Open in Alertmanager").getAttribute("href"));
  assert.match(target, new RegExp(`^${alertmanager.url}/#/alerts.*alertname="KubeNodeNotReady"`));

  const matchers = [{ name: "alertname", value: "KubeNodeNotReady", isRegex: false }];
  const times = { startsAt: new Date(), endsAt: new Date(Date.now() + 3600_000) };
  await fetch(`${alertmanager.url}/api/v2/silences`, {
    method: "POST",
    headers: { "Content-Type": "application/json" },
    body: JSON.stringify({ matchers, ...times, createdBy: "Eve", comment: "New kubelet" }),
  });
  await page.reload();
  await shows(item, /Silenced by Eve.*New kubelet/);
});

uiTest("an alert with the severity none needs no attention", {}, async (page) => {
  await sendExternalAlert("InfoInhibitor", { severity: "none" });
  await sendExternalAlert("NodeClockSkew", { severity: "critical" }); // Moves the node into the first rows.
  await page.reload();
  await shows(card(page, "Needs attention"), "NodeClockSkew");
  assert.doesNotMatch(await card(page, "Needs attention").textContent(), /InfoInhibitor/);
});

uiTest("Silence all skips Prometheus' alerts, and goes on after an error", { statuses: [503] }, async (page) => {
  await sendExternalAlert("NodeDiskFull");
  const { team } = await eventually(
    () => notifications.find((n) => n.labels.alertname === "GPUWorkloadBlocked").labels,
  );
  await page.goto(`./team?team=${team}`);
  await shows(page.locator("main"), /NodeDiskFull.*From Prometheus/);
  const asked = [];
  await page.route("**/silences/create*", (route) => {
    asked.push(new URLSearchParams(route.request().postData()).get("alertname"));
    const failure = { status: 503, json: { status: "error", error: "too busy" } };
    return route.fulfill(asked.length === 1 ? failure : { json: { status: "success", data: {} } });
  });
  await button(page, "Silence all").click();
  await page.getByLabel("Your name").fill("Bob");
  await page.getByLabel("Comment").fill("Known");
  await button(page, "Create silence").click();
  await shows(page.getByRole("dialog"), /Silenced [1-9]\d* of \d+\..*too busy/);
  assert.ok(!asked.includes("NodeDiskFull"));
  assert.equal(await page.getByRole("dialog").getByRole("checkbox").count(), 1, "only the failed one is left");
});

uiTest("a whole node is silenced", {}, async (page) => {
  await openNotification(page, "GPULost");
  await link(page, "gpu-eu-01-node-00006").click();
  await button(page, "Silence node").click();
  await page.getByLabel("Your name").fill("Bob");
  await page.getByLabel("Comment").fill("New baseboard");
  await button(page, "Create silence").click();
  await hasState("GPULost", "suppressed");
  await page.goto("./alerts?tab=silences");
  await button(page.getByRole("row", { name: /All of Varve's alerts.*New baseboard/ }), "Expire").click();
  await button(page, "Expire it, and notify again").click();
  await hasState("GPULost", "active");
});

uiTest("the dialog shows a warning about a new silence", { path: "node?node=gpu-eu-01-node-00016" }, async (page) => {
  const response = { status: "success", data: {}, warnings: ["check the name"] };
  await page.route("**/silences/create*", (route) => route.fulfill({ json: response }));
  await button(page, "Silence node").click();
  await page.getByLabel("Your name").fill("Bob");
  await page.getByLabel("Comment").fill("Installation");
  await button(page, "Create silence").click();
  await shows(page.getByRole("dialog"), "Silenced, with a warning: check the name.");
  assert.equal(await button(page, "Create silence").count(), 0);
  await page.keyboard.press("Escape");
  await page.getByRole("dialog").waitFor({ state: "detached" });
});

uiTest("a rack is silenced for a planned window", {}, async (page) => {
  await openNotification(page, "GPURackCoolingFailure");
  const day = new Date(Date.now() + 3 * 86400_000).toISOString().slice(0, 10);
  await button(page, "Silence rack").click();
  const dialog = page.getByRole("dialog");
  await dialog.getByLabel("From").fill(`${day}T08:00`);
  await dialog.getByLabel("Until").fill(`${day}T10:30`);
  await page.getByLabel("Your name").fill("Bob");
  await page.getByLabel("Comment").fill("New pump");
  await button(page, "Create silence").click();
  await shows(page.locator("main"), /All of Varve's alerts.*Silence planned by Bob.*New pump/);
  const { startsAt, endsAt } = (await api("silences")).silences.find((s) => s.planned);
  assert.deepEqual([startsAt, endsAt], [`${day}T02:30:00Z`, `${day}T05:00:00Z`], "the browser is in India");
  await hasState("GPURackCoolingFailure", "active");
  await button(page.locator(".silence", { hasText: "New pump" }), "Expire").click();
  await button(page, "Cancel it").click();
  await page.getByText("New pump").waitFor({ state: "detached" });
});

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
  await page.getByLabel("Silence only one alert").selectOption("GPUMissing");
  await page.getByLabel("Your name").fill("Bob");
  await page.getByLabel("Comment").fill("<b>Reboot</b>");
  await page.keyboard.press("Enter");
  await shows(page.locator("main"), /GPUMissing on gpu-eu-01-node-00015: Silenced by Bob.*<b>Reboot<\/b>/);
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
