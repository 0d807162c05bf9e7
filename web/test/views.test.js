// Checks that a view shows the result of its URL, and that an action says what it covers.
import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { after, before } from "node:test";
import { eventually, launchBrowser, settled, startAlertmanager, startVarve, write } from "./harness.js";
import { alert, button, card, link, param, settlesAt, shows, testsOf, unfold } from "./page.js";

const HOUR = 3600;
const now = Math.floor(Date.now() / 60_000) * 60;
const minutes = Array.from({ length: 40 }, (_, i) => now + (i - 30) * 60);
const series = (labels, value) => ({ labels, samples: minutes.map((t, i) => [t, value(i)]) });
const gpuSeries = (gpu) => {
  const labels = { cluster: "east", Hostname: "n1", gpu, modelName: "H100", UUID: `GPU-g${gpu}`, job: "dcgm" };
  return [
    series({ __name__: "DCGM_FI_DEV_GPU_UTIL", ...labels }, () => 90),
    series({ __name__: "DCGM_FI_DEV_POWER_USAGE", ...labels }, (i) => 500 + i),
  ];
};

// Each token is the name of its credential. The default tenant has no data.
const credentials = Object.entries({ admin: ["*"], lab: ["lab"] }).map(([name, tenants]) => ({
  name,
  tenants,
  scopes: ["read", "write", "rules", "silence"],
  token_sha256: createHash("sha256").update(name).digest("hex"),
}));
const as = (tenant) => ({ Authorization: "Bearer admin", "X-Scope-OrgID": tenant });
const rules = {
  name: "fans",
  interval: "1s",
  rules: [
    { alert: "FanStopped", expr: "fan_rpm == 0" },
    { alert: "Hungry", expr: "max by (cluster, node, uuid) (varve:gpu_power_watts) > 400" },
  ],
};

let browser, alertmanager, varve;
const uiTest = testsOf(() => ({ browser, varve }));
const api = (path, init) => fetch(`${varve.url}/${path}`, { headers: as("fleet"), ...init });

before(async () => {
  alertmanager = await startAlertmanager({ route: { receiver: "nobody" }, receivers: [{ name: "nobody" }] });
  const flags = [
    "--auth.credentials-file=credentials.yaml",
    `--alertmanager.url=${alertmanager.url}`,
    "--limits.min-rule-interval=1s",
    "--rules.poll-interval=1s",
    "--rules.evaluation-interval=15s",
    "--rules.query-offset=0s",
  ];
  varve = await startVarve(flags, { "credentials.yaml": JSON.stringify(credentials) });
  const fan = series({ __name__: "fan_rpm", cluster: "east", node: "n1" }, () => 0);
  await write(varve.url, [...[0, 1].flatMap(gpuSeries), fan], as("fleet"));
  await write(varve.url, [series({ __name__: "lab_up" }, () => 1)], as("lab"));
  assert.ok((await api("config/v1/rules/test", { method: "POST", body: JSON.stringify(rules) })).ok);
  browser = await launchBrowser();
  await eventually(async () => assert.match(await (await api("api/v1/alerts")).text(), /Hungry/));
});
after(() => Promise.all([browser?.close(), varve?.stop(), alertmanager?.stop()]));

const outdated = (page) => page.getByText(/^Outdated/).filter({ visible: true });
const scrollOf = (page) => page.evaluate(() => Math.round(scrollY));

async function enter(field, text) {
  await field.press("ControlOrMeta+a");
  await field.pressSequentially(text);
  await field.press("Enter");
}

/** Holds back the requests that match a pattern until the returned function is called. */
async function hold(page, pattern) {
  const { promise, resolve } = Promise.withResolvers();
  await page.route(pattern, (route) => promise.then(() => route.continue()));
  return resolve;
}

