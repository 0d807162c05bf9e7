// Checks that the times and totals on a page depend neither on its range nor on the time zone, against a real Varve.
import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { after, before } from "node:test";
import { STALE, eventually, launchBrowser, settled, startVarve, write } from "./harness.js";
import { alerts, button, card, download, shows, testsOf, unfold } from "./page.js";

const SEED = Number(process.env.VARVE_SEED ?? 1);
const RANGES = ["1h", "7d", "30d", "1y"];
const DAY_MINUTES = 24 * 60;

// The browser's clock stands at minute 60, so the model's live steps, from minute 70 or later, change no page.
// Minute 5, at which the first jobs start, is a full hour.
const origin = Math.floor(Date.now() / 3600_000 - 65 / 60) * 3600 - 5 * 60;
const at = (minute) => origin + 60 * minute;
const utc = (minute) => new Date(at(minute) * 1000).toISOString().slice(11, 16);
const END = 80;

/** Returns a series with a sample in each minute of some spans, which exclude their ends. */
function series(name, labels, spans, valueAt, delay = 0) {
  const samples = spans.flatMap(([from, to]) => [
    ...Array.from({ length: to - from }, (_, i) => [at(from + i) + delay, valueAt(from + i, from)]),
    [at(to) + delay, STALE],
  ]);
  return { labels: { __name__: name, cluster: "east", ...labels }, samples };
}

/** Scrapes in the middle of a minute keep the model's steps of 15 seconds within that minute. */
const scraped = (name, labels, span, valueAt) => series(name, labels, [span], valueAt, 30);
const device = (node) => ({ Hostname: node, gpu: 0, modelName: "H100", UUID: `GPU-${node}` });

/** A job that runs from minute 5 to 33, and is blocked from minute 27 by the GPU of n2. */
const job = [
  ...["n1", "n2"].flatMap((node) => [
    scraped("DCGM_FI_DEV_GPU_UTIL", { ...device(node), hpc_job: 7 }, [5, 33], (m) => (m < 27 ? 95 : 0)),
    series(
      "DCGM_FI_DEV_GPU_UTIL",
      device(node),
      [
        [1, 5],
        [33, END],
      ],
      () => 0,
      30,
    ),
  ]),
  scraped("DCGM_FI_DEV_XID_ERRORS", device("n2"), [1, END], (m) => (m < 27 ? 0 : 79)),
  scraped("slurm_job_info", { job_id: 7, name: "protein-fold", account: "biology" }, [5, 33], () => 1),
  scraped("slurm_job_start_timestamp_seconds", { job_id: 7 }, [5, 33], () => at(5)),
  scraped("slurm_job_end_timestamp_seconds", { job_id: 7, state: "FAILED" }, [33, 37], () => at(33) + 20),
];

/** A job that holds the GPU of n3 twice, with a break from minute 15 to 35. */
const requeued = [
  series(
    "DCGM_FI_DEV_GPU_UTIL",
    { ...device("n3"), hpc_job: 8 },
    [
      [5, 15],
      [35, 50],
    ],
    () => 95,
    30,
  ),
  series(
    "DCGM_FI_DEV_GPU_UTIL",
    device("n3"),
    [
      [1, 5],
      [15, 35],
      [50, END],
    ],
    () => 0,
    30,
  ),
  scraped("slurm_job_info", { job_id: 8, account: "biology" }, [5, 50], () => 1),
];

/** Returns the series of an alert. Each firing has its first and its last minute. */
function alertSeries({ alertname, subject, firings, hasStart = true }) {
  const labels = { alertname, severity: "warning", ...subject };
  const spans = firings.map(([first, last]) => [first, last + 1]);
  const firing = series("ALERTS", { ...labels, alertstate: "firing" }, spans, () => 1);
  return hasStart ? [firing, series("ALERTS_FOR_STATE", labels, spans, (_, from) => at(from))] : [firing];
}

const GPU = { node: "n1", gpu: 0, uuid: "n1" };

/** Returns alerts that fire three times within the hour, so that a chart's step has several of them. */
function randomAlerts() {
  let draws = 0;
  const between = (low, high) =>
    low + (createHash("sha256").update(`${SEED} ${draws++}`).digest().readUInt32LE() % (high - low + 1));
  return Array.from({ length: 6 }, (_, i) => {
    let last = 1;
    const firings = Array.from({ length: 3 }, () => {
      const first = last + between(2, 8);
      last = first + between(1, 10);
      return [first, last];
    });
    return { alertname: `Random${i}`, subject: i < 3 ? GPU : { node: "n1" }, firings, hasStart: i % 2 === 0 };
  });
}

