// Follows the links between failures, incidents and jobs, against a real Varve.
import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { after, before } from "node:test";
import { STALE, eventually, launchBrowser, settled, startVarve, write } from "./harness.js";
import { card, link, settlesAt, shows, testsOf } from "./page.js";

const hourAgo = Math.floor(Date.now() / 60_000) * 60 - 3600;
const at = (minute) => hourAgo + 60 * minute;
const END = 69;

/** Returns a series that exists after the minute from, up to the minute to. */
function series(name, labels, [from, to], valueAt) {
  const minutes = Array.from({ length: to - from }, (_, i) => from + i + 1);
  const samples = [...minutes.map((minute) => [at(minute), valueAt(minute)]), [at(to) + 1, STALE]];
  return { labels: { __name__: name, cluster: "east", ...labels }, samples };
}

const gpu = (node, index = 0) => ({ Hostname: node, gpu: index, modelName: "H100", UUID: `GPU-${node}-${index}` });
const free = (device, span = [0, END]) => series("DCGM_FI_DEV_GPU_UTIL", device, span, () => 0);
const drain = (node, reason, from) => series("slurm_node_drain_reason_info", { node, reason }, [from, 50], () => 1);
const xid = (device, code, from) => series("DCGM_FI_DEV_XID_ERRORS", device, [0, END], (m) => (m < from ? 0 : code));

/** Returns a job that makes no more steps after the minute lastStep, and then has the given utilization. */
const job = (job_id, account, devices, span, lastStep = END, utilization = 100) => [
  ...devices.map((device) =>
    series("DCGM_FI_DEV_GPU_UTIL", { ...device, hpc_job: job_id }, span, (m) => (m <= lastStep ? 100 : utilization)),
  ),
  series("slurm_job_info", { job_id, account }, span, () => 1),
  series("train_step_total", { job_id }, span, (minute) => 60 * (Math.min(minute, lastStep) - span[0])),
];

const fleet = [
  // The first three nodes are one incident. Job 1 ends without losing any time.
  [...job(1, "biology", [gpu("psu-1")], [0, 22]), free(gpu("psu-1"), [22, END]), drain("psu-1", "PSU", 20)],
  [free(gpu("psu-2")), drain("psu-2", "PSU", 21)],
  [free(gpu("psu-3")), drain("psu-3", "PSU", 22)],
  [free(gpu("psu-late")), drain("psu-late", "PSU", 23)],
  [free(gpu("fan")), drain("fan", "fan", 21)],
  // Job 2 starts beside a GPU that has failed, and hangs.
  [free(gpu("broken")), xid(gpu("broken"), 79, 5), ...job(2, "physics", [gpu("broken", 1)], [12, END], 20)],
  // Job 3 stops as both of its nodes report a link error.
  job(3, "physics", [gpu("link-1"), gpu("link-2")], [0, END], 25, 0),
  [xid(gpu("link-1"), 145, 26), xid(gpu("link-2"), 145, 26)],
  [free({ ...gpu("elsewhere"), cluster: "west" })],
].flat();

const credentials = [
  { name: "admin", scopes: ["read", "write"] },
  { name: "biology", scopes: ["read"], matchers: '{team="biology"}' },
].map((c) => ({ ...c, tenants: ["anonymous"], token_sha256: createHash("sha256").update(c.name).digest("hex") }));

let browser, varve;
before(async () => {
  browser = await launchBrowser();
  varve = await startVarve(
    [
      "--auth.credentials-file=credentials.yaml",
      "--rules.poll-interval=1s",
      "--rules.evaluation-interval=15s",
      "--rules.query-offset=0s",
    ],
    { "credentials.yaml": JSON.stringify(credentials) },
  );
  const headers = { Authorization: "Bearer admin" };
  await eventually(() => write(varve.url, fleet, headers));
  await eventually(async () => {
    const params = new URLSearchParams({ query: 'varve:ledger_team_seconds{state="stalled"}', time: at(55) });
    const response = await fetch(`${varve.url}/api/v1/query?${params}`, { headers });
    assert.match(await response.text(), /physics/);
  });
});
after(() => Promise.all([browser?.close(), varve?.stop()]));

const uiTest = testsOf(() => ({ browser, varve }));
const failures = (page) => card(page, "Cost of each failure");
const open = (page, hasText) =>
  failures(page).locator("tbody tr").filter({ hasText }).getByRole("link").first().click();
const linksIn = (page, title) => () => card(page, title).getByRole("link").allInnerTexts();

uiTest("the failures of an incident link each other", { path: "capacity?tab=failures" }, async (page) => {
  await shows(failures(page), /1 of 3eastpsu-1.*2 of 3eastpsu-2.*3 of 3eastpsu-3/);
  await open(page, "psu-3");
  await settlesAt(page, linksIn(page, "Same incident"), ["psu-1", "psu-2"]);
  await link(card(page, "Same incident"), "psu-1").click();
  await settlesAt(page, linksIn(page, "Same incident"), ["psu-2", "psu-3"]);
  await shows(card(page, "Jobs"), "biology / 1");
});

uiTest("a failure without a node says why", { path: "capacity?tab=failures" }, async (page) => {
  await open(page, "xid 145");
  await shows(page.locator("main"), "No single node is known to be at fault");
  await shows(card(page, "Jobs"), "physics / 3");
});

uiTest("a team sees the failure under its job", { path: "team?team=biology", token: "biology" }, async (page) => {
  await shows(failures(page), 'cluster "east" is unreliable');
  assert.doesNotMatch(await page.locator("main").innerText(), /west|PSU|of 3\b/);
  await open(page, "");
  await shows(card(page, "Jobs"), "biology / 1");
  assert.doesNotMatch(await page.locator("main").innerText(), /psu/i);
});

uiTest("failures are unreliable without the states of nodes", { path: "alerts?tab=history" }, (page) =>
  shows(failures(page), /"east" is unreliable.*"west" is unreliable/),
);

uiTest("a stalled job links the failures on its nodes", {}, async (page) => {
  await page.goto("./workload?cluster=east&team=physics&workload=2");
  // Until the backfill has met the live steps, the failure has an ID from each.
  const nodes = async () => new Set(await linksIn(page, "Failures on its nodes")());
  await settlesAt(page, nodes, new Set(["broken"]));
  await link(card(page, "Failures on its nodes"), "broken").click();
  await shows(page.locator("h1"), "Failure of broken");
});

for (const width of [320, 360, 520]) {
  uiTest(`the navigation fits ${width} px`, { path: "suspects", viewport: { width, height: 740 } }, async (page) => {
    await settled(page);
    const entries = await page.getByRole("navigation", { name: "Pages" }).getByRole("link").all();
    assert.ok(entries.length > 0);
    for (const entry of entries) {
      const box = await entry.boundingBox();
      const name = await entry.innerText();
      assert.ok(box.x >= 0 && box.x + box.width <= width, `${name} is cut off`);
      assert.ok(box.width >= 40 && box.height >= 40, `${name} is too small for a finger`);
    }
  });
}
