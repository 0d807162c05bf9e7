// Queries of a workload's page. Only those for small workloads return a time series for each GPU.
import type { Times } from "./alerts";
import { type Client, type Labels, type Matchers, type Series, type Value, selector } from "./api";
import { groupBy, sum, trueFirst } from "./math";
import {
  LEDGER,
  PAID,
  SHARE,
  type State,
  WAITING,
  compareLocations,
  heldReading,
  ledger,
  overStep,
  reading,
} from "./model";
import { LOOKBACK, type Span, loadExtents, loadLedgerSpans } from "./spans";
import { HOUR, MINUTE, type Window, formatDuration, parseTime, withLastStep } from "./time";
import { appendPrices, search } from "./url";

/** The states in which utilization says nothing. A stalled GPU even reports 100%. */
export const LOST: State[] = [...WAITING, "unhealthy"];

const JOULES_PER_KWH = 3.6e6;

const GPU = "cluster, node, gpu, uuid";

/** One GPU's part in a workload. */
export interface Member {
  labels: Labels;
  busyShare?: number;
  utilization?: number;
  power?: number;
  /** The share of its time in which it was stalled, blocked or unhealthy. */
  lostShare?: number;
  /** For each step, its utilization, or else which of those states it was in. */
  history?: (Value | State)[];
  /** Its clock relative to the median of its peers in the node, if it is a straggler. */
  relativeClock?: number;
}

/** As for the GPUStraggler alert, a straggler's clock has been low for more than half of this time. */
export const STRAGGLER_TIME = 30 * MINUTE;
export const isStraggler = (m: Member) => m.relativeClock !== undefined;

/** The most GPUs whose utilization is loaded singly. */
const MAX_HISTORIES = 64;

const overLast = (seconds: number) => (series: string, fn: string) =>
  `${fn}_over_time(${series}[${formatDuration(seconds)}])`;

type Over = ReturnType<typeof overLast>;

/** Returns the expression of a workload's mean readings, by the label "reading". */
export function meanUsage(labels: Matchers, over: Over) {
  const total = (kind: string) =>
    `sum by (reading) (${over(`varve:usage_workload_${kind}_seconds${selector(labels)}`, "sum")})`;
  return `${total("active")} / ${total("measured")}`;
}

/** Returns the expression of the memory in use on a workload's fullest GPU. */
export const peakMemory = (labels: Matchers, over: Over) =>
  `max(${over(`varve:usage_workload_memory_bytes${selector(labels)}`, "max")})`;

/** Returns mean readings and peak memory. size is the memory of one GPU, if the GPUs are whole and all alike. */
async function loadUsage(api: Client, labels: Labels, window: Window, members: Member[]) {
  const over = overLast(window.range);
  const uuid = members.slice(0, MAX_HISTORIES).map((m) => m.labels.uuid);
  const sizes = over(`varve:gpu_memory_total_bytes${selector({ uuid })}`, "max");
  const shares = over(SHARE + selector({ ...labels, uuid }), "min");
  const [means, memory, size] = await Promise.all([
    api.query(meanUsage(labels, over), window.end),
    api.query(peakMemory(labels, over), window.end),
    api.query(`max(${sizes}) < 1.05 * min(${sizes}) and min(${shares}) == 1`, window.end),
  ]);
  const [utilization, sm, tensor] = ["utilization", "sm", "tensor"].map(
    (name) => means.find((s) => s.labels.reading === name)?.value,
  );
  return { utilization, sm, tensor, memory: memory.at(0)?.value, size: size.at(0)?.value };
}

