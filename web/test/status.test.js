// Checks that the status page is current, states its periods, and names what is down or to blame.
import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before } from "node:test";
import { eventually, launchBrowser, settled, startVarve, write } from "./harness.js";
import { alert, button, card, link, shows, testsOf, tile } from "./page.js";

// Each token is the name of its credential.
const credentials = Object.entries({
  admin: { tenants: ["*"], scopes: ["read", "write", "admin"] },
  reader: { tenants: ["anonymous"], scopes: ["read"] },
  vision: { tenants: ["anonymous"], scopes: ["read"], matchers: '{team="vision"}' },
  robotics: { tenants: ["anonymous"], scopes: ["read"], matchers: '{team="robotics"}' },
}).map(([name, grant]) => ({ name, token_sha256: createHash("sha256").update(name).digest("hex"), ...grant }));
const crowded = { max_series: 100 };
const limits = {
  tenants: { old: crowded, open: crowded, young: crowded, fast: { ingestion_rate: 1, ingestion_burst_size: 1 } },
};

const directory = mkdtempSync(join(tmpdir(), "varve-status-"));
const start = (...args) =>
  startVarve(["--no-gpu.model", "--auth.credentials-file=credentials.yaml", "--limits.file=limits.yaml", ...args], {
    "credentials.yaml": JSON.stringify(credentials),
    "limits.yaml": JSON.stringify(limits),
    "bucket.yaml": JSON.stringify({ type: "FILESYSTEM", config: { directory: join(directory, "bucket") } }),
  });

/** Starts the members of a cluster, each with its own flags. */
async function startCluster(members) {
  const probe = createServer().listen(0, "127.0.0.1");
  await once(probe, "listening");
  const seed = `127.0.0.1:${probe.address().port}`;
  await once(probe.close(), "close");
  const common = ["--objstore.config-file=bucket.yaml", "--gossip.fast", "--grpc.listen-address=127.0.0.1:0"];
  const startMember = (args, i) =>
    start(...common, `--cluster.join=${seed}`, `--gossip.listen-address=${i ? "127.0.0.1:0" : seed}`, ...args);
  return Promise.all(members.map(startMember));
}

let browser, varve, first, second, querier;
const uiTest = testsOf(() => ({ browser, varve }));

before(async () => {
  const members = [["--node.name=first"], ["--node.name=second"], ["--node.name=querier", "--target=querier"]];
  const cluster = startCluster(members.map((args) => [...args, "--replication-factor=1"]));
  [browser, varve, [first, second, querier]] = await Promise.all([launchBrowser(), start(), cluster]);
});
after(async () => {
  await Promise.all([browser.close(), ...[varve, first, second, querier].map((server) => server.stop())]);
  rmSync(directory, { recursive: true });
});

const as = (token, tenant = "anonymous") => ({ Authorization: `Bearer ${token}`, "X-Scope-OrgID": tenant });
const send = (tenant, series, url = varve.url) => write(url, series, as("admin", tenant));
const group = (page, name) => page.getByRole("group", { name, exact: true });

/** Returns a number of series, each with a sample of each age in seconds. */
function seriesOf(count, labelsOf, ages = [0]) {
  const now = Math.floor(Date.now() / 1000);
  return Array.from({ length: count }, (_, i) => ({ labels: labelsOf(i), samples: ages.map((age) => [now - age, 1]) }));
}

/** Opens the page again with a clock that the test can advance. */
async function controlClock(page) {
  await page.clock.install();
  await page.reload();
  await settled(page);
}

uiTest("figures refresh, except in a hidden tab", { path: "status?tenant=live" }, async (page) => {
  await controlClock(page);
  await shows(tile(page, "Active series"), /^0$/);
  const arriving = (pod) => ({ __name__: "arriving", pod });
  await send("live", seriesOf(7, arriving));
  await page.clock.fastForward("01:00");
  await shows(tile(page, "Active series"), /^7$/);
  await shows(tile(page, "Ingestion rate"), /^0\.12$/);
  await shows(card(page, "Series by metric").getByRole("row", { name: "arriving" }), "+7");

  const setHidden = async (value) => {
    await page.evaluate((value) => {
      Object.defineProperty(document, "hidden", { value, configurable: true });
      document.dispatchEvent(new Event("visibilitychange"));
    }, value);
    await settled(page);
  };
  await setHidden(true);
  await send("live", seriesOf(9, arriving));
  const requests = [];
  page.on("request", (request) => requests.push(new URL(request.url()).pathname));
  await page.clock.runFor("03:00");
  await page.evaluate(() => fetch("-/healthy")); // Any refresh would have been sent before this.
  assert.deepEqual(requests, ["/-/healthy"]);
  await setHidden(false);
  await shows(tile(page, "Active series"), /^9$/);
});

