// What a workload reports of itself, above what its GPUs do, on one time axis.
import type { ComponentChildren } from "preact";
import { type Client, type Labels, type Series, selector, useLoad, useSession } from "../lib/api";
import { loadErrors } from "../lib/diagnostics";
import type { Unit } from "../lib/format";
import { graphLink } from "../lib/links";
import { sum } from "../lib/math";
import { WAITING, links, overStep } from "../lib/model";
import { type Phase, phases } from "../lib/runs";
import { HOUR, type Window, setWindow, steps, withLastStep } from "../lib/time";
import { markEstimate, param, setParams } from "../lib/url";
import { type Charges, type Workload, loadBand, meanUsage, memberReading, peakMemory } from "../lib/workload";
import { Chart, type ChartProps, type Line } from "./chart";
import { Field } from "./controls";
import { Card, Loaded } from "./layout";
import { QueryLink, heldGPUs, stateLines } from "./panels";

interface Row extends Pick<ChartProps, "times" | "lines" | "unit" | "kind"> {
  title: string;
  note?: ComponentChildren;
  query: string;
}

/** The metrics that a workload reports. Each has its name in the model, and the function that sums up a step. */
const signals: (Omit<Row, "times" | "lines" | "query"> & { name: string; fn?: string; serving?: boolean })[] = [
  { title: "Step time", name: "step_seconds", unit: "seconds" },
  { title: "Time to first token", name: "first_token_seconds", unit: "seconds", serving: true },
  { title: "Request latency", name: "request_seconds", unit: "seconds", serving: true },
  { title: "p95 latency", name: "request_p95_seconds", unit: "seconds", note: "Slowest replica", fn: "max" },
  { title: "p99 latency", name: "request_p99_seconds", unit: "seconds", note: "Slowest replica", fn: "max" },
  { title: "Throughput", name: "tokens_per_second", unit: "compact", note: "Tokens per second" },
  { title: "Loss", name: "loss", unit: "precise" },
  { title: "Gradient norm", name: "gradient_norm", unit: "precise", fn: "max" },
  { title: "Checkpoints", name: "checkpoint_seconds", unit: "seconds", note: "Duration", kind: "bars", fn: "max" },
  { title: "Queue", name: "waiting_requests", note: "Waiting requests", serving: true },
  { title: "KV cache", name: "kv_cache_ratio", unit: "ratio", note: "In use", serving: true },
];

/** A reading's title, name in the model and unit, and the fraction of the usual value that makes an outlier. */
type Reading = [string, string, Unit, number?];

const POWER: Reading = ["Power", "power_watts", "watts", 0.75];
const CLOCK: Reading = ["Clock", "clock_hertz", "hertz", 0.85];

const readings: Reading[] = [
  POWER,
  CLOCK,
  ["Utilization", "utilization_ratio", "ratio"],
  ["Temperature", "temperature_celsius", "celsius"],
];

const OUTLIER_COLORS = ["series-5", "series-3", "series-7"];

const hasData = (row: Row) => row.lines.some((line) => line.values.some((v) => v !== null));

interface Request {
  labels: Labels;
  window: Window;
  nodes: string[];
  isService: boolean;
  restricted: boolean;
  prices: Charges["prices"];
  currency: string;
}

async function loadSignals(api: Client, request: Request) {
  const window = withLastStep(request.window);
  const booked = (state: string[]) =>
    `group(${overStep(window)(`varve:ledger_workload_seconds${selector({ ...request.labels, state })}`, "sum")})`;
  // A trainer that hangs keeps reporting the throughput of its last step. This factor is 0 in the steps in which
  // the workload only waited, and otherwise 1.
  const progressing = `(0 * ${booked(WAITING)} unless ${booked(["busy"])}) or vector(1)`;
  const load = async ({ name, fn = "avg", ...row }: (typeof signals)[number]) => {
    const reported = `max(${overStep(window)(`varve:workload_${name}${selector(request.labels)}`, fn)})`;
    const query = name === "tokens_per_second" ? `${reported} * (${progressing})` : reported;
    const lines = (await api.queryRange(query, window)).map(({ values }) => ({ label: "", values }));
    return { ...row, name, query, lines, times: steps(window) };
  };
  const rows = (await Promise.all(signals.map(load))).filter(hasData);
  const tokens = rows.find((row) => row.name === "tokens_per_second");
  const serving = tokens !== undefined && rows.some((row) => row.serving);
  return { serving, rows: serving ? [...rows, await loadCost(api, request, tokens)] : rows };
}

