// When series existed, by the times of their own samples, so that no result depends on a chart's range or step.
//
// A first query sums up each hour or day of a series: its first sample, its last sample, and the latest start that it
// records. Aggregates answer that, also after raw samples have expired. If the start precedes the first sample, that
// piece of the series is one occurrence. Any other piece may hide a break, so it is read again minute by minute.
import { type Client, type Labels, type Matchers, also, selector } from "./api";
import { groupBy, max, min } from "./math";
import { DAY, HOUR, MINUTE, type Window, steps } from "./time";

/** Wraps a selector in a function over time. */
export type Over = (series: string) => string;

/** Two expressions with the same series. They must keep the values of their selectors, and combine them with max. */
export interface Records {
  samples(over: Over): string;
  /** Its value is the time at which the occurrence began, 1 if that is unknown, or 0 if there is nothing to report. */
  starts?(over: Over): string;
}

/** The times of the first and the last sample. */
export interface Extent {
  labels: Labels;
  first: number;
  last: number;
}

/** One occurrence, such as one firing of an alert. */
export interface Span extends Extent {
  /** When it began, if that is on record. */
  start?: number;
  /** The time between its samples, if it has lasted long enough to tell. */
  interval?: number;
  /** Is set if it was not read closely enough to rule out that it is several occurrences. */
  mayHaveBreaks?: boolean;
}

/** What a series has in the step (from, to]. */
type Piece = Span & { from: number; to: number };

/** How long a sample counts in PromQL if no stale marker follows. */
export const LOOKBACK = 5 * MINUTE;

/** The longest time between two samples of one occurrence, if it has no start on record. */
const MAX_GAP = LOOKBACK + MINUTE;

/** The most days that are read again. This bounds the raw samples that a long range reads. */
const MAX_CLOSE_DAYS = 31;

/** The API allows 11,000 steps. */
const MAX_HOURS = 10_500;

export const isTime = (value?: number): value is number => value !== undefined && value > 1;

/** Returns the window whose steps cover the time after from, up to to. Aggregates answer whole hours exactly. */
function cover(from: number, to: number, step: number): Window {
  const end = Math.ceil(to / step) * step;
  return { end, step, range: Math.max(0, end - (Math.floor(from / step) + 1) * step), live: false };
}

/** Applies a function to all the hours that a window touches, at whatever time the query is evaluated. */
export function overHours(fn: string, series: string, window: Window) {
  const { range, end } = cover(window.end - window.range, window.end, HOUR);
  return `${fn}_over_time(${series}[${range + HOUR}s] @ ${end})`;
}

/** Returns the extent of each group of series within the hours that a window touches. */
export async function loadExtents(api: Client, series: string, by: string, window: Window): Promise<Extent[]> {
  const [firsts, lasts] = await Promise.all([
    api.query(`min by (${by}) (${overHours("ts_of_first", series, window)})`, window.end),
    api.query(`max by (${by}) (${overHours("ts_of_last", series, window)})`, window.end),
  ]);
  const lastOf = new Map(lasts.map((s) => [selector(s.labels), s.value]));
  return firsts.map(({ labels, value }) => ({ labels, first: value, last: lastOf.get(selector(labels)) ?? value }));
}

interface Options {
  /** The longest range that is first read by the hour. The default suits only few series. */
  maxHours?: number;
  /** The records without any costly condition that selects among their series. Each day's closer read uses these. */
  unfiltered?: Records;
}

/**
 * Returns the occurrences that have samples in a window, in each series the earliest first. Their times may reach up to
 * an hour beyond the window, or a day if it has more than maxHours.
 */
export async function loadSpans(api: Client, records: Records, window: Window, options: Options = {}) {
  const { maxHours = MAX_HOURS, unfiltered = records } = options;
  const from = window.end - window.range;
  const coarse = await loadPieces(api, records, cover(from, window.end, window.range > maxHours * HOUR ? DAY : HOUR));
  const unclear = coarse.filter(isUnclear).sort((a, b) => b.from - a.from);
  const closer = new Map<Piece, Piece[]>();
  for (const pieces of [...groupBy(unclear, (p) => Math.floor(p.from / DAY)).values()].slice(0, MAX_CLOSE_DAYS)) {
    const minutes = cover(min(pieces.map((p) => p.from)), max(pieces.map((p) => p.to)), MINUTE);
    const found = groupBy(await loadPieces(api, unfiltered, minutes, commonLabels(pieces)), (p) => selector(p.labels));
    for (const piece of pieces) {
      const within = found.get(selector(piece.labels))?.filter((p) => p.from >= piece.from && p.to <= piece.to);
      if (within?.length) closer.set(piece, within);
    }
  }
  const pieces = coarse.flatMap((piece) => closer.get(piece) ?? piece);
  const spans = [...groupBy(pieces, (p) => selector(p.labels)).values()].flatMap(join);
  return spans.filter((span) => span.first <= window.end && span.last > from);
}

