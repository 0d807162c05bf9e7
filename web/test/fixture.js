// The fleet of the browser tests. It is sent as dcgm-exporter's metrics, so that the real model runs on it.
import { createHash } from "node:crypto";
import { STALE, eventually, startVarve, write } from "./harness.js";

/** Text that would break out of HTML, PromQL or a URL. */
export const HOSTILE = `<img src=x onerror=alert(1)>"}\\ &#'`;

const train = { namespace: "vision", pod: "train" };
const busy = { utilization: 95, power: 600, temperature: 70 };
const idle = { utilization: 0, power: 70, temperature: 35 };
const identity = { pci_bus_id: "0000:53:00.0", DCGM_FI_DEV_SERIAL: "1654922", DCGM_FI_DRIVER_VERSION: "580.95.05" };
const gpus = [
  ...[0, 1, 2].map((gpu) => ({ node: "node-a", gpu, owner: train, ...busy, more: { SM_CLOCK: 1980 } })),
  { node: "node-a", gpu: 3, owner: train, ...busy, power: 300, more: { SM_CLOCK: 990 } }, // A straggler.
  ...[0, 1].map((gpu) => ({ node: "node-b", gpu, owner: { namespace: "robotics", pod: "notebook" }, ...idle })),
  { node: "node-b", gpu: 2, ...idle },
  { node: "node-b", gpu: 3, ...idle, xid: 79, identity },
].map((g) => ({ ...g, cluster: "east", rack: g.node.replace("node", "rack"), model: "H100", id: g.node + g.gpu }));

const hostileGPU = {
  ...Object.fromEntries(["cluster", "rack", "node", "gpu", "model", "id"].map((name) => [name, HOSTILE])),
  owner: { namespace: HOSTILE, pod: HOSTILE },
  ...idle,
};

/** As DCGM prints it. */
export const UUID = "GPU-5FD4A3B2-7C1E-4F0A-9B6D-2E8C1A7F3D90";

const job = (pod, node, count, g) =>
  Array.from({ length: count }, (_, gpu) => ({
    ...{ cluster: "east", rack: `rack-${node[0]}`, node, gpu, model: "H100", id: `${node}-${gpu}` },
    ...{ owner: { namespace: "research", pod }, ...busy, ...g(gpu) },
  }));

const stopsAfter = (minute) => ({
  utilization: (i) => (i > minute ? idle : busy).utilization,
  more: { POWER_USAGE: (i) => (i > minute ? idle : busy).power + (i % 7) / 100 },
});

/** Workloads in trouble. A reading can be a function of the minute of the hour. */
const jobs = [
  ...job("hung", "hung", 2, () => ({
    utilization: 100,
    power: 110,
    more: { MEM_COPY_UTIL: 0, TOTAL_ENERGY_CONSUMPTION: (i) => 1e9 + i * 110 * 60_000 },
  })),
  ...job("broken", "broken", 4, (gpu) => (gpu === 3 ? { xid: 79 } : stopsAfter(40))),
  ...["slow-1", "slow-2", "slow-3"].flatMap((node) =>
    job("slow", node, 2, () => ({ more: { SM_CLOCK: (i) => (node === "slow-3" && i >= 30 ? 1000 : 1980) } })),
  ),
  ...job("chat", "chat", 1, () => ({ id: UUID.slice(4), more: { ECC_DBE_VOL_TOTAL: (i) => +(i >= 50) } })),
  ...job("small", "small", 1, () => ({
    utilization: 6,
    more: { FB_USED: 1536, FB_FREE: 80_000, PROF_SM_ACTIVE: 0.04, PROF_PIPE_TENSOR_ACTIVE: 0.01 },
  })),
  ...job("", "drained", 2, () => ({ ...idle, owner: {} })),
  // One workload ends, and another takes its GPU.
  ...job("early", "turns", 1, () => ({ minutes: [0, 10] })),
  ...job("late", "turns", 1, () => ({ minutes: [10] })),
];

const series = (name, labels, value, minutes = []) => ({
  labels: { __name__: name, cluster: "east", ...labels },
  samples: samples(value).slice(...minutes),
});