uiTest("the link to a past instant shows the same charts hours later", { path: "?range=1h" }, async (page) => {
  const slider = page.getByRole("slider", { name: "Time" });
  const view = async () => {
    await settled(page);
    const range = await slider.evaluate(({ min, max, value }) => ({ min, max, value }));
    return { ...range, time: await page.locator(".subtitle").innerText() };
  };
  await slider.press("ArrowLeft");
  await shows(page.locator(".subtitle"), /\d\d:\d\d/);
  const [sent, url, at] = [await view(), page.url(), param(page, "at")];

  await page.clock.setFixedTime((now + 5 * HOUR) * 1000);
  await page.goto(url);
  await settlesAt(page, view, sent);
  await page.goto(`./?range=1h&at=${at}`);
  await settlesAt(page, () => slider.getAttribute("max"), at);
});

uiTest("the slider's last position follows the clock again", {}, async (page) => {
  await page.getByRole("slider", { name: "Time" }).press("ArrowLeft");
  await shows(page.locator(".subtitle"), /\d\d:\d\d/);
  await page.getByRole("slider", { name: "Time" }).press("End");
  await shows(page.locator(".subtitle"), "Live");
  assert.deepEqual([param(page, "at"), param(page, "end")], [null, null]);
});

uiTest("a report is marked until it has the trial price", { path: "capacity?tab=billing" }, async (page) => {
  await settled(page);
  const release = await hold(page, /api\/v1\/capacity.*price=/);
  await enter(page.getByLabel("Price of a GPU-hour"), "2.50");
  await shows(outdated(page), "loading the new result");
  release();
  await settlesAt(page, () => outdated(page).count(), 0);
});

uiTest("a refresh outdates nothing", { path: "runbook" }, async (page) => {
  await page.clock.install();
  await page.goto("./alerts");
  await settled(page);
  const release = await hold(page, "**/api/v1/rules");
  await page.clock.fastForward(31_000);
  await page.locator("[aria-busy=true]").first().waitFor();
  assert.equal(await outdated(page).count(), 0);
  release();
});

uiTest("a load that is slower than the refresh gets to end", { path: "runbook" }, async (page) => {
  const held = [];
  await page.route("**/api/v1/rules", (route) => held.push(route));
  await page.clock.install();
  await page.goto("./alerts?tab=rules");
  await eventually(() => assert.equal(held.length, 1));
  await page.clock.runFor(61_000);
  await held[0].continue();
  await card(page, "fans").waitFor();
  await eventually(() => assert.equal(held.length, 2)); // One more load makes up for both refreshes.
  await held[1].continue();
});

uiTest("a refresh that hangs is marked, and then replaced", { path: "runbook" }, async (page) => {
  await page.clock.install();
  await page.goto("./alerts?tab=rules");
  await settled(page);
  const held = [];
  await page.route("**/api/v1/rules", (route) => (held.length ? route.continue() : held.push(route)));
  await page.clock.runFor(31_000);
  await eventually(() => assert.equal(held.length, 1));
  await page.clock.fastForward(61_000);
  await outdated(page).waitFor();
  await page.clock.fastForward(300_000);
  await settlesAt(page, () => outdated(page).count(), 0);
});

uiTest("a time in the address is either shown or named as ignored", { path: "runbook" }, async (page) => {
  const end = new Date((now - 600) * 1000).toISOString();
  for (const text of [end, end.replace("Z", "+00:00"), `${now - 600}.5`]) {
    await page.goto(`./?tenant=fleet&range=1h&end=${text}`);
    await settlesAt(page, () => page.getByRole("slider", { name: "Time" }).getAttribute("max"), `${now - 600}`);
    assert.equal(await alert(page).count(), 0);
  }
  for (const [path, ignored] of [
    ["gpu?uuid=g0&", `end=${now * 1000}`],
    ["jobs?", "start=2026-11-30T14:05"],
    [`jobs?end=${now - HOUR}&`, `start=${now}`],
    ["?", "at=yesterday"],
    ["node?node=n1&", "end=2026-02-30T00:00:00Z"],
    ["alerts?tab=history&", "range=1.5h"],
    ["graph?g0.expr=1&", "g0.end_input=30.11.2026"],
    ["graph?g0.expr=1&", "g0.range_input=<b>1</b>"],
  ]) {
    await page.goto(`./${path}${ignored}`);
    await shows(alert(page), `This page ignores “${ignored}” in its address. The value must be`);
  }
  await button(page, "6h").click();
  await settlesAt(page, () => alert(page).count(), 0);
});

