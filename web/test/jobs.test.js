// Uses the Jobs page and the top of a job's page, against a real Varve.
import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { after, before } from "node:test";
import { STALE, eventually, launchBrowser, settled, startVarve, write } from "./harness.js";
import { button, card, link, param, settlesAt, shows, testsOf, tile, unfold } from "./page.js";

const hourAgo = Math.floor(Date.now() / 60_000) * 60 - 3600;
const at = (minute) => hourAgo + 60 * minute;

/** Returns a series that exists after the minute from, up to the minute to. */
function series(name, labels, [from, to], valueAt) {
  const minutes = Array.from({ length: to - from }, (_, i) => from + i + 1);
  const samples = [...minutes.map((minute) => [at(minute), valueAt(minute)]), [at(to) + 1, STALE]];
  return { labels: { __name__: name, cluster: "east", ...labels }, samples };
}

function holdGPU(node, owner, [from, to]) {
  const gpu = { Hostname: node, gpu: 0, modelName: "H100", UUID: `GPU-${node}` };
  return [
    series("DCGM_FI_DEV_GPU_UTIL", { ...gpu, ...owner }, [from, to], () => 95),
    series("DCGM_FI_DEV_GPU_UTIL", gpu, [to, 69], () => 0),
  ];
}

/** Returns a job that waits for five minutes, and saves no checkpoint. */
function nightly(job_id, user, span, stepsAt) {
  const [from, to] = span;
  return [
    ...holdGPU(`node-${job_id}`, { hpc_job: job_id }, span),
    series("slurm_job_info", { job_id, user, account: "biology", partition: "h100", name: "nightly" }, span, () => 1),
    series("slurm_job_submit_timestamp_seconds", { job_id }, span, () => at(from - 5)),
    series("slurm_job_start_timestamp_seconds", { job_id }, span, () => at(from)),
    series("slurm_job_end_timestamp_seconds", { job_id, state: "COMPLETED" }, [to, to + 4], () => at(to)),
    series("train_step_total", { job_id }, span, stepsAt),
    series("train_checkpoint_duration_seconds_count", { job_id }, span, () => 0),
  ];
}

function kubernetesJob(namespace, name, span, kind = "Job") {
  const pod = { namespace, pod: `${name}-bbbbb` };
  const owner = { owner_kind: kind, owner_name: name, owner_is_controller: "true" };
  return [...holdGPU(name, pod, span), series("kube_pod_owner", { ...pod, ...owner }, span, () => 1)];
}

/** Returns a job that is still running, and whose steps stop after minute 20. */
function hungJob(name) {
  const span = [12, 69];
  const pod = { namespace: "speech", pod: `${name}-bbbbb` };
  const steps = series("train_step_total", pod, span, (minute) => 60 * (Math.min(minute, 20) - 12));
  // Without this time, the run would split where the history meets the live steps.
  const created = series("kube_job_created", { namespace: "speech", job_name: name }, span, () => at(12));
  return [...kubernetesJob("speech", name, span), steps, created];
}

const fleet = [
  kubernetesJob("speech", "asr-2026-03-29", [5, 10]),
  hungJob("asr-2026-03-30"),
  nightly(101, "ada", [4, 14], (minute) => 60 * (minute - 4)),
  nightly(102, "bob", [15, 19], (minute) => 60 * (minute - 15)),
  nightly(103, "ada", [22, 52], (minute) => 30 * (minute <= 36 ? minute - 22 : minute - 37)), // It starts over.
  kubernetesJob("vision", "tune-2026-03-29", [5, 10]),
  kubernetesJob("vision", "tune-large", [12, 15]),
  kubernetesJob("vision", "tune-x7k2p", [20, 40]),
  kubernetesJob("vision", "captions", [20, 30], "DaemonSet"),
  ...Array.from({ length: 50 }, (_, i) => kubernetesJob("sweeps", `trial${i}`, [6, 9])),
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
      "--capacity.price=H100=6",
      "--rules.poll-interval=1s",
      "--rules.evaluation-interval=15s",
      "--rules.query-offset=0s",
    ],
    { "credentials.yaml": JSON.stringify(credentials) },
  );
  const headers = { Authorization: "Bearer admin" };
  await eventually(() => write(varve.url, fleet, headers));
  const awaitRun = (query, pattern) =>
    eventually(async () => {
      const response = await fetch(`${varve.url}/api/v1/gpu/runs?${query}`, { headers });
      assert.match(await response.text(), pattern);
    });
  await awaitRun("workload=103", /"state":"completed"/);
  // A run that continues gets its condition from the first live step after the history has been computed.
  await awaitRun("search=asr-2026-03-30", /"condition":"stalled"/);
});
after(() => Promise.all([browser?.close(), varve?.stop()]));

