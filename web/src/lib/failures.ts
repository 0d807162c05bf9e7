// The records of failures, which the GPU model writes; see gpu/failure.
import { type Client, type Labels, type Matchers, type Sample, selector } from "./api";
import { isoTime } from "./format";
import { groupBy, max } from "./math";
import { ledger } from "./model";
import { RUN_INFO } from "./owners";
import { HOUR, type Window, formatDuration, makeWindow, parseTime } from "./time";
import { baseURL } from "./url";

// These have a series for each reason. Its value is the time of the next step, and its label "since" is the start.
const RECORDS = "varve:ledger_failure_end_timestamp_seconds";
const OUTAGES = "varve:ledger_outage_end_timestamp_seconds";

/** A failure, or a period in which a node was out of service. */
export interface Period {
  labels: Labels;
  start: number;
  end: number;
  ongoing: boolean;
}

const over = (fn: string, series: string, window: Window) =>
  `${fn}_over_time(${series}[${formatDuration(window.range)}])`;

/** Returns the failures or outages in a window, the latest first. The label tells them apart. */
async function loadPeriods(api: Client, series: string, label: string, window: Window) {
  const [ends, current] = await Promise.all([
    api.query(over("max", series, window), window.end),
    api.query(series, window.end),
  ]);
  const periods = [...groupBy(ends, (s) => s.labels[label])].map(([key, reasons]): Period => ({
    labels: reasons[0].labels,
    start: Number(reasons[0].labels.since),
    end: max(reasons.map((s) => s.value)),
    ongoing: current.some((s) => s.labels[label] === key),
  }));
  return periods.sort((a, b) => b.start - a.start);
}

/** Returns the failures of a node or a GPU in a window, the latest first. */
export const loadFailures = (api: Client, labels: Matchers, window: Window) =>
  loadPeriods(api, RECORDS + selector(labels), "failure", window);

/** Returns the reasons of a failure, each with the first and the last step at which it was recorded. */
async function loadReasons(api: Client, match: string, window: Window) {
  const stepLength = `scalar(avg(${over("avg", "varve:ledger_recorded_seconds", window)}))`;
  const step = (fn: string) =>
    api.query(
      `${fn} by (reason, source, gpu, uuid) (${over(fn, RECORDS + match, window)}) - ${stepLength}`,
      window.end,
    );
  const [firsts, lasts] = await Promise.all([step("min"), step("max")]);
  const lastOf = new Map(lasts.map((s) => [selector(s.labels), s.value]));
  // The cause is always recorded for the node too. If it is a GPU's, that says nothing new.
  const ofGPUs = new Set(firsts.filter((s) => s.labels.uuid).map((s) => s.labels.reason));
  return firsts
    .filter(({ labels }) => labels.uuid || !ofGPUs.has(labels.reason))
    .map(({ labels, value }) => ({ labels, first: value, last: lastOf.get(selector(labels)) ?? value }))
    .sort((a, b) => a.first - b.first);
}

/** Returns the failures that were open on a workload's nodes in a window, the latest first. */
export async function loadFailuresUnder(api: Client, workload: Labels, window: Window) {
  const [failures, held] = await Promise.all([
    loadFailures(api, { cluster: workload.cluster }, window),
    api.query(ledger("gpu_seconds", selector(workload), "node", window.range), window.end),
  ]);
  const nodes = new Set(held.map((s) => s.labels.node));
  return failures.filter(({ labels }) => labels.node && nodes.has(labels.node));
}

/** Returns the time with which an ID such as 20260330-015000-1a2b3c4d begins, or NaN. */
export function startOf(id: string) {
  const [, year, month, day, hour, minute, second] = id.match(/^(\d{4})(\d\d)(\d\d)-(\d\d)(\d\d)(\d\d)-/) ?? [];
  return year ? parseTime(`${year}-${month}-${day}T${hour}:${minute}:${second}Z`) : NaN;
}

/** A silent node's time has an ID before the silence counts as a failure. */
const isMereSilence = ({ labels }: Sample) => labels.state === "unknown" && !labels.team;

