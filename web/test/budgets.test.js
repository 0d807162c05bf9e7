// Uses departments, budgets, quotas and the purchase plan on an imported ledger, and compares them with the API.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { createHash } from "node:crypto";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before } from "node:test";
import { audit } from "./audit.js";
import { HOSTILE } from "./fixture.js";
import { PROMTOOL, VARVE, eventually, launchBrowser, settled, startVarve } from "./harness.js";
import { button, card, download, link, param, settlesAt, shows, testsOf, tile } from "./page.js";

const HOURS = 46 * 24; // From October 1 to November 15, 2025.
const NOVEMBER = "start=2025-11-01&end=2025-11-16";

/** The GPUs of each workload in an hour. Robotics adds a workload on November 2. */
const workloads = [
  { team: "robotics", workload: "notebook", state: "idle", gpus: () => 8 },
  { team: "robotics", workload: "grasp", state: "busy", gpus: (hour) => (hour < 32 * 24 ? 0 : 4) },
  { team: "vision", workload: "train", state: "busy", gpus: (hour) => 8 + Math.floor(hour / 168) },
  { team: HOSTILE, workload: HOSTILE, state: "busy", gpus: (hour) => (hour < 32 * 24 ? 1 : 2) },
  { team: "stray", workload: "test", state: "busy", gpus: () => 1 },
];

function ledgerText() {
  const series = (name, labels, gpus) => {
    const pairs = Object.entries(labels).map(([name, value]) => `${name}=${JSON.stringify(value)}`);
    const timeOf = (hour) => Date.UTC(2025, 9, 1, hour, 30) / 1000;
    return Array.from({ length: HOURS }, (_, i) => `varve:ledger_${name}{${pairs}} ${3600 * gpus(i)} ${timeOf(i)}\n`);
  };
  const pool = { cluster: "east", model: "H100" };
  const free = (hour) => workloads.reduce((left, w) => left - w.gpus(hour), 29);
  const lines = [
    ...series("recorded_seconds", {}, () => 1),
    ...series("team_seconds", { ...pool, state: "free" }, free),
    ...workloads.flatMap(({ gpus, workload: _workload, ...of }) => series("team_seconds", { ...pool, ...of }, gpus)),
    ...workloads.flatMap(({ gpus, ...of }) => series("workload_seconds", { ...pool, ...of }, gpus)),
  ];
  return `${lines.join("")}# EOF\n`;
}

const inTenant = (entries) => entries.map((entry) => ({ from: "2025-01-01", tenant: "anonymous", ...entry }));
const organization = {
  teams: inTenant([
    { team: "robotics", department: "research", cost_center: "4711", budget: 15000, per: "month", quota: 2 },
    { team: "vision", department: "research", cost_center: "4712", budget_gpu_hours: 40000, per: "quarter", quota: 24 },
    { team: HOSTILE, department: HOSTILE, cost_center: HOSTILE, budget: 1000, per: "year" },
    { team: "newcomers", budget: 500, per: "month" },
  ]),
  departments: inTenant([{ department: "research", budget: 60000, per: "month" }]),
};

// Each token is the name of its credential.
const credentials = Object.entries({
  admin: { tenants: ["*"], scopes: ["read", "rules", "admin"] },
  research: { tenants: ["anonymous"], scopes: ["read"], department: "research" },
  robotics: { tenants: ["anonymous"], scopes: ["read"], matchers: '{team="robotics"}' },
}).map(([name, grant]) => ({ name, token_sha256: createHash("sha256").update(name).digest("hex"), ...grant }));

/** These have the labels of the built-in alerts, which fire only in the present period. */
const alertRules = [
  { varve_sum_of: "team", team: "robotics", department: "research", period: "2025-11" },
  { varve_sum_of: "department", department: "research", period: "2025" },
].map((labels) => ({ alert: "BudgetExceeded", expr: "vector(1)", labels: { severity: "warning", ...labels } }));

let browser, varve, dir;
const uiTest = testsOf(() => ({ browser, varve }));

const call = (path, init) => fetch(`${varve.url}/${path}`, { headers: { Authorization: "Bearer admin" }, ...init });
const report = async (query) => (await (await call(`api/v1/capacity?${query}`)).json()).data;

