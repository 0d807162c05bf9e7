// The part of the status page that shows where series come from, how their number changes, and who reads them.
import { Search, Segmented } from "../components/controls";
import { Card, Icon, Loaded, Tile } from "../components/layout";
import { Panel } from "../components/panels";
import { type Column, Table } from "../components/table";
import { type Client, escapeRegex, selector, useLoad, useSession } from "../lib/api";
import { format, formatTime } from "../lib/format";
import { sum } from "../lib/math";
import { MINUTE, clock, makeWindow, parseDuration } from "../lib/time";
import { choice, param, setParams, withParams } from "../lib/url";
import { type MetricUsage, UnusedMetrics, UsageNotes, type UsageReport } from "./unused";

interface HeadStatus {
  headStats: { numSeries: number; numLabelPairs: number; chunkCount: number; minTime: number; maxTime: number };
  seriesCountByMetricName: { name: string; value: number }[];
  labelValueCountByLabelName: { name: string; value: number }[];
}

interface Growth extends Partial<MetricUsage> {
  name: string;
  inMemory?: number;
  active?: number;
  before?: number;
}

const TOP = 30;
/** The most series whose growth is counted unasked. That reads each of them twice. */
const MAX_COUNTED = 200_000;
const periods = { "1h": "1h", "1d": "1d", "7d": "7d", "30d": "30d" };
/** Looking at the size of a metric must not make it count as read. */
const unrecorded = { record_read: "false" };
const asStored = { dedup: "false", aliases: "false", ...unrecorded };

/** Counts something now and a period ago. */
async function growth(rows: Growth[], period: string, count: (time: number) => Promise<Map<string, number>>) {
  if (!rows.length) return rows;
  const [active, before] = await Promise.all([count(clock()), count(clock() - parseDuration(period))]);
  return rows.map((row) => ({ ...row, active: active.get(row.name) ?? 0, before: before.get(row.name) ?? 0 }));
}

async function counts(api: Client, query: string, time: number, label: string) {
  return new Map((await api.query(query, time, asStored)).map((s) => [s.labels[label], s.value]));
}

function metricGrowth(api: Client, rows: Growth[], period: string) {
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
  const restricted = useSession().matchers.length > 0;
  const actions = (
    <>
      {!restricted && <Search label="Find metrics" placeholder="Find metrics" />}
      <Segmented label="Growth period" options={periods} value={period} onChange={(period) => setParams({ period })} />
    </>
  );
  return (
    <Loaded load={head} what="the cardinality">
      {(head) => {
        const { numSeries, numLabelPairs, chunkCount, minTime, maxTime } = head.headStats;
        const hasSamples = minTime <= maxTime; // After an early cut, there are series without any.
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
                detail={numSeries > 0 && hasSamples && `since ${formatTime(minTime / 1000)}`}
              />
            </div>
            <div class="grid">
              <Card
                title="Series by metric"
                note="The largest metrics. Choose one to see which of its labels grow."
                actions={actions}
                wide
              >
                <Metrics head={head} period={period} restricted={restricted} />
              </Card>
              {metric ? (
                <MetricLabels key={metric} metric={metric} period={period} />
              ) : (
                <Card title="Values by label" note="Of all series in memory" wide>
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
              {!restricted && <UnusedMetrics />}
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

const usageColumns: Column<Growth>[] = [
  { title: "Bytes per day", unit: "bytes", value: (r) => r.bytesPerDay || undefined },
  {
    title: "Most values",
    value: (r) => r.labels?.map((l) => `${l.name} (${format(l.values)})`).join(", "),
  },
  {
    title: "Last read",
    value: (r) => (r.lastRead ? Date.parse(r.lastRead) : 0),
    render: (r) => <span title={r.readAs}>{r.lastRead ? formatTime(Date.parse(r.lastRead) / 1000) : "Not read"}</span>,
  },
  { title: "Needed by", value: (r) => r.neededBy?.join(", ") },
];

function Metrics({ head, period, restricted }: { head: HeadStatus; period: string; restricted: boolean }) {
  const metric = `(?i).*${escapeRegex(param("q").trim())}.*`;
  const usage = useLoad(
    // Without a lookback, opening the page could load all of history.
    async (api) => (restricted ? undefined : api.get<UsageReport>("status/usage", { metric, lookback: "2d" })),
    [metric],
  );
  // Usage needs the bucket, and counting can exceed the query limits just when it matters most. The sizes depend on
  // neither.
  const sizes: Growth[] =
    usage.data?.metrics.map((m) => ({ ...m, inMemory: m.seriesInMemory, active: m.activeSeries })) ??
    head.seriesCountByMetricName.map(({ name, value }) => ({ name, inMemory: value }));
  const counted = !usage.loading && sum(sizes.map((m) => m.inMemory!)) <= MAX_COUNTED;
  const grown = useLoad(
    async (api) => (counted ? metricGrowth(api, sizes, period) : undefined),
    [counted, metric, period],
  );
  return (
    <>
      {(grown.data || grown.error) && <Loaded load={grown} what="the growth" children={() => null} />}
      <Table
        id="metrics"
        rows={grown.data ?? sizes}
        empty="There are no series."
        columns={[
          { title: "Metric", value: (r) => r.name, link: (r) => withParams({ metric: r.name }) },
          ...growthColumns(period),
          ...(usage.data ? usageColumns : []),
        ]}
      />
      {!restricted && (
        <Loaded load={usage} what="the use of metrics" children={(report) => <UsageNotes {...report!} />} />
      )}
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
      params={unrecorded}
      toLines={(series) => series.map(({ values }) => ({ label: "", values }))}
      onZoom={undefined}
    />
  );
}
