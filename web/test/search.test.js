// Searches, filters, sorts and pages lists, against a real Varve.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { createHash } from "node:crypto";
import { after, before } from "node:test";
import { STALE, VARVE, eventually, launchBrowser, settled, startVarve, write } from "./harness.js";
import { button, card, link, param, settlesAt, shows, testsOf, tile } from "./page.js";

const start = Math.floor(Date.now() / 60_000) * 60 - 1800;

/** Returns a series that exists after the minute from, up to the minute to. The present is minute 30. */
function series(name, labels, valueAt, [from, to] = [0, 39]) {
  const minutes = Array.from({ length: to - from }, (_, i) => from + i + 1);
  const samples = [...minutes.map((m) => [start + 60 * m, valueAt(m)]), [start + 60 * to + 1, STALE]];
  return { labels: { __name__: name, cluster: "east", ...labels }, samples };
}

const gpu = (node, index) => ({ Hostname: node, gpu: index, modelName: "H100", UUID: `GPU-${node}-${index}` });
const used = (labels, valueAt = () => 95, span) => series("DCGM_FI_DEV_GPU_UTIL", labels, valueAt, span);

const slurmJob = (cluster, job_id, name, account, user) => [
  used({ ...gpu(`${cluster}-${user}`, 0), cluster, hpc_job: job_id }),
  series("slurm_job_info", { cluster, job_id, name, account, user }, () => 1),
];

/** The later trials cost more, but are not those that waste the most. */
const trial = (i) => [
  used({ ...gpu("bench", i), namespace: "sweeps", pod: `trial${i}` }, (m) => (m > 22 - i ? 95 : 0), [0, 3 + i]),
  used(gpu("bench", i), () => 0, [3 + i, 39]),
];

const alert = (alertname, labels) =>
  series("ALERTS", { alertname, alertstate: "firing", severity: "warning", ...labels }, () => 1, [5, 10]);

const fleet = [
  [0, 1, 2, 3].map((i) => used({ ...gpu("node-3", i), namespace: "vision", pod: "train" })),
  used(gpu("node-7", 0), () => 0),
  series("DCGM_FI_DEV_XID_ERRORS", gpu("node-7", 0), (m) => (m > 15 ? 79 : 0)),
  slurmJob("east", 48230, "protein-finetune", "bio", "ada"),
  slurmJob("west", 48230, "docking", "bio", "adam"),
  slurmJob("east", 555, "relax", "biophysics", "bob"),
  used({ ...gpu("stray", 0), hpc_job: 777 }), // Nothing says whose job it is.
  Array.from({ length: 22 }, (_, i) => trial(i)).flat(),
  alert("PumpSlow", { rack: "r1", "pump.maker": "Acme Fluids" }),
  alert("PortFlapping", { node: "node-3", device: "mlx5_0" }),
  series("ALERTS", { alertname: "LinkDown", alertstate: "firing", node: "stray", device: "mlx5_1" }, () => 1),
].flat();

const credentials = [
  { name: "admin", scopes: ["read", "write"] },
  { name: "bio", scopes: ["read"], matchers: '{team="bio"}' },
].map((c) => ({ ...c, tenants: ["anonymous"], token_sha256: createHash("sha256").update(c.name).digest("hex") }));

let browser, varve, failureID;
before(async () => {
  browser = await launchBrowser();
  varve = await startVarve(
    [
      "--auth.credentials-file=credentials.yaml",
      "--capacity.price=H100=6",
      "--rules.poll-interval=1s",
      "--rules.evaluation-interval=15s",
      "--rules.query-offset=0s",
    ],
    { "credentials.yaml": JSON.stringify(credentials) },
  );
  const headers = { Authorization: "Bearer admin" };
  await eventually(() => write(varve.url, fleet, headers));
  const find = (path, pattern) =>
    eventually(async () => {
      const body = await (await fetch(`${varve.url}/api/v1/${path}`, { headers })).text();
      assert.match(body, pattern);
      return body.match(pattern)[0];
    });
  await find("gpu/runs?workload=trial21", /trial21/);
  await find("query?query=varve:gpu_fault_timestamp_seconds", /node-7/);
  failureID = await find("capacity?table=failures", /\d{8}-\d{6}-[\da-f]{8}/);
});
after(() => Promise.all([browser?.close(), varve?.stop()]));

const uiTest = testsOf(() => ({ browser, varve }));
const column = (scope, title) => () => scope.locator(`td[data-title="${title}"]`).allTextContents();