/** Returns the rows of a table of the API, with their cells by the IDs of the columns. */
async function records(id, query) {
  const { columns, rows } = (await report(`table=${id}&${query}`)).tables[0];
  return rows.map((row) => Object.fromEntries(columns.map((c, i) => [c.id, row[i]])));
}

before(async () => {
  dir = mkdtempSync(join(tmpdir(), "varve-budgets-"));
  const run = (program, ...args) => execFileSync(program, args, { cwd: dir, stdio: "pipe" });
  writeFileSync(join(dir, "ledger.txt"), ledgerText());
  run(PROMTOOL, "tsdb", "create-blocks-from", "openmetrics", "--max-block-duration=1000h", "ledger.txt", "blocks");
  const storage = `--storage.path=${join(dir, "data")}`;
  run(VARVE, "import", "blocks", storage);
  const args = [
    storage,
    "--auth.credentials-file=credentials.yaml",
    `--capacity.organization-file=${join(dir, "organization.yaml")}`,
    "--capacity.price=2.53",
    "--no-gpu.model",
    "--limits.min-rule-interval=1s",
    "--rules.poll-interval=1s",
    "--rules.query-offset=0s",
  ];
  const files = { "credentials.yaml": JSON.stringify(credentials) };
  writeFileSync(join(dir, "organization.yaml"), JSON.stringify(organization));
  [browser, varve] = await Promise.all([launchBrowser(), startVarve(args, files)]);
  const group = JSON.stringify({ name: "spend", interval: "2s", rules: alertRules });
  await eventually(async () => assert.ok((await call("config/v1/rules/test", { method: "POST", body: group })).ok));
  await eventually(async () => assert.match(await (await call("api/v1/query?query=ALERTS")).text(), /robotics/));
});
after(async () => {
  await Promise.all([browser?.close(), varve?.stop()]);
  rmSync(dir, { recursive: true });
});

const money = (v) => v.toLocaleString("en-US", { minimumFractionDigits: 2, maximumFractionDigits: 2 });
const column = (scope, title) => scope.locator(`td[data-title="${title}"]`).allTextContents();
const account = (page, name) => page.getByRole("group", { name: `Budget of ${name}`, exact: true });
const figures = (scope) => scope.locator(".facts dd").allTextContents();

async function press(page, control, key = "Enter") {
  await control.focus();
  await page.keyboard.press(key);
}

async function type(page, label, text) {
  await press(page, page.getByLabel(label), "ControlOrMeta+a");
  await page.keyboard.type(text);
  await page.keyboard.press("Enter");
}

uiTest("from departments to their teams", { path: `capacity?tab=billing&${NOVEMBER}` }, async (page) => {
  const [departments, teams] = [card(page, "Departments"), card(page, "Chargeback")];
  const costs = (await records("departments", NOVEMBER)).map((d) => money(d.cost));
  await settlesAt(page, () => column(departments, "Department"), ["research", HOSTILE, "No department"]);
  assert.deepEqual(await column(departments, "Cost"), costs);
  assert.match(await download(page, button(teams, "CSV")), /research,4711,robotics,/);

  await press(page, link(departments, "research"));
  await settlesAt(page, async () => (await column(teams, "Cost center")).sort(), ["4711", "4712"]);
  const csv = await download(page, button(teams, "CSV"));
  assert.deepEqual(new Set(csv.match(/^\w*/gm).filter(Boolean)), new Set(["department", "research"]));
  const focus = await download(page, button(page, "FOCUS"));
  assert.deepEqual([focus.includes("robotics"), focus.includes("stray")], [true, false]);
  await page.goBack();
  await press(page, link(departments, "No department"));
  await settlesAt(page, () => column(teams, "Team"), ["stray"]);
  await press(page, button(page, "Usage"));
  await settlesAt(page, () => column(card(page, "Workloads"), "Workload"), ["test"]);
  await press(page, button(page, "Failures"));
  assert.equal(param(page, "department"), null);
});

