// The parts that the pages of the fleet, a node, a GPU and a workload have in common.

import { type Labels, type Matchers, type Series, selector, useLoad, useSession } from "../lib/api";
import { type Unit, compareText, format, plural } from "../lib/format";
import { graphLink } from "../lib/links";
import { groupBy, sum } from "../lib/math";
import {
  MAX_INTERVAL,
  MODEL_DELAY,
  type State,
  type Totals,
  gpuName,
  ledger,
  links,
  overStep,
  reading,
  states,
  workloadKey,
  workloadName,
} from "../lib/model";
import { HOUR, MINUTE, type Window, clock, setWindow, steps, withLastStep } from "../lib/time";
import { type Params, href, param, withParams } from "../lib/url";
import { Chart, type ChartProps, type Line } from "./chart";
import { Card, Icon, Loaded, Tile } from "./layout";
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
  /** Further parameters of the query. */
  params?: Params;
  toLines(series: Series[]): Line[];
  /** Hides the panel if it has too few values for a line. */
  optional?: boolean;
  wide?: boolean;
}

/** A card with the chart of a range query. */
export function Panel({ title, query, window, params, toLines, optional, wide, ...chart }: PanelProps) {
  const load = useLoad(
    async (api) => ({ times: steps(window), lines: toLines(await api.queryRange(query, window, params)) }),
    [query, steps(window).at(-1), window.range],
  );
  const drawable = (line: Line) => line.values.filter((v) => v !== null).length >= (chart.kind === "bars" ? 1 : 2);
  if (optional && load.data && !load.data.lines.some(drawable)) return null;
  return (
    <Card title={title} wide={wide} actions={<QueryLink to={graphLink(query, window)} />}>
      <Loaded load={load} what="the chart">
        {(data) => <Chart onZoom={setWindow} {...chart} {...data} />}
      </Loaded>
    </Card>
  );
}

export const stateLines = (series: Series[]) =>
  Object.entries(states).flatMap(([state, label]) =>
    series.filter((s) => s.labels.state === state).map(({ values }) => ({ label, values, color: state })),
  );

/** Returns the query of the average number of GPUs in a ledger metric, and the window for which it is right. */
export function heldGPUs(metric: string, labels: Matchers, by: string, window: Window, restricted: boolean) {
  const seconds = (over: number) => ledger(metric, selector(labels), by, over);
  if (restricted) {
    // The recorded time is hidden, so only spans that are certainly complete can be used.
    const complete = Math.max(window.step, 10 * MINUTE);
    const end = Math.min(window.end, clock() - MODEL_DELAY);
    return { query: `${seconds(complete)} / ${complete}`, window: { ...window, end } };
  }
  // GPU-seconds divided by the seconds that the ledger has recorded: 2,400 in 300 seconds are 8 GPUs.
  const average = (over: number) =>
    `${seconds(over)} / on () group_left () ${ledger("recorded_seconds", "", "", over)}`;
  const short = window.step;
  const long = MAX_INTERVAL;
  // The longer span stands in only for steps without a record, or a workload would seem to outlast its end.
  const sparse = ` or (${average(long)} unless on () ${ledger("recorded_seconds", "", "", short)})`;
  return { query: average(short) + (short < long ? sparse : ""), window: withLastStep(window) };
}

/** The average number of GPUs in each state of the ledger. */
export function StatesPanel({ metric, labels, window, ...props }: Scope & Partial<PanelProps> & { metric: string }) {
  const held = heldGPUs(metric, labels, "state", window, useSession().matchers.length > 0);
  return <Panel title="GPUs by state" kind="areas" toLines={stateLines} {...held} {...props} />;
}

/** Each reading's title, name in the model and unit. */
const readings: [string, string, Unit][] = [
  ["Utilization", "utilization_ratio", "ratio"],
  ["Power", "power_watts", "watts"],
  ["Peak temperature", "temperature_celsius", "celsius"],
  ["Peak memory temperature", "memory_temperature_celsius", "celsius"],
  ["Memory used", "memory_used_bytes", "bytes"],
  ["SM activity", "sm_activity_ratio", "ratio"],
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

const linesBy =
  (...names: string[]) =>
  (series: Series[]) =>
    series
      .map(({ labels, values }) => ({ label: names.flatMap((name) => labels[name] ?? []).join(" "), values }))
      .sort((a, b) => compareText(a.label, b.label));

const coolant: [string, string, Unit][] = [
  ["Coolant flow, liters per minute", "flow_liters_per_minute", "number"],
  ["Coolant return temperature", "return_temperature_celsius", "celsius"],
  ["Coolant supply pressure, pascals", "supply_pressure_pascals", "compact"],
  ["Coolant pressure drop, pascals", "differential_pressure_pascals", "compact"],
];

/** Charts of a rack's nodes and coolant. */
export function RackPanels({ labels, window }: Scope) {
  const match = selector(labels);
  const over = overStep(window);
  const common = { toLines: linesBy("node"), window: withLastStep(window), optional: true };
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
      {coolant.map(([title, name, unit]) => (
        <Panel
          {...{ title, unit, ...common }}
          query={`max by (cdu, loop) (${over(`varve:coolant_${name}${match}`, "avg")})`}
          toLines={linesBy("cdu", "loop")}
        />
      ))}
    </div>
  );
}