const drawn = randomAlerts();
const fixed = [
  { alertname: "Quarter", subject: GPU, firings: [[10, 25]] },
  { alertname: "AfterTheJob", subject: { node: "n1" }, firings: [[40, 44]] },
  { alertname: "IntoTheBreak", subject: { node: "n3" }, firings: [[12, 22]] },
  { alertname: "InTheBreak", subject: { node: "n3" }, firings: [[24, 30]] },
  { alertname: "InTheSecondRun", subject: { node: "n3" }, firings: [[38, 42]] },
];

/** An alert that fires twice around noon on each of more days than a page reads closely. */
const noon = -((origin / 60) % DAY_MINUTES) - DAY_MINUTES / 2;
const daily = {
  alertname: "Daily",
  firings: Array.from({ length: 33 }, (_, i) => noon - (32 - i) * DAY_MINUTES).flatMap((minute) => [
    [minute + 5, minute + 7],
    [minute + 20, minute + 23],
  ]),
};

/** Alerts without a recorded start, which pause at the full hour and have only two samples on one side of it. */
const hour = -((origin / 60) % 60);
const aroundTheHour = Object.entries({
  ShortBefore: [hour - 6, hour - 5, hour + 1, hour + 4],
  ShortAfter: [hour - 4, hour, hour + 3, hour + 4],
}).map(([alertname, minutes]) => ({ alertname, firings: [minutes.slice(0, 2), minutes.slice(2)], hasStart: false }));

const credentials = [
  { name: "admin", scopes: ["read", "write"], tenants: ["anonymous", "daily", "hourly"] },
  { name: "physics", scopes: ["read"], tenants: ["anonymous"], matchers: '{team="physics"}' },
].map((c) => ({ ...c, token_sha256: createHash("sha256").update(c.name).digest("hex") }));

let browser, varve;
before(async () => {
  browser = await launchBrowser();
  varve = await startVarve(
    [
      "--auth.credentials-file=credentials.yaml",
      "--capacity.price=H100=6",
      "--ingester.out-of-order-time-window=35d",
      "--rules.poll-interval=1s",
      "--rules.evaluation-interval=15s",
      "--rules.query-offset=0s",
    ],
    { "credentials.yaml": JSON.stringify(credentials) },
  );
  const as = (tenant) => ({ Authorization: "Bearer admin", "X-Scope-OrgID": tenant });
  await eventually(() =>
    write(varve.url, [...job, ...requeued, ...[...fixed, ...drawn].flatMap(alertSeries)], as("anonymous")),
  );
  await eventually(() => write(varve.url, alertSeries(daily), as("daily")));
  await eventually(() => write(varve.url, aroundTheHour.flatMap(alertSeries), as("hourly")));
  await eventually(async () => {
    const params = new URLSearchParams({ query: "varve:ledger_recorded_seconds", time: at(61) });
    const response = await fetch(`${varve.url}/api/v1/query?${params}`, { headers: as("anonymous") });
    assert.match(await response.text(), /"value"/);
  });
});
after(() => Promise.all([browser?.close(), varve?.stop()]));

const uiTest = testsOf(() => ({ browser, varve }));
const inUTC = { path: "runbook", timezoneId: "UTC" };
const RUN = "workload?cluster=east&team=biology&workload=7&tenant=anonymous";
const GPU_PAGE = "gpu?uuid=n1&tenant=anonymous";

async function open(page, path) {
  await page.clock.setFixedTime(at(60) * 1000);
  await page.goto(`./${path}`);
  await settled(page);
}

/** Returns the texts of a locator with their times in UTC, and without the dates and names that vary with the zone. */
async function textsOf(locator) {
  const offset = await locator.page().evaluate(() => new Date().getTimezoneOffset());
  const toUTC = (_, hour, minute) => new Date(Date.UTC(2000, 0, 1, hour, +minute + offset)).toISOString().slice(11, 16);
  return (await locator.allInnerTexts()).map((text) =>
    text
      .replace(/ (UTC|GMT[-+\d:]*\d)/g, "")
      .replace(/[A-Z][a-z]{2} \d+, (\d{4}, )?/g, "")
      .replace(/(\d\d):(\d\d)/g, toUTC),
  );
}

