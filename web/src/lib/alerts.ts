// The history of the alerts and faults of a GPU, a node, a rack or a workload.
//
// The queries here return a series for each alert or fault. Its value is the Unix time at which that began, or 1 if
// the start was not recorded. Each series is cut into spans, one for each occurrence, and a span with a name and a
// severity is an episode.
import {
  type Client,
  type Labels,
  type Matchers,
  type Sample,
  type Series,
  also,
  matchingWords,
  selector,
} from "./api";
import { formatSpan } from "./format";
import { groupBy } from "./math";
import {
  FAULT,
  LEDGER,
  type Severity,
  alertsOf,
  faultName,
  firingAlerts,
  nearby,
  overStep,
  severityOf,
  withStart,
} from "./model";
import { HOUR, MINUTE, type Window, clock, formatAge, steps, withLastStep } from "./time";

/** A time in which an alert fired, or a GPU had a fault. */
export interface Episode {
  labels: Labels;
  name: string;
  severity: Severity;
  /** When its condition began, which for an alert includes the time in which it was pending. */
  start: number;
  /** When it was first seen, if its start is unknown. start is then only an estimate, for charts and sorting. */
  startedBefore?: number;
  end: number;
  /** Whether it lasts at the time that the page shows. */
  ongoing: boolean;
  /** Whether it lasts at present, whatever time the page shows. Only then is it called firing, or can be silenced. */
  activeNow: boolean;
}

type Span = Omit<Episode, "name" | "severity">;

/** Returns an expression whose values are times of start, given a function that makes a selector cover a step. */
type Query = (over?: (series: string) => string) => string;

/** Returns the episodes of a window and of the present, the latest first. time decides which are ongoing. */
export function loadEpisodes(api: Client, labels: Matchers, window: Window, time: number) {
  // Steps that are finer than a chart's keep episodes apart. The API allows 11,000, which suits only a few GPUs.
  const maxSteps = labels.uuid || labels.node ? 10_500 : 1500;
  return readEpisodes(api, (over) => query(labels, over), window, time, maxSteps);
}

/** Says when an episode was, as in "since 02:10 GMT" or "before 02:15 to 02:40 GMT". */
export function formatEpisode({ start, startedBefore, end, ongoing, activeNow }: Episode) {
  const span = formatSpan(startedBefore ?? start, activeNow ? undefined : end, startedBefore ? "before " : "");
  return ongoing && !activeNow ? `${span} or later` : span;
}

/** Says how long an episode has lasted, which is a lower bound unless both of its ends are known. */
export function formatLength({ start, startedBefore, end, ongoing, activeNow }: Episode) {
  const endsLater = ongoing && !activeNow;
  const length = formatAge(end - (startedBefore ?? start));
  return startedBefore || endsLater ? `at least ${length}` : length;
}

/** The most distinct alerts of one severity in the history of the fleet. */
const MAX_FLEET_ALERTS = 300;

/** Returns the episodes of all alerts that have some words in their labels, the latest first. */
export async function loadFleetEpisodes(api: Client, words: string[], window: Window) {
  const names = ["alertname", "severity", "cluster", "rack", "node", "uuid", "team", "department", "workload"];
  const read = async (severity: string) => {
    const all: Query = (over) => {
      const firing = matchingWords(words, names, severity, (match) => firingAlerts(match, over));
      return withStart(severity, firing, over);
    };
    const latest = all((series) => `max_over_time(${series}[${window.range}s] @ ${window.end})`);
    const [count] = await api.query(`count(${latest})`, window.end);
    if (!count) return [];
    if (count.value <= MAX_FLEET_ALERTS) return readEpisodes(api, all, window, window.end, 1500);
    api.warnings.add(`Only the latest ${MAX_FLEET_ALERTS} alerts of each severity are listed. Filter to see others.`);
    const limited: Query = (over) => `${all(over)} and topk(${MAX_FLEET_ALERTS}, ${latest})`;
    return readEpisodes(api, limited, window, window.end, 300);
  };
  // Each severity has its own limit, so that a flood of minor alerts cannot hide a critical one.
  const parts = await Promise.all(
    ['{severity="critical"}', '{severity!~"critical|info"}', '{severity="info"}'].map(read),
  );
  return parts
    .flat()
    .filter((e) => e.start <= window.end)
    .sort((a, b) => b.start - a.start);
}

