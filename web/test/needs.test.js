// Opens every page of the demo, and checks that it reads only the model's series and what "varve gpu metrics" lists.
// TestGPUMetricsSufficeForTheDemo in cmd/varve shows that the model, the doctor and the reports need no more either.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import { after, before } from "node:test";
import { VARVE, launchBrowser, settled, startDemo } from "./harness.js";
import { testsOf } from "./page.js";

let browser, varve;
before(async () => {
  varve = await startDemo([]);
  browser = await launchBrowser();
});
after(() => Promise.all([browser?.close(), varve?.stop()]));

const uiTest = testsOf(() => ({ browser, varve }));

async function ask(endpoint, query) {
  const body = new URLSearchParams({ query });
  const response = await fetch(`${varve.url}/api/v1/${endpoint}`, { method: "POST", body });
  assert.ok(response.ok, query);
  return (await response.json()).data;
}

/** Returns the address of a page about the first series of an expression. */
async function pageAbout(path, query) {
  const { result } = await ask("query", query);
  return `${path}?${new URLSearchParams(result[0].metric)}`;
}

/** Returns the metric name of each selector in a syntax tree. It is empty for a selector that has none. */
function metricsIn(node) {
  if (node === null || typeof node !== "object") return [];
  if (node.matchers) return [node.name];
  return Object.values(node).flatMap(metricsIn);
}

async function addresses() {
  const failures = 'label_replace(last_over_time(varve:ledger_gpu_failures[3h]), "id", "$1", "failure", "(.*)")';
  const workloads = "group by (cluster, team, workload)";
  return [
    ...["", "alerts", "jobs", "capacity", "inventory", "suspects"],
    await pageAbout("node", 'group by (cluster, node) (ALERTS{alertname="PortFlapping"})'),
    await pageAbout("gpu", 'group by (uuid) (ALERTS{alertname="GPULost"})'),
    await pageAbout("", 'group by (cluster, rack) (ALERTS{alertname="GPURackCoolingFailure"})'),
    await pageAbout("workload", `${workloads} (varve:workload_step_seconds)`),
    await pageAbout("workload", `${workloads} (varve:workload_waiting_requests)`),
    await pageAbout("team", "group by (team) (varve:workload_step_seconds)"),
    await pageAbout("failure", `group by (id) (${failures})`),
  ];
}

/** Returns the paths of the UI's pages, except for the two whose subject is whatever has been stored. */
function pathsOfPages() {
  const main = readFileSync(new URL("../src/main.tsx", import.meta.url), "utf8");
  const paths = [...main.matchAll(/^ {2}"?([\w-]*)"?: \w+Page,$/gm)].map((match) => match[1]);
  return paths.filter((path) => !["graph", "status"].includes(path));
}

uiTest("the pages read only listed metrics", { token: "" }, async (page) => {
  const queries = new Set();
  page.on("request", (request) => {
    const params = new URLSearchParams(request.postData() ?? new URL(request.url()).search);
    for (const query of [...params.getAll("query"), ...params.getAll("match[]")]) queries.add(query);
  });
  const visited = new Set();
  for (const address of await addresses()) {
    await page.goto(`./${address}`);
    await settled(page);
    const closed = page.locator(".fold:not([open]) > summary");
    while (await closed.count()) {
      await closed.first().click();
      await page.waitForFunction(() => !document.querySelector(".fold[open] > summary:only-child"));
      await settled(page);
    }
    visited.add(address.split("?")[0]);
  }
  assert.deepEqual(visited, new Set(pathsOfPages()));

  const read = new Set();
  for (const query of queries) {
    for (const name of metricsIn(await ask("parse_query", query))) read.add(name || query);
  }
  assert.ok(read.has("node_cpu_seconds_total"), "the folded sections have loaded");
  const listed = execFileSync(VARVE, ["gpu", "metrics"], { encoding: "utf8" }).split("\n");
  const missing = [...read].filter((name) => !name.startsWith("varve:") && !listed.includes(name));
  assert.deepEqual(missing, []); // Add them to gpu/needs.go.
});