uiTest("the arrow keys read a chart", { path: "runbook", timezoneId: "UTC" }, async (page) => {
  const query = { "g0.expr": "time() - 1800 * 1000 * 1000", "g0.end_input": 1_800_000_600, "g0.range_input": "10m" };
  await page.goto(`./graph?${new URLSearchParams({ ...query, "g0.step_input": "1m" })}`);
  await settled(page);
  for (const [key, text] of [
    ["ArrowLeft", /08:10:00.*600$/],
    ["ArrowLeft", /08:09:00.*540$/],
    ["Home", /08:00:00.*0$/],
    ["ArrowRight", /08:01:00.*60$/],
  ]) {
    await page.getByRole("img", { name: "Chart" }).press(key);
    await shows(page.getByRole("tooltip"), text);
  }
  await page.keyboard.press("Tab");
  await page.getByRole("tooltip").waitFor({ state: "detached" });

  const lines = Array.from({ length: 12 }, (_, i) => `label_replace(vector(${i}), "line", "l${i}x", "", "")`);
  await page.goto(`./graph?${new URLSearchParams({ "g0.expr": lines.join(" or ") })}`);
  await page.getByRole("img", { name: "Chart" }).press("End");
  await shows(page.getByRole("tooltip"), "l11x");
  for (let i = 0; i < 100; i++) await page.keyboard.press("ArrowDown");
  await shows(page.getByRole("tooltip"), "l0x");
});

const ruleFile = (expr) => `groups: [{name: g, rules: [{alert: A, expr: ${expr}}]}]`;

uiTest("a backtest is of its text, and names a misspelled metric", { path: "alerts?tab=backtest" }, async (page) => {
  const type = async (expr) => {
    await page.getByLabel("Rule file").press("ControlOrMeta+a");
    await page.keyboard.type(ruleFile(expr));
  };
  await page.getByLabel("Time range").selectOption("1d");
  await type("fan_rpm / 60 == 0");
  await button(page, "Run backtest").click();
  await shows(card(page, "Firings"), "node=n1");
  assert.equal(param(page, "rules"), ruleFile("fan_rpm / 60 == 0"), "no shortcut has taken the slash");
  assert.doesNotMatch(await page.locator("main").innerText(), /Outdated|has no data/);

  await type("fan_rmp == 0");
  await shows(outdated(page), "run the edited text");
  await button(page, "Run backtest").click();
  await shows(page.locator("main"), /fan_rmp.* has no data in this time range/);
  assert.equal(await outdated(page).count(), 0);
});

uiTest("Silence GPU states its scope, before and after", { path: "gpu?uuid=g0" }, async (page) => {
  await shows(page.locator("h1"), "n1 / 0");
  await settled(page);
  await button(page, "Silence GPU").click();
  const choice = (name) => page.getByRole("dialog").locator(".choice", { hasText: name });
  await shows(choice("Hungry"), /One GPU Covers 1 active alert now/);
  const offered = async (label) =>
    (await page.getByLabel(label).locator("option").allTextContents()).filter((name) =>
      ["BudgetExceeded", "GPULost", "MonthClosed", "PortDown"].includes(name),
    );
  assert.deepEqual(await offered("Add an alert of this GPU"), ["GPULost"]);
  assert.deepEqual(await offered("Add an alert of the whole node"), ["GPULost", "PortDown"]);
  await page.getByLabel("Add an alert of this GPU").selectOption("FanStopped");
  await shows(choice("FanStopped"), /One GPU Covers 0 active alerts now/);
  await choice("FanStopped").getByRole("checkbox").uncheck();
  await page.getByLabel("Add an alert of the whole node").selectOption("FanStopped");
  await shows(choice("FanStopped").last(), /Whole node Covers 1 active alert now/);
  await page.getByLabel("Comment").pressSequentially("New fan, 1/2");
  await page.keyboard.press("Enter");
  await page.getByRole("dialog").waitFor({ state: "detached" });

  await page.goto("./alerts?tab=silences");
  await shows(page.getByRole("row", { name: "FanStopped" }), /New fan, 1\/2.*Whole node/);
  await shows(page.getByRole("row", { name: "Hungry" }), /New fan, 1\/2.*One GPU/);
  assert.equal(await card(page, "Silences").locator("tbody tr").count(), 2);
});

