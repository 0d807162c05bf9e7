// Counts how the series of metrics, and the values of their labels, have grown.
import { type Client, selector } from "./api";
import { sum } from "./math";
import { DAY, MINUTE } from "./time";

/** The active series of a metric, or the values of a label: at the end of a period, and at its start. */
export interface Growth {
  name: string;
  active?: number;
  before?: number;
}

type Counter = (time: number) => Promise<Map<string, number>>;

/** The most series whose growth is counted unasked. That reads each of them twice. */
export const MAX_COUNTED = 200_000;
/** Looking at the size of a metric must not make it count as read. */
export const unrecorded = { record_read: "false" };
const asStored = { dedup: "false", aliases: "false", ...unrecorded };

/** Returns the results of a query by the value of a label. */
async function counts(api: Client, query: string, label: string, time: number) {
  return new Map((await api.query(query, time, asStored)).map((s) => [s.labels[label], s.value]));
}

const compare = <Row extends Growth>(rows: Row[], active: Map<string, number>, before: Map<string, number>) =>
  rows.map((row) => ({ ...row, active: active.get(row.name) ?? 0, before: before.get(row.name) ?? 0 }));

/** Counts something at the end of a period and at its start. */
async function growth<Row extends Growth>(rows: Row[], end: number, period: number, count: Counter) {
  if (!rows.length) return [];
  return compare(rows, ...(await Promise.all([count(end), count(end - period)])));
}

function seriesCounter(api: Client, metrics: Growth[]): Counter {
  const query = `count by (__name__) (${selector({ __name__: metrics.map((m) => m.name) })})`;
  return (time) => counts(api, query, "__name__", time);
}

export const metricGrowth = <Row extends Growth>(api: Client, rows: Row[], end: number, period: number) =>
  growth(rows, end, period, seriesCounter(api, rows));

export async function labelGrowth(api: Client, metric: string, end: number, period: number) {
  const series = selector({ __name__: metric });
  const start = end - period - 5 * MINUTE; // A series stays active that long after its last sample.
  const names = await api.get<string[]>("labels", { "match[]": series, start, ...asStored });
  const rows = names.filter((name) => name !== "__name__").map((name) => ({ name }));
  // One query counts the values of all labels. The part for the label pod is:
  //   label_replace(count(group by ("pod") ({__name__="m", "pod"!=""})), "label", "pod", "", "")
  const query = rows
    .map(({ name }) => JSON.stringify(name))
    .map((name) => {
      const values = `count(group by (${name}) (${series.slice(0, -1)}, ${name}!=""}))`;
      // Double each $, which is special both to label_replace and to replaceAll.
      return `label_replace(${values}, "label", ${name.replaceAll("$", "$$$$")}, "", "")`;
    })
    .join(" or ");
  const counted = await growth(rows, end, period, (time) => counts(api, query, "label", time));
  return counted.sort((a, b) => b.active - a.active);
}

const gain = (row: Required<Growth>) => row.active - row.before;
const greatestGain = (rows: Required<Growth>[]) =>
  rows.toSorted((a, b) => gain(b) - gain(a) || b.active - a.active).at(0);

/** The share of the series that one metric must gain to stand out from everyday churn. */
const RUNAWAY_SHARE = 0.05;

/**
 * Returns the metric that had grown most by a time, and the label of it that had. The period doubles until one metric
 * stands out, because over a longer one, a metric that is merely large grows too. If none has grown, or nothing earlier
 * is stored, the result is the largest metric.
 */
export async function findRunaway(api: Client, candidates: Growth[], end: number) {
  const count = seriesCounter(api, candidates);
  const active = candidates.length ? await count(end) : undefined;
  if (!active?.size) return null;
  const outstanding = RUNAWAY_SHARE * sum([...active.values()]);
  let metric = greatestGain(compare(candidates, active, active))!;
  let period = 0;
  for (let tried = 2; tried < 7 * DAY && gain(metric) < outstanding; tried *= 2) {
    const before = await count(end - tried);
    const best = greatestGain(compare(candidates, active, before))!;
    const hasBaseline = before.size > 0; // Before the first sample, everything is new.
    if (hasBaseline && gain(best) > gain(metric)) [metric, period] = [best, tried];
  }
  return { metric, period, label: greatestGain(await labelGrowth(api, metric.name, end, period)) };
}
