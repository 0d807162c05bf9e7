// The client of /api/v1/gpu/runs, and how two runs compare.
import { type Client, type Labels, type Value, selector } from "./api";
import { format } from "./format";
import { links } from "./model";
import { DAY, HOUR, MINUTE, clock, formatAge, formatDuration, parseTime } from "./time";
import { type Params, appendPrices, param, search } from "./url";

/** activity completes "20m more". */
export const phases = {
  starting: { title: "Starting", color: "series-4", activity: "starting up" },
  productive: { title: "Productive", color: "busy", activity: "on productive work" },
  checkpointing: { title: "Checkpointing", color: "series-2", activity: "writing checkpoints" },
  redone: { title: "Redone", color: "series-5", activity: "repeating steps that no checkpoint had saved" },
  slowed: { title: "Slowed", color: "series-7", activity: "held up by a GPU with a low clock" },
  unfinished: { title: "Unfinished", color: "unavailable", activity: "between a last step and an interruption or end" },
  idle: { title: "Idle", color: "idle", activity: "with idle GPUs" },
  stalled: { title: "Stalled", color: "stalled", activity: "stalled, without progress" },
  blocked: { title: "Blocked", color: "blocked", activity: "blocked by a failure" },
  open: { title: "Open", color: "unknown", activity: "waiting for steps that will show what the time was for" },
};

export type Phase = keyof typeof phases;

/** Each completes "Goodput is an upper bound, because". */
export const boundReasons: Labels = {
  no_global_step: "the job does not export its global step, so repeated work counts as productive",
  count_reset: "its count of steps began again, which can be either a new task or the same work",
  no_success: "the run has not succeeded, so the work since its last checkpoint may be lost",
  below_mark: "the run has not caught up with the step that it had reached before an interruption",
  unexplained: "some busy time counts as productive, although the job's steps do not account for it",
  open: "the busy time since its last step counts as productive for now",
};

/** A smaller loss is not worth the top of a page. */
const MIN_LOSS = 0.02;

/** Returns the phase in which a run has lost the most time, if that is worth telling. */
export function largestLoss(run: Run) {
  const losses = (Object.keys(phases) as Phase[])
    .filter((phase) => phase !== "productive" && phase !== "open")
    .map((phase) => ({ phase, hours: run.phases?.[phase] ?? 0 }));
  return losses.sort((a, b) => b.hours - a.hours).find(({ hours }) => hours > MIN_LOSS * run.gpuHours);
}

/** Its figures are for the whole run. Null is unknown. */
export interface Run {
  cluster: string;
  namespace: string;
  workload: string;
  run: string;
  name: string;
  team: string;
  user: string;
  state: string;
  condition?: "stalled" | "blocked";
  service: boolean;
  start: string;
  /** Set if its first record is much later than its start. */
  recordedFrom?: string;
  end: string;
  durationSeconds: number;
  waitSeconds: Value;
  waitIsLowerBound?: boolean;
  gpus: number;
  interruptions: number;
  failures: string[];
  gpuHours: number;
  /** GPU-hours. A service has none. */
  phases: Record<string, Value> | null;
  goodput: Value;
  goodputIsUpperBound: boolean;
  upperBoundReason?: string;
  /** The busy time since the last checkpoint of a run that has lost its GPUs without success. */
  unsavedGpuHours?: number;
  countsSteps: boolean;
  countsCheckpoints: boolean;
  cost: Value;
}

/** prices is a list separated by commas, as the user enters it. */
export function loadRuns(api: Client, filter: Params, prices = "") {
  const params = new URLSearchParams(search(filter));
  appendPrices(params, prices);
  return api.get<{ total: number; currency: string; notes: string[]; runs: Run[] }>(`gpu/runs?${params}`);
}

/** The names of states and conditions. A scheduler may have further words for an end. */
export const runStates: Labels = {
  running: "Running",
  stalled: "Stalled (hung)",
  blocked: "Blocked by a failure",
  requeued: "Requeued",
  completed: "Completed",
  failed: "Failed",
  cancelled: "Canceled",
  timeout: "Timed out",
  out_of_memory: "Out of memory",
  node_fail: "Node failed",
  preempted: "Preempted",
  unknown: "Ended, outcome unknown",
};

export const hasEnded = (run: Run) => run.state !== "running" && run.state !== "requeued";
export function stateName(run: Run) {
  if (run.service && run.state === "unknown") return "Ended"; // A service has no work to complete.
  return runStates[run.condition ?? run.state] ?? run.state;
}
/** Replaces the characters with which a job's name could reverse the digits of the ID after it. */
export const withoutReversals = (text = "") => text.replace(/\p{Bidi_Control}/gu, "\ufffd");
export const jobName = ({ name, workload }: Partial<Labels>) =>
  name ? `${withoutReversals(name)} (${workload})` : workload;
