// Measures how long the fleet page takes to draw and to respond. Usage: node scripts/benchmark.js [GPUS] [PNG]
// Set NO_RACKS for a fleet without the label rack.
import { launchBrowser, settled, startVarve, write } from "../test/harness.js";

const [count = 10_000, picture] = process.argv.slice(2);
const RUNS = Number(process.env.RUNS ?? 7);
const teams = ["vision", "speech", "robotics", "language", "search", "research"];
const warning = { alertname: "GPUPCIeReplays", alertstate: "firing", severity: "warning" };

/** Returns a number from 0 to 1 that depends only on n. */
const noise = (n) => Math.abs(Math.sin(n * 12.9898) * 43758.5453) % 1;

/** Returns the model's series for a GPU. Nodes have 8 GPUs, racks 16 nodes, and jobs 4 nodes. */
function modelSeries(i, now) {
  const [node, rack, job] = [i >> 3, i >> 7, i >> 5];
  const gpu = {
    cluster: `cluster-${rack >> 5}`,
    rack: process.env.NO_RACKS ? "" : `r${String(rack).padStart(3, "0")}`,
    node: `node-${String(node).padStart(5, "0")}`,
    gpu: i % 8,
    uuid: `${String(i).padStart(8, "0")}-7f3a-4c1e-9b2d-5e6f7a8b9c0d`,
  };
  const owner = noise(job + 1) > 0.12 && { team: teams[job % teams.length], workload: `job-${job}` };
  const load = owner && noise(job + 0.5) > 0.15 ? 0.5 + 0.4 * noise(job + 0.7) + 0.1 * noise(i) : 0;
  const failed = i % 997 === 500;
  const series = (name, value, labels = {}) => ({
    labels: { __name__: `bench:${name}`, ...(name.startsWith("gpu") && gpu), ...labels },
    value,
  });
  const state = failed ? "unhealthy" : load ? "busy" : owner ? "idle" : "free";
  return [
    series("gpu_info", 1, { model: "NVIDIA H100 80GB HBM3", vendor: "nvidia", pci_bus_id: `00000000:${i % 8}8:00.0` }),
    series("ledger_team_seconds", 60, { cluster: gpu.cluster, state, team: owner.team ?? "" }),
    i === 0 && series("ledger_recorded_seconds", 60),
    owner && series("gpu_workload_share_ratio", 1, owner),
    failed && series("gpu_fault_timestamp_seconds", now - 3600, { reason: "xid", xid: "79", class: "node" }),
    i % 100 === 50 && { labels: { __name__: "ALERTS", ...warning, ...gpu }, value: 1 },
    !failed && series("gpu_utilization_ratio", load),
    !failed && series("gpu_power_watts", 70 + 620 * load),
    !failed && series("gpu_temperature_celsius", Math.round(32 + 40 * load + (rack === 20 ? 20 : 4 * noise(i + 0.3)))),
  ].filter(Boolean);
}

async function writeFleet(url) {
  const now = Math.floor(Date.now() / 60_000) * 60;
  const unique = new Map(); // The ledger's series are sums over GPUs.
  for (const s of Array.from({ length: count }, (_, i) => modelSeries(i, now)).flat()) {
    const key = JSON.stringify(s.labels);
    s.value += unique.get(key)?.value ?? 0;
    unique.set(key, s);
  }
  const all = [...unique.values()];
  // The slider goes back up to ten minutes, and the runs take a few.
  const steps = Array.from({ length: 16 }, (_, step) => now + (step - 10) * 60);
  const withSamples = ({ labels, value }) => ({ labels, samples: steps.map((t) => [t, value]) });
  while (all.length) await write(url, all.splice(0, 2000).map(withSamples));
}

