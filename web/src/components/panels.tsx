// The parts that the pages of the fleet, a node, a GPU and a workload have in common.

import { type Labels, type Series, selector, useLoad, useSession } from "../lib/api";
import { type Unit, compareText, format, formatTime, plural } from "../lib/format";
import { graphLink } from "../lib/links";
import { groupBy, max, mean, sum } from "../lib/math";
import {
  type GPU,
  MAX_INTERVAL,
  MODEL_DELAY,
  type State,
  faultName,
  gpuName,
  ledger,
  links,
  overStep,
  reading,
  states,
  workloadKey,
  workloadName,
} from "../lib/model";
import { HOUR, MINUTE, type Window, clock, formatDuration, setWindow, steps, withLastStep } from "../lib/time";
import { Chart, type ChartProps, type Line } from "./chart";
import { Badge, Card, Icon, Loaded, Tile } from "./layout";
import { type Column, Table } from "./table";

/** The series that a page is about, and its time window. */
export interface Scope {
  labels: Partial<Labels>;
  window: Window;
}

export const QueryLink = ({ to }: { to: string }) => (
  <a class="icon-button quiet" href={to} title="Open the query" aria-label="Open the query">
    <Icon name="code" />
  </a>
);

interface PanelProps extends Partial<ChartProps> {
  title: string;
  query: string;
  window: Window;
  toLines(series: Series[]): Line[];
  /** Hides the panel if it has no data. */
  optional?: boolean;
  wide?: boolean;
}

/** A card with the chart of a range query. */
export function Panel({ title, query, window, toLines, optional, wide, ...chart }: PanelProps) {
  const load = useLoad(
    async (api) => ({ times: steps(window), lines: toLines(await api.queryRange(query, window)) }),
    [query, steps(window).at(-1), window.range],
  );
  if (optional && load.data?.lines.length === 0) return null;
  return (
    <Card title={title} wide={wide} actions={<QueryLink to={graphLink(query, window)} />}>
      <Loaded load={load} what="the chart">
        {(data) => <Chart onZoom={setWindow} {...chart} {...data} />}
      </Loaded>
    </Card>
  );
}

/** The average number of GPUs in each state of the ledger. */
export function StatesPanel({ metric, labels, window, ...props }: Scope & Partial<PanelProps> & { metric: string }) {
  const toLines = (series: Series[]) =>
    Object.entries(states).flatMap(([state, label]) =>
      series.filter((s) => s.labels.state === state).map(({ values }) => ({ label, values, color: state })),
    );

  const seconds = (over: number) => ledger(metric, selector(labels), "state", over);
  const average = (over: number) =>
    `${seconds(over)} / on () group_left () ${ledger("recorded_seconds", "", "", over)}`;
  let query = [...new Set([window.step, Math.max(window.step, MAX_INTERVAL)])].map(average).join(" or on () ");
  if (useSession().matchers.length) {
    // The recorded time is hidden, so only spans that are certainly complete can be used.
    const complete = Math.max(window.step, 10 * MINUTE);
    query = `${seconds(complete)} / ${complete}`;
    window = { ...window, end: Math.min(window.end, clock() - MODEL_DELAY) };
  }
  return <Panel title="GPUs by state" kind="areas" query={query} window={window} toLines={toLines} {...props} />;
}

/** Each reading's title, name in the model, unit, and the function that summarizes a step. */
const readings: [string, string, Unit, string][] = [
  ["Utilization", "utilization_ratio", "ratio", "avg"],
  ["Power", "power_watts", "watts", "avg"],
  ["Peak temperature", "temperature_celsius", "celsius", "max"],
  ["Peak memory temperature", "memory_temperature_celsius", "celsius", "max"],
  ["Memory used", "memory_used_bytes", "bytes", "avg"],
  ["Tensor activity", "tensor_activity_ratio", "ratio", "avg"],
  ["Clock", "clock_hertz", "hertz", "avg"],
];

/** Charts of the readings of one GPU, or of those of a node. */
export function ReadingPanels({ labels, window }: Scope) {
  const restricted = useSession().matchers.length > 0;
  const toLines = (series: Series[]) =>
    series
      .map((s) => ({ label: labels.uuid ? "" : `GPU ${s.labels.gpu ?? ""}`, values: s.values }))
      .sort((a, b) => compareText(a.label, b.label));
  return (
    <>
      {readings.map(([title, name, unit, fn], i) => {
        const query = reading(name, selector(labels), labels.uuid ? "uuid" : "gpu", restricted, overStep(window, fn));
        return <Panel {...{ title, query, unit, toLines }} window={withLastStep(window)} optional={i > 0} />;
      })}
    </>
  );
}