export const runName = ({ name, workload }: Run) => jobName({ name, workload }) || "Unnamed workload";
export function formatWait(run: Run) {
  if (run.waitSeconds === null) return "unknown";
  return (run.waitIsLowerBound ? "≥ " : "") + formatAge(run.waitSeconds);
}
export const formatCost = (run: Run) => (run.cost === null ? "unknown" : format(run.cost, "money"));

export function formatGoodput(run: Run) {
  if (run.service) return "–";
  if (run.goodput === null) return "unknown";
  return (run.goodputIsUpperBound ? "≤ " : "") + format(run.goodput, "ratio");
}

/** Returns the page of a run, with the run's own time. */
export function runLink(run: Run) {
  const { cluster, team, workload, namespace } = run;
  const start = Math.floor(parseTime(run.start)) - MINUTE;
  const end = hasEnded(run) ? Math.min(Math.ceil(parseTime(run.end)) + MINUTE, clock()) : undefined;
  return links.workload({ cluster, team, workload }, { namespace, run: run.run, start, end, price: param("price") });
}

/** As in train-2026-03-30, train-20260330-0150, and a CronJob's train-29581230. */
const DATED_SUFFIX = /-(\d{4}-\d\d-\d\d|\d{8,})([-t]\d+)*$/;
/** As in train-x7k2p. Kubernetes generates no vowels, so train-large keeps its name. */
const GENERATED_SUFFIX = /-[bcdfghjklmnpqrstvwxz2456789]{5}$/;

/** Returns the name that the runs of a recurring job share. */
export const baseName = (run: Run) => run.name || run.workload.replace(GENERATED_SUFFIX, "").replace(DATED_SUFFIX, "");

export const LOOKBACK_DAYS = 30;

/** Returns the latest run of the same owner and name that started earlier and has ended. */
export async function findPrevious(api: Client, run: Run) {
  const { cluster, namespace, team, user } = run;
  const start = Math.floor(parseTime(run.start));
  const filter = {
    cluster,
    namespace,
    team,
    user,
    search: baseName(run),
    start: start - LOOKBACK_DAYS * DAY,
    end: start,
  };
  // The filter lets more through: a search for train also finds pretrain, and an unknown user matches everybody.
  const identity = (r: Run) => [r.cluster, r.namespace, r.team, r.user, baseName(r)].join("\n");
  const precedes = (r: Run) => identity(r) === identity(run) && parseTime(r.start) < start && hasEnded(r);
  const limit = 500;
  for (let offset = 0; ; offset += limit) {
    const { runs, total } = await loadRuns(api, { ...filter, limit, offset });
    const previous = runs.find(precedes);
    if (previous || offset + limit >= total) return previous;
  }
}

/** Returns the usual seconds per training step, if the run counts its steps. */
export async function loadStepTime(api: Client, { cluster, namespace, workload, run, end, durationSeconds }: Run) {
  const rates = `varve:run_steps_per_second${selector({ cluster, namespace, workload, run })}`;
  const range = await api.lookback(Math.max(MINUTE, durationSeconds));
  const query = `1 / avg(avg_over_time(${rates}[${formatDuration(range)}]))`;
  return (await api.query(query, parseTime(end))).at(0)?.value;
}

/** Divides the difference between two runs' durations into activities. Those that explain the most of it come first. */
export function explainDuration(run: Run, previous: Run) {
  // 16 GPU-hours of a run on 8 GPUs are two hours on the clock.
  const onClock = (r: Run, gpuHours?: Value) => ((gpuHours ?? 0) * HOUR) / r.gpus;
  const change = (secondsOf: (r: Run) => number) => secondsOf(run) - secondsOf(previous);
  const parts = Object.entries(phases).map(([phase, { activity }]) => ({
    activity,
    seconds: change((r) => onClock(r, r.phases?.[phase])),
  }));
  parts.push({
    activity: "without GPUs on record, as when it waits for a restart",
    seconds: change((r) => (r.interruptions ? Math.max(0, r.durationSeconds - onClock(r, r.gpuHours)) : 0)),
  });
  const direction = run.durationSeconds >= previous.durationSeconds ? 1 : -1;
  // The model's steps blur each part by a minute.
  const significant = parts.filter((part) => Math.round(Math.abs(part.seconds)) > MINUTE);
  return significant.sort((a, b) => direction * (b.seconds - a.seconds));
}
