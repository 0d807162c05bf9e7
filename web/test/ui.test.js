// Uses every page in Chromium, against a real Varve. Run it with "make test-ui".
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { after, before } from "node:test";
import { HOSTILE, UUID, startFleet } from "./fixture.js";
import { eventually, launchBrowser, settled, write } from "./harness.js";
import {
  alert,
  alerts,
  button,
  card,
  download,
  hoverShows,
  link,
  param,
  settlesAt,
  shows,
  testsOf,
  tile,
  unfold,
  unheard,
} from "./page.js";

let browser, varve;
before(() => Promise.all([launchBrowser().then((b) => (browser = b)), startFleet().then((v) => (varve = v))]));
after(() => Promise.all([browser?.close(), varve?.stop()]));

const uiTest = testsOf(() => ({ browser, varve }));

uiTest("fleet: search, colors, filters and time", {}, async (page) => {
  await shows(tile(page, "GPUs"), /^8$/);
  await shows(tile(page, "Allocated but idle"), /^2$/);
  await shows(tile(page, "Power"), "2.31 kW");
  await shows(card(page, "Needs attention").locator("tbody"), /node-b \/ 3.*XID 79.*GPULost/);
  const map = page.getByRole("application");
  const pictures = new Set();
  for (const mode of ["Temperature", "Power", "Health", "Utilization", "Team"]) {
    await button(page.getByRole("group", { name: "Color by" }), mode).click();
    await page.getByRole("button", { name: mode, exact: true, pressed: true }).waitFor();
    await eventually(async () => {
      const picture = await map.evaluate((canvas) => canvas.toDataURL());
      assert.ok(!pictures.has(picture), `${mode} looks like another mode`);
      pictures.add(picture);
    });
  }
  await eventually(async () => {
    await map.hover({ position: { x: 100, y: 80 } });
    assert.match((await page.getByRole("tooltip").allTextContents()).join(), /node-a \/ 0.*95%.*vision \/ train/);
  });
  await page.keyboard.press("/");
  await page.keyboard.type("robotics");
  await shows(tile(page, "GPUs"), /^2$/);
  await page.reload(); // The URL has the state.
  await shows(tile(page, "GPUs"), /^2$/);
  await shows(card(page, "GPUs").locator(".legend"), "vision");
  await page.getByRole("searchbox").fill("");
  await shows(tile(page, "Unhealthy"), /^1$/);

  await button(page, "1h").click();
  const slider = page.locator("input[type=range][step='60']");
  await slider.evaluate((input) => {
    input.value = input.max - 45 * 60; // Before the XID.
    input.dispatchEvent(new Event("input"));
  });
  await shows(tile(page, "Unhealthy"), /^0$/);
  assert.ok(param(page, "at"));
  await button(page, "Now").click();
  await shows(tile(page, "Unhealthy"), /^1$/);

  await map.click({ position: { x: 10, y: 34 } }); // The first rack's name.
  await shows(tile(page, "GPUs"), /^4$/);
  assert.equal(param(page, "rack"), "rack-a");
  await hoverShows(page, card(page, "Power by node"), "2.1 kW");
  await page.goBack();
  await shows(tile(page, "GPUs"), /^8$/);
});

/** Counts the pixels of the heat map that have the color of a CSS variable. */
const pixels = (page, name) =>
  page.getByRole("application").evaluate((canvas, name) => {
    const color = getComputedStyle(canvas).getPropertyValue(`--${name}`).trim();
    const { data } = canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height);
    const wanted = parseInt(`ff${color.slice(5, 7)}${color.slice(3, 5)}${color.slice(1, 3)}`, 16);
    return new Uint32Array(data.buffer).filter((pixel) => pixel === wanted).length;
  }, name);

/** Moves through the cells of the heat map from the first, and checks their tooltips. */
async function visitCells(page, ...texts) {
  await settled(page);
  await page.getByRole("application").press("Escape");
  for (const text of texts) {
    await page.keyboard.press("ArrowRight");
    await shows(page.getByRole("tooltip"), text);
  }
}

uiTest("a large fleet is drawn by rack", { path: "status" }, async (page) => {
  await settled(page);
  const responses = [];
  page.on("response", (r) => r.url().endsWith("/query") && responses.push(r.text().catch(() => "")));
  await page.goto("./?cells=4");
  await shows(card(page, "GPUs"), "Each cell is a rack.");
  await shows(
    page.locator(".tiles"),
    /8in 2 nodes.*54%4 busy, 1 free.*2of 6 allocated.*2.31 kW.*70 °C.*Unhealthy10 unk/,
  );
  await shows(card(page, "Needs attention").locator("tbody"), /node-b \/ 3.*XID 79/);
  await shows(card(page, "Workloads").locator("tbody"), /^robotics \/ notebook2$/);
  await visitCells(page, /rack-a.*Busy4.*95%.*70 °C.*525 W/, /rack-b.*idle2Free1Unhealthy1/);
  const named = new Set((await Promise.all(responses)).join().match(/(?<="uuid":")[^"]+/g));
  named.delete("node-a3"); // It has an alert.
  assert.ok(named.has("node-b3") && named.size <= 2, "only the faulty and the hottest GPU are downloaded");
  for (const mode of ["Temperature", "Power", "Health", "Utilization", "Team"]) {
    await button(page.getByRole("group", { name: "Color by" }), mode).click();
    await page.getByRole("button", { name: mode, exact: true, pressed: true }).waitFor();
    await eventually(async () => assert.ok((await pixels(page, "unhealthy")) > 100, `${mode} hides the unhealthy GPU`));
  }
  await visitCells(page, "vision (4)", "robotics (2)");
  await page.keyboard.press("Enter");
  await shows(tile(page, "GPUs"), /^4$/);
  assert.equal(param(page, "rack"), "rack-b");
  await visitCells(page, "node-b / 0");
  await page.goBack();

  // Queries do the searching, and few enough results are shown singly.
  for (const [text, count] of [
    ["ROBOT", 2],
    ["xid 79", 1],
    ["idle", 2],
    ["h100", 8],
    ["node-a busy", 4],
    ["free", 1],
  ]) {
    await page.getByRole("searchbox").fill(text);
    await settlesAt(page, () => tile(page, "GPUs").innerText(), String(count));
  }
  await page.getByRole("searchbox").fill(`unknown ${HOSTILE}($&`);
  await shows(card(page, "GPUs"), "No GPU matches at this time.");
  await page.goto("./?cells=1&team=robotics");
  await visitCells(page, /rack-b2 GPUs.*idle2/);
});

