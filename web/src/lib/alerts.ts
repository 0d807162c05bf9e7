// The history of the alerts and faults of a GPU, a node, a rack or a workload.
//
// A span of an alert's or a fault's series, with a name and a severity, is an episode.
import { type Client, type Labels, type Matchers, type Sample, also, matchingWords, selector } from "./api";
import { formatSpan } from "./format";
import { groupBy, max, min } from "./math";
import {
  FAULT,
  LEDGER,
  type Severity,
  alertsOf,
  faultName,
  firingAlerts,
  nearby,
  severityOf,
  withStart,
} from "./model";
import { pick } from "./silences";
import {
  LOOKBACK,
  type Over,
  type Records,
  type Span,
  commonLabels,
  isStartOf,
  isTime,
  loadExtents,
  loadLedgerSpans,
  loadSpans,
  overHours,
} from "./spans";
import { HOUR, MINUTE, type Window, clock, formatAge, makeWindow } from "./time";

/** When something was, as far as that is known. */
export interface Times {
  /** When its condition began, which for an alert includes the time in which it was pending. */
  start: number;
  /** When it was first seen, if its start is unknown. start is then only an estimate, for charts and sorting. */
  startedBefore?: number;
  end: number;
  /** Whether it lasts at the end of the page's time range. */
  ongoing: boolean;
  /** Whether it lasts at present, whatever time the page shows. Only then is it called firing, or can be silenced. */
  activeNow: boolean;
  mayHaveBreaks?: boolean;
}

/** A time in which an alert fired, or a GPU had a fault. */
export interface Episode extends Times {
  labels: Labels;
  name: string;
  severity: Severity;
  /** Whether it went on after the page's workload had left that hardware. */
  outlasts?: boolean;
  /** Whether it is known only from the present, which is after the page's time range. */
  isAfterRange?: boolean;
}

/** Records that have starts. */
type Dated = Required<Records>;

/** Returns the episodes of a window and of the present, the latest first. */
export async function loadEpisodes(api: Client, labels: Matchers, window: Window) {
  const entries = LEDGER + selector(labels);
  const past = recordsOf(labels, overHours("max", entries, window));
  const maxHours = labels.uuid || labels.node ? undefined : MAX_HOURS;
  const unfiltered = recordsOf(labels);
  const spans = loadSpans(api, past, window, { maxHours, unfiltered });
  const own = spans.then((spans) => whileHeld(api, spans, entries, window, labels.workload !== undefined));
  return toEpisodes(api, own, window, recordsOf(labels, entries), unfiltered);
}

/** Says when something was, as in "since 02:10 GMT" or "before 02:15 to 02:40 GMT". */
export function formatTimes({ start, startedBefore, end, ongoing, activeNow, mayHaveBreaks }: Times) {
  const span = formatSpan(startedBefore ?? start, activeNow ? undefined : end, startedBefore ? "before " : "");
  return span + (ongoing && !activeNow ? " or later" : "") + (mayHaveBreaks ? ", possibly with breaks" : "");
}

/** Says how long something has lasted, which is a lower bound unless both of its ends are known. */
export function formatLength({ start, startedBefore, end, ongoing, activeNow, mayHaveBreaks }: Times) {
  const length = formatAge(end - (startedBefore ?? start));
  if (mayHaveBreaks) return `spread over ${length}`;
  if (startedBefore || (ongoing && !activeNow)) return `at least ${length}`;
  return activeNow ? `${length} so far` : length;
}

/** The longest range in which the alerts of many GPUs are first read by the hour, and not by the day. */
const MAX_HOURS = 750;

/** The most distinct alerts of one severity in the history of the fleet, unless all are wanted. */
export const MAX_FLEET_ALERTS = 300;

/** Returns the words of a search for alerts, and the names of the labels in which to look for them. */
export async function alertSearch(api: Client, typed: string[], window: Window) {
  const ofAlerts = {
    "match[]": '{__name__=~"ALERTS|ALERTS_FOR_WORKLOAD"}',
    start: window.end - window.range - HOUR,
    end: window.end,
  };
  const labels = typed.length ? await api.get<string[]>("labels", ofAlerts) : [];
  const names = ["alertname", ...labels.filter((name) => !["__name__", "alertname", "alertstate"].includes(name))];
  // Pages print the name of a label before some values, as in "Team robotics" and "XID 79".
  const words = typed.filter((word, i) => i === typed.length - 1 || !names.includes(word));
  return { words, names };
}