const uiTest = testsOf(() => ({ browser, varve }));
const comparison = (page) => card(page, "Compared with the previous run");

uiTest("a researcher finds why a run took longer than her previous one", { token: "biology" }, async (page) => {
  await link(page, "Jobs").click();
  const jobs = () => card(page, "Runs").getByRole("link").allInnerTexts();
  await settlesAt(page, jobs, ["nightly (103)", "nightly (102)", "nightly (101)"]);
  await link(page, "nightly (103)").click();
  await shows(comparison(page), "This run took 20m longer than nightly (101)");
  await shows(comparison(page).getByRole("listitem"), /1[345]m more repeating steps/);
  await shows(comparison(page), /interrupted once.*A step took 2 s instead of 1 s/);
  await shows(card(page, "What cost it the most"), /GPU-hours repeating steps/);
  await card(page, "What cost it the most").locator("canvas").waitFor();
  await shows(tile(page, "State"), "Completed");
  await shows(tile(page, "Wait"), /^5m$/);
  await shows(tile(page, "Goodput"), /^(4[89]|5[0-3])%$/);

  await link(page, "nightly (101)").click();
  await shows(comparison(page), "no ended run named nightly");
  assert.deepEqual([Number(param(page, "start")), Number(param(page, "end"))], [at(3), at(15)]);
});

uiTest("a Slurm team finds its jobs by name", { path: "?q=nightly", token: "biology" }, async (page) => {
  await link(card(page, "Found"), "nightly (102)").click();
  await shows(page.locator("h1"), "nightly (102)");
  await shows(card(page, "Owner"), "UserbobPartitionh100");
});

const partOfRun = `workload?cluster=east&team=biology&workload=103&range=10m&end=${at(40)}`;

uiTest("the cost is the whole run's, and the range's is folded", { path: partOfRun }, async (page) => {
  await shows(tile(page, "Cost"), /^(2\.9|3\.0)\d$/); // Half an hour, to within a step.
  await settled(page);
  assert.equal(await tile(page, "Cost in this range").count(), 0);
  await unfold(page, "Usage and timeline");
  await shows(tile(page, "Cost in this range"), /^1\.00$/);
});

uiTest("a Kubernetes job without metrics of its own", { path: "jobs?search=x7k2p" }, async (page) => {
  const cell = (title) => page.locator(`td[data-title=${title}]`);
  await shows(cell("Wait"), "unknown");
  await shows(cell("Goodput"), "≤ 100%");
  await cell("Job").getByRole("link").click();
  await shows(card(page, "Where its GPU time went"), /Redone unknown.*upper bound/);
  await shows(comparison(page), /1[456]m longer than tune-2026-03-29/);
});

uiTest("a hung job says so in the list, and its page has one figure", { path: "jobs?state=stalled" }, async (page) => {
  await shows(page.locator("td[data-title=State]"), "Stalled (hung)");
  await link(page, "asr-2026-03-30").click();
  await shows(page.locator("main"), /stalled for (0\.\d+) GPU-hours.*The run spent \1 GPU-hours stalled/s);
  await shows(comparison(page), "Durations are compared once this run has ended");
  await shows(page.locator("main"), /Stalled \(hung\)running since/);
});

uiTest("only a job can lack an outcome", { path: "jobs?team=vision" }, async (page) => {
  const state = (name) => page.getByRole("row", { name }).locator("td[data-title=State]");
  await shows(state("captions"), /^Ended$/);
  await shows(state("tune-large"), "Ended, outcome unknown");
});

uiTest("pages, order and filters are in the address", { path: "jobs" }, async (page) => {
  const rows = card(page, "Runs").locator("tbody tr");
  await button(page, "Next").click();
  await page.reload();
  await settlesAt(page, () => rows.count(), 9);
  await button(page, "Duration").click();
  await shows(rows, "asr-2026-03-30"); // The longest of all pages.
  await page.getByLabel("State").selectOption("completed");
  await settlesAt(page, () => rows.count(), 3);
  await button(page, "Duration ↓").click();
  await shows(rows, "nightly (102)");
  await page.getByLabel("User").fill("ada");
  await page.keyboard.press("Enter");
  await page.reload();
  await settlesAt(page, () => rows.getByRole("link").allInnerTexts(), ["nightly (101)", "nightly (103)"]);
});