uiTest("a large fleet with GPUs outside racks", { path: "?tenant=rackless&cells=3" }, async (page) => {
  await shows(card(page, "GPUs"), "Each cell is a rack or node.");
  await visitCells(page, /node-b4 GPUs.*Unhealthy1/, "rack-a");
  await page.keyboard.press("Enter");
  await shows(card(page, "GPUs"), "Each cell is a node."); // The rack is still too large.
  await visitCells(page, /node-a4 GPUs.*Busy4/);
  await page.keyboard.press("Enter");
  await shows(page.locator("h1"), "node-a");
});

uiTest("a large fleet with a restricted token", { path: "?cells=1", token: "robotics" }, async (page) => {
  await shows(tile(page, "Power"), "140 W");
  await visitCells(page, /rack-b2 GPUs.*idle2/);
});

uiTest("alerts that reach nobody", {}, async (page) => {
  for (const name of ["Fleet", "Alerts"]) {
    await link(page, name).click();
    await shows(page.locator("h1"), name);
    await shows(unheard(page), /nobody is notified.*--alertmanager\.url/);
    await settled(page);
    assert.equal(await page.getByText("nobody is notified").count(), 1);
  }
  await Promise.all([page.waitForResponse(/rules\?/), page.goto("./?tenant=new")]);
  await shows(page.locator("main"), "Connect Prometheus");
  await button(page, "Look for older GPUs").click();
  await shows(page.locator("main"), "No GPUs were found in the stored history.");
  assert.equal(await unheard(page).count(), 0);
});

uiTest("from the fleet to a GPU, a node and a workload", { path: "?range=1h" }, async (page) => {
  await page.getByRole("application").focus();
  await page.keyboard.press("Escape");
  for (const [key, gpu] of [
    ["ArrowRight", "node-a / 0"],
    ["ArrowRight", "node-a / 1"],
  ]) {
    await page.keyboard.press(key);
    await shows(page.getByRole("tooltip"), gpu);
  }
  await page.keyboard.press("Enter");
  await shows(page.locator("h1"), "node-a / 1");
  await shows(tile(page, "Power"), "600 W");
  await unfold(page, "Usage");
  await shows(card(page, "Workloads"), "vision / train");
  await unfold(page, "Readings");
  await hoverShows(page, card(page, "Utilization"), "95%");
  await button(page, "1y").click();
  await settled(page);
  await button(page, "1h").click();

  await link(page, "node-a").click();
  await shows(tile(page, "GPUs"), /^4$/);
  await settled(page); // Columns move while their values arrive, so a click could hit another.
  await button(card(page, "GPUs"), "Power").click();
  await button(card(page, "GPUs"), "Power ↓").click();
  await shows(card(page, "GPUs").locator("tbody tr"), /GPU 3.*300 W/);
  await unfold(page, "Readings");
  await button(card(page, "Power"), "GPU 3").click();
  await hoverShows(page, card(page, "Power"), "300 W");

  await link(page, "vision / train").click();
  await unfold(page, "Its GPUs", "Usage and timeline");
  await shows(card(page, "GPUs side by side").locator("tbody tr"), /GPU 3.*Straggler 50%/);
  assert.equal(await page.getByText("Straggler", { exact: true }).count(), 1);
  await eventually(async () => {
    const plot = card(page, "Power").locator(".u-over");
    await plot.hover({ position: { x: 200, y: 50 } });
    const { x, y } = await plot.boundingBox();
    await page.mouse.down();
    await page.mouse.move(x + 300, y + 50, { steps: 3 });
    await page.mouse.up();
    assert.match(param(page, "range"), /^\d+m$/);
  });

  await page.goto("./node?node=node-b");
  await shows(alerts(page), /GPULost.*XID 79: The GPU has fallen off the bus.*node-b \/ 3.*Drain and reboot/);
});

const workload = (name) => `workload?tenant=jobs&cluster=east&team=research&workload=${name}&range=1h`;

/** Waits until a chart of the timeline has a value in its middle. */
const laneHas = (page, name, value) =>
  eventually(async () => {
    await page.mouse.move(0, 0); // After a redraw, only a move opens the tooltip again.
    await card(page, name).locator(".u-over").hover();
    assert.deepEqual(await page.getByRole("tooltip").locator(".row b").allTextContents(), [value]);
  });

uiTest("the timeline of a slow job", { path: workload("slow") }, async (page) => {
  await unfold(page, "Usage and timeline");
  await shows(card(page, "Clock").locator("header"), /Below the others: slow-3$/);
  const lanes = () => card(page, "Timeline").locator("h3").allTextContents();
  await settlesAt(page, lanes, ["Step time", "Loss", "Power", "Clock", "Utilization", "Temperature", "GPUs by state"]);
  await hoverShows(page, card(page, "Step time"), "4 s");
  await hoverShows(page, card(page, "Clock"), "1.98 GHz (1 GHz to 1.98 GHz)");
  assert.doesNotMatch(await card(page, "Power").innerText(), /Below the others/);
  const timeAxes = (plots) => new Set(plots.map((p) => p.style.left + p.style.width)).size;
  await settlesAt(page, () => page.locator(".lane .u-over").evaluateAll(timeAxes), 1);
});

uiTest("the timeline of an inference server", { path: workload("chat") }, async (page) => {
  await shows(alerts(page), "GPUUncorrectableMemoryErrors");
  await unfold(page, "Usage and timeline");
  await laneHas(page, "Queue", "7");
  const costs = (text) => laneHas(page, "Cost per million tokens", text);
  await costs("1.00"); // 3.60 an hour, for 1,000 tokens a second.
  await page.getByPlaceholder("Price per GPU-hour").fill("1, H100=9");
  await page.keyboard.press("Enter");
  await costs("2.50");
});