/** A Slurm job on a drained node that has node-exporter, a service with an idle replica, and a node that is short. */
function siteSeries() {
  const more = { CLOCKS_EVENT_REASONS: 0x40, ECC_DBE_VOL_TOTAL: 2, PROF_NVLINK_TX_BYTES: 3e9 };
  const gpus = [
    ...job("", "slurm-1", 1, () => ({ owner: { hpc_job: 1339154 }, identity, more })),
    ...job("serve-7d9f8b6c5d-bbbbb", "kube-1", 1, () => busy),
    ...job("serve-7d9f8b6c5d-zzzzz", "kube-2", 1, () => idle),
    ...[2, 3, 3, 3].flatMap((count, i) => job("", `spare-${i}`, count, () => ({ ...idle, owner: {}, model: "A100" }))),
  ];
  const host = { instance: "10.0.0.1:9100" };
  const info = { job_id: 1339154, account: "biology", user: "ada", partition: "h100", name: "protein-fold" };
  return [
    ...gpus.flatMap(exporterSeries),
    series("slurm_job_info", info, () => 1),
    series("slurm_node_drain_reason_info", { node: "slurm-1", reason: "bad fan" }, () => 1, [50]),
    series("node_uname_info", { ...host, nodename: "slurm-1.example.com" }, () => 1),
    series("node_cpu_seconds_total", { ...host, mode: "idle" }, (i) => 15 * i),
    series("node_memory_MemTotal_bytes", host, () => 1000),
    series("node_memory_MemAvailable_bytes", host, () => 100),
    ...["eth0", "lo"].map((device) =>
      series("node_network_receive_bytes_total", { ...host, device }, (i) => 60_000 * i),
    ),
  ];
}

/** What the workloads report, and an alert that has ended. */
function jobSeries() {
  const [slow, chat, hung] = ["slow", "chat", "hung"].map((pod) => ({ namespace: "research", pod }));
  const port = { rack: "rack-t", node: "turns", device: "mlx5_0", port: 1 };
  const flapping = { alertname: "PortFlapping", alertstate: "firing", severity: "critical", ...port };
  return [
    series("train_step_seconds_sum", slow, (i) => 60 * i),
    series("train_step_seconds_count", slow, (i) => 30 * Math.min(i, 30) + 15 * Math.max(0, i - 30)),
    series("train_loss", slow, (i) => 3 - i / 100),
    series("train_tokens_per_second", hung, () => 5000),
    series("vllm:generation_tokens_total", chat, (i) => 60_000 * i),
    series("vllm:num_requests_waiting", chat, () => 7),
    series("kube_node_info", { node: "drained" }, () => 1),
    series("kube_node_spec_unschedulable", { node: "drained" }, () => 1),
    series("kube_node_status_condition", { node: "drained", condition: "GpuPowerWatch", status: "true" }, () => 1),
    series("ALERTS", flapping, () => 1, [30, 40]),
  ];
}

/** Returns an hour of samples. They reach into the future, so that no GPU goes missing while the tests run. */
function samples(value) {
  const now = Math.floor(Date.now() / 60_000) * 60;
  return Array.from({ length: 70 }, (_, i) => [now + (i - 60) * 60, value(i)]);
}

function exporterSeries({ cluster, rack, node, gpu, model, id, owner, ...g }) {
  const labels = { cluster, rack, Hostname: node, gpu, modelName: model, UUID: `GPU-${id}`, job: "dcgm", ...owner };
  const readings = {
    GPU_UTIL: g.utilization,
    POWER_USAGE: (i) => g.power + (g.xid && i >= 40 ? 0 : i % 7) / 100, // Readings freeze after an XID.
    GPU_TEMP: g.temperature,
    XID_ERRORS: (i) => (i >= 40 && g.xid) || 0,
    ...g.more,
  };
  return Object.entries(readings).map(([name, value]) => ({
    labels: { __name__: `DCGM_FI_${name.startsWith("PROF") ? "" : "DEV_"}${name}`, ...labels, ...g.identity },
    samples: samples(typeof value === "number" ? () => value : value).slice(...(g.minutes ?? [])),
  }));
}

// Each token is the name of its credential.
const credentials = Object.entries({
  admin: { tenants: ["*"], scopes: ["read", "write", "rules", "silence", "admin"] },
  robotics: { tenants: ["anonymous"], scopes: ["read"], matchers: '{team="robotics"}' },
  research: { tenants: ["jobs"], scopes: ["read"], matchers: '{namespace="research"}' },
}).map(([name, grant]) => ({ name, token_sha256: createHash("sha256").update(name).digest("hex"), ...grant }));

