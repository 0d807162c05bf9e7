// The part of the status page that shows where series come from, and how their number changes.
import { Segmented } from "../components/controls";
import { Card, Icon, Loaded, Tile } from "../components/layout";
import { Panel } from "../components/panels";
import { type Column, Table } from "../components/table";
import { type Client, escapeRegex, selector, useLoad } from "../lib/api";
import { format, formatTime } from "../lib/format";
import { sum } from "../lib/math";
import { MINUTE, clock, makeWindow, parseDuration } from "../lib/time";
import { choice, href, param, setParams } from "../lib/url";

interface HeadStatus {
  headStats: { numSeries: number; numLabelPairs: number; chunkCount: number; minTime: number };
  seriesCountByMetricName: { name: string; value: number }[];
  labelValueCountByLabelName: { name: string; value: number }[];
}

interface Growth {
  name: string;
  inMemory?: number;
  active?: number;
  before?: number;
}

const TOP = 30;
/** The most series whose growth is counted unasked. That reads each of them twice. */
const MAX_COUNTED = 200_000;
const periods = { "1h": "1h", "1d": "1d", "7d": "7d", "30d": "30d" };
const asStored = { dedup: "false", aliases: "false" };

/** Counts something now and a period ago. */
async function growth(rows: Growth[], period: string, count: (time: number) => Promise<Map<string, number>>) {
  if (!rows.length) return rows;
  const [active, before] = await Promise.all([count(clock()), count(clock() - parseDuration(period))]);
  return rows.map((row) => ({ ...row, active: active.get(row.name) ?? 0, before: before.get(row.name) ?? 0 }));
}

async function counts(api: Client, query: string, time: number, label: string) {
  return new Map((await api.query(query, time, asStored)).map((s) => [s.labels[label], s.value]));
}

function metricGrowth(api: Client, head: HeadStatus, period: string) {
  const rows = head.seriesCountByMetricName.map(({ name, value }) => ({ name, inMemory: value }));
  const pattern = rows.map((row) => escapeRegex(row.name)).join("|");
  const query = `count by (__name__) ({__name__=~${JSON.stringify(pattern)}})`;
  return growth(rows, period, (time) => counts(api, query, time, "__name__"));
}

async function labelGrowth(api: Client, metric: string, period: string) {
  const series = selector({ __name__: metric });
  const names = await api.get<string[]>("labels", {
    "match[]": series,
    start: clock() - parseDuration(period),
    ...asStored,
  });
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
  const counted = await growth(rows, period, (time) => counts(api, query, time, "label"));
  return counted.sort((a, b) => b.active! - a.active!);
}

export function Cardinality({ maxSeries }: { maxSeries?: number }) {
  const period = choice("period", periods);
  const metric = param("metric");
  const head = useLoad((api) => api.get<HeadStatus>("status/tsdb", { limit: TOP }), []);
  const picker = (
    <Segmented label="Growth period" options={periods} value={period} onChange={(period) => setParams({ period })} />
  );
  return (
    <Loaded load={head} what="the cardinality">
      {(head) => {
        const { numSeries, numLabelPairs, chunkCount, minTime } = head.headStats;
        const top = sum(head.seriesCountByMetricName.slice(0, 10).map((m) => m.value));
        return (
          <>
            <div class="tiles">
              <Tile
                label="Series in memory"
                value={format(numSeries)}
                detail={maxSeries ? `The limit is ${format(maxSeries)}` : undefined}
              />
              <Tile
                label="In the ten largest metrics"
                value={format(top / numSeries, "ratio")}
                detail="of those series"
              />
              <Tile label="Label pairs" value={format(numLabelPairs)} />
              <Tile
                label="Chunks"
                value={format(chunkCount)}
                detail={numSeries > 0 && `since ${formatTime(minTime / 1000)}`}
              />
            </div>
            <div class="grid">
              <Card title="Series by metric" note="Choose a metric to see which of its labels grow." actions={picker}>
                <Metrics head={head} period={period} />
              </Card>
              {metric ? (
                <MetricLabels key={metric} metric={metric} period={period} />
              ) : (
                <Card title="Values by label" note="Of all series in memory">
                  <Table
                    id="labels"
                    rows={head.labelValueCountByLabelName}
                    empty="There are no series."
                    columns={[
                      { title: "Label", value: (l) => l.name },
                      { title: "Values", unit: "number", bar: "busy", value: (l) => l.value },
                    ]}
                  />
                </Card>
              )}
              {metric && <MetricHistory metric={metric} period={period} />}
            </div>
          </>
        );
      }}
    </Loaded>
  );
}

const growthColumns = (period: string): Column<Growth>[] => [
  { title: "In memory", unit: "number", value: (r) => r.inMemory },
  { title: "Active", unit: "number", bar: "busy", value: (r) => r.active },
  { title: `Change in ${period}`, unit: "signed", value: (r) => r.active! - r.before! },
];

function Metrics({ head, period }: { head: HeadStatus; period: string }) {
  const counted = sum(head.seriesCountByMetricName.map((m) => m.value)) <= MAX_COUNTED;
  const load = useLoad(async (api) => (counted ? metricGrowth(api, head, period) : undefined), [period]);
  const table = (rows: Growth[]) => (
    <Table
      id="metrics"
      rows={rows}
      empty="There are no series."
      columns={[
        { title: "Metric", value: (r) => r.name, link: (r) => href("status", { period, metric: r.name }) },
        ...growthColumns(period).slice(0, counted ? undefined : 1),
      ]}
    />
  );
  // Counting can exceed the query limits just when it matters most, so the sizes do not depend on it.
  const sizes = head.seriesCountByMetricName.map(({ name, value }) => ({ name, inMemory: value }));
  return (
    <>
      {load.data || load.error ? <Loaded load={load} what="the growth" children={(rows) => table(rows!)} /> : null}
      {!load.data && table(sizes)}
    </>
  );
}

function MetricLabels({ metric, period }: { metric: string; period: string }) {
  const load = useLoad((api) => labelGrowth(api, metric, period), [metric, period]);
  const clear = (
    <button class="chip" title="Show all metrics" onClick={() => setParams({ metric: undefined })}>
      {metric} <Icon name="close" />
    </button>
  );
  return (
    <Card title="Values by label" note="Of one metric" actions={clear}>
      <Loaded load={load} what="the metric's labels">
        {(rows) => (
          <Table
            id="labels"
            rows={rows}
            columns={[{ title: "Label", value: (r) => r.name }, ...growthColumns(period)]}
          />
        )}
      </Loaded>
    </Card>
  );
}

function MetricHistory({ metric, period }: { metric: string; period: string }) {
  return (
    <Panel
      title="Active series of the metric, without HA replicas"
      query={`count(${selector({ __name__: metric })})`}
      window={makeWindow(parseDuration(period), undefined, clock(), MINUTE)}
      toLines={(series) => series.map(({ values }) => ({ label: "", values }))}
      onZoom={undefined}
      wide
    />
  );
}