/** Reports whether a piece may hide a break, within itself or between it and the next or previous one of its series. */
function isUnclear(piece: Piece, i: number, pieces: Piece[]) {
  const areClose = (a?: Piece, b?: Piece) => a && b && a.labels === b.labels && b.first - a.last <= MAX_GAP;
  const isOneOccurrence = piece.start !== undefined && piece.start <= piece.first;
  const hasCloseNeighbor = areClose(pieces[i - 1], piece) || areClose(piece, pieces[i + 1]);
  return piece.mayHaveBreaks || (!isOneOccurrence && hasCloseNeighbor);
}

/**
 * Is like loadSpans for the ledger, whose samples each book the step before them. Its steps can be longer than
 * LOOKBACK, as in the demo's history, so that each sample would seem to be an occurrence of its own.
 */
export async function loadLedgerSpans(api: Client, records: Records, window: Window) {
  const spans = await loadSpans(api, records, window);
  const lone = spans.filter((span) => span.first === span.last).map((span) => span.first);
  if (!lone.length) return spans;
  const step = max(lone) - min(lone) > MAX_HOURS * HOUR ? DAY : HOUR;
  const covered = cover(min(lone) - 1, max(lone), step);
  const [lengths] = await api.queryRange(`min(min_over_time(varve:ledger_recorded_seconds[${step}s]))`, covered);
  const stepAt = (time: number) => lengths?.values[Math.ceil((time - covered.end + covered.range) / step)] ?? 0;

  const joined: Span[] = [];
  for (const span of spans) {
    const interval = stepAt(span.first);
    const previous = joined.at(-1);
    const isOfSameSeries = previous && selector(previous.labels) === selector(span.labels);
    if (interval <= LOOKBACK) joined.push(span);
    else if (isOfSameSeries && span.first - previous.last <= interval) {
      previous.last = span.last;
      previous.mayHaveBreaks ||= span.mayHaveBreaks;
    } else joined.push({ ...span, interval });
  }
  return joined;
}

/** The most values that a matcher lists, since the size of a query is limited. */
const MAX_VALUES = 300;

/** Returns matchers that select at least the series of some pieces. */
export function commonLabels(pieces: { labels: Labels }[]): Matchers {
  const common: Matchers = {};
  for (const name of Object.keys(pieces[0].labels)) {
    const values = [...new Set(pieces.map((p) => p.labels[name]))];
    if (values.every(Boolean) && values.length <= MAX_VALUES) common[name] = values;
  }
  return common;
}

async function loadPieces(api: Client, records: Records, window: Window, only: Matchers = {}) {
  const { step } = window;
  const matchers = selector(only).slice(1, -1);
  const over = (fn: string, instant: string) => (series: string) => {
    if (matchers) series = also(series, matchers);
    const summary = `${fn}_over_time(${series}[${step}s])`;
    // A minute without a sample is no break for as long as the plain selector finds the series.
    return step === MINUTE ? `(${summary} or ${instant}(${series}))` : summary;
  };
  // The greatest of the negated times is the earliest time.
  const negatedFirst: Over = (series) => `(-${over("ts_of_first", "timestamp")(series)})`;
  const queries = [
    records.samples(negatedFirst),
    records.samples(over("ts_of_last", "timestamp")),
    records.starts?.(over("max", "")),
  ];
  const [firsts, ...others] = await Promise.all(queries.map((query) => (query ? api.queryRange(query, window) : [])));
  const [lasts, starts] = others.map((all) => new Map(all.map((s) => [selector(s.labels), s.values])));
  const times = steps(window);
  return firsts.flatMap(({ labels, values }) => {
    const [ownLasts, ownStarts] = [lasts, starts].map((all) => all.get(selector(labels)));
    return values.flatMap((negated, i): Piece | [] => {
      const recorded = ownStarts?.[i] ?? undefined;
      if (negated === null || recorded === 0) return [];
      const first = -negated;
      const last = ownLasts?.[i] ?? first;
      const isOneOccurrence = isTime(recorded) && recorded <= first;
      // A minute's piece is longer than that if raw samples have expired, because its range is then widened.
      const mayHaveBreaks = last - first > MINUTE && !isOneOccurrence;
      const start = isTime(recorded) && !mayHaveBreaks ? recorded : undefined;
      return { labels, first, last, start, mayHaveBreaks, from: times[i] - step, to: times[i] };
    });
  });
}

/** Reports whether a start on record is that of a span. A restarted ruler can restore a later start than it had. */
export const isStartOf = (span: Span, start: number) => start <= span.last || start === span.start;

/** Joins the pieces of a series. They are divided where the start on record changes or, if there is none, at gaps. */
function join(pieces: Piece[]): Span[] {
  const spans: Piece[] = [];
  for (const piece of pieces) {
    const span = spans.at(-1);
    const gap = piece.first - (span?.last ?? -Infinity);
    // A start after the last sample is that of the next alert, which is still pending.
    const start = piece.start !== undefined && piece.start <= piece.last ? piece.start : undefined;
    const continues = span && (start ? isStartOf(span, start) : piece.from === span.to && gap <= MAX_GAP);
    if (!continues) {
      spans.push({ ...piece });
      continue;
    }
    if (start && start <= span.first) span.start ??= start;
    if (gap > 0) span.interval ??= gap;
    span.mayHaveBreaks ||= piece.mayHaveBreaks;
    span.last = piece.last;
    span.to = piece.to;
  }
  return spans;
}