/** Sums up GPUs at one instant. */
export function GPUTiles({ gpus }: { gpus: GPU[] }) {
  const count = (state: State) => gpus.filter((g) => g.state === state).length;
  const allocated = gpus.filter((g) => g.owners.length).length;
  const nodes = new Set(gpus.map((g) => `${g.labels.cluster}\n${g.labels.node}`)).size;
  const [power, peak] = [gpus.map((g) => g.power), max(gpus.map((g) => g.temperature))];
  const hottest = gpus.find((g) => g.temperature === peak)?.labels;
  const seesHealth = gpus.some((g) => g.labels.model || g.faults.length); // The inventory is not restricted.
  return (
    <div class="tiles">
      <Tile
        label="GPUs"
        value={format(gpus.length)}
        detail={`${plural(nodes, "node")}, ${format(count("free"))} free`}
      />
      <Tile
        label="Utilization"
        value={format(mean(gpus.map((g) => g.utilization)), "ratio")}
        detail={`${format(count("busy"))} busy`}
      />
      <Tile
        label={states.idle}
        color="idle"
        value={format(count("idle"))}
        detail={`of ${format(allocated)} allocated`}
      />
      <Tile label="Power" value={format(sum(power), "watts")} detail={`${format(mean(power), "watts")} per GPU`} />
      {hottest && (
        <Tile
          label="Hottest"
          value={format(peak, "celsius")}
          detail={<a href={links.gpu(hottest)}>{gpuName(hottest)}</a>}
        />
      )}
      {seesHealth && (
        <Tile
          label="Unhealthy"
          color="unhealthy"
          value={format(count("unhealthy"))}
          detail={`${format(count("unknown"))} without readings`}
        />
      )}
    </div>
  );
}

type Labeled = { labels: Labels };

/** Table columns that link to other pages. */
export const columns = {
  gpu: { title: "GPU", value: (r) => gpuName(r.labels), link: (r) => links.gpu(r.labels) },
  workload: {
    title: "Workload",
    value: (r) => workloadName(r.labels),
    link: (r) => links.workload(r.labels),
  },
} satisfies Record<string, Column<Labeled>>;

/** The workloads that held the GPUs during the window, from the ledger. */
export function WorkloadHistory({ labels, window }: Scope) {
  const query = ledger("gpu_seconds", selector(labels), "cluster, team, workload, user, state", window.range);
  const load = useLoad(
    async (api) => {
      const named = (await api.query(query, window.end)).filter((s) => s.labels.workload || s.labels.team);
      const rows = [...groupBy(named, (s) => workloadKey(s.labels)).values()].map((parts) => {
        const hours = (state: State) => sum(parts.map((s) => (s.labels.state === state ? s.value : 0))) / HOUR;
        return { labels: parts[0].labels, busy: hours("busy"), idle: hours("idle") };
      });
      return rows.sort((a, b) => b.busy + b.idle - a.busy - a.idle);
    },
    [query, window.end],
  );
  return (
    <Card title="Workloads" note="GPU-hours in this time range" actions={<QueryLink to={graphLink(query, window)} />}>
      <Loaded load={load} what="the workloads">
        {(rows) => (
          <Table
            id="history"
            rows={rows}
            limit={6}
            empty="No workloads in this time range."
            columns={[
              columns.workload,
              { title: "User", value: (r) => r.labels.user },
              { title: "Busy", unit: "number", bar: "busy", value: (r) => r.busy },
              { title: "Idle", unit: "number", bar: "idle", value: (r) => r.idle },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

/** The faults and XID errors of the window. Their series hold the time of their start, so each value is one event. */
export function FaultHistory({ labels, window }: Scope) {
  const restricted = useSession().matchers.length > 0;
  const events = (metric: string) =>
    overStep(window, "max")(`varve:gpu_${metric}_timestamp_seconds${selector(labels)}`);
  const load = useLoad(
    async (api) => {
      const times = steps(withLastStep(window)).map((t) => Math.min(t, window.end));
      const read = async (metric: string) => {
        const seen = (await api.queryRange(events(metric), withLastStep(window))).flatMap(({ labels, values }) =>
          values.flatMap((start, i) => (start === null ? [] : { labels, start, last: times[i] })),
        );
        const key = (e: (typeof seen)[0]) => [e.labels.uuid, e.labels.reason, e.labels.xid, e.start].join();
        return [...groupBy(seen, key).values()].map((sightings) => sightings.at(-1)!);
      };
      const [faults, xids] = await Promise.all([read("fault"), read("xid")]);
      const harmless = xids.filter((x) => !["node", "reset"].includes(x.labels.class)); // The others are faults.
      return [...faults, ...harmless].sort((a, b) => b.start - a.start);
    },
    [labels, window],
  );
  return (
    <Card title="Faults" note="Failures and XID errors in this time range">
      <Loaded load={load} what="the faults">
        {(rows) => (
          <Table
            id="faults"
            rows={rows}
            limit={6}
            empty={restricted ? "No faults that this credential may see." : "No faults in this time range."}
            columns={[
              { title: "Began", value: (r) => r.start, render: (r) => formatTime(r.start) },
              { ...columns.gpu, value: (r) => (labels.uuid ? undefined : `GPU ${r.labels.gpu}`) },
              {
                title: "Fault",
                value: (r) => faultName(r.labels),
                render: (r) => <Badge tone={r.labels.reason ? "bad" : undefined}>{faultName(r.labels)}</Badge>,
              },
              { title: "Class", value: (r) => r.labels.class },
              {
                title: "Seen for",
                value: (r) => (r.labels.reason ? r.last - r.start : undefined),
                render: (r) => formatDuration(r.last - r.start, 2),
              },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

/** Links to the parts of the fleet that contain something. */
export function Crumbs({ labels, levels }: { labels: Labels; levels: ("cluster" | "rack" | "node" | "team")[] }) {
  const link = (level: string) =>
    level === "node" ? links.node(labels) : links.fleet({ cluster: labels.cluster, [level]: labels[level] });
  return (
    <>
      <a href={links.fleet({})}>Fleet</a>
      {levels.map((level) => labels[level] && <a href={link(level)}>{labels[level]}</a>)}
    </>
  );
}