const occurrences = (page, name) =>
  textsOf(alerts(page).getByRole("listitem").filter({ hasText: name }).locator(".occurrence > span"));

uiTest("an alert of 15 minutes lasts that long at every range", inUTC, async (page) => {
  for (const range of RANGES) {
    await open(page, `${GPU_PAGE}&range=${range}`);
    assert.deepEqual(await occurrences(page, "Quarter"), [`${utc(10)} to ${utc(25)} (15m)`], range);
    await open(page, `alerts?tab=history&tenant=anonymous&q=Quarter&range=${range}`);
    const [row] = await textsOf(card(page, "Alert history").locator("tbody tr"));
    assert.match(row, new RegExp(`^${utc(10)}.*Quarter.*\\s15m\\s+Ended`, "s"), range);
  }
});

uiTest("a blocked run has the same times at every range, and one start", inUTC, async (page) => {
  for (const range of RANGES) {
    await open(page, `${RUN}&range=${range}`);
    const [text] = await textsOf(page.locator("main"));
    assert.ok(text.includes(`This workload was blocked (${utc(27)} to ${utc(33)}).`), `${range}: ${text}`);
    assert.deepEqual(await textsOf(page.locator(".subtitle")), [`Run: ${utc(5)} to ${utc(33)}`], range);
    const [tile] = await textsOf(page.getByRole("group", { name: "State" }));
    assert.ok(tile.includes(`${utc(5)} to ${utc(33)}`), `${range}: ${tile}`);
    assert.doesNotMatch(text, /AfterTheJob/, range);
    assert.deepEqual(
      await occurrences(page, "XID 79"),
      [`since ${utc(27)} (32m so far)`, "The workload has left"],
      range,
    );
  }
});

uiTest("a job's page has only the alerts of the times in which it held their hardware", inUTC, async (page) => {
  const texts = () => alerts(page).getByRole("listitem").allTextContents();
  for (const range of ["1h", "1y"]) {
    await open(page, `workload?cluster=east&team=biology&workload=8&tenant=anonymous&range=${range}`);
    const shown = (await texts()).map((text) => [text.match(/^\w+(?=warning)/)?.[0], text.includes("left before")]);
    assert.deepEqual(
      shown,
      [
        ["InTheSecondRun", false],
        ["IntoTheBreak", true],
      ],
      range,
    );
  }
  await open(page, `${RUN}&range=1h`);
  await shows(alerts(page).getByRole("listitem").filter({ hasText: "XID 79" }), "The workload has left");
  assert.doesNotMatch(await page.locator("main").innerText(), /Needs attention now/);
});

uiTest("a failure names the job that it has hit", inUTC, async (page) => {
  await open(page, "alerts?tab=history&tenant=anonymous&q=Protein-Fold (7)");
  await shows(card(page, "Cost of each failure").locator('td[data-title="Workload"]'), "protein-fold (7)");
  assert.match(await download(page, button(card(page, "Cost of each failure"), "CSV")), /protein-fold \(7\)/);
  await card(page, "Cost of each failure").locator('td[data-title="From"] a').first().click();
  await shows(card(page, "Jobs").locator('td[data-title="Name"]'), "protein-fold");
});

uiTest("a past range sets apart what began after it", inUTC, async (page) => {
  await open(page, `gpu?uuid=n2&tenant=anonymous&range=5m&end=${at(20)}`);
  await shows(alerts(page), /None in this time range.Active now, after this time range.*XID 79/);
});

uiTest("what a range cuts off is given as a bound", inUTC, async (page) => {
  await open(page, `${GPU_PAGE}&range=5m&end=${at(20)}`);
  assert.deepEqual(await occurrences(page, "Quarter"), [`${utc(10)} to ${utc(20)} or later (at least 10m)`]);
  await open(page, `${RUN}&range=1h&end=${at(30)}`);
  const [text] = await textsOf(page.locator("main"));
  assert.ok(text.includes(`(${utc(27)} to ${utc(30)} or later)`), text);
});

uiTest("a long history says which of its days it has not read closely", inUTC, async (page) => {
  await open(page, "alerts?tab=history&tenant=daily&range=1y");
  const history = card(page, "Alert history");
  const lengths = async () => (await history.locator("td[data-title=For]").allInnerTexts()).slice(0, 4);
  assert.deepEqual(await lengths(), ["3m", "2m", "3m", "2m"]);
  await button(history, "From").click();
  await shows(history.locator("td[data-title=For]"), "spread over");
  assert.deepEqual(await lengths(), ["spread over 18m", "spread over 18m", "2m", "3m"]);
});