/** Returns all that the credential sees of a failure, or null. A team sees its own jobs, but no record. */
export async function loadFailure(api: Client, id: string, now: number) {
  const start = startOf(id);
  if (Number.isNaN(start) || start > now) return null;
  // Whole hours can be read from aggregates. The first step books the interval before it.
  const from = Math.floor((start - 1) / HOUR) * HOUR;
  const until = (end: number) => makeWindow(end - from, end, now);
  const record = (await loadFailures(api, { failure: id }, until(now))).at(0);
  const window = until(record ? Math.min(now, Math.ceil(record.end / HOUR) * HOUR) : now);

  const match = selector({ failure: id });
  const total = (metric: string, by: string) => api.query(ledger(metric, match, by, window.range), window.end);
  const [reasons, outages, downtime, losses, holders] = await Promise.all([
    loadReasons(api, match, window),
    loadPeriods(api, OUTAGES + match, "since", window),
    total("failure_down_seconds", ""),
    total("gpu_seconds", "cluster, team, namespace, workload, state"),
    // A job that a crash has ended loses no GPU time, so each job that held the node gets a loss of zero.
    api.query(`0 * ${ledger("failure_workloads", match, "cluster, team, workload", window.range)}`, window.end),
  ]);
  if (!record && !holders.length && losses.every(isMereSilence)) return null;
  const cluster = (record ?? losses.at(0) ?? holders[0]).labels.cluster ?? "";
  const workload = [...new Set([...losses, ...holders].flatMap((s) => s.labels.workload ?? []))];
  const runs = `max_over_time(${RUN_INFO}${selector({ cluster, workload })}[${window.range}s])`;
  const named = workload.length ? await api.query(`group by (workload, job_name) (${runs})`, window.end) : [];
  return {
    id,
    jobNames: new Map(named.filter((s) => s.labels.job_name).map((s) => [s.labels.workload, s.labels.job_name])),
    holders,
    cluster,
    start,
    window,
    record,
    reasons,
    outages,
    downtime: downtime.at(0)?.value ?? 0,
    losses,
  };
}

export type Failure = NonNullable<Awaited<ReturnType<typeof loadFailure>>>;

/** Label values are untrusted, and an operator pastes them into a shell. Control characters would act on a terminal. */
function shellWord(text: string) {
  if (/^[\w.:/-]+$/.test(text)) return text;
  return `'${text.replace(/\p{Cc}/gu, "?").replaceAll("'", `'\\''`)}'`;
}

/** Reports whether a failure began with an operator's verdict. */
export const isDeclared = ({ reasons }: Failure, record: Period) =>
  reasons.some(({ labels }) => labels.source === "operator" && labels.reason === record.labels.cause);

export function command(name: string, flags: Record<string, string | undefined>) {
  const words = Object.entries(flags).flatMap(([flag, value]) => (value ? `--${flag}=${shellWord(value)}` : []));
  return [name, ...words].join(" ");
}

/** An operator's statement that overrules the GPU model; see gpu/verdict. */
export interface Verdict {
  number: number;
  cluster?: string;
  node?: string;
  namespace?: string;
  workload?: string;
  start: string;
  end: string;
  verdict: "failure" | "no-failure" | "withdrawn";
  reason?: string;
  decided: string;
  author?: string;
  /** The command of the backfill that it needs to take effect. */
  pending?: string;
  endedBy?: Verdict;
}

/** Returns what a verdict on a failure must name: its node, or else the workload that it has stopped. */
function targetOf({ cluster, losses }: Failure, record: Period): Labels {
  const { node } = record.labels;
  const { namespace, workload } = losses.at(0)?.labels ?? {};
  return node ? { cluster, node } : { cluster, namespace, workload: workload ?? "NAME" };
}

/** Returns the verdict in force that has declared a failure. */
export function findDeclaration(verdicts: Verdict[], failure: Failure, record: Period) {
  const target = targetOf(failure, record);
  const names = ["cluster", "node", "namespace", "workload"] as const;
  const hasTarget = (v: Verdict) => names.every((name) => (v[name] ?? "") === (target[name] ?? ""));
  const hasStart = (v: Verdict) => parseTime(v.start) <= record.start && record.start < parseTime(v.end);
  return verdicts.findLast((v) => v.verdict === "failure" && !v.endedBy && hasTarget(v) && hasStart(v));
}

/** Returns the command that withdraws a verdict. */
export function withdrawCommand({ cluster, node, namespace, workload, start, end }: Verdict, tenant: string) {
  const flags = { url: baseURL(), tenant, cluster, node, namespace, workload, start, end };
  return command("varve gpu verdict --withdraw", flags);
}

/** Returns the command which states that a failure was none. */
export function dismissCommand(failure: Failure, record: Period, tenant: string) {
  return command("varve gpu verdict", {
    url: baseURL(),
    tenant,
    ...targetOf(failure, record),
    start: isoTime(record.start),
    end: isoTime(Math.min(record.end, failure.window.end)), // The command refuses a time in the future.
    verdict: "no-failure",
    reason: "what really happened",
  });
}
