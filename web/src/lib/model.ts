// Queries of the GPU model (docs/reference/gpu-model.md). The UI reads no exporter's metrics.
import { type Client, type Labels, type Sample, selector } from "./api";
import { compareText } from "./format";
import { groupBy } from "./math";
import { MINUTE, type Window, formatDuration } from "./time";
import { type Params, href, param } from "./url";

/** The states of the ledger. Each has a color of the same name. */
export const states = {
  busy: "Busy",
  idle: "Allocated but idle",
  free: "Free",
  unhealthy: "Unhealthy",
  unknown: "Unknown",
};
export type State = keyof typeof states;

/** The utilization from which the ledger counts a GPU as busy. */
export const BUSY_RATIO = 0.05;

export interface GPU {
  labels: Labels;
  /** Its position among the GPUs of its node. */
  slot: number;
  state: State;
  /** The labels of the workloads that hold it, the largest share first, and of its faults. */
  owners: Labels[];
  faults: Sample[];
  utilization?: number;
  power?: number;
  temperature?: number;
}

/** The longest time between the model's samples that charts allow for. It is normally a minute. */
export const MAX_INTERVAL = 30 * MINUTE;

/** How far the model can be behind the clock. */
export const MODEL_DELAY = 2 * MINUTE;

const SHARE = "varve:gpu_workload_share_ratio";

/**
 * Returns the expression of a reading for each GPU. A restricted credential may see only the series of its workloads,
 * from which two readings can be derived. over wraps each selector, for example in a range function.
 */
export function reading(name: string, match: string, by: string, restricted: boolean, over = (s: string) => s) {
  const own = (metric: string) => `sum by (${by}) (${over(metric + match)})`;
  const direct = `max by (${by}) (${over(`varve:gpu_${name}${match}`)})`;
  if (!restricted) return direct;
  if (name === "utilization_ratio") return `${direct} or ${own("varve:gpu_workload_busy_ratio")} / ${own(SHARE)}`;
  return name === "power_watts" ? `${direct} or ${own("varve:gpu_workload_power_watts")}` : direct;
}

/** Returns a function that makes a selector cover the whole of each step, which also lets it read aggregates. */
export function overStep({ step }: Window, fn = "avg") {
  return (series: string) => {
    const summary = `${fn}_over_time(${series}[${formatDuration(step)}])`;
    return step <= MINUTE ? series : step < MAX_INTERVAL ? `(${summary} or ${series})` : summary;
  };
}

/** Returns the expression of a ledger metric's total over a duration. */
export const ledger = (metric: string, match: string, by: string, seconds: number) =>
  `sum by (${by}) (sum_over_time(varve:ledger_${metric}${match}[${formatDuration(seconds)}]))`;

/** Returns the GPUs that match the labels at a time, in the order of their location. */
export async function loadGPUs(api: Client, labels: Partial<Labels>, time: number, restricted: boolean) {
  const match = selector(labels);
  const byUUID = async (query: string) => groupBy(await api.query(query, time), (s) => s.labels.uuid);
  const read = (name: string) => byUUID(reading(name, match, "uuid", restricted));
  const location = "cluster, rack, node, gpu, uuid";
  const own = restricted ? ` or on (uuid) group by (${location}) (${SHARE}${match})` : "";
  const [inventory, owners, faults, utilization, power, temperature] = await Promise.all([
    byUUID(`group by (${location}, model) (varve:gpu_info${match})${own}`),
    byUUID(`sum by (uuid, cluster, team, workload, user) (${SHARE}${match})`),
    byUUID(`max by (uuid, reason, xid) (varve:gpu_fault_timestamp_seconds${match})`),
    read("utilization_ratio"),
    read("power_watts"),
    read("temperature_celsius"),
  ]);
  const gpus = [...inventory].map(([uuid, [{ labels }]]) => {
    const gpu: GPU = {
      labels,
      slot: 0,
      state: "unknown",
      owners: (owners.get(uuid) ?? []).sort((a, b) => b.value - a.value).map((s) => s.labels),
      faults: faults.get(uuid) ?? [],
      utilization: utilization.get(uuid)?.[0].value,
      power: power.get(uuid)?.[0].value,
      temperature: temperature.get(uuid)?.[0].value,
    };
    gpu.state = stateOf(gpu);
    return gpu;
  });
  const order = (a: GPU, b: GPU) => compareLocations(a.labels, b.labels);
  const nodes = [...groupBy(gpus, (g) => nodeKey(g.labels)).values()].sort((a, b) => order(a[0], b[0]));
  for (const node of nodes) node.sort(order).forEach((gpu, i) => (gpu.slot = i));
  return nodes.flat();
}

function stateOf({ faults, utilization, owners }: GPU): State {
  if (faults.some((f) => f.labels.reason !== "missing")) return "unhealthy";
  if (utilization === undefined) return "unknown";
  return utilization >= BUSY_RATIO ? "busy" : owners.length ? "idle" : "free";
}

export function compareLocations(a: Labels, b: Labels) {
  const name = ["cluster", "rack", "node", "gpu"].find((name) => a[name] !== b[name]);
  return name ? compareText(a[name] ?? "", b[name] ?? "") : 0;
}

export const nodeKey = (l: Labels) => `${l.cluster}\n${l.rack}\n${l.node}`;
export const workloadKey = (l: Labels) => `${l.cluster}\n${l.team}\n${l.workload}`;
export const gpuName = (l: Labels) => `${l.node ?? "Unknown node"} / ${l.gpu ?? l.uuid}`;
export const workloadName = (l: Labels) => [l.team, l.workload].filter(Boolean).join(" / ") || "Unnamed workload";

const reasons: Labels = { missing: "Not reporting", frozen: "Frozen readings", reported: "Failed health check" };
export const faultName = (l: Labels) => (l.xid ? `XID ${l.xid}` : (reasons[l.reason] ?? l.reason));

/** The time that links carry over. The fleet's selected instant becomes the end of the next page's window. */
const sameTime = (): Params => ({ range: param("range"), end: param("at") || param("end") });

/** These return the pages of what a label set names. */
export const links = {
  fleet: (filter: Params) => href("", filter),
  node: ({ cluster, node }: Labels, time = sameTime()) => href("node", { cluster, node, ...time }),
  gpu: ({ uuid }: Labels, time = sameTime()) => href("gpu", { uuid, ...time }),
  workload: ({ cluster, team, workload }: Labels, time = sameTime()) =>
    href("workload", { cluster, team, workload, ...time }),
};