/** Returns the episodes of all alerts that have some words in their labels, the latest first. */
export async function loadFleetEpisodes(api: Client, typed: string[], window: Window, wantsAll: boolean) {
  const { words, names } = await alertSearch(api, typed, window);
  let isShortened = false;
  const read = async (severity: string) => {
    const firing = (over: Over) => matchingWords(words, names, severity, (match) => firingAlerts(match, over));
    const all = alertRecords(severity, firing);
    const latest = all.starts((series) => overHours("max", series, window));
    const [count] = await api.query(`count(${latest})`, window.end);
    if (!count) return [];
    let records = all;
    if (count.value > MAX_FLEET_ALERTS && !wantsAll) {
      isShortened = true;
      records = extend(all, () => `and topk(${MAX_FLEET_ALERTS}, ${latest})`);
    }
    const unfiltered = alertRecords(severity, (over) => firingAlerts(severity, over));
    return toEpisodes(api, loadSpans(api, records, window, { maxHours: MAX_HOURS, unfiltered }), window, records);
  };
  // Each severity has its own limit, so that a flood of minor alerts cannot hide a critical one.
  const parts = await Promise.all(
    ['{severity="critical"}', '{severity!~"critical|info"}', '{severity="info"}'].map(read),
  );
  const episodes = parts.flat().filter((e) => e.start <= window.end);
  return { episodes: episodes.sort((a, b) => b.start - a.start), isShortened };
}

/**
 * Completes the spans of a window with what the records show at its end and at present. others only says whether a span
 * goes on, as the fault of a GPU does after its job has ended.
 */
async function toEpisodes(api: Client, past: Promise<HeldSpan[]>, window: Window, own: Dated, others?: Dated) {
  const now = window.live ? window.end : clock();
  const read = async (records: Dated | undefined, time: number) => {
    const samples = records
      ? await api.query(
          records.starts((series) => series),
          time,
        )
      : [];
    return samples.filter((s) => s.value);
  };
  const readBoth = (time: number) => Promise.all([read(own, time), read(others, time)]);
  const [spans, shown, present = shown] = await Promise.all([
    past,
    readBoth(window.end),
    window.live ? undefined : readBoth(now),
  ]);

  const bySeries = groupBy(spans, (span) => selector(span.labels));
  const known = (labels: Labels) => bySeries.get(selector(labels)) ?? [];
  // An alert that has fired since 01:00 continues a span that the window cuts off at 02:00. One since 03:00 is new.
  const find = ({ labels, value }: Sample, at: number) =>
    known(labels).findLast((s) => (isTime(value) ? isStartOf(s, value) : at <= s.last + LOOKBACK));
  // What only an instant query has found gets a span of its own.
  const findOrAdd = ({ labels, value }: Sample, at: number) => {
    const found = find({ labels, value }, at);
    const span = found ?? { labels, first: at, last: at };
    if (!found) bySeries.set(selector(labels), [...known(labels), span]);
    if (isTime(value) && value <= span.first) span.start ??= value;
    return span;
  };
  const lasting = ([own, others]: Sample[][], at: number) =>
    new Set([...own.map((s) => findOrAdd(s, at)), ...others.map((s) => find(s, at))]);
  const ongoing = lasting(shown, window.end);
  const active = lasting(present, now);

  // The past may have been read only up to a time at which the workload was still there.
  const heldNow = new Set(present[0].map((s) => find(s, now)));
  const outlasts = (span: HeldSpan) =>
    span.outlasts !== undefined && active.has(span) ? !heldNow.has(span) : span.outlasts;

  const episodes = [...bySeries.values()].flat().map((span) => ({
    outlasts: outlasts(span),
    isAfterRange: startOf(span) > window.end,
    ...toEpisode(span.labels, {
      start: startOf(span),
      startedBefore: span.start ? undefined : span.first,
      end: active.has(span) ? now : Math.min(span.last, window.end),
      ongoing: ongoing.has(span) || (span.first <= window.end && span.last > window.end),
      activeNow: active.has(span),
      mayHaveBreaks: span.mayHaveBreaks,
    }),
  }));
  const visible = episodes.filter((e) => e.activeNow || e.ongoing || e.end >= window.end - window.range);
  return withoutSymptoms(visible).sort((a, b) => b.start - a.start);
}

/** The exporter repeats a harmless XID for a long time, but it is a single event. */
const isEvent = (labels: Labels) => !labels.alertname && !labels.reason;