uiTest("budgets have the figures of the API", { path: `capacity?${NOVEMBER}&cluster=east` }, async (page) => {
  const tables = [];
  page.on("request", (request) => tables.push(new URL(request.url()).searchParams.get("table")));
  await press(page, button(page, "Budgets"));
  const accounts = (await records("budgets", NOVEMBER)).filter((a) => a.budget !== null);
  assert.deepEqual(
    accounts.map((a) => a.status),
    ["on track", "exceeded", "at risk", "on track", "on track"],
  );
  for (const a of accounts) {
    const row = account(page, a.team ? `team ${a.team}` : `department ${a.department}`);
    await shows(row.locator(".badge"), a.status);
    const projected = money(a.projected) + (a.error ? ` ± ${money(a.error)}` : "");
    const expected = [`${money(a.budget)} ${a.unit}`, money(a.spent), money(a.remaining), projected];
    assert.deepEqual((await figures(row)).slice(0, 4), expected);
  }
  const { gap, waste, runsOut } = accounts.find((a) => a.team === "robotics");
  const robotics = account(page, "team robotics");
  await shows(robotics, `Nov ${Number(runsOut.slice(8))}, 2025`);
  await shows(robotics, `by ${money(gap)} USD. Ending idle and stalled time would save ${money(waste)}, which closes`);
  await shows(card(page, "Without a budget"), "stray");
  await shows(page.locator(".footnote"), "The projection expects");
  assert.match(await download(page, button(card(page, "Teams"), "CSV")), /research,robotics,2025-11,USD,at risk/);

  assert.ok(!tables.includes("growth"));
  await press(page, button(robotics, "What grew most?"), "Space");
  await page.reload();
  await settlesAt(page, () => column(robotics, "Workload"), ["grasp"]);
  assert.match(await download(page, button(robotics, "CSV")), /east,,robotics,grasp,0,1344,/);
  await press(page, button(account(page, `team ${HOSTILE}`), "What grew most?"));
  await settlesAt(page, () => column(page, "Workload"), [HOSTILE]);

  await press(page, link(account(page, "department research"), "research"));
  await settlesAt(page, () => page.locator(".account b a").allTextContents(), ["robotics", "vision"]);
});

uiTest("a finding leads to the quotas and their moves", { path: `capacity?${NOVEMBER}` }, async (page) => {
  await press(page, tile(page, "Quota to move").getByRole("link"));
  const [move] = await records("moves", NOVEMBER);
  await settlesAt(page, () => column(page, "Reason"), ["robotics runs above its quota"]);
  assert.deepEqual(await column(page, "From"), ["vision"]);
  assert.deepEqual(await column(page, "GPUs"), [String(move.gpus)]);
  const quotas = (await records("quotas", NOVEMBER)).filter((q) => q.quota !== null).map((q) => String(q.quota));
  assert.deepEqual(await column(card(page, "Quotas"), "Quota"), quotas);
  const marked = card(page, "Quotas").locator("tr:has(.badge)");
  assert.deepEqual(await column(marked, "Team"), ["robotics"]);

  await page.setViewportSize({ width: 390, height: 800 });
  for (const title of ["From", "To"]) {
    // A table that fits has its header, and one that has turned into cards has a label in each cell.
    const labelOf = (td) =>
      td.closest(".cards")
        ? getComputedStyle(td, "::before").content
        : td.closest("table").rows[0].cells[td.cellIndex].innerText;
    assert.match(await page.locator(`td[data-title="${title}"]`).evaluate(labelOf), new RegExp(title));
  }
});

uiTest("a purchase plan", { path: `capacity?tab=plan&${NOVEMBER}`, statuses: [400] }, async (page) => {
  const typeDate = async (digits) => {
    await page.getByLabel("Needed on").focus();
    await page.keyboard.type(digits, { delay: 50 });
    await page.getByLabel("Needed on").blur();
  };
  await settled(page);
  await typeDate("11252025");
  await type(page, "Share of hours", "99%");
  await type(page, "Purchase price", "H100=30000, A100=9000");
  const query = "end=2025-11-16&date=2025-11-25&share=0.99&purchase_price=H100=30000";
  const [today, lean] = await records("purchase", query);
  await page.reload();
  // Without waste, the GPUs suffice at both ends of the range.
  const costs = [`${money(today.cost)} ${money(today.costLow)} to ${money(today.costHigh)}`, money(lean.cost)];
  await settlesAt(page, () => column(page, "Cost"), costs);
  assert.deepEqual(await column(page, "Waste"), ["As today", "Removed"]);
  await shows(page.locator(".answer"), (await report(`table=purchase&${query}`)).purchase.summary);
  assert.match(await download(page, button(page, "CSV")), /east,H100,today,29,.*,30000/);

  const [file] = await Promise.all([page.waitForEvent("download"), button(page, "CSV").click()]);
  assert.equal(file.suggestedFilename(), "purchase_2025-11-25-for-99-percent.csv");
  assert.match(readFileSync(await file.path(), "utf8"), /,date,share\n.*,2025-11-25,0.99\n/);

  await typeDate("06012028");
  await shows(page.getByRole("status").filter({ hasText: "Date" }), /^Date must be from 2025-11-16 to 2027-11-16/);
});