async function readEpisodes(api: Client, query: Query, window: Window, time: number, maxSteps: number) {
  const step = [MINUTE, 5 * MINUTE, HOUR].find((step) => window.range / step <= maxSteps) ?? window.step;
  const fine = withLastStep({ ...window, step });
  const over = (series: string) => overStep(fine)(series, "max");
  const now = window.live ? window.end : clock();
  const [past, shown, present = shown] = await Promise.all([
    api.queryRange(query(over), fine),
    api.query(query(), time),
    time === now ? undefined : api.query(query(), now),
  ]);

  const times = steps(fine);
  const seen = past.flatMap((series) => spans(series, times, step));

  // Mark the spans that the instant queries have also found. What only they have found gets a span of its own.
  const bySeries = groupBy(seen, (span) => JSON.stringify(span.labels));
  const spanOf = ({ labels, value }: Sample, at: number) => {
    const key = JSON.stringify(labels);
    const known = bySeries.get(key) ?? [];
    // An alert that has fired since 01:00 continues a span that the window cuts off at 02:00. One since 03:00 is new.
    const continues = (s: Span) => (isTime(value) ? value <= s.end : at <= s.end + step);
    const found = known.findLast((s) => s.start <= at && continues(s));
    if (found) {
      learnStart(found, value, at);
      return found;
    }
    const added = { labels, start: at, startedBefore: at, end: at, ongoing: false, activeNow: false };
    learnStart(added, value, at);
    bySeries.set(key, [...known, added]);
    return added;
  };
  for (const sample of shown.filter((s) => s.value)) spanOf(sample, time).ongoing = true;
  for (const sample of present.filter((s) => s.value)) spanOf(sample, now).activeNow = true;

  const episodes = [...bySeries.values()].flat().map((span) => toEpisode(span, window, time, now));
  const isInWindow = (e: Episode) => e.start <= window.end && (e.ongoing || e.end >= window.end - window.range);
  const visible = episodes.filter((e) => e.activeNow || isInWindow(e));
  return withoutSymptoms(visible).sort((a, b) => b.start - a.start);
}

/** The labels tell what a span is: an alert has an alertname, a fault has a reason, and a harmless XID has neither. */
function toEpisode(span: Span, window: Window, time: number, now: number): Episode {
  const { labels, start, end, ongoing, activeNow } = span;
  const name = labels.alertname ?? faultName(labels);
  if (!labels.alertname && !labels.reason) {
    // The exporter repeats a harmless XID for a long time, but it is a single event.
    return { labels, name, severity: "info", start, end: start, ongoing: false, activeNow: false };
  }
  const faultSeverity = labels.reason === "missing" ? "warning" : "critical";
  const severity = labels.alertname ? severityOf(labels) : faultSeverity;
  const lastSeen = Math.max(start, end, ongoing ? time : 0);
  return { ...span, name, severity, end: activeNow ? now : Math.min(window.end, lastSeen) };
}

/**
 * Returns the expression of what concerns some GPUs. Each value is a time of start. ALERTS exists only where the ruler
 * has run live, so this adds the faults, which the model also computes for imports.
 */
function query(labels: Matchers, over = (series: string) => series) {
  const gpus = over(LEDGER + selector(labels));
  const { cluster, rack, node, uuid } = labels;
  const place = selector({ cluster, rack, node, uuid });
  const harmless = `varve:gpu_xid_timestamp_seconds${also(place, 'class!~"node|reset"')}`;
  const faults = [FAULT + place, harmless].map(
    (series) => `max by (cluster, rack, node, gpu, uuid, reason, xid) (${over(series)}) and on (uuid) ${gpus}`,
  );
  return [withStart(nearby(labels), alertsOf(labels, gpus, over), over), ...faults]
    .map((expr) => `(${expr})`)
    .join(" or ");
}

/** Tells a time of start from the value 1 of an alert whose start was not recorded. */
const isTime = (value: number) => value > 1;

/** Applies a sample to a span whose start is unknown. The sample either has the start, or is an upper bound of it. */
function learnStart(span: Span, value: number, at: number) {
  if (span.startedBefore === undefined) return;
  if (isTime(value)) {
    span.start = value;
    span.startedBefore = undefined;
  } else {
    span.startedBefore = Math.min(span.startedBefore, at);
  }
}

/** Divides a series wherever its time of start changes or, if it has none, at its gaps. */
function spans({ labels, values }: Series, times: number[], step: number) {
  const all: Span[] = [];
  values.forEach((value, i) => {
    if (!value) return;
    const last = all.at(-1);
    const continues = isTime(value) ? last && value <= last.end : values[i - 1];
    const at = times[i];
    if (!continues) {
      all.push({ labels, start: at - step + MINUTE, startedBefore: at, end: at, ongoing: false, activeNow: false });
    }
    const span = all.at(-1)!;
    span.end = at;
    learnStart(span, value, at);
  });
  return all;
}

/** How far apart the starts of a fault and of what it causes can be. */
const SAME_INCIDENT = 15 * MINUTE;

/** Leaves out the faults that an alert stands for, and those that only accompany an XID. */
function withoutSymptoms(episodes: Episode[]) {
  const byNode = groupBy(episodes, (e) => e.labels.node);
  const explains = ({ labels: cause, start }: Episode, { labels: fault, start: since }: Episode) => {
    if (Math.abs(start - since) > SAME_INCIDENT) return false;
    const concernsOtherGPU = cause.uuid !== undefined && cause.uuid !== fault.uuid;
    if (concernsOtherGPU) return false;

    // An XID is explained only by an alert on that XID. Any hardware alert or XID fault explains the other faults.
    if (fault.xid) return cause.alertname && cause.xid === fault.xid;
    if (cause.alertname) return cause.alertname.startsWith("GPU") && !cause.workload;
    return cause.reason === "xid";
  };
  const explained = (fault: Episode) =>
    byNode.get(fault.labels.node)!.some((cause) => cause.end >= fault.end - SAME_INCIDENT && explains(cause, fault));
  return episodes.filter((e) => e.labels.alertname || !explained(e));
}