const hostileRules = {
  name: HOSTILE,
  interval: "15s",
  rules: [
    {
      alert: "Hostile",
      expr: "varve:gpu_info",
      labels: { severity: HOSTILE },
      annotations: { summary: HOSTILE, action: HOSTILE, other: HOSTILE, runbook_url: "javascript:alert(1)" },
    },
  ],
};

/**
 * Starts a cluster of one member. The default tenant has the fleet, "rackless" has it without node-b's rack, "hostile"
 * has bad labels, "jobs" has workloads in trouble, "site" has siteSeries, the GPUs of "past" have stopped reporting,
 * and others have nothing. args are added to the server's.
 */
export async function startFleet(args = []) {
  const varve = await startVarve(
    [
      "--auth.credentials-file=credentials.yaml",
      "--retention={} raw 30d, downsampled 5y",
      "--limits.max-global-series-per-tenant=123456",
      "--capacity.price=H100=3.60",
      "--web.link=Logs=https://logs.example/?host={node}&from={start_ms}&to={end}",
      "--rules.poll-interval=1s",
      "--rules.evaluation-interval=15s",
      "--rules.query-offset=0s",
      "--replication-factor=1",
      "--gossip.fast",
      "--gossip.listen-address=127.0.0.1:0",
      "--grpc.listen-address=127.0.0.1:0",
      ...args,
    ],
    { "credentials.yaml": JSON.stringify(credentials) },
  );
  const as = (tenant) => ({ Authorization: "Bearer admin", "X-Scope-OrgID": tenant });
  const hostileMetric = { labels: { __name__: HOSTILE, le: HOSTILE, [HOSTILE]: HOSTILE }, samples: samples(() => 1) };
  await eventually(() => write(varve.url, gpus.flatMap(exporterSeries), as("anonymous")));
  const rackless = gpus.map((g) => (g.node === "node-b" ? { ...g, rack: "" } : g));
  await eventually(() => write(varve.url, rackless.flatMap(exporterSeries), as("rackless")));
  const drain = series(
    "slurm_node_drain_reason_info",
    { cluster: HOSTILE, node: HOSTILE, reason: HOSTILE },
    () => 1,
    [10, 20],
  );
  await eventually(() => write(varve.url, [...exporterSeries(hostileGPU), hostileMetric, drain], as("hostile")));
  await eventually(() => write(varve.url, [...jobs.flatMap(exporterSeries), ...jobSeries()], as("jobs")));
  await eventually(() => write(varve.url, siteSeries(), as("site")));
  const untilNow = exporterSeries({ ...gpus[0], minutes: [0, 60] });
  await eventually(() => write(varve.url, untilNow, as("past")));
  const call = async (tenant, path, init) => {
    const response = await fetch(`${varve.url}/${path}`, { headers: as(tenant), ...init });
    if (!response.ok) throw new Error(`${path}: ${await response.text()}`);
    return response.text();
  };
  const waitFor = (tenant, path, text) =>
    eventually(async () => {
      const body = await call(tenant, path);
      if (!body.includes(text)) throw new Error(`${path} lacks ${text}: ${body}`);
    });
  await eventually(() =>
    call("hostile", "config/v1/rules/test", { method: "POST", body: JSON.stringify(hostileRules) }),
  );
  const recorded = encodeURIComponent("sum_over_time(varve:ledger_recorded_seconds[2h]) > 3500");
  await waitFor("anonymous", `api/v1/query?query=${recorded}`, "value");
  await waitFor("anonymous", "api/v1/alerts", "GPULost");
  await waitFor("rackless", "api/v1/alerts", "GPULost");
  await waitFor("hostile", `api/v1/query?query=${recorded}`, "value");
  await waitFor("hostile", "api/v1/alerts", "Hostile");
  await waitFor("jobs", `api/v1/query?query=${recorded}`, "value");
  await waitFor("jobs", "api/v1/alerts", "GPUUncorrectableMemoryErrors");
  await waitFor("site", `api/v1/query?query=${recorded}`, "value");
  // The model must have seen this GPU before it stops reporting.
  await waitFor("past", `api/v1/query?query=${recorded}`, "value");
  const ended = untilNow.map(({ labels }) => ({ labels, samples: [[Math.ceil(Date.now() / 1000) + 1, STALE]] }));
  await write(varve.url, ended, as("past"));
  return varve;
}
