// Queries of the GPU model (docs/reference/gpu-model.md).
//
// The functions that build PromQL share some parameters:
//   - match is a selector's braces, such as {cluster="a"}.
//   - by is a list of labels to group by, such as "node, gpu".
//   - over wraps a selector in a function over time; see overStep.
//   - restricted says that the credential sees only some series, typically those with its team's label. Series of
//     the hardware lack that label, so queries fall back on the series of workloads.
import { type Client, type Labels, type Matchers, type Sample, also, selector } from "./api";
import { compareText } from "./format";
import { groupBy, max, mean, sum, trueLast } from "./math";
import { HOUR, MINUTE, type Window, clock, formatDuration } from "./time";
import { type Params, href, param } from "./url";

/** The states of the ledger. Each has a color of the same name. */
export const states = {
  busy: "Busy",
  idle: "Allocated but idle",
  stalled: "Stalled",
  blocked: "Blocked by a failure",
  free: "Free",
  unavailable: "Unavailable",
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
  /** The labels of the alerts that concern it, the most severe first. Only the fleet page loads them. */
  alerts?: Labels[];
  utilization?: number;
  power?: number;
  temperature?: number;
}

/** The longest time between the model's samples that charts allow for. It is normally a minute. */
export const MAX_INTERVAL = 30 * MINUTE;

/** How far the model can be behind the clock. */
export const MODEL_DELAY = 2 * MINUTE;

export const SHARE = "varve:gpu_workload_share_ratio";
export const REPORTING = "varve:gpu_model_reporting_gpus";
export const FAULT = "varve:gpu_fault_timestamp_seconds";

/** The states of a workload that is stuck. */
export const WAITING: State[] = ["stalled", "blocked"];
/** The states that readings alone do not reveal, so that they are taken from the ledger. */
export const BOOKED: State[] = [...WAITING, "unavailable"];
/** The states for which a team pays. */
export const PAID: State[] = ["busy", "idle", "stalled"];
export const LEDGER = "varve:ledger_gpu_seconds";

/** Returns the expression of the GPUs that are close to a temperature limit, by the thresholds of the alerts. */
export const hotGPUs = (match: string) =>
  `varve:gpu_temperature_headroom_celsius${match} <= 3 or varve:gpu_memory_temperature_headroom_celsius${match} <= 5`;

/** Wraps a selector so that it covers a step. fn names the function, such as avg for avg_over_time. */
type Over = (series: string, fn: string) => string;

/**
 * Returns the expression of a GPU's utilization or power while workloads hold it, from the workloads' own series. Pods
 * can follow each other within a step, so it divides totals instead of adding up averages:
 *
 *     sum by (uuid) (sum_over_time(varve:gpu_workload_busy_ratio{team="a"}[1h]))
 *       / sum by (uuid) (sum_over_time(varve:gpu_workload_share_ratio{team="a"}[1h]))
 */
export function heldReading(name: "utilization_ratio" | "power_watts", match: string, by: string, over: Over) {
  const total = (metric: string) => `sum by (${by}) (${over(metric + match, "sum")})`;
  const metric = name === "power_watts" ? "varve:gpu_workload_power_watts" : "varve:gpu_workload_busy_ratio";
  return `${total(metric)} / ${total(SHARE)}`;
}

/** The metrics that repeat a reading with the labels of a workload. */
const workloadMetrics: Record<string, string> = {
  memory_used_bytes: "varve:gpu_workload_memory_used_bytes",
  clock_hertz: "varve:gpu_busy_clock_hertz",
};

/** Returns the expression of a reading for each GPU. A restricted credential may see only its workloads' series. */
export function reading(name: string, match: string, by: string, restricted: boolean, over: Over = (s) => s) {
  const fn = name.endsWith("celsius") ? "max" : "avg";
  // For example: max by (uuid) (avg_over_time(varve:gpu_power_watts{node="n1"}[1h]))
  const direct = `max by (${by}) (${over(`varve:gpu_${name}${match}`, fn)})`;
  if (!restricted) return direct;

  const own = workloadMetrics[name];
  // A sum would count twice where pods follow each other within a step.
  if (own) return `(${direct} or max by (${by}) (${over(own + match, "avg")}))`;
  const derivable = name === "utilization_ratio" || name === "power_watts";
  return derivable ? `${direct} or ${heldReading(name, match, by, over)}` : direct;
}