uiTest("a verdict that waits for a backfill has replaced nothing yet", { path: "runbook" }, async (page) => {
  const pending = "varve rules backfill --gpu --replace --start=2026-11-03 --end=2026-11-04 --tenant=fleet";
  const times = { start: "2026-11-03T00:00:00Z", end: "2026-11-04T00:00:00Z", decided: "2026-11-05T00:00:00Z" };
  const second = { number: 2, node: "n1", verdict: "failure", ...times, pending };
  const data = [{ number: 1, node: "n1", verdict: "no-failure", ...times, endedBy: second }, second];
  await page.route("**/api/v1/gpu/verdicts*", (route) => route.fulfill({ json: { status: "success", data } }));
  await page.goto("./alerts?tab=history");
  await shows(card(page, "Verdicts").locator("pre.command"), pending);
  await shows(card(page, "Verdicts").locator("tbody"), /Pending.*Will be replaced by the pending verdict 2/);
});

uiTest("a custom range includes its last day", { path: "capacity?start=2025-11-20", locale: "en-US" }, async (page) => {
  // On a slow computer, the next key arrives before the page has drawn the result of the previous one.
  await (await page.context().newCDPSession(page)).send("Emulation.setCPUThrottlingRate", { rate: 4 });
  await page.getByLabel("First day").pressSequentially("12012025");
  await page.getByLabel("Last day").pressSequentially("12312025");
  await shows(page.locator(".subtitle"), "Dec 1, 2025 to Dec 31, 2025");
  await page.reload();
  await settlesAt(page, () => page.getByLabel("Last day").inputValue(), "2025-12-31");

  await page.goto(`./capacity?timezone=UTC&start=${Date.UTC(2025, 11, 1) / 1000}&end=${Date.UTC(2026, 0, 1) / 1000}`);
  await settlesAt(page, () => page.getByLabel("Last day").inputValue(), "2025-12-31");
});

uiTest("a date keeps the keys that are typed into it", { path: "runbook", locale: "en-US" }, async (page) => {
  await page.clock.setFixedTime(Date.UTC(2026, 0, 8, 6));
  const loadEditor = await hold(page, /\/editor[^/]*\.js/);
  await page.goto("./graph?g0.end_input=2026-01-05 06:00:00");
  const end = page.getByLabel("End time");
  await end.pressSequentially("12"); // December 2026 is in the future, so the page turns to the present.
  loadEditor();
  await page.locator(".cm-content").waitFor();
  await page.keyboard.type("242025");
  await settlesAt(page, () => param(page, "g0.end_input"), "2025-12-24 06:00:00");
  await page.goBack();
  await settlesAt(page, () => end.inputValue(), "2026-01-05T11:30");
});

// While it is typed, the last day passes through January, which the server refuses.
uiTest("a date that does not exist is refused", { path: "runbook", locale: "en-US", statuses: [400] }, async (page) => {
  await page.goto("./capacity?start=2025-11-01&end=2025-11-21");
  const last = page.getByLabel("Last day");
  await last.pressSequentially("11312025");
  await page.keyboard.press("Enter");
  await shows(alert(page), "Last day is unchanged");
  await settlesAt(page, () => last.inputValue(), "2025-11-20");
  await shows(page.locator(".subtitle"), "Nov 1, 2025 to Nov 20, 2025");
});

async function signIn(page, token) {
  await page.getByLabel("Token").pressSequentially(token);
  await Promise.all([page.waitForEvent("load"), page.keyboard.press("Enter")]);
}
const opens = (page, tenant) => settlesAt(page, () => param(page, "tenant"), tenant);