uiTest("a busy workload that uses little of its GPU", { path: workload("small") }, async (page) => {
  await unfold(page, "Usage and timeline");
  await shows(tile(page, "Busy share"), /^100%$/);
  await shows(tile(page, "Mean utilization"), /^6%$/);
  await shows(tile(page, "Peak memory"), /^1.5 GiB$/);
  await laneHas(page, "SM activity", "4%");
  await laneHas(page, "Tensor activity", "1%");
  await laneHas(page, "Memory", "1.5 GiB");
  await page.goto("./team?tenant=jobs&team=research");
  await shows(card(page, "Workloads that fit a smaller MIG profile"), /small.*7g.80gb.*1g.10gb/s);
});

uiTest("a GPU's identity and earlier failures", { path: "gpu?uuid=node-b3&range=5m" }, async (page) => {
  await shows(card(page, "Hardware"), /0000:53:00.0.*1654922.*580.95.05/s);
  await shows(card(page, "Failures"), /XID 79.*node-b/s);
});

uiTest("stalled and blocked workloads say so", { path: workload("hung") }, async (page) => {
  await shows(alert(page), "This workload is stalled");
  await unfold(page, "Usage and timeline");
  await shows(tile(page, "Stalled"), /^(1\.9|2(\.\d)?)$/); // It has hung from its start.
  await shows(tile(page, "Busy share"), /^\d\d?%$/);
  await shows(tile(page, "Cost in this range"), /^[678]\.\d\d$/); // Two GPUs for an hour.
  await laneHas(page, "Throughput", "0"); // Its gauge is stuck at 5,000.
  await page.goto(`./${workload("broken")}`);
  await shows(alert(page), /This workload is blocked.*hardware of broken/);
  await shows(alerts(page), /GPULost.*broken \/ 3/);
  await unfold(page, "Usage and timeline");
  await hoverShows(page, card(page, "Power"), "XID 79"); // It precedes the ruler, and so its alert, by 20 minutes.
  await link(page, "hardware of broken").click();
  await shows(alerts(page), /GPULost.*broken \/ 3/);
  assert.equal(param(page, "node"), "broken");
  for (const cells of ["", 4]) {
    await page.goto(`./?tenant=jobs&cells=${cells}`);
    await shows(tile(page, "Unavailable"), /^2$/);
    await shows(tile(page, "Stalled"), /^2$/);
    await shows(tile(page, "Blocked"), /^3$/);
  }
});

uiTest("no page looks calm while an alert fires", { path: "?tenant=jobs&color=health" }, async (page) => {
  for (const cells of [4, ""]) {
    await page.goto(`./?tenant=jobs&color=health&cells=${cells}`);
    await shows(card(page, "Needs attention"), /chat \/ 0GPUUncorrectableMemoryErrors/);
    await eventually(async () => assert.ok((await pixels(page, "alert")) > 100));
  }
  for (const path of [`gpu?uuid=${UUID}`, "node?node=chat", "?rack=rack-c"]) {
    await page.goto(`./${path}&tenant=jobs`);
    await shows(page.getByRole("status"), "Needs attention now: 1 problem.");
    await shows(alerts(page), /warning, firing.*What to do: Restart the affected job/s);
    assert.equal(await alerts(page).getByRole("listitem").count(), 1, path);
  }
  await page.goto("./team?team=research&range=last-year&tenant=jobs");
  await shows(alert(page), /Firing now:GPULost broken \/ 3/);
  await page.goto("./node?node=broken&end=1700000000&tenant=jobs");
  await shows(alert(page), /Needs attention now.*This page shows the past/);
  await shows(alerts(page), /GPULostcritical, firing now.*broken \/ 3/);
});

const minutesAgo = (minutes) => Math.floor(Date.now() / 1000) - minutes * 60;

uiTest("a page is about now, or says that it is about the past", { path: "status" }, async (page) => {
  for (const [name, path, isLive] of [
    ["a fresh link", `?rack=rack-b&end=${minutesAgo(-30)}`, true],
    ["an instant of a live range", `?rack=rack-b&end=${minutesAgo(-30)}&at=${minutesAgo(45)}`, false],
    ["a page without alerts", `inventory?end=${minutesAgo(45)}`, false],
  ]) {
    await page.goto(`./${path}`);
    assert.equal(await button(page, "Now").getAttribute("aria-pressed"), String(isLive), name);
    assert.equal(await page.getByText(/The past: \d+m ago/).count(), isLive ? 0 : 1, name);
  }
});

uiTest("an old link lists each alert once, as it is now", { path: "status" }, async (page) => {
  // Silence buttons need an Alertmanager, which this fleet lacks.
  await settled(page);
  await page.route("**/status/session*", async (route) => {
    const json = await (await route.fetch()).json();
    json.data.alertmanager = true;
    await route.fulfill({ json });
  });
  const none = { status: "success", data: { silences: [], alerts: [] } };
  await page.route("**/v1/silences*", (route) => route.fulfill({ json: none }));

  for (const [name, end] of [
    ["while it fired", minutesAgo(0)],
    ["before it began", minutesAgo(45)],
  ]) {
    await page.goto(`./gpu?uuid=node-b3&end=${end}`);
    await shows(page.locator("main"), "GPULost");
    await settled(page);
    assert.equal(await page.getByText("GPULost", { exact: true }).count(), 1, name);
    const lost = alerts(page)
      .getByRole("listitem")
      .filter({ hasText: /^GPULostcritical, firing now/ });
    assert.equal(await button(lost, "Silence").count(), 1, name);
    assert.equal(await button(page, "Silence").count(), await page.getByText(", firing now").count(), name);
  }

  await page.goto(`./?at=${minutesAgo(0)}`);
  await shows(page.locator("main"), /Problems at.*GPULost/s);
  assert.equal(await button(page, "Silence").count(), 0, "the fleet's past");

  await page.goto("./?rack=rack-b");
  await shows(alerts(page), "GPULost");
  await settled(page);
  assert.equal(await page.getByRole("row", { name: "GPULost" }).count(), 0, "a rack has no second list");

  await page.goto(`./gpu?tenant=jobs&uuid=turns-0&end=${minutesAgo(28)}`);
  await shows(alerts(page), "PortFlappingcritical, ended");
  assert.equal(await button(page, "Silence").count(), 0);
});

