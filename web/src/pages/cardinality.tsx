// The part of the status page that shows where series come from, how their number changes, and who reads them.
import { useState } from "preact/hooks";
import { Search, Segmented } from "../components/controls";
import { Card, Icon, Loaded, Tile } from "../components/layout";
import { NoRows } from "../components/lists";
import { Panel } from "../components/panels";
import { type Column, Table } from "../components/table";
import { type Client, type Load, escapeRegex, selector, useLoad, useSession } from "../lib/api";
import { format, formatTime } from "../lib/format";
import { type Growth, MAX_COUNTED, labelGrowth, metricGrowth, unrecorded } from "../lib/growth";
import { useLive } from "../lib/live";
import { sum } from "../lib/math";
import { MINUTE, clock, formatDuration, makeWindow, parseDuration, useNow } from "../lib/time";
import { choice, param, setParams, withParams } from "../lib/url";
import { type MetricUsage, UnusedMetrics, UsageNotes, type UsageReport } from "./unused";

export interface HeadStatus {
  activeSeries?: number;
  headStats: { numSeries: number; numLabelPairs: number; chunkCount: number; minTime: number; maxTime: number };
  seriesCountByMetricName: { name: string; value: number }[];
  labelValueCountByLabelName: { name: string; value: number }[];
}

interface Row extends Growth, Partial<Omit<MetricUsage, "name">> {
  inMemory?: number;
}

const TOP = 30;
const periods = { "1h": "1h", "1d": "1d", "7d": "7d", "30d": "30d" };

/** Counting takes longer the more series there are, so a large tenant's figures refresh less often. */
const refreshInterval = (series: number) => (series <= MAX_COUNTED ? MINUTE : 10 * MINUTE);

export const loadHead = (api: Client) => api.get<HeadStatus>("status/tsdb", { limit: TOP });

export function useHead() {
  const [series, setSeries] = useState(0);
  // The totals cost far less than the table of metrics.
  return useLive(refreshInterval(series) / 4, async (api) => {
    const head = await loadHead(api);
    setSeries(head.headStats.numSeries);
    return head;
  });
}

export function Cardinality({ head, maxSeries }: { head: Load<HeadStatus>; maxSeries?: number }) {
  const period = choice("period", periods);
  const metric = param("metric");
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
        const interval = refreshInterval(numSeries);
        const top = sum(head.seriesCountByMetricName.slice(0, 10).map((m) => m.value));
        return (
          <>
            <div class="tiles">
              <Tile
                label="Active series"
                value={format(head.activeSeries)}
                detail={`in the last five minutes${maxSeries ? `. The limit is ${format(maxSeries)}` : ""}`}
              />
              <Tile label="Series in memory" value={format(numSeries)} detail="active or not" />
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
                note={`The largest metrics, refreshed every ${formatDuration(interval)}. Choose one for its labels.`}
                actions={actions}
                wide
              >
                <Metrics head={head} period={period} restricted={restricted} interval={interval} />
              </Card>
              {metric ? (
                <MetricLabels key={metric} metric={metric} period={period} interval={interval} />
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

const growthColumns = (period: string): Column<Row>[] => [
  { title: "In memory", unit: "number", value: (r) => r.inMemory },
  { title: "Active", unit: "number", bar: "busy", value: (r) => r.active },
  { title: `Change in ${period}`, unit: "signed", value: (r) => r.active! - r.before! },
];

const usageColumns: Column<Row>[] = [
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

function Metrics(props: { head: HeadStatus; period: string; restricted: boolean; interval: number }) {
  const { head, period, restricted, interval } = props;
  const metric = `(?i).*${escapeRegex(param("q").trim())}.*`;
  const usage = useLive(
    interval,
    // Without a lookback, opening the page could load all of history.
    async (api) => (restricted ? null : api.get<UsageReport>("status/usage", { metric, lookback: "2d" })),
    [metric],
  );
  // Usage needs the bucket, and counting can exceed the query limits just when it matters most. The sizes depend on
  // neither.
  const sizes: Row[] =
    usage.data?.metrics.map((m) => ({ ...m, inMemory: m.seriesInMemory, active: m.activeSeries })) ??
    head.seriesCountByMetricName.map(({ name, value }) => ({ name, inMemory: value }));
  const hasSizes = usage.data !== undefined || usage.error !== undefined;
  const counted = hasSizes && sum(sizes.map((m) => m.inMemory!)) <= MAX_COUNTED;
  const grown = useLoad(
    async (api) => (counted ? metricGrowth(api, sizes, clock(), parseDuration(period)) : undefined),
    [counted, sizes, period, useNow(10 * MINUTE)],
  );
  return (
    <>
      {(grown.data || grown.error) && <Loaded load={grown} what="the growth" children={() => null} />}
      <Table
        id="metrics"
        rows={grown.data ?? sizes}
        empty={param("q") ? <NoRows text="No metric matches." /> : "There are no series."}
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

function MetricLabels({ metric, period, interval }: { metric: string; period: string; interval: number }) {
  const load = useLive(interval, (api) => labelGrowth(api, metric, clock(), parseDuration(period)), [metric, period]);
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