uiTest("a refresh waits for a slow answer", { path: "runbook" }, async (page) => {
  await page.clock.install();
  const held = [];
  await page.route("**/status/tenant", (route) => held.push(route), { times: 1 });
  let requests = 0;
  page.on("request", (request) => (requests += request.url().endsWith("/status/tenant")));
  await page.goto("./status");
  await eventually(() => assert.equal(held.length, 1));
  await shows(tile(page, "Active series"), /^\d/);
  await Promise.all([page.waitForResponse(/status\/tsdb/), page.clock.fastForward("01:00")]);
  assert.equal(requests, 1);
  await held[0].continue();
  await shows(tile(page, "Rejected"), /^0$/);
});

async function rejectAndRestart(t) {
  const storage = `--storage.path=${join(directory, "restarted")}`;
  const earlier = await start(storage);
  const nameless = seriesOf(1, () => ({ job: "nameless" }));
  await assert.rejects(send("anonymous", nameless, earlier.url), /400/);
  await earlier.stop();
  const restarted = await start(storage);
  t.after(() => restarted.stop());
  return restarted.url;
}

uiTest("after a restart, the counts state their period", { path: "status", base: rejectAndRestart }, async (page) => {
  await controlClock(page);
  await shows(group(page, "Rejected"), /0samples in the last hour, incomplete before .*\d\d:\d\d GMT/);
  await page.clock.fastForward("01:01:00");
  await shows(group(page, "Rejected"), /0samples in the last hour$/);
});

uiTest("rate-limited requests are counted", { path: "status?tenant=fast" }, async (page) => {
  const burst = seriesOf(1000, (pod) => ({ __name__: "burst", pod }));
  await send("fast", burst);
  for (let i = 0; i < 3; i++) await assert.rejects(send("fast", burst), /429/);
  await page.reload();
  await shows(tile(page, "Refused requests"), /^3$/);
  await shows(card(page, "Rejected samples").getByRole("row", { name: "rate_limited" }), /rate_limited3.*rate limit/);
});

const steady = (node) => ({ __name__: "steady", node });
const innocent = () => ({ __name__: "innocent" });

uiTest("the series limit names the metric and label that grew", { path: "status?tenant=old" }, async (page) => {
  // The runaway metric is not the largest, and its runaway label does not have the most values.
  const requests = (path) => (node) => ({ __name__: "requests", node, path });
  const ages = [720, 480, 240, 0];
  await send("old", [
    ...seriesOf(60, steady, ages),
    ...seriesOf(20, requests("/"), ages),
    ...seriesOf(15, (pod) => ({ __name__: "ended", pod }), [900]),
  ]);
  const flood = seriesOf(20, (i) => requests(`/user/${i % 10}`)(Math.floor(i / 10)), [100, 0]);
  await send("old", flood);
  await assert.rejects(send("old", seriesOf(1, innocent)), /innocent.*series limit/);
  await page.reload();
  await shows(alert(page), /requests grew most, from 20 to 40 .* label path went from 1 to 11/);
  await shows(group(page, "Active series"), /^Active series100in.*The limit is 100$/);
  await shows(group(page, "Series in memory"), /^Series in memory115active or not$/);
  await shows(card(page, "Rejected samples"), "series limit of 100 exceeded");
  assert.doesNotMatch(await page.locator("main").innerText(), /innocent/);
  await link(alert(page), "requests").click();
  await shows(card(page, "Values by label"), /Of one metric.*path/);
});

uiTest("a runaway that begins while the page is open is named", { path: "status?tenant=open" }, async (page) => {
  await send("open", seriesOf(20, steady, [240, 0]));
  await controlClock(page);
  await shows(tile(page, "Active series"), /^20$/);
  // The page learns of the rejection before its list of metrics is refreshed.
  const stale = await (
    await page.request.get("./api/v1/status/tsdb?limit=30", { headers: as("admin", "open") })
  ).json();
  await page.route("**/status/tsdb?*", (route) => route.fulfill({ json: stale }), { times: 1 });
  await assert.rejects(
    send(
      "open",
      seriesOf(101, (id) => ({ __name__: "runaway", id })),
    ),
    /series limit/,
  );
  await page.clock.fastForward(15_000);
  await shows(alert(page), /runaway grew most, from 0 to 80/);
});