uiTest("an alert has the same start on every page", { path: "node?node=node-b" }, async (page) => {
  const timeIn = async (locator) => (await locator.innerText()).match(/\d+:\d+ GMT/)?.[0];
  const lost = alerts(page)
    .getByRole("listitem")
    .filter({ hasText: /^GPULost/ });
  const start = await timeIn(lost);
  assert.ok(start);
  for (const [path, locator] of [
    ["alerts?tab=history", card(page, "Alert history").getByRole("row", { name: "GPULost" })],
    ["alerts", card(page, "GPULost")],
    [`?rack=rack-b&range=5m&end=${minutesAgo(5)}`, lost],
  ]) {
    await page.goto(`./${path}`);
    assert.equal(await timeIn(locator), start, path);
  }
});

uiTest("a start does not depend on the range, or is given as a bound", { path: "status" }, async (page) => {
  const now = Math.floor(minutesAgo(0) / 60) * 60;
  const ago = (minutes) => now - minutes * 60;
  const series = (name, labels, value, from, to) => ({
    labels: { __name__: name, ...labels },
    samples: Array.from({ length: from - to + 1 }, (_, i) => [ago(from - i), value]),
  });
  const firing = (alertname) => series("ALERTS", { alertname, alertstate: "firing" }, 1, 40, 0);
  const history = [
    ...["Complete", "RecordedLate", "Unrecorded"].map(firing),
    series("ALERTS_FOR_STATE", { alertname: "Complete" }, ago(42), 40, 0),
    series("ALERTS_FOR_STATE", { alertname: "RecordedLate" }, ago(42), 2, 0),
  ];
  await eventually(() => write(varve.url, history, { Authorization: "Bearer admin", "X-Scope-OrgID": "starts" }));

  const startOf = (name) => page.getByRole("row", { name }).getByRole("cell").first().innerText();
  let start;
  for (const range of ["5m", "1h", "7d", `5m&end=${ago(25)}`]) {
    await page.goto(`./alerts?tab=history&tenant=starts&range=${range}`);
    start ??= await startOf("RecordedLate");
    assert.doesNotMatch(start, /before/);
    assert.equal(await startOf("RecordedLate"), start, range);
    assert.equal(await startOf("Complete"), start, range);
    assert.match(await startOf("Unrecorded"), /^before /, range);
  }
});

uiTest("a node shows its evidence, and folds the rest", { path: "node?node=slurm-1&tenant=site" }, async (page) => {
  await card(page, "Memory errors").waitFor();
  await settled(page);
  const cards = await page.locator("h2").allTextContents();
  assert.deepEqual(cards, ["Alerts and faults", "GPUs", "Failures", "Throttling", "Memory errors"]);
});

uiTest("past alerts belong to what was there", { path: "gpu?tenant=jobs&uuid=turns-0" }, async (page) => {
  await shows(alerts(page), /PortFlappingcritical, ended.*turns mlx5_0/);
  await page.goto(`./${workload("early")}`);
  await shows(alerts(page), "None in this time range.");
  await page.goto(`./${workload("late")}`.replace("1h", "7d"));
  await link(alerts(page), "turns mlx5_0").click();
  await shows(page.locator("h1"), /^turns$/);
  assert.match(param(page, "range"), /^[12]h/);
  await shows(alerts(page), "PortFlapping");
});

uiTest("search covers the time range", { path: "?tenant=jobs&q=research+EARLY" }, async (page) => {
  await shows(card(page, "GPUs"), "See the results above.");
  await button(page, "Search 30 days").click();
  await page.waitForURL(/range=30d/);
  await settled(page);
  await link(card(page, "Found"), "research / early").click();
  await page.waitForURL(/workload\?.*range=\d+h/); // It zooms to the run.
  await unfold(page, "Usage and timeline");
  await shows(tile(page, "GPUs"), /^1$/);
  for (const cells of ["", 4]) {
    await page.goto(`./?tenant=jobs&cells=${cells}&q=${UUID}`);
    await shows(tile(page, "GPUs"), /^1$/);
    await shows(card(page, "Found"), /GPUschat \/ 0$/);
  }
  await page.getByRole("searchbox").fill("resea");
  await link(card(page, "Found"), "research").click();
  await shows(page.locator("h1"), "research");
});

uiTest("the runbook is served without a credential", { path: "runbook", token: "", statuses: [401] }, async (page) => {
  const response = await page.request.get("api/v1/alerts", { headers: { Authorization: "Bearer admin" } });
  const lost = (await response.json()).data.alerts.find((a) => a.labels.alertname === "GPULost");
  const url = new URL(lost.annotations.runbook_url);
  assert.equal(url.hostname, "127.0.0.1");
  await page.goto(`.${url.pathname}${url.hash}`);
  await shows(page.locator(".target"), "GPULost");
  await page.waitForFunction(() => scrollY > 0);
  await link(page, "sees a reset").click();
  await shows(page.locator(".target"), "Health");
});

uiTest("capacity: prices, queries and downloads", { path: "capacity" }, async (page) => {
  await shows(card(page, "Teams").locator("tbody tr"), "robotics");
  await shows(tile(page, "Team with the most waste, by cost"), "robotics");
  await button(page, "Failures").click();
  await shows(card(page, "Failed GPUs"), "down (xid)");
  await button(page, "Billing").click();
  await page.getByPlaceholder("Price per GPU-hour").fill("H100=1000, 1");
  await page.keyboard.press("Enter");
  await shows(tile(page, "Cost of waste"), /^[12],\d{3}\.\d\d$/); // Two GPUs for an hour.
  await shows(page.locator("main"), "This is an estimate, not a bill.");
  assert.match(await download(page, button(card(page, "Teams"), "CSV")), /,estimate\nrobotics,/);
  assert.match(await download(page, button(page, "Report")), /<html[^]*robotics/);
  await page.getByLabel("Time range").selectOption("last-year");
  await page.getByLabel("Time range").selectOption("custom");
  await page.getByLabel("First day").fill("2020-01-01");
  await page.getByLabel("Last day").fill("2020-01-07");
  await shows(page.locator("main"), /Jan 1, 2020 to Jan 7, 2020.*no entries/);
  await page.getByLabel("Time range").selectOption("");
  await shows(card(page, "Teams"), "robotics");
  await button(page, "PromQL").click();
  await card(page, "Teams").locator(".queries a").nth(2).click();
  await shows(card(page, "Query").locator("tbody"), "robotics");
});