async function loadCost(api: Client, request: Request, tokens: Row): Promise<Row> {
  const { labels, restricted, prices, currency } = request;
  const held = heldGPUs("token_seconds", labels, "model", request.window, restricted);
  const models = await api.queryRange(held.query, held.window);
  const times = steps(held.window);
  const values = times.map((time, i) => {
    const period = prices.find((p) => time <= p.end) ?? prices.at(-1);
    const price = (model: Series) => period?.models[model.labels.model ?? ""] ?? NaN;
    const priced = models.every((model) => !model.values[i] || price(model) >= 0);
    const perHour = sum(models.map((model) => model.values[i] && model.values[i] * price(model)));
    const rate = tokens.lines[0].values[tokens.times.indexOf(time)];
    return priced && rate && perHour >= 0 ? (1e6 * perHour) / (rate * HOUR) : null;
  });
  const note = markEstimate(`In ${currency}, from the price of those of its GPUs that count tokens`);
  return { title: "Cost per million tokens", note, unit: "price", query: "", times, lines: [{ label: "", values }] };
}

type Hardware = Omit<Request, "prices" | "currency">;

async function loadReading(api: Client, request: Hardware, [title, name, unit, fraction]: Reading): Promise<Row> {
  const { labels, nodes, restricted } = request;
  const window = withLastStep(request.window);
  const times = steps(window);
  const by = nodes.length > 1 ? "node" : "gpu";
  const read = memberReading(name, labels, nodes, window, restricted);
  const { low, middle, high, outliers } = await loadBand(
    api,
    read,
    window,
    by,
    request.isService ? undefined : fraction,
  );
  const nameOf = (s: Series) => s.labels.node ?? `GPU ${s.labels.gpu}`;
  const lines: Line[] = [
    { label: outliers.length ? "Median" : "", values: middle, low, high },
    ...outliers.map((s, i) => ({ label: nameOf(s), values: s.values, color: OUTLIER_COLORS[i] })),
  ];
  const behind = outliers.map((s, i) => [
    i ? ", " : ". Below the others: ",
    s.labels.node ? <a href={links.node({ ...labels, ...s.labels })}>{nameOf(s)}</a> : <b>{nameOf(s)}</b>,
  ]);
  return { title, unit, query: read({}), times, lines, note: ["Median and range of its GPUs", behind] };
}

async function loadStates(api: Client, { labels, restricted, ...request }: Hardware): Promise<Row> {
  const { query, window } = heldGPUs("workload_seconds", labels, "state", request.window, restricted);
  const lines = stateLines(await api.queryRange(query, window));
  return { title: "GPUs by state", kind: "areas", query, times: steps(window), lines };
}

async function loadHardware(api: Client, request: Hardware): Promise<Row[]> {
  const { labels } = request;
  const window = withLastStep(request.window);
  const times = steps(window);
  const single = async (title: string, note: string, unit: Unit, query: string): Promise<Row> => {
    const lines = (await api.queryRange(query, window)).map(({ values }) => ({ label: "", values }));
    return { title, note, unit, query, times, lines };
  };
  const mean = (title: string, reading: string) =>
    single(title, "Mean of its GPUs", "ratio", meanUsage({ ...labels, reading }, overStep(window)));
  return Promise.all([
    ...readings.map((reading) => loadReading(api, request, reading)),
    mean("SM activity", "sm"),
    mean("Tensor activity", "tensor"),
    single("Memory", "In use on its fullest GPU", "bytes", peakMemory(labels, overStep(window))),
    loadStates(api, request),
  ]);
}