/** Makes selectors cover the whole of each step of a window, which also lets them read aggregates. */
export function overStep({ step }: Window): Over {
  return (series, fn) => {
    if (step <= MINUTE) return series;
    const summary = `${fn}_over_time(${series}[${formatDuration(step)}])`;
    // A step that is shorter than the model's interval can be empty. The plain selector then looks further back.
    if (step < MAX_INTERVAL) return `(${summary} or ${series})`;
    return summary;
  };
}

/** Returns the expression of a ledger metric's total over a duration. */
export const ledger = (metric: string, match: string, by: string, seconds: number) =>
  `sum by (${by}) (sum_over_time(varve:ledger_${metric}${match}[${formatDuration(seconds)}]))`;

/** Each severity has its order of urgency, the name of its color, and the tone of its notices. */
export const severities = {
  critical: { rank: 0, color: "unhealthy", tone: "bad" },
  warning: { rank: 1, color: "alert", tone: "warning" },
  info: { rank: 2, color: "muted", tone: undefined },
} as const;
export type Severity = keyof typeof severities;

/** Other people's rules have other severities, which are better noticed than missed. */
export function severityOf({ severity }: Labels): Severity {
  if (severity === "critical") return "critical";
  if (severity === "info" || severity === "none") return "info";
  return "warning";
}

export const bySeverity = (a: Labels, b: Labels) => severities[severityOf(a)].rank - severities[severityOf(b)].rank;

/** Returns a selector that excludes the alerts of other places, but not those that name no place: {node=~"n1|"}. */
export function nearby({ cluster, rack, node, uuid }: Matchers) {
  const orNone = (value: Matchers[string]) => (value === undefined ? value : [value, ""].flat());
  return selector({ cluster: orNone(cluster), rack: orNone(rack), node: orNone(node), uuid: orNone(uuid) });
}

/** The labels that gpu/workloadalerts.go copies from a hardware alert. */
const ALERT_LABELS = "alertname, severity, cluster, rack, node, gpu, uuid, xid, device, port, kind, cdu, loop";

/**
 * Returns the expression of the firing alerts that match a selector's braces. A team's credential cannot see hardware
 * alerts, so the copies for its workloads stand in for them.
 */
export function firingAlerts(match: string, over = (series: string) => series) {
  const firing = also(match, 'alertstate="firing"');
  const copies = `max by (alertstate, ${ALERT_LABELS}) (${over(`ALERTS_FOR_WORKLOAD${firing}`)})`;
  return `(${over(`ALERTS${firing}`)} or on (${ALERT_LABELS}) ${copies})`;
}

/**
 * Returns the expression of the firing alerts that concern some GPUs: their own, and those of their nodes, racks,
 * clusters and workloads. entries are those of the GPUs in the ledger, which says where each is and who holds it.
 */
export function alertsOf(labels: Matchers, entries: string, over = (series: string) => series) {
  const gpus = `group by (cluster, rack, node, uuid, team, workload) (${entries})`;
  // Each key is the labels to join on, and its value selects the alerts of that level. For nodes, that makes:
  //   <firing alerts>{uuid="", node!=""} and on (cluster, node) <gpus>
  const levels = {
    uuid: 'uuid!=""',
    "cluster, node": 'uuid="", node!=""',
    "cluster, rack": 'uuid="", node="", rack!=""',
    "cluster, team, workload": 'uuid="", node="", rack="", workload!=""',
    cluster: 'uuid="", node="", rack="", workload="", alertname=~"GPU.*"', // Any other alert may have a cluster too.
  };
  const firing = (matchers: string) => firingAlerts(also(nearby(labels), matchers), over);
  return Object.entries(levels)
    .map(([on, matchers]) => `(${firing(matchers)} and on (${on}) ${gpus})`)
    .join(" or ");
}