uiTest("without earlier samples, nothing is said to have grown", { path: "status?tenant=young" }, async (page) => {
  await assert.rejects(send("young", seriesOf(101, steady, [30])), /series limit/);
  await page.reload();
  await shows(alert(page), /No metric is known to have grown. The largest is steady, with 100 .* node has 100 values/);
});

/** Takes minutes, without reading from storage. */
const ENDLESS = "max_over_time(double_exponential_smoothing(vector(time())[2d:1s], 0.5, 0.5)[1d:1s])";

/** Starts a query that runs until the test ends, and returns the promise of its status once it is listed. */
async function runEndlessQuery(page, url, token) {
  const controller = new AbortController();
  page.on("close", () => controller.abort());
  const init = { headers: as(token), signal: controller.signal };
  const response = fetch(`${url}/api/v1/query?${new URLSearchParams({ query: ENDLESS })}`, init);
  const ended = response.then((r) => r.status).catch(() => "aborted");
  await eventually(async () => {
    const list = await fetch(`${url}/api/v1/status/active_queries`, { headers: as(token) });
    assert.match(await list.text(), /max_over_time/);
  });
  await page.reload();
  return { ended };
}

const queries = (page) => card(page, "Active queries");
const onQuerier = { base: () => querier.url };

uiTest("an admin cancels a query of another querier", { path: "status", ...onQuerier }, async (page) => {
  const { ended } = await runEndlessQuery(page, first.url, "vision");
  const row = queries(page).getByRole("row", { name: "max_over_time" });
  await shows(row, /runningfirstvision/);
  await button(row, "Cancel").press("Enter");
  await shows(page.getByRole("dialog"), /max_over_time.*Its client, vision, gets an error/);
  await button(page, "Cancel the query").press("Enter");
  assert.equal(await ended, 499);
  await row.waitFor({ state: "detached" });
});

for (const token of ["reader", "vision"]) {
  uiTest(`${token} sees a query, but cannot cancel it`, { path: "status", token, statuses: [403] }, async (page) => {
    await runEndlessQuery(page, varve.url, "vision");
    await shows(queries(page), "max_over_time");
    assert.equal(await button(queries(page), "Cancel").count(), 0);
  });
}

uiTest("a team sees no other team's query", { path: "status", token: "robotics", statuses: [403] }, async (page) => {
  await runEndlessQuery(page, varve.url, "vision");
  await shows(queries(page), /No queries are running|Duration/);
  assert.doesNotMatch(await queries(page).innerText(), /max_over_time|vision/);
});

uiTest("a querier offers no write URL", onQuerier, async (page) => {
  await shows(page.locator(".welcome"), "This process only serves queries");
  assert.doesNotMatch(await page.locator("main").innerText(), /api\/v1\/write/);
});

uiTest("the write URL that is offered works", { path: "?tenant=new" }, async (page) => {
  const [, url] = (await page.locator("pre").first().innerText()).match(/url: (\S+)\/api\/v1\/write/);
  await send("new", seriesOf(1, innocent), url);
  await page.reload();
  await shows(page.locator(".welcome"), "Metrics are arriving");
});

uiTest("bad input: the doctor's command quotes the tenant", { path: "?tenant=lab(2)" }, (page) =>
  shows(page.locator("pre").last(), `varve gpu doctor --url=${varve.url} --tenant='lab(2)'`),
);

const onPhone = { viewport: { width: 390, height: 800 } };
uiTest("bad input: a long search finds no metric, and says so", { path: "status", ...onPhone }, async (page) => {
  await send("searched", seriesOf(1, innocent));
  await page.goto(`./status?tenant=searched&q=${"x".repeat(300)}`);
  await shows(card(page, "Series by metric"), "No metric matches. Filter: “xxx");
  assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 390);
});

// This comes last, because it leaves the cluster broken.
const asReader = { path: "status", token: "reader", statuses: [403, 503], ...onQuerier };
uiTest("a dead member comes first, also for a mere reader", asReader, async (page) => {
  await controlClock(page);
  assert.doesNotMatch(await page.locator("main").innerText(), /is down/);
  await second.stop();
  await eventually(async () => {
    const health = await fetch(`${querier.url}/api/v1/status/health`, { headers: as("reader") });
    assert.match(await health.text(), /second/);
  });
  await page.clock.fastForward(5000);
  await shows(page.locator(".page-header + *"), /^second is down \(.+\): unreachable since/);

  const ofTeam = await fetch(`${querier.url}/api/v1/status/health`, { headers: as("vision") });
  assert.deepEqual(Object.keys((await ofTeam.json()).data.down[0]), ["roles", "reason"]);
});
