// The readings that say why hardware has failed. Most exist only with an optional exporter, or only while they are bad.
import { type Client, type Labels, type Series, also, escapeRegex, selector } from "./api";
import { type Unit, compareText } from "./format";
import { LEDGER, overStep } from "./model";
import { MINUTE, type Window, formatDuration } from "./time";

/** Some nodes of a cluster. If a GPU or a workload is given, only its GPUs count. */
export interface Hardware {
  cluster?: string;
  nodes: string[];
  uuid?: string;
  workload?: Labels;
}

interface Diagnostic {
  title: string;
  unit?: Unit;
  kind?: "bars";
  /** The expression for each kind of line. */
  lines: Record<string, string>;
}

/** The most GPUs or ports that a kind of error shows at each step. */
const MAX_LINES = 16;

/** Rates need several samples. */
const rateRange = (window: Window) => formatDuration(Math.max(window.step, 5 * MINUTE));

function errors({ cluster, nodes, uuid, workload }: Hardware, window: Window): Diagnostic[] {
  const over = overStep(window);
  const ofNodes = selector({ cluster, node: nodes });
  const ofGPU = (name: string) => {
    const series = over(`varve:gpu_${name}${uuid ? selector({ uuid }) : ofNodes}`, "max");
    const held = workload ? ` and on (uuid) ${over(LEDGER + selector(workload), "max")}` : "";
    return `topk(${MAX_LINES}, max by (node, gpu) (${series}${held}))`;
  };
  const ofPort = (name: string) => {
    const events = `sum_over_time(varve:port_${name}${ofNodes}[${formatDuration(window.step)}])`;
    return `topk(${MAX_LINES}, sum by (node, device, port, kind) (${events}))`;
  };
  return [
    {
      title: "Throttling",
      unit: "ratio",
      lines: {
        heat: ofGPU("thermal_throttling_ratio"),
        "power brake": ofGPU("power_brake"),
        slowdown: ofGPU("hardware_slowdown"),
      },
    },
    {
      title: "Memory errors",
      lines: {
        uncorrectable: ofGPU("uncorrected_ecc_errors"),
        "recently corrected": ofGPU("recent_corrected_ecc_errors"),
        "rows recently remapped": ofGPU("recent_uncorrectable_remapped_rows"),
      },
    },
    {
      title: "Recent NVLink and PCIe errors",
      lines: { NVLink: ofGPU("recent_link_errors"), "PCIe replays": ofGPU("recent_pcie_replays") },
    },
    { title: "Links down", kind: "bars", lines: { "": ofPort("link_downs") } },
    { title: "Network errors", kind: "bars", lines: { "": ofPort("errors") } },
  ];
}

function traffic({ cluster, nodes, uuid }: Hardware, window: Window): Diagnostic[] {
  // Each ruler records a part, and the parts change with the number of rulers, so their averages would not add up.
  const range = rateRange(window);
  const recordedSteps = `scalar(sum(count_over_time(varve:ledger_recorded_seconds[${range}])))`;
  const ofNodes = selector({ cluster, node: nodes });
  const ofNode = (name: string) =>
    `sum by (node) (sum_over_time(varve:node_${name}${ofNodes}[${range}])) / ${recordedSteps}`;
  // The model has only sums for nodes.
  const ofGPU = (field: string) => {
    const match = selector({ UUID: [`GPU-${uuid}`, `GPU-${uuid!.toUpperCase()}`] });
    const over = (series: string) => overStep(window)(series, "avg");
    // The exporter repeats the last values of a lost GPU, for which the model has no readings.
    const isAlive = over(`varve:gpu_utilization_ratio${selector({ uuid })}`);
    return `max(${over(`DCGM_FI_PROF_${field.toUpperCase()}_BYTES${match}`)}) and on () ${isAlive}`;
  };
  const directions = (bus: string) =>
    uuid
      ? { sent: ofGPU(`${bus}_tx`), received: ofGPU(`${bus}_rx`) }
      : { sent: ofNode(`${bus}_transmit_bytes_per_second`), received: ofNode(`${bus}_receive_bytes_per_second`) };
  return [
    { title: "NVLink traffic", unit: "bytesPerSecond", lines: directions("nvlink") },
    { title: "PCIe traffic", unit: "bytesPerSecond", lines: directions("pcie") },
    { title: "Power limit of the node's GPUs", unit: "watts", lines: { "": ofNode("power_limit_watts") } },
  ];
}

/** The network devices whose traffic stays within the host, or is also counted on another device. */
const VIRTUAL_DEVICES = "lo|(veth|cali|cilium|lxc|docker|flannel|cni|br|virbr|bond|tun|vxlan|ib).*|.*[.].*";

