import type { Value } from "./api";
import { clock, formatDuration } from "./time";

/** Returns a number with about three significant digits, or more if it is at least 1,000. */
function plain(v: number) {
  const size = Math.abs(v);
  if (size && size < 0.01) return v.toPrecision(2);
  let maximumFractionDigits = 2;
  if (size >= 100) maximumFractionDigits = 0;
  else if (size >= 1) maximumFractionDigits = 1;
  return v.toLocaleString("en-US", { maximumFractionDigits });
}

function scaled(v: number, base: number, suffixes: string[]) {
  let i = 0;
  while (Math.abs(v) >= base && i < suffixes.length - 1) {
    v /= base;
    i++;
  }
  const digits = Math.abs(v) >= 1000 ? 4 : 3; // As in 1023 KiB.
  return Number(v.toPrecision(digits)) + suffixes[i]; // Number drops trailing zeros.
}

const withUnit = (base: number, prefixes: string[], unit: string) => (v: number) =>
  scaled(
    v,
    base,
    prefixes.map((prefix) => ` ${prefix}${unit}`),
  );

/** The price of a unit can need more decimals than an amount of money. */
const price = (v: number) => v.toLocaleString("en-US", { minimumFractionDigits: 2, maximumFractionDigits: 4 });

const si = ["", "k", "M", "G", "T", "P"];

const formats = {
  number: plain,
  /** For values of any size that may be close together, such as those of a query. */
  precise: (v: number) => {
    const power = Math.max(0, Math.min(5, Math.floor(Math.log10(Math.abs(v)) / 3)));
    return Number((v / 1000 ** power).toPrecision(6)) + si[power];
  },
  compact: (v: number) => scaled(v, 1000, si),
  signed: (v: number) => (v > 0 ? "+" : "") + plain(v),
  /** Two decimals, rounded as in gpu/capacity/money/round.go. */
  money: (v: number) => {
    const cents = Math.sign(v) * Math.round(Math.round(1e6 * Math.abs(v)) / 1e4);
    return price(cents / 100 || 0); // Avoids "-0.00".
  },
  price,
  ratio: (v: number) => `${Math.round(100 * v)}%`,
  fineRatio: (v: number) => `${Number((100 * v).toFixed(3))}%`,
  celsius: (v: number) => `${Math.round(v)} °C`,
  watts: withUnit(1000, si, "W"),
  hertz: withUnit(1000, si, "Hz"),
  kWh: withUnit(1000, si.slice(1), "Wh"),
  bytes: withUnit(1024, ["", "Ki", "Mi", "Gi", "Ti", "Pi"], "B"),
  bytesPerSecond: withUnit(1000, si, "B/s"),
  seconds: (v: number) => (v && v < 1 ? `${plain(v * 1000)} ms` : `${plain(v)} s`),
  duration: (v: number) => (v < 0 ? "-" : "") + formatDuration(Math.abs(v), 2),
};

export type Unit = keyof typeof formats;

export const format = (v: Value | undefined, unit: Unit = "number") =>
  v == null || !isFinite(v) ? "–" : formats[unit](v);

export const plural = (n: number, noun: string) => `${plain(n)} ${noun}${n === 1 ? "" : "s"}`;

export const dateFormat = (options: Intl.DateTimeFormatOptions) => {
  const formatter = new Intl.DateTimeFormat("en-US", { hourCycle: "h23", ...options });
  return (seconds: number) => formatter.format(seconds * 1000);
};

export const formatDate = dateFormat({ dateStyle: "medium" });
const monthFormat = dateFormat({ month: "long", year: "numeric", timeZone: "UTC" });
/** Formats a month such as 2026-11. */
export const formatMonth = (month: string) => monthFormat(Date.parse(month) / 1000);
export const formatTimeWithoutZone = dateFormat({ dateStyle: "medium", timeStyle: "short" });

const zoneFormat = new Intl.DateTimeFormat("en-US", { timeZoneName: "short" });

/** Names the browser's time zone at a time, as in "PST" or "GMT+2". */
export const zoneName = (seconds: number) =>
  zoneFormat.formatToParts(seconds * 1000).find((part) => part.type === "timeZoneName")!.value;

export const formatTime = (seconds: number) => `${formatTimeWithoutZone(seconds)} ${zoneName(seconds)}`;

/** Formats a time as in RFC 3339, in UTC. */
export const isoTime = (seconds: number) => `${new Date(seconds * 1000).toISOString().slice(0, 19)}Z`;

const formatDay = dateFormat({ month: "short", day: "numeric" });
const formatHour = dateFormat({ timeStyle: "short" });
const HALF_A_YEAR = 183 * 86_400;

/** Formats a time range, which may be open, and leaves out the dates that go without saying. */
export function formatSpan(start: number, end?: number, startPrefix = "") {
  const needsYear = clock() - start > HALF_A_YEAR;
  const day = needsYear ? formatDate : formatDay;
  const relativeTo = (other: number, time: number) =>
    formatDate(time) === formatDate(other) ? formatHour(time) : `${day(time)}, ${formatHour(time)}`;
  const from = startPrefix + relativeTo(clock(), start);
  if (end === undefined) return `since ${from} ${zoneName(start)}`;
  return `${end > start ? `${from} to ${relativeTo(start, end)}` : from} ${zoneName(end)}`;
}

/** Orders text with numbers as people do: node-2 before node-10. */
export const compareText = new Intl.Collator("en", { numeric: true }).compare;

/** Joins words and label values into a file name without an extension, which is safe whatever they contain. */
export function fileName(...parts: string[]) {
  const wordsOf = (part: string) => part.slice(0, 72).match(/[\p{L}\p{M}\p{N}]+/gu);
  return parts.flatMap((part) => wordsOf(part)?.join("-") ?? []).join("_");
}