uiTest("a break at the full hour divides an alert", inUTC, async (page) => {
  for (const range of ["7d", "30d"]) {
    await open(page, `alerts?tab=history&tenant=hourly&range=${range}`);
    const lengths = await card(page, "Alert history").locator("td[data-title=For]").allInnerTexts();
    assert.deepEqual(lengths.toSorted(), ["at least 1m", "at least 1m", "at least 3m", "at least 4m"], range);
  }
});

uiTest("a time is not given as unbroken if its minutes cannot be read", inUTC, async (page) => {
  // This imitates expired raw samples, for which Varve widens the range of a minute to that of an aggregate.
  await page.route("**/query_range", (route) => {
    const params = new URLSearchParams(route.request().postData());
    params.set("query", params.get("query").replaceAll("[60s]", "[1h]"));
    return route.continue({ postData: String(params) });
  });
  await open(page, `${RUN}&range=30d`);
  const [text] = await textsOf(page.locator("main"));
  assert.match(text, new RegExp(`was blocked \\(.* to ${utc(33)}, possibly with breaks\\)`));
});

uiTest("a ledger with long steps shows one wait, and not one for each step", inUTC, async (page) => {
  const [first, last] = [-400, -220].map((minute) => minute - ((origin / 60 + minute) % 30));
  const halfHourly = (name, labels, from, value) => ({
    labels: { __name__: `sparse:${name}`, ...labels },
    samples: Array.from({ length: (last - from) / 30 + 1 }, (_, i) => [at(from + 30 * i), value]),
  });
  const labels = { cluster: "east", team: "biology", workload: "9" };
  const ledger = [
    halfHourly("ledger_recorded_seconds", {}, first - 120, 1800),
    halfHourly("ledger_workload_seconds", { ...labels, state: "busy" }, first - 60, 1800),
    halfHourly("ledger_workload_seconds", { ...labels, state: "blocked" }, first, 1800),
  ];
  await write(varve.url, ledger, { Authorization: "Bearer admin", "X-Scope-OrgID": "anonymous" });
  // Only the model may write varve:*, so the page reads other names.
  await page.route(/\/query(_range)?$/, (route) =>
    route.continue({ postData: route.request().postData().replaceAll("varve%3A", "sparse%3A") }),
  );
  await open(page, `workload?${new URLSearchParams(labels)}&tenant=anonymous&range=1d`);
  const [text] = await textsOf(page.locator("main"));
  assert.ok(text.includes(`This workload was blocked (${utc(first - 30)} to ${utc(last)}).`), text);
});

uiTest("another team's job is not found, or not yours", { path: RUN, token: "physics" }, async (page) => {
  await shows(card(page, "Workloads of this name"), /Not found, or not yours.*team="physics"/);
  assert.doesNotMatch(await page.locator("main").innerText(), /This workload held no GPUs/);
});

const pages = [
  { path: GPU_PAGE, fold: "Usage" },
  { path: "node?node=n2&tenant=anonymous", fold: "Usage" },
  { path: RUN, fold: "Usage and timeline" },
];

/** What each page has shown first. */
const expected = new Map();

for (const timezoneId of ["UTC", "Asia/Kathmandu"]) {
  uiTest(`times and totals are the same at every range, in ${timezoneId}`, { ...inUTC, timezoneId }, async (page) => {
    for (const range of RANGES) {
      for (const { path, fold } of pages) {
        const where = `${path} at ${range}, with VARVE_SEED=${SEED}`;
        await open(page, `${path}&range=${range}`);
        await unfold(page, fold);
        await page.locator(".fold[open] :is(table, [aria-label='Cost in this range'])").first().waitFor();
        await settled(page);
        const shown = await textsOf(
          page.locator("main :is(.subtitle, .notice:not([aria-label]), .occurrence, .tiles, tbody)"),
        );
        assert.deepEqual(shown, expected.getOrInsert(path, shown), where);
        if (path !== GPU_PAGE) continue;

        for (const { alertname, firings, hasStart } of drawn) {
          const [before, atLeast] = hasStart ? ["", ""] : ["before ", "at least "];
          const describe = ([first, last]) => `${before}${utc(first)} to ${utc(last)} (${atLeast}${last - first}m)`;
          assert.deepEqual(await occurrences(page, alertname), firings.map(describe).toReversed(), where);
        }
      }
    }
  });
}