uiTest(
  "the cost of a failure, and of a team",
  { path: "capacity?range=7d&price=A100=1", statuses: [400] },
  async (page) => {
    await shows(page.locator("main"), '"H100" in cluster "east" has no price');
    await shows(tile(page, "Cost of failures"), "GPU-hours");
    await button(page, "FOCUS").click();
    await shows(alert(page), "FOCUS needs a price");
    await page.getByPlaceholder("Price per GPU-hour").fill("1000");
    await page.keyboard.press("Enter");
    await shows(tile(page, "Cost of failures"), /^\d{3}\.\d\d USD$/); // One GPU for some 20 minutes.
    await button(page, "Failures").click();
    await link(card(page, "Cost of each failure"), "node-b").click();
    await shows(page.locator("h1"), "node-b");
    assert.match(param(page, "range"), /^(5\dm|1h)/);
    await page.goBack();

    await button(page, "Billing").click();
    await link(card(page, "Teams"), "vision").click();
    await shows(page.locator("h1"), "vision");
    await shows(tile(page, "Estimated cost"), /^[345],\d{3}\.\d\d$/); // Four GPUs for an hour.
    assert.doesNotMatch(await page.locator("main").innerText(), /robotics|notebook/);
    const focus = await download(page, button(page, "FOCUS"));
    assert.match(focus, /^BillingPeriodStart,[^]*,anonymous,vision,vision,/);
    assert.doesNotMatch(focus, /robotics/);
    await link(card(page, "Workloads"), "train").click();
    await shows(page.locator("h1"), "train");
    assert.match(param(page, "range"), /^7d/);
  },
);

uiTest("stalled time is waste, and blocked time is not", { path: "team?team=research&tenant=jobs" }, async (page) => {
  const cells = async (workload) => {
    const table = card(page, "Workloads");
    await link(table, workload).waitFor();
    const titles = await table.locator("th button").allInnerTexts();
    const values = await table.getByRole("row", { name: workload }).locator("td").allInnerTexts();
    return Object.fromEntries(titles.map((title, i) => [title, parseFloat(values[i])]));
  };
  const [hung, broken] = [await cells("hung"), await cells("broken")];
  assert.ok(hung.Stalled > 1 && hung["Wasted share"] > 50, JSON.stringify(hung));
  assert.ok(broken.Blocked > 0.5 && broken["Wasted share"] < 10, JSON.stringify(broken));
  await link(card(page, "Cost of each failure"), "broken").click();
  await shows(page.locator("h1"), "broken");
});

uiTest("a failure's evidence and jobs", { path: workload("broken") }, async (page) => {
  await link(page, "this failure").click();
  await shows(page.locator(".page-header"), /Failure of broken.*ongoing/);
  const id = param(page, "id");
  await shows(card(page, "Evidence"), /Causexid 79.*xid 79varveGPU 3.*GMT/);
  await shows(card(page, "Jobs"), /Unhealthy.*Blocked.*broken/);
  await shows(tile(page, "Downtime"), /^\d\dm/);
  await shows(tile(page, "Missing"), /^0$/);
  assert.equal(await card(page, "Evidence").locator("tbody tr").count(), 1);
  await link(card(page, "Evidence"), "broken").click();
  await card(page, "Failures").getByRole("link").click();
  assert.equal(param(page, "id"), id);

  await page.goto("./node?node=slurm-1&tenant=site");
  await link(page, "See the failure").click();
  await shows(card(page, "Evidence"), /Out of servicesince.*bad fanslurm/);
  await shows(card(page, "Jobs"), "1339154");
});

uiTest("a failure costs what the report says", {}, (page) =>
  // It is ongoing, so a step can pass between the two pages.
  eventually(async () => {
    await page.goto("./capacity?tenant=jobs&price=1000");
    const cost = await tile(page, "Cost of failures").innerText();
    await button(page, "Failures").click();
    await card(page, "Cost of each failure").locator("tbody a").first().click();
    assert.equal(`${await tile(page, "Cost").innerText()} USD`, cost);
    await shows(page.getByRole("group", { name: "Cost", exact: true }), "Estimate: ");
  }),
);

uiTest("a failure's command is safe to paste", { path: "suspects?tenant=hostile" }, async (page) => {
  await page.locator(".evidence a").click();
  await shows(page.locator(".page-header"), "ended");
  const command = await card(page, "If this was no failure").locator("pre").innerText();
  const words = execFileSync("sh", ["-c", `printf '%s\\n' ${command}`], { encoding: "utf8" }).split("\n");
  const flags = Object.fromEntries(words.map((word) => word.split(/=(.*)/)));
  assert.deepEqual([flags["--tenant"], flags["--cluster"], flags["--node"]], ["hostile", HOSTILE, HOSTILE]);
  const minutes = (Date.parse(flags["--end"]) - Date.parse(flags["--start"])) / 60_000;
  await shows(tile(page, "Downtime"), `${minutes}m`);
});

uiTest("a team sees only its own part of a failure", { path: workload("broken"), token: "research" }, async (page) => {
  const failure = link(page.getByRole("group", { name: "Interruptions" }), "Failure 1");
  // The run gets its failure a minute or two after the fleet has started, and the page refreshes only once a minute.
  await eventually(async () => {
    await page.reload();
    await settled(page);
    assert.ok(await failure.isVisible());
  });
  await failure.click();
  await shows(card(page, "Jobs"), "broken");
  await shows(tile(page, "Cost"), /^[1-9]/);
  assert.doesNotMatch(await page.locator("main").innerText(), /xid|varve gpu verdict/i);
  await page.goto("./team?team=research&tenant=jobs");
  await shows(card(page, "Cost of each failure"), /ongoing.*broken/);
});

uiTest("an unknown failure", {}, async (page) => {
  for (const id of ["", HOSTILE, "20260330-015000-1a2b3c4d", "29990330-015000-1a2b3c4d"]) {
    await page.goto(`./failure?id=${encodeURIComponent(id)}`);
    await shows(page.locator("main"), "No failure has this ID");
  }
});

uiTest("a standing fault is a hint, and no failure", { path: "node?node=drained&tenant=jobs" }, async (page) => {
  await shows(page.locator("main"), /Out of service: cordoned.*hint: it already had GpuPowerWatch/);
  await page.goto("./alerts?tab=history&tenant=jobs");
  await shows(card(page, "Out of service for an unknown reason"), /Hints.*GpuPowerWatch/);
});