uiTest("a plan shows the end of the range, which can be removed", { statuses: [400] }, async (page) => {
  const october = "start=2025-10-01&end=2025-11-01";
  await page.goto(`./capacity?${october}`);
  const [{ trend }] = (await report(`parts=forecasts&${october}`)).forecasts;
  await shows(tile(page, "Capacity runs out"), trend.runsOut);
  await press(page, button(page, "Plan"));
  await shows(page.locator(".answer"), /, buy \d+ GPUs/); // It reaches beyond that date.
  await shows(page.getByRole("status"), "This is the plan as of the end of the time range");
  await press(page, page.locator(".chip", { hasText: "end: 2025-11-01" }));
  await shows(page.getByRole("status"), /^Cannot plan a purchase: the ledger has no GPUs/);
});

uiTest("parameters without a field are chips", {}, async (page) => {
  await page.goto("./capacity?tab=usage&range=7d&end=2025-11-16&currency=EUR&energy_price=0.2&period=week");
  const chips = async () => (await page.locator(".chip").allTextContents()).map((text) => text.trim());
  await settlesAt(page, chips, ["end: 2025-11-16", "currency: EUR", "energy_price: 0.2", "period: week"]);
});

uiTest(
  "an open month has one bill in every time zone",
  { path: "capacity?tab=billing&range=2025-10" },
  async (page) => {
    const bill = await download(page, button(page, "FOCUS"));
    const total = await tile(page, "Charged to teams").innerText();
    await type(page, "Time zone", "Pacific/Auckland");
    await shows(page.locator("main"), "does not begin at midnight in Pacific/Auckland");
    assert.equal(await tile(page, "Charged to teams").innerText(), total);
    assert.equal(await download(page, button(page, "FOCUS")), bill);
  },
);

uiTest(
  "budgets and quotas cover all clusters",
  { path: `capacity?tab=quotas&cluster=east&${NOVEMBER}` },
  async (page) => {
    await shows(page.locator("main"), "The quotas of the organization file cover all clusters");
    assert.doesNotMatch(await page.locator("main").innerText(), /--capacity.organization-file/);
    await page.goto(`./team?team=robotics&cluster=east&${NOVEMBER}`);
    await shows(account(page, "team robotics"), "15,000.00");
    await shows(page.locator("main"), "cover all clusters");
  },
);

uiTest("a team with a budget, but no GPU time", { path: `capacity?tab=budgets&${NOVEMBER}` }, async (page) => {
  await press(page, link(page, "newcomers"));
  await shows(page.locator("main"), "The team newcomers has no GPU time");
  assert.deepEqual((await figures(account(page, "team newcomers"))).slice(0, 2), ["500.00 USD", "0.00"]);
});

uiTest("a tab asks only for its own parts", { path: `capacity?tab=usage&${NOVEMBER}` }, async (page) => {
  await settled(page);
  const [request] = await Promise.all([page.waitForRequest(/v1\/capacity/), button(page, "Quotas").click()]);
  assert.equal(new URL(request.url()).searchParams.get("parts"), "quotas,moves");
});

