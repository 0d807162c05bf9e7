// Checks that lists which a flood of failures shortens still lead to all of their rows, in any order.
import assert from "node:assert/strict";
import { after, before } from "node:test";
import { STALE, eventually, launchBrowser, startVarve, write } from "./harness.js";
import { button, card, param, settlesAt, shows, testsOf } from "./page.js";

const start = Math.floor(Date.now() / 60_000) * 60 - 1800;
const range = (count) => Array.from({ length: count }, (_, i) => i);

/** Returns a series with a sample in each minute from first to last. The present is minute 30. */
function series(name, labels, valueAt, [first, last]) {
  const samples = range(last - first + 1).map((i) => [start + 60 * (first + i), valueAt(first + i)]);
  return {
    labels: { __name__: name, cluster: "east", ...labels },
    samples: [...samples, [start + 60 * last + 30, STALE]],
  };
}

function alert(alertname, node, span) {
  const labels = { alertname, severity: "info", node };
  return [
    series("ALERTS", { ...labels, alertstate: "firing" }, () => 1, span),
    series("ALERTS_FOR_STATE", labels, () => start + 60 * span[0], span),
  ];
}

/** The longest alert is the oldest, so it is not among the latest. */
const past = [
  ...alert("PumpSlow", "oldest", [1, 20]),
  ...range(320).flatMap((i) => alert("PumpSlow", `p${i}`, [10, 12])),
];
const firing = range(8).flatMap((i) => alert("FanSlow", `f${i}`, [10 + i, 39]));

const FAILED = 520;
const failed = range(FAILED).flatMap((i) => {
  const gpu = { Hostname: `n${i >> 3}`, gpu: i % 8, modelName: "H100", UUID: `GPU-${i}` };
  return [
    series("DCGM_FI_DEV_GPU_UTIL", gpu, () => 0, [26, 39]),
    series("DCGM_FI_DEV_XID_ERRORS", gpu, (minute) => (minute > 27 ? 79 : 0), [26, 39]),
  ];
});

let browser, varve;
before(async () => {
  browser = await launchBrowser();
  varve = await startVarve(["--rules.poll-interval=1s", "--rules.evaluation-interval=15s", "--rules.query-offset=0s"]);
  await eventually(() => write(varve.url, [...past, ...firing, ...failed]));
  await eventually(async () => {
    const query = new URLSearchParams({
      query: `count(count by (uuid) (varve:gpu_fault_timestamp_seconds)) == ${FAILED}`,
    });
    assert.match(await (await fetch(`${varve.url}/api/v1/query?${query}`)).text(), /"value"/);
  });
});
after(() => Promise.all([browser?.close(), varve?.stop()]));

const uiTest = testsOf(() => ({ browser, varve }));
const firstRow = (scope) => scope.locator("tbody tr").first();
const HISTORY = { path: "alerts?tab=history&q=PumpSlow", token: "" };

uiTest("the history lists all alerts on request", HISTORY, async (page) => {
  const history = card(page, "Alert history");
  await shows(history, /only the latest 300 alerts.*15 of 300/);
  await button(history, "List all").press("Enter");
  await shows(history, "15 of 321");
  await page.reload();
  await shows(history, "15 of 321");
  assert.equal(await button(history, "List all").count(), 0);
});

uiTest("another order of the history covers the alerts that it had left out", HISTORY, async (page) => {
  const history = card(page, "Alert history");
  await button(history, "For").click();
  await shows(firstRow(history), /oldest.*19m/);
});

uiTest("another order of the problems covers all alerts", { path: "?range=1h", token: "" }, async (page) => {
  const attention = card(page, "Needs attention");
  await button(attention, "List all").waitFor();
  await button(attention, "Subject").click();
  const subjects = () => attention.locator('td[data-title="Subject"]').allTextContents();
  await settlesAt(page, subjects, ["f0", "f1", "f2", "f3", "f4", "f5"]);
});

uiTest(
  "a large fleet lists all failed GPUs on request",
  { path: "?cells=100&state=unhealthy", token: "" },
  async (page) => {
    const attention = card(page, "Needs attention");
    await button(attention, "List all").click();
    await settlesAt(page, () => param(page, "all.attention"), "1");
    while (await button(attention, /^Show more/).count()) await button(attention, /^Show more/).click();
    assert.equal(await attention.getByRole("row").filter({ hasText: "XID 79" }).count(), FAILED);
  },
);