uiTest("suspect nodes", { path: "suspects" }, async (page) => {
  const first = card(page, "Ranking").locator("tbody tr").first();
  await shows(first, /^1node-b1.*XID 79GPULost.*xid 79$/);
  await first.getByRole("link").last().click();
  await shows(page.locator("h1"), "Failure of node-b");
});

uiTest("query: completion, views and several expressions", { path: "graph", statuses: [400] }, async (page) => {
  const [first, second] = [0, 1].map((i) => card(page, "Query").nth(i));
  await first.getByRole("textbox", { name: "Expression" }).pressSequentially("varve:gpu_power_w");
  await page.getByRole("option", { name: "varve:gpu_power_watts" }).click();
  await page.keyboard.press("Enter");
  await hoverShows(page, first, '{node="node-a", gpu="0"}');
  assert.equal(param(page, "g0.expr"), "varve:gpu_power_watts");
  await button(first, "Stacked").click();
  await button(first, "Plan").click();
  await shows(first.locator("pre"), "scan");
  await button(first, "Analyze").click();
  await shows(first.locator("pre"), "samples");

  await button(page, "Add query").click();
  // A new editor may miss what is filled in at once. The query is then empty.
  await eventually(async () => {
    await second.getByRole("textbox", { name: "Expression" }).fill("sum(");
    await button(second, "Run").click();
    assert.equal(param(page, "g1.expr"), "sum(");
  });
  await shows(second.getByRole("alert"), "parse error");
  await button(first, "Remove query").click();
  await shows(first.getByRole("alert"), "parse error");

  // These are the links of Prometheus and Alertmanager.
  const warns = "rate(varve:gpu_power_watts[5m])";
  await page.goto(`./graph?g0.expr=time()&g0.tab=1&g0.moment_input=2020-01-01 00:00:00&g1.expr=${warns}&g1.tab=0`);
  await shows(first.locator("tbody"), "1577836800");
  await shows(second.getByRole("status"), "might not be a counter");
});

uiTest("alerts, rules and backtests", { path: "alerts", statuses: [400] }, async (page) => {
  await shows(card(page, "GPULost").locator("tbody"), /critical.*GPU 3 of node-b/);
  await link(card(page, "GPULost"), "Graph").click();
  await shows(card(page, "Query"), "the time since each");
  await page.goBack();
  await button(page, "Rules").click();
  await page.getByRole("searchbox", { name: "Filter" }).fill("GPULost");
  await page.locator("summary", { hasText: "GPUTemperatureHigh" }).waitFor({ state: "detached" });
  await page.locator("summary", { hasText: "GPULost" }).click();
  await link(page, "Backtest").click();
  await shows(card(page, "Firings").locator("tbody"), /node=node-b.*ongoing/);
  const file = page.getByLabel("Rule file");
  await file.fill("groups: [{name: a, rules: [{alert: Busy, expr: 'varve:gpu_power_watts > 500'}]}]");
  await button(page, "Run backtest").click();
  await shows(card(page, "Result").locator("tbody tr"), /^Busy33/);
  await file.fill("groups: nonsense");
  await button(page, "Run backtest").click();
  await shows(alert(page), "Could not load the backtest");
});

uiTest("status", { path: "status" }, async (page) => {
  await shows(tile(page, "Ingestion rate"), /^\d/);
  await shows(card(page, "Doctor"), /dcgm-exporter reports 8 GPUs.*NOBODY IS NOTIFIED/s);
  const nameless = { labels: { job: "nameless" }, samples: [[Math.floor(Date.now() / 1000), 1]] };
  await assert.rejects(write(varve.url, [nameless], { Authorization: "Bearer admin" }));
  await page.reload();
  await shows(tile(page, "Rejected"), /^[1-9]/);
  await shows(card(page, "Rejected samples"), "nameless");
  await shows(card(page, "Limits"), "123,456");
  await shows(card(page, "Bucket and retention"), "{} raw 30d, downsampled 5y");
  await Promise.all([page.waitForResponse(/status\/tenant\?sizes=true/), button(page, "Measure sizes").click()]);
  await shows(card(page, "Bucket and retention"), "{} raw 30d, downsampled 5y");
  await shows(card(page, "Members").locator("tbody"), "ingester");
  await button(page, "1d").click();
  await shows(page.getByRole("row", { name: "DCGM_FI_DEV_GPU_TEMP" }), "+8");
  await link(page, "DCGM_FI_DEV_GPU_TEMP").click();
  await shows(card(page, "Values by label").getByRole("row", { name: "Hostname" }), /2.*\+2/);
});

uiTest("a restricted token", { token: "", statuses: [400, 401, 403] }, async (page) => {
  for (const token of ["wrong", "robotics"]) {
    await page.getByLabel("Token").fill(token);
    await Promise.all([page.waitForEvent("load"), page.keyboard.press("Enter")]);
    if (token === "wrong") await shows(alert(page), "invalid credentials");
  }
  await shows(tile(page, "GPUs"), /^2$/);
  await shows(tile(page, "Power"), "140 W");
  const visit = async (name, locator, text) => {
    await link(page, name).click();
    await shows(locator, text);
    await settled(page);
    assert.doesNotMatch(await page.locator("main").innerText(), /\bvision|node-a|Could not/);
  };
  await visit("robotics / notebook", tile(page, "Goodput"), /^≤ 0%$/);
  await unfold(page, "Usage and timeline", "Its GPUs");
  await shows(page.locator("main"), "100% of its time");
  await visit("GPU 0", tile(page, "State"), "Allocated but idle");
  await visit("Capacity", card(page, "Teams"), "robotics");
  await visit("robotics", card(page, "Workloads"), "notebook");
  await visit("Suspects", page.locator("main"), "You do not have access to the suspect nodes");
  await visit("Alerts", page.locator("main"), "Of your spend, your workloads");
  assert.doesNotMatch(await page.locator("main").innerText(), /GPULost/); // It is about another GPU of its node.
  await visit("Status", card(page, "Members"), "You do not have access");
  await page.goto("./team?team=vision");
  await shows(page.locator("main"), 'this credential sees no team "vision"');
  await button(page, "Sign out").click();
  await shows(page.locator("h1"), "Sign in");
});