uiTest("the head of a department sees its reports and jobs", { token: "research" }, async (page) => {
  await page.waitForURL(/capacity/);
  assert.deepEqual(await page.locator("nav[aria-label=Pages] a").allTextContents(), ["Jobs", "Capacity"]);
  await page.goto(`./capacity?${NOVEMBER}`);
  await settlesAt(page, async () => (await column(card(page, "Teams"), "Team")).sort(), ["robotics", "vision"]);
  for (const [tab, text] of Object.entries({ Usage: "notebook", Billing: "4711", Budgets: "60,000.00" })) {
    await press(page, button(page, tab));
    await shows(page.locator("main"), text);
    assert.doesNotMatch(await page.locator("main").innerText(), /stray|newcomers/);
  }
  await press(page, link(page, "robotics"));
  await shows(account(page, "team robotics"), "15,000.00");
  await press(page, link(page, "Jobs"));
  await shows(page.locator("main"), "A run has only the days");
  await page.goto("./graph");
  await shows(page.locator("main"), "opens only Capacity and Jobs");
});

uiTest("each page that depends on a rejected file says so", {}, async (page) => {
  const file = join(dir, "organization.yaml");
  const reload = () => call("-/reload", { method: "POST" });
  writeFileSync(file, "teams:\n  - {from: 2025-01-01, team: a}\n  - {from: 2025-01-01, team: b, budget: 50,000}\n");
  try {
    await reload();
    for (const path of ["capacity?tab=budgets", "capacity?tab=billing", "capacity?tab=quotas", "team?team=vision"]) {
      await page.goto(`./${path}&${NOVEMBER}`);
      await shows(page.locator("main"), "The organization file was rejected at line 3");
    }
  } finally {
    writeFileSync(file, JSON.stringify(organization));
    assert.ok((await reload()).ok);
  }
});

for (const token of ["admin", "robotics"]) {
  uiTest(`the links of alerts work for ${token}`, { token }, async (page) => {
    for (const period of ["range=2025-11", "range=2025-Q4", "start=2025-01-01&end=2026-01-01"]) {
      await page.goto(`./team?team=robotics&${period}`);
      const [{ cost }] = await records("teams", `team=robotics&${period}`);
      const [{ spent }] = await records("budgets", `team=robotics&${period}`);
      await shows(tile(page, "Owed"), money(cost));
      assert.equal((await figures(account(page, "team robotics")))[1], money(spent));
      assert.deepEqual(await column(card(page, "Quotas"), "Quota"), ["2"]);

      await page.goto(`./capacity?${period}`);
      await press(page, tile(page, "Budgets").getByRole("link"));
      await shows(account(page, "team robotics"), money(spent));
      assert.equal(await page.locator(".account").count(), token === "admin" ? 5 : 1);
    }
  });

  uiTest(`the alerts of ${token} name who spends`, { token, path: "alerts" }, async (page) => {
    const subjects = token === "admin" ? ["Department research", "Team robotics"] : ["Team robotics"];
    await settlesAt(page, async () => (await column(page, "Subject")).sort(), subjects);
    await press(page, link(page, "Team robotics"));
    assert.equal(param(page, "range"), "2025-11");
    await shows(page.locator(".alerts"), "BudgetExceeded");
  });
}

uiTest("a department's alert leads to its budget", { path: "alerts?tab=history" }, async (page) => {
  await press(page, link(page, "Department research"));
  await shows(account(page, "department research"), "2025-12");
});

uiTest("the tabs say how to start", { path: "capacity?tenant=other", statuses: [400] }, async (page) => {
  for (const [tab, text] of Object.entries({
    Billing: /^To group costs .* --capacity.organization-file\.$/,
    Budgets: /^To track spending, .* --capacity.organization-file\.$/,
    Quotas: /^To compare use .* --capacity.organization-file\.$/,
    Plan: /^Cannot plan a purchase: the ledger has no GPUs\.$/,
  })) {
    await press(page, button(page, tab));
    await page.getByRole("status").filter({ hasText: text }).waitFor();
  }
  await page.getByLabel("Price of a GPU-hour").waitFor();
  await press(page, button(page, "Budgets"));
  await page.getByLabel("Time range").selectOption("Last quarter");
  await press(page, link(page, "organization file"));
  await shows(page.locator("h1"), "Budgets");
});

uiTest("the pages fit, and work by keyboard", {}, async (page) => {
  const tabs = ["billing", "budgets&growth=team:robotics", "quotas", "plan"];
  const faults = [];
  for (const path of [...tabs.map((tab) => `capacity?tab=${tab}`), "team?team=robotics"]) {
    await page.goto(`./${path}&${NOVEMBER}`);
    faults.push(...(await audit(page, path)));
  }
  assert.deepEqual(faults, []);
});