/**
 * Gives alerts their start as their value. match selects at least those alerts.
 *
 * An alert starts when the ruler makes it active, which is also activeAt in the rules API. No other source will do: a
 * fault or a job's last step would give an answer that depends on the time of the query and on the credential. The
 * value stays 1 where the start cannot be read, as for a team's copy of a hardware alert.
 */
export function withStart(match: string, alerts: string, over = (series: string) => series) {
  const starts = `${over(`ALERTS_FOR_STATE${match}`)} or ignoring (alertstate) ${firingAlerts(match, over)}`;
  return `max without (alertstate) ((${starts}) and ignoring (alertstate) (${alerts}))`;
}

/** Identifies the most specific part of the fleet that some labels name, as subjectOf chooses it. */
export function subjectKey(labels: Partial<Labels>) {
  const { cluster, rack, node, uuid, team, department, workload, alertname, varve_sum_of } = labels;
  if (varve_sum_of) return `${varve_sum_of}\n${team ?? department}`;
  if (uuid) return uuid;
  if (node) return `node\n${cluster}\n${node}`;
  if (workload) return `workload\n${cluster}\n${team}\n${workload}`;
  return rack ? `rack\n${cluster}\n${rack}` : `other\n${cluster}\n${alertname}`;
}

/** Returns copies of the GPUs with the alerts that concern them. */
export function withAlerts(gpus: GPU[], alerts: Labels[]): GPU[] {
  const located = alerts.filter((l) => l.uuid || l.node || l.rack || l.workload);
  const bySubject = groupBy(located, subjectKey);
  return gpus.map((gpu) => {
    const { cluster, rack, node, uuid } = gpu.labels;
    const workloads = gpu.owners.map(({ team, workload }) => ({ cluster, team, workload }));
    const own = [{ uuid }, { cluster, node }, { cluster, rack }, ...workloads].flatMap(
      (labels) => bySubject.get(subjectKey(labels)) ?? [],
    );
    return { ...gpu, alerts: own.sort(bySeverity) };
  });
}

const readings = { utilization: "utilization_ratio", power: "power_watts", temperature: "temperature_celsius" };
export type Reading = keyof typeof readings;

/** Reads the GPUs that match some labels at one time. narrow can add conditions to each query. */
export class Snapshot {
  private match: string;

  constructor(
    private api: Client,
    private labels: Matchers,
    private time: number,
    private restricted: boolean,
    private narrow = (query: string) => query,
  ) {
    this.match = selector(labels);
  }

  private query = (query: string) => this.api.query(this.narrow(query), this.time);
  private read = (field: Reading) => this.query(reading(readings[field], this.match, "uuid", this.restricted));

  /** Returns the GPUs in the order of their location, with their states and the given further readings. */
  async load(fields: Reading[]) {
    const { match } = this;
    const location = "cluster, rack, node, gpu, uuid";
    const own = this.restricted ? ` or on (uuid) group by (${location}) (${SHARE}${match})` : "";
    // Only the ledger tells a team that its GPU has failed.
    const state = this.restricted ? [...BOOKED, "unhealthy"] : BOOKED;
    fields = ["utilization", ...fields];
    const [gpus, owners, faults, booked, ...values] = await Promise.all([
      this.query(`group by (${location}, model) (varve:gpu_info${match})${own}`).then(inventory),
      this.query(`sum by (uuid, cluster, team, workload, user) (${SHARE}${match})`),
      this.query(`max by (uuid, reason, xid) (${FAULT}${match})`),
      this.query(`group by (uuid, state) (${LEDGER}${selector({ ...this.labels, state })})`),
      ...fields.map(this.read),
    ]);

    for (const { labels } of owners.sort((a, b) => b.value - a.value)) gpus.get(labels.uuid)?.owners.push(labels);
    faults.sort((a, b) => trueLast(!a.labels.xid, !b.labels.xid)); // An XID says more than its symptoms.
    for (const fault of faults) gpus.get(fault.labels.uuid)?.faults.push(fault);
    assign(gpus, fields, values);

    // Derive each state from the readings, and then let the ledger override it.
    for (const gpu of gpus.values()) gpu.state = stateOf(gpu, gpu.owners.length > 0);
    for (const { labels } of booked) {
      const gpu = gpus.get(labels.uuid);
      if (!gpu || gpu.state === "unhealthy") continue;
      const bookedState = labels.state as State;
      const staysUnknown = gpu.state === "unknown" && WAITING.includes(bookedState);
      if (!staysUnknown) gpu.state = bookedState;
    }
    return [...gpus.values()];
  }