/** match selects node-exporters. Two jobs may scrape the same one. */
function host(match: string, window: Window): Diagnostic[] {
  const rate = (series: string) => `rate(${series}[${rateRange(window)}])`;
  const bytes = (name: string, devices = match) =>
    `sum by (instance) (max by (instance, device, port) (${rate(`node_${name}_bytes_total${devices}`)}))`;
  const physical = also(match, `device!~"${VIRTUAL_DEVICES}"`);
  const memory = (name: string) => overStep(window)(`node_memory_${name}_bytes${match}`, "min");
  return [
    {
      title: "InfiniBand traffic",
      unit: "bytesPerSecond",
      lines: { sent: bytes("infiniband_port_data_transmitted"), received: bytes("infiniband_port_data_received") },
    },
    {
      title: "Ethernet traffic",
      unit: "bytesPerSecond",
      lines: { sent: bytes("network_transmit", physical), received: bytes("network_receive", physical) },
    },
    {
      title: "Host CPU",
      unit: "ratio",
      lines: { "": `1 - avg by (instance) (${rate(`node_cpu_seconds_total${also(match, 'mode="idle"')}`)})` },
    },
    {
      title: "Host memory",
      unit: "ratio",
      lines: { "": `1 - min by (instance) (${memory("MemAvailable")} / ${memory("MemTotal")})` },
    },
  ];
}

/** Returns a host name without its port and its domain. An IP address stays whole. */
function shortName(address: string) {
  const name = address.replace(/:\d+$/, "");
  return /^[\d.]+$/.test(name) ? name : name.split(".")[0];
}

const HOST_LABELS = ["node", "kubernetes_node", "nodename", "instance"];

/** Returns the selector of the node-exporters of some nodes, and the node of each of their instances. */
async function findExporters(api: Client, { cluster, nodes }: Hardware, window: Window) {
  const inCluster = { cluster: cluster ? [cluster, ""] : undefined };
  const pattern = JSON.stringify(`(?i)(${nodes.map((node) => escapeRegex(shortName(node))).join("|")})([.:].*)?`);
  const body = new URLSearchParams({ start: String(window.end - window.range), end: String(window.end) });
  for (const metric of ["node_uname_info", "node_memory_MemTotal_bytes"]) {
    for (const name of HOST_LABELS) body.append("match[]", metric + also(selector(inCluster), `${name}=~${pattern}`));
  }
  const nodeOf = new Map<string, string>();
  for (const labels of await api.get<Labels[]>("series", {}, { method: "POST", body })) {
    const names = HOST_LABELS.map((name) => labels[name]?.replace(/:\d+$/, "")).filter(Boolean);
    // As in the model, case does not count and either side may omit the domain, but n1.east is not n1.west.
    const isSame = (a: string, b: string) => a === b || a === shortName(b) || shortName(a) === b;
    const found = nodes.filter((node) => names.some((name) => isSame(name.toLowerCase(), node.toLowerCase())));
    const node = found.length === 1 ? found[0] : found.find((node) => names.includes(node));
    if (node && labels.instance) nodeOf.set(labels.instance, node);
  }
  return { nodeOf, match: selector({ ...inCluster, instance: [...nodeOf.keys()] }) };
}

const labeled = (expr: string, name: string, value: string) => `label_replace(${expr}, "${name}", "${value}", "", "")`;

/**
 * Loads some charts with one query, and returns those that have data. Each expression gets labels such as
 * {chart="Throttling", line="heat"}, which keep "or" from dropping its series, and assign them to their chart.
 */
async function loadCharts(api: Client, diagnostics: Diagnostic[], window: Window, nameOf: (s: Series) => string) {
  const charts = diagnostics.map((diagnostic) => {
    const parts = Object.entries(diagnostic.lines).map(([name, expr]) => labeled(expr, "line", name));
    return { ...diagnostic, query: parts.join(" or ") };
  });
  const series = await api.queryRange(charts.map((c) => labeled(c.query, "chart", c.title)).join(" or "), window);
  return charts.flatMap((chart) => {
    const own = series.filter((s) => s.labels.chart === chart.title);
    const lines = own.map((s) => ({ label: nameOf(s), values: s.values }));
    return lines.length ? { ...chart, lines: lines.sort((a, b) => compareText(a.label, b.label)) } : [];
  });
}

function lineName({ nodes, uuid }: Hardware, { node, gpu, device, port, kind, line }: Labels) {
  return [nodes.length > 1 && node, !uuid && gpu && `GPU ${gpu}`, device, port, kind, line].filter(Boolean).join(" ");
}

export function loadErrors(api: Client, hardware: Hardware, window: Window) {
  return loadCharts(api, errors(hardware, window), window, (s) => lineName(hardware, s.labels));
}

/** Returns the traffic of some hardware, and the load of its hosts. */
export async function loadSurroundings(api: Client, hardware: Hardware, window: Window) {
  const { nodeOf, match } = await findExporters(api, hardware, window);
  const diagnostics = [...traffic(hardware, window), ...(nodeOf.size ? host(match, window) : [])];
  const nameOf = ({ labels }: Series) => lineName(hardware, { node: nodeOf.get(labels.instance)!, ...labels });
  return loadCharts(api, diagnostics, window, nameOf);
}