/** The labels tell what a span is: an alert has an alertname, a fault has a reason, and a harmless XID has neither. */
function toEpisode(labels: Labels, times: Times): Episode {
  const name = labels.alertname ?? faultName(labels);
  if (isEvent(labels)) {
    return { ...times, labels, name, severity: "info", end: times.start, ongoing: false, activeNow: false };
  }
  const faultSeverity = labels.reason === "missing" ? "warning" : "critical";
  return { ...times, labels, name, severity: labels.alertname ? severityOf(labels) : faultSeverity };
}

/** match selects at least the alerts that firing returns. */
const alertRecords = (match: string, firing: (over: Over) => string): Dated => ({
  samples: (over) => `max without (alertstate) (${firing(over)})`,
  starts: (over) => withStart(match, firing(over), over),
});

/** Appends an operator and its right side to both expressions. */
const extend = ({ samples, starts }: Dated, rest: (over: Over) => string): Dated => ({
  samples: (over) => `${samples(over)} ${rest(over)}`,
  starts: (over) => `${starts(over)} ${rest(over)}`,
});

/**
 * Returns the records of what concerns some GPUs, given their entries in the ledger, or else of all that is near them.
 * ALERTS exists only where the ruler has run live, so this adds the faults, which the model also computes for imports.
 */
function recordsOf(labels: Matchers, entries?: string) {
  const { cluster, rack, node, uuid } = labels;
  const place = selector({ cluster, rack, node, uuid });
  const harmless = `varve:gpu_xid_timestamp_seconds${also(place, 'class!~"node|reset"')}`;
  const ofEntries = entries ? `and on (uuid) ${entries}` : "";
  const ofGPUs = (series: string) =>
    `or (max by (cluster, rack, node, gpu, uuid, reason, xid) (${series}) ${ofEntries})`;
  const firing = (over: Over) => (entries ? alertsOf(labels, entries, over) : firingAlerts(nearby(labels), over));
  const alerts = alertRecords(nearby(labels), firing);
  return extend(alerts, (over) => `${ofGPUs(over(FAULT + place))} ${ofGPUs(over(harmless))}`);
}

/** Returns the labels that an alert or a fault shares with the entries of its GPUs, as in alertsOf. */
function levelOf({ uuid, node, rack, workload }: Labels) {
  if (uuid) return "uuid";
  if (node) return "cluster, node";
  if (rack) return "cluster, rack";
  return workload ? "cluster, team, workload" : "cluster";
}

/** A span on a workload's page also says whether it went on after the workload had left that hardware. */
type HeldSpan = Span & Pick<Episode, "outlasts">;

const startOf = (span: Span) => span.start ?? span.first;

/** Returns the separate times in which a workload held the subjects of some spans. It reads only around those spans. */
function loadHolds(api: Client, entries: string, by: string, spans: Span[], window: Window) {
  const subjects = commonLabels(spans.map(({ labels }) => ({ labels: pick(labels, by.split(", ")) })));
  const matchers = selector(subjects).slice(1, -1);
  const own = matchers ? also(entries, matchers) : entries;
  const end = max(spans.map((span) => span.last));
  const range = end - Math.max(min(spans.map(startOf)), window.end - window.range) + LOOKBACK;
  return loadLedgerSpans(api, { samples: (over) => `max by (${by}) (${over(own)})` }, makeWindow(range, end, end));
}

/** Drops the spans in which a subject had no entries, such as a node's alert after a job's end or in its break. */
async function whileHeld(api: Client, spans: Span[], entries: string, window: Window, isWorkload: boolean) {
  const levels = [...groupBy(spans, (span) => levelOf(span.labels))].map(async ([by, spans]) => {
    const keyOf = ({ labels }: Span) => JSON.stringify(by.split(", ").map((name) => labels[name]));
    const holds: Span[] = await (isWorkload
      ? loadHolds(api, entries, by, spans, window)
      : loadExtents(api, entries, by, window));
    const held = groupBy(holds, keyOf);
    // A hold ends within the step after its last entry, so a fault that begins in that step may have ended it.
    const endOf = ({ last, interval = MINUTE }: Span) => last + interval;
    return spans.flatMap((span): HeldSpan | [] => {
      const last = isWorkload && isEvent(span.labels) ? span.first : span.last;
      const overlaps = (hold: Span) => startOf(span) <= endOf(hold) && last >= hold.first;
      const hold = held.get(keyOf(span))?.findLast(overlaps);
      if (!hold) return [];
      const isOfHardware = span.labels.node || span.labels.rack;
      return isWorkload && isOfHardware ? { ...span, outlasts: last > endOf(hold) } : span;
    });
  });
  return (await Promise.all(levels)).flat();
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