uiTest("a team sees the memory, clocks and alerts of its GPUs", { path: "alerts", token: "research" }, async (page) => {
  await shows(card(page, "Firing alerts"), /criticalGPULostbroken \/ 3/);
  await link(page, "broken / 3").click();
  await shows(tile(page, "State"), "Unhealthy");
  await shows(alerts(page), /GPULost.*XID 79.*since before/);
  await link(page, "Fleet").click();
  await shows(card(page, "Needs attention"), /broken \/ 3.*GPULost/);
  await page.goto("./gpu?uuid=small-0&range=1h");
  await unfold(page, "Readings");
  await hoverShows(page, card(page, "Memory used"), "1.5 GiB");
  await page.goto("./node?node=slow-3&range=1h");
  await unfold(page, "Readings");
  await hoverShows(page, card(page, "Clock"), "1 GHz");
  await page.goto(`./${workload("slow")}`);
  await unfold(page, "Usage and timeline");
  await shows(card(page, "Clock"), "Below the others: slow-3");
  await page.goto(`./${workload("broken")}`);
  await shows(alerts(page), /GPULost.*broken \/ 3/);
});

uiTest("all tabs share a login", { token: "", statuses: [401] }, async (page) => {
  await page.getByLabel("Token").fill("robotics");
  await page.keyboard.press("Enter");
  await shows(tile(page, "GPUs"), /^2$/);
  const other = await page.context().newPage();
  await other.goto("./");
  await shows(tile(other, "GPUs"), /^2$/);
  await button(other, "Sign out").click();
  for (const tab of [other, page]) await shows(tab.locator("h1"), "Sign in");
  assert.doesNotMatch(await page.evaluate(() => JSON.stringify(localStorage)), /robotics/);
});

uiTest("search from other pages", { path: "runbook" }, async (page) => {
  for (const path of ["alerts", "runbook"]) {
    await page.goto(`./${path}?tenant=jobs`);
    await page.getByRole("searchbox", { name: "Search" }).fill("early");
    await page.keyboard.press("Enter");
    await shows(page.locator("h1"), "early"); // It is the only result.
  }
});

// The policy is off, because it must not be the only defense.
uiTest("labels and annotations are only text", { path: "?tenant=hostile&range=1h", bypassCSP: true }, async (page) => {
  const literal = async (locator, text = HOSTILE) => {
    await shows(locator, text);
    await settled(page);
    assert.equal(await page.locator("main img, a[href^=javascript]").count(), 0);
  };
  const tag = HOSTILE.slice(0, HOSTILE.indexOf(">") + 1); // PromQL escapes the rest.
  await button(page, "Team").click();
  await literal(card(page, "GPUs").locator(".legend"));
  await page.getByRole("application").press("ArrowDown");
  await literal(page.getByRole("tooltip"));
  await page.keyboard.press("Shift+Enter");
  await literal(page.locator("h1"));
  await unfold(page, "Readings");
  await hoverShows(page, card(page, "Power"), HOSTILE);
  await link(page, `GPU ${HOSTILE}`).click();
  await literal(page.locator("h1"), `${HOSTILE} / ${HOSTILE}`);
  await unfold(page, "Usage");
  await link(card(page, "Workloads"), `${HOSTILE} / ${HOSTILE}`).click();
  await unfold(page, "Its GPUs");
  await literal(card(page, "GPUs side by side"));
  await link(page, "Capacity").click();
  await button(page, "Usage").click();
  await literal(card(page, "Workloads"));
  await button(page, "Overview").click();
  assert.doesNotMatch(await download(page, button(page, "Report")), /<img/);
  await link(card(page, "Teams"), HOSTILE).click();
  await literal(page.locator("h1"));
  await literal(card(page, "Workloads"));
  await link(page, "Alerts").click();
  await literal(card(page, "Hostile").locator("tbody"), `other: ${HOSTILE}`);
  await link(card(page, "Hostile"), "Backtest").click();
  await literal(card(page, "Firings"));
  await button(page, "Rules").click();
  await literal(card(page, HOSTILE));
  await button(page, "History").click();
  await literal(card(page, "Alert history"));
  await link(page, "Inventory").click();
  await link(card(page, "Models and drivers"), HOSTILE).click();
  await literal(card(page, "GPUs"));
  await link(page, "Status").click();
  await card(page, "Series by metric").getByRole("button", { name: "Show more" }).click();
  await link(page, HOSTILE).click();
  await shows(card(page, "Values by label"), "Of one metric");
  await literal(card(page, "Values by label").locator("tbody"));

  await link(page, "Query").click();
  const editor = page.getByRole("textbox", { name: "Expression" });
  await editor.pressSequentially('{le="');
  await shows(page.getByRole("option"), tag);
  await editor.fill('{le!=""}');
  await button(page, "Run").click();
  await hoverShows(page, card(page, "Query"), HOSTILE);
  await literal(page.locator(".legend"));
  await button(page, "Table").click();
  await literal(page.locator("tbody"));
});

uiTest("the theme follows the system, until it is switched", { colorScheme: "dark" }, async (page) => {
  await page.locator("html[data-theme=dark]").waitFor();
  await button(page, "Switch theme").click();
  await page.locator("html[data-theme=light]").waitFor();
  await page.reload();
  await page.locator("html[data-theme=light]").waitFor();
});

uiTest("an empty store", {}, async (page) => {
  await shows(tile(page, "GPUs"), /^8$/);
  await page.getByRole("combobox", { name: "Tenant" }).fill("new");
  await page.keyboard.press("Enter");
  await shows(page.locator("pre"), `url: ${varve.url}/api/v1/write headers: {X-Scope-OrgID: "new"}`);
  for (const [name, text] of [
    ["Capacity", "The ledger has no entries"],
    ["Suspects", "no evidence against any node"],
    ["Alerts", "No alerts are firing"],
    ["Status", "There are no series"],
  ]) {
    await link(page, name).click();
    await shows(page.locator("main"), text);
  }
  for (const path of ["node?node=x", "gpu?uuid=x", "workload?workload=x"]) {
    await page.goto(`./${path}&tenant=new`);
    await shows(page.locator("main"), /not in the inventory|no workload of this name held GPUs/);
  }
});

uiTest("an API error", { path: "alerts", statuses: [503] }, async (page) => {
  const json = { status: "error", error: "too few ingesters" };
  await page.route("**/api/v1/query", (route) => route.fulfill({ status: 503, json }));
  await link(page, "Fleet").click();
  await shows(alert(page), "Could not load the fleet. too few ingesters");
  await page.unrouteAll({ behavior: "wait" });
  await button(page, "Retry").click();
  await shows(tile(page, "GPUs"), /^8$/);
});

