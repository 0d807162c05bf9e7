// The query page's list of metrics.
import { type Client, useLoad } from "../lib/api";
import { DAY, clock } from "../lib/time";
import { Search, searchFilter } from "./controls";
import { Loaded } from "./layout";
import { Table } from "./table";

/** The most metrics that status/tsdb counts. */
const MAX_COUNTED = 10_000;

/** Returns the metrics that have recent samples, those with the most series first. */
async function loadMetrics(api: Client) {
  const start = clock() - (await api.lookback(2 * DAY));
  const [names, families, head] = await Promise.all([
    api.get<string[]>("label/__name__/values", { start }),
    api.get<Record<string, { type: string; help: string }[]>>("metadata"),
    // The list is of use without counts, which Varve has only for one tenant at a time.
    api
      .get<{ seriesCountByMetricName: { name: string; value: number }[] }>("status/tsdb", { limit: MAX_COUNTED })
      .catch((error: Error) => void api.warnings.add(`Could not count the series: ${error.message}`)),
  ]);
  const counts = new Map(head?.seriesCountByMetricName.map(({ name, value }) => [name, value]));
  const about = (name: string) => (families[name] ?? families[name.replace(/_(total|bucket|sum|count)$/, "")])?.[0];
  const metrics = names.map((name) => ({ ...about(name), name, series: counts.get(name) }));
  return metrics.sort((a, b) => (b.series ?? 0) - (a.series ?? 0));
}

export function MetricBrowser({ onPick }: { onPick(name: string): void }) {
  const load = useLoad(loadMetrics, []);
  const matches = searchFilter();
  return (
    <section class="stack" aria-label="Metrics">
      <Search label="Find metrics" placeholder="Name, type or help text" />
      <Loaded load={load} what="the metrics">
        {(metrics) => (
          <Table
            id="metrics"
            rows={metrics.filter((m) => matches(() => [m.name, m.type ?? "", m.help ?? ""]))}
            empty={metrics.length ? "No metric has all of these words." : "No metric has recent samples."}
            columns={[
              {
                title: "Metric",
                value: (m) => m.name,
                render: (m) => (
                  <button class="pick" onClick={() => onPick(m.name)}>
                    {m.name}
                  </button>
                ),
              },
              { title: "Series", caption: "in memory", unit: "number", value: (m) => m.series },
              { title: "Type", value: (m) => m.type },
              { title: "Help", wrap: true, value: (m) => m.help },
            ]}
          />
        )}
      </Loaded>
    </section>
  );
}