/** Replaces the text of a field, key by key. */
async function type(field, text) {
  await field.press("ControlOrMeta+a");
  await field.press("Backspace");
  await field.pressSequentially(text);
}

async function enter(field, text) {
  await type(field, text);
  await field.press("Enter");
}

uiTest("the search opens what is typed as pages print it", { path: "jobs" }, async (page) => {
  for (const [text, heading] of [
    ["node-3 / 3", "node-3 / 3"],
    ["Vision / Train", "train"],
    ["protein-finetune (48230)", "protein-finetune (48230)"],
    ["bio / 48230 (west)", "docking (48230)"],
    ["Bio", /^bio$/],
    [failureID, "Failure of node-7"],
  ]) {
    await enter(page.getByRole("searchbox", { name: "Search" }), text);
    await shows(page.locator("h1"), heading);
  }
});

uiTest("the search finds ports, alerts, states and departments", { path: "jobs" }, async (page) => {
  const box = page.getByRole("searchbox", { name: "Search" });
  await enter(box, "stray MLX5_1");
  await shows(page.locator("h1"), /^stray$/);
  await enter(box, "PumpSlow");
  await page.waitForURL(/alerts\?tab=history/);
  await settlesAt(page, column(card(page, "Alert history"), "Alert"), ["PumpSlow"]);
  await enter(box, "Stalled (hung)");
  await page.waitForURL(/jobs\?state=stalled/);
  await enter(box, "linkd");
  await link(card(page, "Found"), "LinkDown (stray mlx5_1)").waitFor();
  // Only a ruler may write the spend of departments, which it does on the hour.
  await page.route(/label\/department\/values.*department_spend.*products/, (route) =>
    route.fulfill({ json: { status: "success", data: ["products"] } }),
  );
  await type(box, "Products");
  const department = link(card(page, "Found"), "products");
  assert.equal(await department.getAttribute("href"), "./capacity?tab=billing&department=products");
});

uiTest("the search names a user's Slurm jobs, and does not deny its results", {}, async (page) => {
  await type(page.getByRole("searchbox"), "Ada");
  await link(card(page, "Found"), "bio / docking (48230)").waitFor();
  await type(page.getByRole("searchbox"), "trial21");
  await shows(card(page, "GPUs"), "See the results above.");
  await enter(page.getByRole("searchbox"), "bio / protein-finetune (48230)");
  await shows(page.locator("h1"), "protein-finetune (48230)");
});

uiTest("the search says what it ignores", {}, async (page) => {
  for (const path of ["./", "./inventory", "./alerts?tab=history"]) {
    await page.goto(path);
    const box = page.getByRole("searchbox").last();
    await type(box, "(/)");
    await shows(page.getByRole("main"), "“(/)” has no word to search for, so it filters nothing.");
    await type(box, "e ".repeat(60));
    await page.waitForURL(() => param(page, "q")?.length === 120);
    await shows(page.getByRole("main"), "Only the first 8 words are searched for.");
    await settled(page);
    assert.doesNotMatch(await page.getByRole("main").innerText(), /Could not load/);
  }
});

uiTest("a list past its end has no page number", { path: "jobs?offset=25000" }, async (page) => {
  await shows(card(page, "Runs"), /The list ends before this page\..*Next1 page, \d+ runs/);
  await enter(page.getByLabel("Job name or ID"), "()");
  await shows(page.getByRole("main"), "“()” has no word to search for");
});

uiTest("the search filters the fleet", {}, async (page) => {
  for (const [text, count] of Object.entries({ "node-3 / 3": 1, Ada: 2, Unhealthy: 1, "vision / train": 4 })) {
    await type(page.getByRole("searchbox"), text);
    await page.waitForURL(() => param(page, "q") === text);
    await settlesAt(page, () => tile(page, "GPUs").innerText(), String(count));
  }
});

uiTest("the inventory is filtered by name and by health", { path: "inventory" }, async (page) => {
  const names = () => card(page, "GPUs").getByRole("link").allInnerTexts();
  await type(page.getByRole("searchbox", { name: "Filter" }), "NODE-3 / 3");
  await settlesAt(page, names, ["node-3 / 3"]);
  await type(page.getByRole("searchbox", { name: "Filter" }), "node- unhealthy");
  await settlesAt(page, names, ["node-7 / 0"]);
  await type(page.getByRole("searchbox", { name: "Filter" }), "node-7 Healthy");
  await shows(card(page, "GPUs"), "Filter: “node-7 Healthy”. Tenant: anonymous.");
});

