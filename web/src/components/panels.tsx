// The parts that the pages of the fleet, a node, a GPU and a workload have in common.

import { type Client, type Labels, type Series, selector, useLoad, useSession } from "../lib/api";
import { type Unit, compareText, format, formatTime, plural } from "../lib/format";
import { graphLink } from "../lib/links";
import { groupBy, sum } from "../lib/math";
import {
  MAX_INTERVAL,
  MODEL_DELAY,
  type State,
  type Totals,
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
import { HOUR, MINUTE, type Window, clock, formatAge, setWindow, steps, withLastStep } from "../lib/time";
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
  /** Hides the panel if it has too few values for a line. */
  optional?: boolean;
  wide?: boolean;
}

/** A card with the chart of a range query. */
export function Panel({ title, query, window, toLines, optional, wide, ...chart }: PanelProps) {
  const load = useLoad(
    async (api) => ({ times: steps(window), lines: toLines(await api.queryRange(query, window)) }),
    [query, steps(window).at(-1), window.range],
  );
  if (optional && load.data?.lines.every((line) => line.values.filter((v) => v !== null).length < 2)) return null;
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
  } else window = withLastStep(window);
  return <Panel title="GPUs by state" kind="areas" query={query} window={window} toLines={toLines} {...props} />;
}

/** Each reading's title, name in the model and unit. */
const readings: [string, string, Unit][] = [
  ["Utilization", "utilization_ratio", "ratio"],
  ["Power", "power_watts", "watts"],
  ["Peak temperature", "temperature_celsius", "celsius"],
  ["Peak memory temperature", "memory_temperature_celsius", "celsius"],
  ["Memory used", "memory_used_bytes", "bytes"],
  ["Tensor activity", "tensor_activity_ratio", "ratio"],
  ["Clock", "clock_hertz", "hertz"],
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
      {readings.map(([title, name, unit], i) => {
        const query = reading(name, selector(labels), labels.uuid ? "uuid" : "gpu", restricted, overStep(window));
        return <Panel {...{ title, query, unit, toLines }} window={withLastStep(window)} optional={i > 0} />;
      })}
    </>
  );
}

/** Charts of a rack's nodes. */
export function RackPanels({ labels, window }: Scope) {
  const [match, over] = [selector(labels), overStep(window)];
  const toLines = (series: Series[]) =>
    series.map((s) => ({ label: s.labels.node, values: s.values })).sort((a, b) => compareText(a.label, b.label));
  const common = { toLines, window: withLastStep(window), optional: true };
  const power = `sum by (node) (${reading("power_watts", match, "node, uuid", false, over)})`;
  return (
    <div class="grid">
      <Panel
        title="Peak temperature by node"
        unit="celsius"
        query={reading("temperature_celsius", match, "node", false, over)}
        {...common}
      />
      <Panel title="Power by node" unit="watts" query={power} {...common} />
    </div>
  );
}

export function GPUTiles({ totals }: { totals: Totals }) {
  const { gpus, count, seesHealth, nodes, allocated, utilization, power, meanPower, hottest } = totals;
  return (
    <div class="tiles">
      <Tile label="GPUs" value={format(gpus)} detail={nodes && `in ${plural(nodes, "node")}`} />
      <Tile
        label="Utilization"
        value={format(utilization, "ratio")}
        detail={`${format(count("busy"))} busy, ${format(count("free"))} free`}
      />
      <Tile
        label={states.idle}
        color="idle"
        value={format(count("idle"))}
        detail={`of ${format(allocated)} allocated`}
      />
      <Tile
        label="Power"
        value={format(power, "watts")}
        detail={meanPower! >= 0 && `${format(meanPower, "watts")} per GPU`}
      />
      {seesHealth && (
        <Tile
          label="Hottest"
          value={format(hottest?.value, "celsius")}
          detail={hottest && <a href={links.gpu(hottest.labels)}>{gpuName(hottest.labels)}</a>}
        />
      )}
      {seesHealth && (
        <Tile
          label="Unhealthy"
          color="unhealthy"
          value={format(count("unhealthy"))}
          detail={`${format(count("unknown"))} unknown`}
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

/** The API allows 11,000 steps. */
const MAX_STEPS = 10_500;

/** Returns the faults and XID errors of a window. Their series hold the time of their start. */
async function loadFaults(api: Client, { labels, window }: Scope) {
  const match = selector(labels);
  // These series are sparse, so they can be read in much finer steps than a chart has, which keeps faults apart.
  const step = [MINUTE, 5 * MINUTE, HOUR].find((step) => window.range / step <= MAX_STEPS) ?? window.step;
  window = withLastStep({ ...window, step });
  const range = (query: string) => api.queryRange(query, window);
  const events = (metric: string) => range(overStep(window)(`varve:gpu_${metric}_timestamp_seconds${match}`, "max"));
  const down = `${match.slice(0, -1)}, state=~"unhealthy|unknown"}`;
  const [faults, xids, downtime] = await Promise.all([
    events("fault"),
    events("xid"),
    range(ledger("gpu_seconds", down, "uuid", window.step)),
  ]);
  const harmless = xids.filter((x) => !["node", "reset"].includes(x.labels.class)); // The others are faults.
  const sightings = [...faults, ...harmless].flatMap(({ labels, values }) =>
    values.flatMap((start, step) => (start === null ? [] : { labels, start, step })),
  );
  // Symptoms that begin together, such as an XID and frozen readings, are one incident.
  const incidents = [...groupBy(sightings, (s) => `${s.labels.uuid} ${s.start}`).values()].map((parts) => {
    const { labels, start } = parts[0];
    const seconds = downtime.find((s) => s.labels.uuid === labels.uuid)?.values ?? [];
    const failed = new Set(parts.filter((p) => p.labels.reason).map((p) => p.step));
    const names = [...new Set(parts.map((p) => faultName(p.labels)))].sort().reverse().join(", ");
    return { labels, start, names, failed: failed.size > 0, down: sum([...failed].map((step) => seconds[step])) };
  });
  return incidents.sort((a, b) => b.start - a.start);
}

export function FaultHistory({ labels, window }: Scope) {
  const restricted = useSession().matchers.length > 0;
  const load = useLoad((api) => loadFaults(api, { labels, window }), [labels, window]);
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
                value: (r) => r.names,
                render: (r) => <Badge tone={r.failed ? "bad" : undefined}>{r.names}</Badge>,
              },
              { title: "Downtime", unit: "seconds", value: (r) => r.down, render: (r) => formatAge(r.down) },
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