/** Runs in the page. It returns the milliseconds from an action until the frame after the heat map has changed. */
async function timeChange([selector, value]) {
  const start = performance.now();
  const changed = new Promise((resolve) => {
    const observer = new MutationObserver((changes) => changes.some((c) => c.target.closest(".heatmap")) && resolve());
    observer.observe(document.body, { subtree: true, attributeFilter: ["width"] });
  });
  const element = document.querySelector(selector);
  if (value === undefined) element.click();
  else Object.assign(element, { value }).dispatchEvent(new Event("input"));
  await changed;
  await new Promise((resolve) => requestAnimationFrame(() => setTimeout(resolve)));
  return performance.now() - start;
}

/** Runs in the page from its start. Only the model may write varve:*, so this makes the page query bench:* instead. */
function renameMetrics() {
  const original = window.fetch;
  const rename = (text) => String(text).replaceAll("varve%3A", "bench%3A");
  window.fetch = (url, init) =>
    original(rename(url), { ...init, body: init?.body && new URLSearchParams(rename(init.body)) });
}

/** Runs in the page from its start. It notes the first frames with the heat map, its states and all data. */
function watchFirstDraw() {
  window.times = {};
  const note = (name) => setTimeout(() => (times[name] ??= performance.now()));
  const check = () => {
    const drawn = document.querySelector(".heatmap canvas")?.clientHeight > 0;
    if (drawn) note("drawn");
    if (/\d/.test(document.querySelector("[aria-label='Allocated but idle'] .value")?.textContent)) note("states");
    if (drawn && !document.querySelector("[aria-busy=true]")) note("complete");
    else requestAnimationFrame(check);
  };
  requestAnimationFrame(check);
}

const varve = await startVarve(["--no-gpu.model"]);
const browser = await launchBrowser();
const serverSeconds = async () =>
  (await (await fetch(`${varve.url}/metrics`)).text()).match(/^process_cpu_seconds_total (.+)/m)[1];
try {
  await writeFleet(varve.url);
  const results = {};
  const record = (name, ms) => (results[name] ??= []).push(Math.round(ms));
  for (let run = 0; run < RUNS; run++) {
    const page = await browser.newPage({ viewport: { width: 1440, height: 900 } }); // It has an empty cache.
    await page.addInitScript(renameMetrics);
    await page.addInitScript(watchFirstDraw);
    const devtools = await page.context().newCDPSession(page);
    await devtools.send("Performance.enable", { timeDomain: "threadTicks" });
    const serverBefore = await serverSeconds();
    await page.goto(varve.url);
    const { drawn, states, complete } = await (
      await page.waitForFunction(() => window.times?.complete && times)
    ).jsonValue();
    record("Draw the heat map", drawn);
    record("Show idle GPUs", states);
    record("Complete the page", complete);
    // Unlike the elapsed time, these hardly depend on what else the machine is doing.
    const { metrics } = await devtools.send("Performance.getMetrics");
    record("CPU time of the page's main thread", 1000 * metrics.find((m) => m.name === "TaskDuration").value);
    record("CPU time of Varve", 1000 * ((await serverSeconds()) - serverBefore));
    if (picture && run === 0) await page.screenshot({ path: picture, fullPage: true });
    const earlier = (await page.locator("[type=range]").getAttribute("max")) - 300;
    for (const [name, ...action] of [
      ["Change the colors", "[aria-label='Color by'] button:nth-child(2)"],
      ["Move the time slider", "[type=range]", earlier],
      ["Search", "[type=search]", "robotics"],
    ]) {
      record(name, await page.evaluate(timeChange, action));
      await settled(page);
    }
    await page.close();
  }
  console.log(`| ${count} GPUs, ${RUNS} runs | Median | Slowest |\n| --- | --- | --- |`);
  for (const [name, times] of Object.entries(results)) {
    times.sort((a, b) => a - b);
    console.log(`| ${name} | ${times[RUNS >> 1]} ms | ${times.at(-1)} ms |`);
  }
} finally {
  await Promise.all([browser.close(), varve.stop()]);
}