  /** Returns copies of the GPUs with more readings. */
  async extend(gpus: GPU[], fields: Reading[]) {
    const values = await Promise.all(fields.map(this.read));
    const copies = new Map(gpus.map((gpu) => [gpu.labels.uuid, { ...gpu }]));
    assign(copies, fields, values);
    return [...copies.values()];
  }
}

/** Returns GPUs by their UUID, in the order of their location. */
function inventory(samples: Sample[]) {
  const order = (a: Sample, b: Sample) => compareLocations(a.labels, b.labels);
  const gpus = new Map<string, GPU>();
  const nodes = [...groupBy(samples, (s) => nodeKey(s.labels)).values()];
  nodes.sort((a, b) => order(a[0], b[0]));
  for (const node of nodes) {
    const unread = { state: "unknown", utilization: undefined, power: undefined, temperature: undefined } as const;
    node
      .sort(order)
      .forEach(({ labels }, slot) => gpus.set(labels.uuid, { labels, slot, owners: [], faults: [], ...unread }));
  }
  return gpus;
}

/** Stores readings in the GPUs. values[i] has the samples of fields[i]. */
function assign(gpus: Map<string, GPU>, fields: Reading[], values: Sample[][]) {
  fields.forEach((field, i) => {
    for (const { labels, value } of values[i]) {
      const gpu = gpus.get(labels.uuid);
      if (gpu) gpu[field] = value;
    }
  });
}

/** Returns what a GPU is seen to do. One that does not report is unknown, whatever its last fault and whoever pays. */
function stateOf({ faults, utilization }: GPU, allocated: boolean): State {
  if (faults.length) return faults.some((f) => f.labels.reason === "missing") ? "unknown" : "unhealthy";
  if (utilization === undefined) return "unknown";
  if (utilization >= BUSY_RATIO) return "busy";
  return allocated ? "idle" : "free";
}

/** Sums up GPUs at one instant. */
export interface Totals {
  gpus: number;
  count(state: State): number;
  seesHealth: boolean;
  nodes?: number;
  allocated?: number;
  utilization?: number;
  power?: number;
  meanPower?: number;
  hottest?: Sample;
}

export function totalsOf(gpus: GPU[]): Totals {
  const peak = max(gpus.map((g) => g.temperature));
  const hottest = gpus.find((g) => g.temperature === peak);
  return {
    gpus: gpus.length,
    count: (state) => gpus.filter((g) => g.state === state).length,
    seesHealth: gpus.some((g) => g.labels.model || g.faults.length), // The inventory is not restricted.
    nodes: new Set(gpus.map((g) => `${g.labels.cluster}\n${g.labels.node}`)).size,
    allocated: gpus.filter((g) => g.owners.length || g.state === "idle").length,
    utilization: mean(gpus.map((g) => g.utilization)),
    power: sum(gpus.map((g) => g.power)),
    meanPower: mean(gpus.map((g) => g.power)),
    hottest: hottest && { labels: hottest.labels, value: peak },
  };
}