uiTest("what needs attention comes first, and tiles lead to their GPUs", { path: "?tenant=jobs" }, async (page) => {
  for (const cells of ["", 4]) {
    await page.goto(`./?tenant=jobs&cells=${cells}`);
    await shows(card(page, "Needs attention"), /research \/ hungStalled/);
    assert.ok((await card(page, "Needs attention").boundingBox()).y < 500);
    await link(page, "Blocked").click();
    await shows(tile(page, "GPUs"), /^3$/);
  }
  await page.goto("./?tenant=site");
  await shows(card(page, "Needs attention"), "spare-0Lacks 1 GPU");
  await page.goto("./capacity?tenant=jobs&team=research");
  await shows(page.locator("h1"), "Capacity of team research");
  await button(page, "team: research").click();
  await shows(page.locator("h1"), /^Capacity$/);
});

uiTest("a job is found by any of its names", { path: "?tenant=site" }, async (page) => {
  for (const name of ["1339154", "protein-fold"]) {
    await page.goto(`./workload?tenant=site&workload=${name}`);
    await shows(page.locator("h1"), "protein-fold (1339154)");
    await shows(card(page, "Owner"), "TeambiologyUseradaPartitionh100");
  }
  for (const [text, title] of [
    ["protein", "1339154"],
    ["zzzzz", /^serve$/], // The end of a pod's name.
    ["1654922", "slurm-1 / 0"],
    ["580.95", "Inventory"],
  ]) {
    await page.goto("./?tenant=site");
    await page.getByRole("searchbox").fill(text);
    await shows(tile(page, "GPUs"), /^1$/);
    await page.keyboard.press("Enter");
    await shows(page.locator("h1"), title);
  }
  await page.goto("./?tenant=site");
  await page.getByRole("searchbox").fill("kube-");
  await shows(card(page, "Found"), "kube-2");
  for (const key of ["ArrowDown", "ArrowDown", "Enter"]) await page.keyboard.press(key);
  await shows(page.locator("h1"), "kube-2");
});

uiTest("an idle replica is not blamed", { path: "workload?tenant=site&workload=serve" }, async (page) => {
  await shows(card(page, "Owner"), /Podsserve-.*bbbbb, serve-.*zzzzz/);
  await unfold(page, "Usage and timeline");
  await shows(card(page, "Power").locator("header"), /range of its GPUs$/);
});

uiTest("the pages of a GPU, a node and a job say why it failed", { path: "?tenant=site" }, async (page) => {
  for (const path of ["gpu?uuid=slurm-1-0", "node?node=slurm-1", "workload?workload=1339154"]) {
    await page.goto(`./${path}&tenant=site&range=1h`);
    if (!path.startsWith("workload")) await unfold(page, "Readings");
    if (path.startsWith("workload")) await unfold(page, "Usage and timeline", "Network and hosts");
    for (const [chart, value] of [
      ["Throttling", "heat100%"],
      ["Memory errors", "uncorrectable2"],
      ["NVLink traffic", "3 GB/s"],
      ["Ethernet traffic", "1 kB/s"],
      ["Host CPU", "75%"],
      ["Host memory", "90%"],
    ]) {
      await hoverShows(page, card(page, chart), value);
    }
    if (!path.startsWith("workload")) await shows(page.locator("main"), /Out of service.*bad fan \(slurm\).*GMT\+5:30/);
  }
});

uiTest("links to and from other tools", { path: "node?node=a%26b&start=1700000000&end=1700003600" }, async (page) => {
  const url = await link(page, "Logs ↗").getAttribute("href");
  assert.equal(url, "https://logs.example/?host=a%26b&from=1700000000000&to=2023-11-14T23%3A13%3A20Z");
  await page.goto(`./${workload("hung")}`);
  await settled(page);
  assert.equal(await link(page, "Logs ↗").count(), 0, "a workload has no {node}");
});

uiTest("inventory and a vendor's ticket", { path: "inventory" }, async (page) => {
  await shows(card(page, "Models and drivers").locator("tbody"), "H100Not exported70H100580.95.0511");
  const csv = await download(page, button(page, "CSV"));
  assert.equal(csv.trim().split("\n").length, 9);
  assert.match(csv, /"node-b3","nvidia","H100","580.95.05","1654922","0000:53:00.0",0$/m);
  await link(page, "580.95.05").click();
  await shows(page.locator(".subtitle"), /^1 GPU$/);
  await link(page, "node-b / 3").click();
  await button(page, "Vendor ticket").click();
  assert.match(
    await page.getByRole("textbox", { name: "Summary" }).inputValue(),
    /Serial number: 1654922.*Z  XID 79: The GPU has fallen/s,
  );
});

uiTest("the history of the fleet", { path: "alerts?tab=history&tenant=jobs" }, async (page) => {
  await shows(card(page, "Alert history"), /PortFlappingturns mlx5_0at least \d+mEnded/);
  await shows(card(page, "Cost of each failure"), /broken.*xid 79/);
  await shows(card(page, "Out of service for an unknown reason"), "cordoned");
  await page.getByRole("searchbox", { name: "Filter" }).fill("turns");
  await shows(card(page, "Cost of each failure"), /None.*Filter: “turns”/);
  await card(page, "Alert history").getByText("GPULost").waitFor({ state: "detached" });
});

uiTest("history without live data", { path: "?tenant=past" }, async (page) => {
  await shows(page.locator("h2"), "No GPUs are reporting");
  await link(page, "Show the fleet at that time").click();
  await shows(card(page, "Workloads"), "vision / train");
});

uiTest("a query with many labels", { path: "graph?tenant=jobs&g0.expr=DCGM_FI_DEV_GPU_TEMP" }, async (page) => {
  await eventually(async () => {
    await hoverShows(page, card(page, "Query"), "The nearest of 18 series");
    const [height] = await page.getByRole("tooltip").evaluateAll((all) => all.map((tooltip) => tooltip.offsetHeight));
    assert.ok(height < 200);
  });
  assert.doesNotMatch(await page.locator(".legend").innerText(), /UUID|modelName/);
  await button(page, "Table").click();
  await shows(page.locator("thead"), /^HostnamegpuValue.*UUID/);
});