/** Returns what a workload has held and done in a window, or null if it held nothing. */
export async function loadWorkload(api: Client, labels: Labels, window: Window) {
  const match = selector(labels);
  const by = "state, failed_node, failure";
  const highest = (name: string) => overLast(window.range)(`varve:workload_${name}${match}`, "max");
  const entries = `varve:ledger_workload_seconds${match}`;
  const waiting = `varve:ledger_workload_seconds${selector({ ...labels, state: WAITING })}`;
  const [[held], spans, current, seconds, joules, serving] = await Promise.all([
    loadExtents(api, entries, "", window),
    loadLedgerSpans(api, { samples: (over) => `max by (${by}) (${over(waiting)})` }, window),
    api.query(`group by (${by}) (${entries})`, window.end),
    api.query(ledger("workload_seconds", match, by, window.range), window.end),
    api.query(ledger("gpu_joules", match, "", window.range), window.end),
    api.query(`${highest("replicas")} > 1 or ${highest("waiting_requests")}`, window.end),
  ]);
  if (!seconds.length || !held) return null;

  const timesOf = ({ first, last, interval = MINUTE, mayHaveBreaks }: Span, ongoing: boolean): Times => ({
    start: first - interval, // A sample of the ledger books the interval before it.
    // Only an earlier entry shows that it began here, and was not cut off by the window or by retention.
    startedBefore: first <= held.first ? first : undefined,
    end: Math.min(last, window.end),
    ongoing,
    activeNow: ongoing && window.live,
    mayHaveBreaks,
  });
  const waits = [...groupBy(spans, (span) => selector(span.labels))].map(([key, spans]) => {
    const isSame = (s: { labels: Labels }) => selector(s.labels) === key;
    const [latest, ...earlier] = spans.toReversed();
    return {
      ...timesOf(latest, current.some(isSame)),
      labels: latest.labels,
      earlier: earlier.map((span) => timesOf(span, false)),
      hours: seconds.find(isSame)?.value! / HOUR,
    };
  });
  const recorded = timesOf(held, current.length > 0);
  const members = await loadMembers(api, labels, window, recorded.end);
  const stall = waits.find((wait) => wait.labels.state === "stalled");
  const lastProgress = stall && (await loadLastProgress(api, labels, stall.end));
  return {
    window,
    /** From its first entry in the ledger to its last. */
    recorded,
    lastProgress,
    waits: waits.sort((a, b) => b.end - a.end),
    hours: (state: State) => sum(seconds.map((s) => (s.labels.state === state ? s.value : 0))) / HOUR,
    energy: joules[0]?.value / JOULES_PER_KWH,
    /** A service's replicas do not work in step, so one may rightly do less than the others. */
    isService: serving.length > 0,
    members,
    nodes: [...new Set(members.map((m) => m.labels.node ?? ""))],
    usage: await loadUsage(api, labels, window, members),
  };
}

export type Workload = NonNullable<Awaited<ReturnType<typeof loadWorkload>>>;

/** Returns when a workload that was stalled at some time had last worked, by its steps or else by its GPUs. */
async function loadLastProgress(api: Client, labels: Labels, time: number) {
  const over = (series: string) => overLast(LOOKBACK)(series, "max");
  const stopped = over(`varve:run_stop_timestamp_seconds${selector(labels)}`);
  const spinning = over('varve:gpu_activity_timestamp_seconds{activity="spinning"}');
  const own = `${spinning} and on (cluster, namespace, workload) ${over(SHARE + selector(labels))}`;
  return (await api.query(`max(${stopped}) or max(${own}) > 0`, time)).at(0)?.value;
}

/** Lays the series of a GPU's lost states over that of its utilization. */
function mergeHistory(series: Series[]) {
  const utilization = series.find((s) => !s.labels.state);
  return series[0]?.values.map((_, i) => {
    const lost = series.find((s) => s.labels.state && s.values[i]);
    return lost ? (lost.labels.state as State) : (utilization?.values[i] ?? null);
  });
}

/** last is the time at which the workload was last seen. */
async function loadMembers(api: Client, labels: Labels, window: Window, last: number) {
  const match = selector(labels);
  const read = async (query: string, time: number) =>
    new Map((await api.query(query, time)).map((s) => [s.labels.uuid, s.value]));
  const recent = overLast(STRAGGLER_TIME);
  const slow = `varve:gpu_slow_clock_ratio${match}`;
  const samples = (series: string) => `sum by (uuid) (${recent(series, "count")})`;
  const overall = overLast(window.range);
  const [seconds, utilization, power, clocks] = await Promise.all([
    api.query(ledger("gpu_seconds", match, `${GPU}, state`, window.range), window.end),
    read(heldReading("utilization_ratio", match, "uuid", overall), window.end),
    read(heldReading("power_watts", match, "uuid", overall), window.end),
    read(`min by (uuid) (${recent(slow, "avg")}) and ${samples(slow)} > ${samples(SHARE + match)} / 2`, last),
  ]);
  const members = [...groupBy(seconds, (s) => s.labels.uuid)].map(([uuid, parts]): Member => {
    const observed = sum(parts.map((s) => (s.labels.state === "unknown" ? 0 : s.value)));
    const busyShare = (parts.find((s) => s.labels.state === "busy")?.value ?? 0) / observed;
    return {
      labels: parts[0].labels,
      busyShare,
      lostShare: sum(parts.filter((s) => LOST.includes(s.labels.state as State)).map((s) => s.value)) / observed,
      utilization: utilization.get(uuid),
      power: power.get(uuid),
      relativeClock: clocks.get(uuid),
    };
  });
  if (members.length <= MAX_HISTORIES) {
    const over = overStep(window);
    const lost = `group by (uuid, state) (${over(LEDGER + selector({ ...labels, state: LOST }), "sum")})`;
    const query = `${heldReading("utilization_ratio", match, "uuid", over)} or ${lost}`;
    const byGPU = groupBy(await api.queryRange(query, withLastStep(window)), (s) => s.labels.uuid);
    for (const m of members) m.history = mergeHistory(byGPU.get(m.labels.uuid) ?? []);
  }
  // Of many GPUs, only the first are seen, so those that draw the least power come first.
  const byPower = (a: Member, b: Member) => (members.length > MAX_HISTORIES ? (a.power ?? 0) - (b.power ?? 0) : 0);
  return members.sort(
    (a, b) => trueFirst(isStraggler(a), isStraggler(b)) || byPower(a, b) || compareLocations(a.labels, b.labels),
  );
}