uiTest("signing in opens a tenant that has data", { token: "", statuses: [401] }, async (page) => {
  await signIn(page, "admin");
  await opens(page, "fleet");
  await button(page, "Sign out").click();
  await signIn(page, "lab");
  await opens(page, "lab");
  assert.equal(await alert(page).count(), 0);

  await page.goto("./?tenant=fleet");
  await shows(alert(page), "Cannot show the tenant “fleet”: your credential has no access to it.");
  await link(page, "Open lab").click();
  await opens(page, "lab");
});

uiTest("signing in keeps the tenant of a link", { path: "?tenant=lab", token: "", statuses: [401] }, async (page) => {
  await signIn(page, "mistyped");
  await signIn(page, "admin");
  await settlesAt(page, () => new URL(page.url()).search, "?tenant=lab");
});

uiTest("a tenant with a non-ASCII name leads to those that have data", {}, async (page) => {
  for (const name of ["Zürich", "東京"]) {
    await opens(page, "fleet");
    await enter(page.getByRole("combobox", { name: "Tenant" }), name);
    await shows(alert(page), `Cannot show the tenant “${name}”: a tenant’s name has only ASCII characters.`);
    await page.reload();
    await link(page, "Open fleet").click();
  }
});

const short = { viewport: { width: 1280, height: 400 } };

/** Clicks a control at the page's present position, which it returns. */
async function clickInView(page, control) {
  await settled(page);
  await control.evaluate((element) => element.scrollIntoView({ block: "center" }));
  const position = await scrollOf(page);
  assert.ok(position > 0);
  await control.click();
  return position;
}

uiTest("choosing a metric keeps the scroll position", { path: "status", ...short }, async (page) => {
  await enter(page.getByRole("main").getByRole("searchbox"), "fan_rpm");
  await settlesAt(page, () => param(page, "q"), "fan_rpm");
  const position = await clickInView(page, link(page, "fan_rpm"));
  await card(page, "Values by label").waitFor();
  await settlesAt(page, () => scrollOf(page), position);
});

uiTest("Back returns to the position in a list that loads late", { path: "runbook", ...short }, async (page) => {
  const [start, end] = [now - HOUR, now].map((time) => new Date(time * 1000).toISOString());
  const run = (i) => ({ workload: `job-${i}`, state: "completed", start, end, durationSeconds: HOUR, gpus: 1 });
  const all = Array.from({ length: 52 }, (_, i) => run(i));
  await page.route("**/api/v1/gpu/runs?*limit=50*", (route) => {
    const offset = Number(new URL(route.request().url()).searchParams.get("offset"));
    const data = { total: all.length, currency: "USD", notes: [], runs: all.slice(offset, offset + 50) };
    return route.fulfill({ json: { status: "success", data } });
  });
  await page.goto("./jobs");
  const atPager = await clickInView(page, button(page, "Next"));
  await link(page, "job-51").waitFor();
  await page.goBack();
  await settlesAt(page, () => scrollOf(page), atPager);

  const atJob = await clickInView(page, link(page, "job-30"));
  await settlesAt(page, () => scrollOf(page), 0);
  await page.goBack();
  await settlesAt(page, () => scrollOf(page), atJob);
});

uiTest("a link has the open sections, and a range of minutes", { path: "gpu?uuid=g0" }, async (page) => {
  await unfold(page, "Readings");
  await card(page, "Utilization").waitFor();
  await button(page, "10m").click();
  await page.reload();
  await card(page, "Utilization").waitFor();
  assert.equal(await button(page, "10m").getAttribute("aria-pressed"), "true");
});

uiTest("a proxy's page becomes one sentence", { path: "runbook", statuses: [502, 504] }, async (page) => {
  const body = "<html>\n<body><h1>Oops</h1></body>\n</html>";
  for (const [status, response] of [
    [502, { contentType: "text/html", body }],
    [504, { json: { message: "Oops" } }],
    [200, { contentType: "text/html", body }],
  ]) {
    await page.route("**/api/v1/rules", (route) => route.fulfill({ status, ...response }));
    await page.goto("./alerts");
    await shows(
      alert(page).locator("span"),
      new RegExp(`^A proxy answered in place of Varve, with ${status}[\\w ]*.$`),
    );
  }
});
