// Times and durations are in seconds, as in the API.
import { useEffect, useState } from "preact/hooks";
import { param, setParams } from "./url";

export const MINUTE = 60;
export const HOUR = 3600;
export const DAY = 86400;
const units = { y: 365 * DAY, w: 7 * DAY, d: DAY, h: HOUR, m: MINUTE, s: 1 };

/** Prometheus counts nanoseconds in 64 bits, which last 292 years. */
const MAX_DURATION = 2 ** 63 / 1e9;

/** Parses a Prometheus duration such as 1h30m. It returns 0 if the text is invalid. */
export function parseDuration(text: string) {
  if (!/^(\d+[ywdhms])+$/.test(text)) return 0;
  let seconds = 0;
  for (const [, count, unit] of text.matchAll(/(\d+)(.)/g)) {
    seconds += Number(count) * units[unit as keyof typeof units];
  }
  return seconds < MAX_DURATION ? seconds : 0;
}

/** Returns a Prometheus duration, cut to its largest units. */
export function formatDuration(seconds: number, maxUnits = Infinity) {
  const parts = [];
  seconds = Math.round(seconds);
  for (const [unit, length] of Object.entries(units)) {
    if (unit === "w" || (seconds < length && !parts.length)) continue;
    // An empty part counts toward maxUnits, so that 1d0h5m cut to two units is 1d.
    parts.push(seconds >= length ? Math.floor(seconds / length) + unit : "");
    seconds %= length;
  }
  return parts.slice(0, maxUnits).join("") || "0s";
}

/** Formats how long something has lasted, without seconds from a minute on. */
export const formatAge = (seconds: number) =>
  formatDuration(seconds < MINUTE ? Math.max(0, seconds) : seconds - (seconds % MINUTE), 2);

export const YEAR = units.y;

/** Names the result of Client.lookback in a sentence such as "in the year up to now". */
export const formatLookback = (seconds = YEAR) => (seconds === YEAR ? "year" : formatDuration(seconds));

export interface Window {
  range: number;
  end: number;
  step: number;
  /** Whether end follows the clock. */
  live: boolean;
}

/** Changes a window. Without an end, it follows the clock. */
export type SetWindow = (range: number, end?: number) => void;

const stepChoices = "1s 5s 15s 30s 1m 2m 5m 10m 30m 1h 3h 6h 12h 1d 7d".split(" ").map(parseDuration);
const maxSteps = 400;

export function makeWindow(range: number, end: number | undefined, now: number, minStep = 1): Window {
  const step = stepChoices.find((s) => s >= minStep && range / s <= maxSteps) ?? Math.ceil(range / maxSteps);
  return { range, end: end ?? now, step, live: end === undefined };
}

/** Returns the times of a window's steps. They are multiples of the step, so that caches and aggregates apply. */
export function steps({ range, end, step }: Window) {
  const last = Math.floor(end / step) * step;
  const count = Math.floor(range / step) + 1;
  return Array.from({ length: count }, (_, i) => last - (count - 1 - i) * step);
}

/** Extends a window to the end of its last step. This suits queries that give the average or maximum of a step. */
export const withLastStep = (w: Window) => (w.step > MINUTE ? { ...w, end: Math.ceil(w.end / w.step) * w.step } : w);

export const clock = () => Math.floor(Date.now() / 1000);

/** Returns the time, which advances at the interval while the page is visible. */
export function useNow(interval = MINUTE) {
  const [now, setNow] = useState(clock);
  useEffect(() => {
    const tick = () => {
      if (!document.hidden) setNow(clock());
    };
    const timer = setInterval(tick, interval * 1000);
    document.addEventListener("visibilitychange", tick);
    return () => {
      clearInterval(timer);
      document.removeEventListener("visibilitychange", tick);
    };
  }, [interval]);
  return now;
}

const UNIX_SECONDS = /^\d{1,10}(\.\d+)?$/;
/** A plus sign that is not escaped in a URL arrives as a space. */
const RFC_3339 = /^(\d{4}-\d\d-\d\d)[T ](\d\d:\d\d(?::\d\d(?:\.\d+)?)?)(Z|[-+ ]\d\d:\d\d)$/;

/** Parses a time in either of the API's forms to whole seconds. It returns undefined if the text is invalid. */
export function parseInstant(text: string) {
  if (UNIX_SECONDS.test(text)) return Math.floor(Number(text));
  const [, date, timeOfDay, zone = ""] = text.toUpperCase().match(RFC_3339) ?? [];
  const time = date ? parseTime(`${date}T${timeOfDay}${zone.replace(" ", "+")}`) : NaN;
  const exists = time >= 0 && addDays(date, 0) === date; // Date.parse takes February 30 for a day in March.
  return exists ? Math.floor(time) : undefined;
}

/** Is like parseInstant, but also takes a time in UTC without a zone, as Prometheus' URLs have it. */
export const parseQueryTime = (text: string) => parseInstant(text) ?? parseInstant(`${text}Z`);

/** Returns a parameter that holds a time, unless it is absent or invalid. */
export const timeParam = (name: string) => parseInstant(param(name));

/** Reports whether a time can be the start of the window in the URL, which ends at the present at the latest. */
export const isBeforeEnd = (start: number) => start <= Math.min(timeParam("end") ?? Infinity, clock());

/** Returns the window in the parameters end and range or start, with steps no finer than the GPU model's. */
export function useWindow(defaultRange = 6 * HOUR, refresh = MINUTE) {
  const end = timeParam("end");
  const now = useNow(refresh);
  const start = timeParam("start");
  const sinceStart = start !== undefined && isBeforeEnd(start) && Math.max(MINUTE, Math.min(end ?? now, now) - start);
  const range = parseDuration(param("range")) || sinceStart || defaultRange;
  // The link in a notification ends some time after the alert, which may not have come yet.
  const endsInFuture = end !== undefined && end > clock();
  return makeWindow(range, endsInFuture ? undefined : end, now, MINUTE);
}

export const setWindow: SetWindow = (range, end) =>
  setParams({ range: formatDuration(range), end, start: undefined, at: undefined });

/** Moves a date such as 2025-01-31, or the date of a timestamp, by some days. */
export const addDays = (date: string, days: number) =>
  new Date(Date.parse(date.slice(0, 10)) + days * DAY * 1000).toISOString().slice(0, 10);

export const parseTime = (text: string) => Date.parse(text) / 1000;