/** On the fleet page, each tile leads to the GPUs that it counts. */
export function GPUTiles({ totals, linked }: { totals: Totals; linked?: boolean }) {
  const { gpus, count, seesHealth, nodes, allocated, utilization, power, meanPower, hottest } = totals;
  const view = (params: Params) => (linked ? withParams(params) : undefined);
  const inventory = href("inventory", {
    cluster: param("cluster"),
    rack: param("rack"),
    end: param("at") || param("end"),
  });
  return (
    <div class="tiles narrow">
      <Tile
        label="GPUs"
        link={linked ? inventory : undefined}
        value={format(gpus)}
        detail={nodes && `in ${plural(nodes, "node")}`}
      />
      <Tile
        label="Utilization"
        link={view({ state: "busy", color: "utilization" })}
        value={format(utilization, "ratio")}
        detail={`${format(count("busy"))} busy, ${format(count("free"))} free`}
      />
      <Tile
        label={states.idle}
        color="idle"
        link={view({ state: "idle" })}
        value={format(count("idle"))}
        detail={`of ${format(allocated)} allocated`}
      />
      {count("stalled") > 0 && (
        <Tile
          label="Stalled"
          color="stalled"
          link={view({ state: "stalled" })}
          value={format(count("stalled"))}
          detail="doing no work"
        />
      )}
      {count("blocked") > 0 && (
        <Tile
          label="Blocked"
          color="blocked"
          link={view({ state: "blocked" })}
          value={format(count("blocked"))}
          detail="by a hardware fault"
        />
      )}
      {count("unavailable") > 0 && (
        <Tile
          label="Unavailable"
          color="unavailable"
          link={view({ state: "unavailable" })}
          value={format(count("unavailable"))}
          detail="to the scheduler"
        />
      )}
      <Tile
        label="Power"
        link={view({ color: "power" })}
        value={format(power, "watts")}
        detail={meanPower! >= 0 && `${format(meanPower, "watts")} per GPU`}
      />
      {seesHealth && (
        <Tile
          label="Hottest"
          link={hottest && links.gpu(hottest.labels)}
          value={format(hottest?.value, "celsius")}
          detail={hottest && gpuName(hottest.labels)}
        />
      )}
      {seesHealth && (
        <Tile
          label="Unhealthy"
          color="unhealthy"
          link={view({ state: "unhealthy" })}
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

/** Returns a column that appears only if the rows are in several clusters, where names may repeat. */
export function clusterColumn(rows: Labeled[]): Column<Labeled> {
  const several = new Set(rows.flatMap((row) => row.labels.cluster ?? [])).size > 1;
  return { title: "Cluster", value: (row) => (several ? row.labels.cluster : undefined) };
}

/** The workloads that held the GPUs during the window, from the ledger. */
export function WorkloadHistory({ labels, window }: Scope) {
  const query = ledger("gpu_seconds", selector(labels), "cluster, team, workload, user, state", window.range);
  const load = useLoad(
    async (api) => {
      const named = (await api.query(query, window.end)).filter((s) => s.labels.workload || s.labels.team);
      const rows = [...groupBy(named, (s) => workloadKey(s.labels)).values()].map((parts) => {
        const hours = (state: State) => sum(parts.map((s) => (s.labels.state === state ? s.value : 0))) / HOUR;
        return { labels: parts[0].labels, hours, total: sum(parts.map((s) => s.value)) };
      });
      return rows.sort((a, b) => b.total - a.total);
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
              { title: "Busy", unit: "number", bar: "busy", value: (r) => r.hours("busy") },
              { title: "Idle", unit: "number", bar: "idle", value: (r) => r.hours("idle") },
              { title: "Stalled", unit: "number", value: (r) => r.hours("stalled") || undefined },
              { title: "Blocked", unit: "number", value: (r) => r.hours("blocked") || undefined },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

/** Links to the parts of the fleet that contain something. */
export function Crumbs({ labels, levels }: { labels: Labels; levels: ("cluster" | "rack" | "node" | "team")[] }) {
  const link = (level: (typeof levels)[number]) =>
    level === "cluster" ? links.fleet({ cluster: labels.cluster }) : links[level](labels);
  return (
    <>
      <a href={links.fleet({})}>Fleet</a>
      {levels.map((level) => labels[level] && <a href={link(level)}>{labels[level]}</a>)}
    </>
  );
}