/** Returns the chart that best shows when and why a run has lost time in a phase. */
async function loadLoss(api: Client, request: Hardware, phase: Phase): Promise<Row> {
  if (phase === "slowed") return loadReading(api, request, CLOCK);
  if (phase === "stalled") return loadReading(api, request, POWER);
  if (phase === "idle" || phase === "blocked") return loadStates(api, request);
  const window = withLastStep(request.window);
  const booked = `varve:run_seconds${selector({ ...request.labels, phase })}`;
  const query = `sum(${overStep(request.window)(booked, "sum")}) / ${HOUR}`;
  const { title, color } = phases[phase];
  const lines = (await api.queryRange(query, window)).map(({ values }) => ({ label: "", values, color }));
  const note = "GPU-hours, at the time at which they became known";
  return { title, note, kind: "bars", query, times: steps(window), lines };
}

export function LossChart({ phase, labels, workload }: { phase: Phase; labels: Labels; workload: Workload }) {
  const { window, nodes, isService } = workload;
  const request = { labels, window, nodes, isService, restricted: useSession().matchers.length > 0 };
  const load = useLoad((api) => loadLoss(api, request, phase), [request, phase]);
  return (
    <Loaded load={load} what="the chart">
      {(row) => (hasData(row) ? <Lane {...{ row, window }} /> : <p class="muted">No data in this time range.</p>)}
    </Loaded>
  );
}

function Lane({ row: { title, note, query, ...chart }, window }: { row: Row; window: Window }) {
  const times = steps(withLastStep(window));
  return (
    <section class="lane" aria-label={title}>
      <header>
        <h3>{title}</h3>
        <span class="muted">{note}</span>
        {query && <QueryLink to={graphLink(query, window)} />}
      </header>
      <Chart {...chart} height={chart.kind === "bars" ? 96 : 132} axis={[times[0], times.at(-1)!]} onZoom={setWindow} />
    </section>
  );
}

export function Timeline({
  labels,
  workload: { window, nodes, isService },
  charges,
}: {
  labels: Labels;
  workload: Workload;
  charges?: Charges;
}) {
  const session = useSession();
  const request: Request = {
    labels,
    window,
    nodes,
    isService,
    restricted: session.matchers.length > 0,
    prices: charges?.prices ?? [],
    currency: session.currency,
  };
  const signals = useLoad((api) => loadSignals(api, request), [request]);
  const hardware = useLoad((api) => loadHardware(api, request), [{ ...request, prices: [] }]);
  const times = steps(withLastStep(window));
  const errors = useLoad(
    async (api) => {
      const charts = await loadErrors(api, { cluster: labels.cluster, nodes, workload: labels }, withLastStep(window));
      return charts.map((chart): Row => ({ ...chart, times }));
    },
    [labels, nodes, window],
  );
  const draw = (rows: Row[]) => rows.filter(hasData).map((row) => <Lane key={row.title} {...{ row, window }} />);
  return (
    <Card
      title="Timeline"
      note="Alerts and faults are marked on every chart. Point at a time for details, or drag to zoom in."
      actions={
        signals.data?.serving && (
          <Field
            label="Price of a GPU-hour, such as 2.50 or H100=2.50, 1.20"
            placeholder="Price per GPU-hour"
            value={param("price")}
            onChange={(price) => setParams({ price })}
          />
        )
      }
    >
      <Loaded load={signals} what="the workload's own metrics">
        {({ rows }) => draw(rows)}
      </Loaded>
      <Loaded load={errors} what="the errors of its hardware">
        {draw}
      </Loaded>
      <Loaded load={hardware} what="the readings of its GPUs">
        {draw}
      </Loaded>
    </Card>
  );
}