export function compareLocations(a: Labels, b: Labels) {
  const name = ["cluster", "rack", "node", "gpu"].find((name) => a[name] !== b[name]);
  return name ? compareText(a[name] ?? "", b[name] ?? "") : 0;
}

export const nodeKey = (l: Labels) => `${l.cluster}\n${l.rack}\n${l.node}`;
export const workloadKey = (l: Labels) => `${l.cluster}\n${l.team}\n${l.workload}`;

/** Returns a UUID as the model has it, given one as DCGM prints it. Any other text is returned as it is. */
export const modelUUID = (text: string) => (/^GPU-[\da-f]{6}/i.test(text) ? text.slice(4).toLowerCase() : text);

export const gpuName = (l: Labels) => `${l.node ?? "Unknown node"} / ${l.gpu ?? l.uuid}`;
export const workloadName = (l: Labels) => [l.team, l.workload].filter(Boolean).join(" / ") || "Unnamed workload";

export const reasons: Labels = { missing: "Not reporting", frozen: "Frozen readings", reported: "Failed health check" };
export const faultName = (l: Labels) => (l.xid ? `XID ${l.xid}` : (reasons[l.reason] ?? l.reason));

/** The time that links carry over. The fleet's selected instant becomes the end of the next page's window. */
const sameTime = (): Params => ({ range: param("range"), start: param("start"), end: param("at") || param("end") });

/** Returns the parameters of a time range, for links. A range that ends about now follows the clock. */
export const during = (start: number, end: number): Params => ({
  range: formatDuration(Math.ceil((end - start) / MINUTE) * MINUTE),
  end: end < clock() - MODEL_DELAY ? Math.round(end) : undefined,
});

/** Like during, for an event. It adds the time before and after, against which the event stands out. */
export function around(start: number, end = start) {
  const margin = Math.max(HOUR / 2, (end - start) / 4);
  return during(start - margin, Math.min(end + margin, clock()));
}

/** These return the pages of what a label set names. */
export const links = {
  fleet: (filter: Params) => href("", filter),
  rack: ({ cluster, rack }: Labels, time = sameTime()) => href("", { cluster, rack, ...time }),
  node: ({ cluster, node }: Labels, time = sameTime()) => href("node", { cluster, node, ...time }),
  gpu: ({ uuid }: Labels, time = sameTime()) => href("gpu", { uuid, ...time }),
  workload: ({ cluster, namespace, team, workload }: Labels, time = sameTime()) =>
    href("workload", { cluster, team, workload, namespace: namespace === team ? "" : namespace, ...time }),
  team: ({ team }: Labels) => href("team", { team }),
  failure: (id: string) => href("failure", { id, price: param("price") }),
};

/** Returns the team or the department of an alert on spend. Its link covers the alert's period, as in gpu/page.go. */
function payerOf({ team, department, period = "14d" }: Labels) {
  const isYear = /^\d{4}$/.test(period);
  const time = isYear ? { start: `${period}-01-01`, end: `${Number(period) + 1}-01-01` } : { range: period };
  if (team) return { name: `Team ${team}`, link: href("team", { team, ...time }) };
  return { name: `Department ${department}`, link: href("capacity", { tab: "budgets", department, ...time }) };
}

/** Returns the most specific part of the fleet that an alert's labels name, or else whose spend it is about. */
export function subjectOf(l: Labels, time = sameTime()) {
  if (l.varve_sum_of) return payerOf(l);
  // The port of a node, or the coolant loop of a rack.
  const named = (place: string) => [place, l.device, l.cdu].filter(Boolean).join(" ");
  if (l.alertname === "GPUFailure" && l.failure) return { name: l.node ?? l.failure, link: links.failure(l.failure) };
  if (l.uuid) return { name: gpuName(l), link: links.gpu(l, time) };
  if (l.node) return { name: named(l.node), link: links.node(l, time) };
  if (l.workload) return { name: workloadName(l), link: links.workload(l, time) };
  if (l.rack) return { name: named(l.rack), link: links.rack(l, { color: "temperature", ...time }) };
}
