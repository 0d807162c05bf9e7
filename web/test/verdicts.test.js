// Disputes a failure of the demo with the command that its page prints.
import assert from "node:assert/strict";
import { execSync } from "node:child_process";
import { dirname } from "node:path";
import { test } from "node:test";
import { VARVE, eventually, launchBrowser, settled, startDemo, startVarve } from "./harness.js";

const shell = (command) => execSync(command, { env: { PATH: dirname(VARVE) }, encoding: "utf8" });

test("the command on a failure's page overrules it, and changes only the bills on its node", async (t) => {
  // A recomputation waits for one interval.
  const demo = await startDemo(["--rules.evaluation-interval=15s"]);
  t.after(demo.stop);
  const browser = await launchBrowser();
  t.after(() => browser.close());
  const page = await browser.newPage();
  const textOf = async (path) => {
    await page.goto(`${demo.url}/${path}`);
    await settled(page);
    return page.locator("main").innerText();
  };
  const time = Math.floor(Date.now() / 1000) - 600;
  const query = async (query) => {
    const response = await fetch(`${demo.url}/api/v1/query?${new URLSearchParams({ query, time })}`);
    return (await response.json()).data.result;
  };
  const chargedBy = async (label, metric, matchers = "") => {
    const sums = await query(`sum by (${label}) (sum_over_time(${metric}{state=~"busy|idle|stalled"${matchers}}[4h]))`);
    return Object.fromEntries(sums.map((s) => [s.metric[label], Number(s.value[1])]));
  };
  const bills = async () => ({
    teams: await chargedBy("team", "varve:ledger_team_seconds"),
    onNode: await chargedBy("team", "varve:ledger_gpu_seconds", ', node="gpu-eu-01-node-00008"'),
    jobs: await chargedBy("workload", "varve:ledger_workload_seconds", ', workload=~"48211|48230"'),
  });

  // A memory error has blocked the Slurm job of the team bio.
  const [blocked] = await query(
    'sum by (failure) (sum_over_time(varve:ledger_gpu_seconds{workload="48230", state="blocked"}[4h]))',
  );
  const link = `failure?id=${blocked.metric.failure}`;
  const before = await bills();
  await textOf(link);
  const command = await page.locator("pre.command").innerText();
  assert.match(shell(command), /verdict 1 by anonymous/);
  const overruled = /This failure was overruled\. Verdict 1 was given by anonymous on .+: “what really happened”/;
  await eventually(async () => assert.match(await textOf(link), overruled));
  assert.doesNotMatch(await textOf(link), /No failure has this ID/);
  const after = await bills();
  assert.deepEqual(after.jobs, { ...before.jobs, 48230: before.jobs[48230] + Number(blocked.value[1]) });
  // The repair has rebooted the node. That is no failure now, so its services pay until their GPUs are missing. Which
  // teams own them depends on the date.
  for (const team of Object.keys({ ...before.teams, ...after.teams })) {
    const change = (part) => (after[part][team] ?? 0) - (before[part][team] ?? 0);
    assert.equal(change("teams"), change("onNode"), team);
  }

  shell(command.replace(/--verdict.*/, "--withdraw --reason=mistaken"));
  await eventually(async () => assert.deepEqual(await bills(), before));
  const listed = /1: no failure\s+gpu-eu-01-node-00008.*Ended with withdrawal 2 by anonymous on .+: “mistaken”/s;
  await eventually(async () => assert.match(await textOf("alerts?tab=history"), listed));

  // The page of a declared failure names its verdict, and prints the withdrawal.
  const [hung] = await query('varve:ledger_workload_seconds{state="stalled"}');
  const range = `--workload=${hung.metric.workload} --start=-40m --end=-20m`;
  shell(`varve gpu verdict --url=${demo.url} ${range} --verdict=failure --reason=NFS`);
  const declared = 'last_over_time(varve:ledger_failure_end_timestamp_seconds{cause="NFS"}[1h])';
  await eventually(async () => assert.equal((await query(declared)).length, 1));
  const [{ metric }] = await query(declared);
  assert.match(await textOf(`failure?id=${metric.failure}`), /Verdict 3 was given by anonymous on .+: “NFS”/);
  assert.match(shell(await page.locator("pre.command").innerText()), /withdrawal 4 by anonymous/);
});

test("a verdict that needs a backfill is pending, with the command", async (t) => {
  const varve = await startVarve([]);
  t.after(() => varve.stop());
  const browser = await launchBrowser();
  t.after(() => browser.close());
  const page = await browser.newPage();
  // TestVerdictIsPendingUntilItsBackfill covers the server's side.
  const pending = "varve rules backfill --gpu --replace --start=2026-11-03 --end=2026-11-04 --tenant=anonymous";
  const times = { start: "2026-11-03T00:00:00Z", end: "2026-11-04T00:00:00Z", decided: "2026-11-05T00:00:00Z" };
  const data = [{ number: 1, node: "n2", verdict: "no-failure", reason: "BIOS", ...times, pending }];
  await page.route("**/api/v1/gpu/verdicts*", (route) => route.fulfill({ json: { status: "success", data } }));
  await page.goto(`${varve.url}/capacity?tab=billing`);
  const verdicts = page.getByRole("region", { name: "Verdicts", exact: true });
  assert.equal(await verdicts.locator("pre.command").innerText(), pending);
  assert.match(await verdicts.locator("tbody").innerText(), /Pending/);
});