/** Returns the expression of a reading for each GPU that has some further labels. */
type Read = (only: Matchers) => string;

/** Reads GPUs while the workload holds them. */
export const memberReading =
  (name: string, labels: Labels, nodes: string[], window: Window, restricted: boolean): Read =>
  (only) => {
    const match = selector({ ...labels, ...only });
    const over = overStep(window);
    if (name === "utilization_ratio" || name === "power_watts") return heldReading(name, match, GPU, over);
    const all = reading(name, selector({ cluster: labels.cluster, node: nodes, ...only }), GPU, restricted, over);
    return `${all} and on (uuid) ${over(SHARE + match, "max")}`;
  };

/** The most nodes or GPUs that are singled out, and for how long they must have been behind the others. */
const MAX_OUTLIERS = 3;
const OUTLIER_TIME = 10 * MINUTE;

/**
 * Sums up a reading of any number of GPUs. Outliers are the nodes, or with by="gpu" the GPUs, whose lowest reading has
 * stayed below a fraction of what is usual.
 */
export async function loadBand(api: Client, read: Read, window: Window, by: string, fraction?: number) {
  const expr = read({});
  const lowest = `min by (${by}) (${expr})`;
  const parts = {
    low: `min(${expr})`,
    median: `quantile(0.5, ${expr})`,
    high: `max(${expr})`,
    // The median would be too low if one of two nodes is slow.
    behind:
      fraction && `bottomk(${MAX_OUTLIERS}, ${lowest}) < on () group_left () ${fraction} * quantile(0.75, ${expr})`,
  };
  // One query loads all parts, which the label "part" tells apart.
  const named = Object.entries(parts).flatMap(([name, e]) =>
    e ? `label_replace(${e}, "part", "${name}", "", "")` : [],
  );
  const series = groupBy(await api.queryRange(named.join(" or "), window), (s) => s.labels.part);
  const names = (series.get("behind") ?? [])
    .map((s) => ({ name: s.labels[by] ?? "", run: longestRun(s) }))
    .filter(({ run }) => run * window.step >= OUTLIER_TIME)
    .sort((a, b) => b.run - a.run)
    .map(({ name }) => name)
    .slice(0, MAX_OUTLIERS);
  const [low, middle, high] = ["low", "median", "high"].map((name) => series.get(name)?.[0].values ?? []);
  const outliers = names.length ? await api.queryRange(`min by (${by}) (${read({ [by]: names })})`, window) : [];
  return { low, middle, high, outliers };
}

function longestRun({ values }: Series) {
  let longest = 0;
  let run = 0;
  for (const v of values) {
    run = v === null ? 0 : run + 1;
    longest = Math.max(longest, run);
  }
  return longest;
}

/** The prices of a GPU-hour by model, from start to end. */
interface PricePeriod {
  start: number;
  end: number;
  models: Record<string, number | null>;
}

/** Returns the prices in a window, which are the server's unless the user has entered some. */
async function loadPrices(api: Client, cluster: string, models: string[], window: Window, entered: string) {
  const start = window.end - window.range;
  const end = window.end;
  const params = new URLSearchParams(search({ cluster, start, end }));
  for (const model of models) params.append("model", model);
  appendPrices(params, entered);
  type Raw = Pick<PricePeriod, "models"> & { start: string; end: string };
  return (await api.get<Raw[]>(`capacity/prices?${params}`))
    .map((p): PricePeriod => ({
      ...p,
      start: Math.max(start, parseTime(p.start)),
      end: Math.min(end, parseTime(p.end)),
    }))
    .filter((p) => p.start < p.end);
}

/** Returns the prices of some time in a metric of the ledger, and its cost, which is NaN if a model has no price. */
export async function loadCost(
  api: Client,
  metric: string,
  labels: Matchers & { cluster: string },
  window: Window,
  entered: string,
) {
  const byModel = (seconds: number, end: number) => api.query(ledger(metric, selector(labels), "model", seconds), end);
  const all = await byModel(window.range, window.end);
  const models = all.map((s) => s.labels.model ?? "");
  const prices = await loadPrices(api, labels.cluster, models, window, entered);
  let cost = 0;
  for (const { start, end, models } of prices) {
    const samples = prices.length > 1 ? await byModel(end - start, end) : all;
    for (const s of samples) cost += (s.value / HOUR) * (models[s.labels.model ?? ""] ?? NaN);
  }
  return { prices, cost };
}

/** Like loadCost, for the time that a workload pays for. */
export const loadCharges = (api: Client, labels: Labels, window: Window, entered: string) =>
  loadCost(api, "workload_seconds", { ...labels, cluster: labels.cluster, state: PAID }, window, entered);

export type Charges = Awaited<ReturnType<typeof loadCharges>>;