uiTest("jobs are filtered in any case, and equal IDs show their clusters", { path: "jobs" }, async (page) => {
  // A pod without an owner can have one run in the history, and another from the first live step.
  const jobs = async () => [...new Set(await column(page, "Job")())].sort();
  for (const [label, text, expected] of [
    ["Job name or ID", "protein-finetune (48230)", ["protein-finetune (48230)"]],
    ["Job name or ID", "vision / train", ["train"]],
    ["User", "Ada", ["protein-finetune (48230)"]],
    ["User", "Ad", ["docking (48230)", "protein-finetune (48230)"]],
    ["Team", "unknown", ["777"]],
    ["Team", "Bio", ["docking (48230)", "protein-finetune (48230)"]],
  ]) {
    await page.goto("./jobs");
    await enter(page.getByLabel(label), text);
    await settlesAt(page, jobs, expected);
  }
  assert.deepEqual(new Set(await column(page, "Cluster")()), new Set(["east", "west"]));
});

uiTest("an empty list names all that limits it", { path: "jobs?state=running", token: "bio" }, async (page) => {
  await enter(page.getByLabel("Team"), "vision");
  await shows(card(page, "Runs"), /Filter: team “vision”, state “running”\. Time range: .* sees only .*team="bio"/);
});

uiTest("the history is filtered by any label", { path: "alerts?tab=history" }, async (page) => {
  for (const [text, name] of [
    ["acme FLUIDS", "PumpSlow"],
    ["node-3 mlx5_0", "PortFlapping"],
    ["pump.maker=Acme", "PumpSlow"],
  ]) {
    await type(page.getByRole("searchbox", { name: "Filter" }), text);
    await settlesAt(page, column(card(page, "Alert history"), "Alert"), [name]);
  }
  await type(page.getByRole("searchbox", { name: "Filter" }), failureID);
  await shows(card(page, "Alert history"), `Filter: “${failureID}”`);
  await settlesAt(page, column(card(page, "Cost of each failure"), "Node"), ["node-7"]);
});

uiTest("a team's page names its Slurm jobs", { path: "team?team=bio&period=week", token: "bio" }, async (page) => {
  const workloads = card(page, "Workloads");
  await shows(workloads, "eastprotein-finetune (48230)ada");
  await shows(workloads, "westdocking (48230)adam");
  await enter(workloads.getByLabel("Filter rows"), "Docking (48230)");
  await settlesAt(page, column(workloads, "User"), ["adam"]);
});

const usage = { path: "capacity?tab=usage", viewport: { width: 1900, height: 900 } };

uiTest("workloads by cost are in the order of varve capacity, page by page", usage, async (page) => {
  const workloads = card(page, "Workloads");
  const ids = async () => (await column(workloads, "Workload")()).map((name) => name.replace(/.*\((.*)\)/, "$1"));
  const sorted = () => {
    const args = ["capacity", `--url=${varve.url}`, "--table=workloads", "--sort=cost"];
    const csv = execFileSync(VARVE, args, { env: { VARVE_TOKEN: "admin" }, encoding: "utf8", stdio: "pipe" });
    const [header, ...rows] = csv.trim().split("\n");
    return rows.map((row) => row.split(",")[header.split(",").indexOf("workload")]);
  };
  // The jobs that still run go on costing, so each attempt asks again.
  const showsRows = (from, to) =>
    eventually(async () => {
      await page.reload();
      await workloads.waitFor();
      await settled(page);
      assert.deepEqual(await ids(), sorted().slice(from, to));
    });
  await button(workloads, "Cost").click();
  await showsRows(0, 20);
  await button(workloads, "Next").click();
  await showsRows(20, 40);
  await workloads.getByRole("button", { name: /^Cost ↓/ }).click();
  await settlesAt(page, async () => (await ids())[0], "trial0");
  assert.equal(param(page, "offset.workloads"), null);
  await link(workloads, "trial0").waitFor();
});

uiTest("a later word counts even if the first matches too many series", {}, async (page) => {
  // As in a large fleet, the server cuts off the series that match the first word.
  await page.route("**/api/v1/series", (route) =>
    route.continue({ postData: route.request().postData().replace("limit=500", "limit=1") }),
  );
  await type(page.getByRole("searchbox"), "east bob");
  await page.waitForURL(() => param(page, "q") === "east bob");
  await settled(page);
  await link(card(page, "Found"), "east-bob").waitFor();
});
