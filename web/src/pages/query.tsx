// The query page. Its parameters are those of Prometheus' /graph, so links to that work.
import type { EditorView } from "@codemirror/view";
import { useEffect, useMemo, useRef, useState } from "preact/hooks";
import { Chart } from "../components/chart";
import { IconButton, Segmented, TimePicker } from "../components/controls";
import { Empty, Loaded, PageHeader } from "../components/layout";
import { Table } from "../components/table";
import { type Client, type RawSeries, type Series, onDemand, useLoad } from "../lib/api";
import { compareText, format, formatTime, plural } from "../lib/format";
import { queryTime } from "../lib/links";
import { distinguishingLabels, labelNames, shortNames } from "../lib/series";
import {
  HOUR,
  type SetWindow,
  type Window,
  clock,
  formatDuration,
  makeWindow,
  parseDuration,
  parseTime,
  steps,
} from "../lib/time";
import { type Params, param, setParams } from "../lib/url";

const tabs = { graph: "Graph", table: "Table", explain: "Plan" };
const MAX_LINES = 200;
const MAX_ROWS = 10_000;

const examples = {
  "GPUs by model": "count by (model) (varve:gpu_info)",
  "Utilization by team":
    "sum by (team) (varve:gpu_workload_busy_ratio) / sum by (team) (varve:gpu_workload_share_ratio)",
  "Hottest GPU of each rack": "max by (cluster, rack) (varve:gpu_temperature_celsius)",
  "Power by team": "sum by (team) (varve:gpu_workload_power_watts)",
};

export function QueryPage() {
  // The parameters of each panel have its ID as a prefix: g0.expr, g0.tab, g1.expr and so on.
  const keys = [...new URLSearchParams(location.search).keys()];
  const ids = [...new Set(keys.flatMap((key) => key.match(/^g(\d+)\./)?.[1] ?? []))].map(Number).sort((a, b) => a - b);
  if (!ids.length) ids.push(0);
  // The first panel may have no parameter yet, and needs one to remain beside the new panel.
  const add = () =>
    setParams({ [`g${ids[0]}.tab`]: param(`g${ids[0]}.tab`, "graph"), [`g${ids.at(-1)! + 1}.tab`]: "graph" });
  const remove = (id: number) =>
    setParams(Object.fromEntries(keys.filter((k) => k.startsWith(`g${id}.`)).map((k) => [k, ""])));
  return (
    <>
      <PageHeader title="Query">
        <button onClick={add}>Add query</button>
      </PageHeader>
      {ids.map((id) => (
        <QueryPanel key={id} prefix={`g${id}.`} onRemove={ids.length > 1 ? () => remove(id) : undefined} />
      ))}
    </>
  );
}

function parseTab(text: string): keyof typeof tabs {
  if (text === "explain") return "explain";
  if (text === "table" || text === "1") return "table"; // Prometheus 2 numbers its tabs.
  return "graph";
}

function QueryPanel({ prefix, onRemove }: { prefix: string; onRemove?(): void }) {
  const get = (name: string) => param(prefix + name);
  const set = (params: Params) =>
    setParams(Object.fromEntries(Object.entries(params).map(([k, v]) => [prefix + k, v])));
  const expr = get("expr");
  const tab = parseTab(get("tab"));
  const stacked = get("display_mode") === "stacked" || get("stacked") === "1";
  const [now, setNow] = useState(clock);
  const endText = get("end_input") || get("moment_input");
  const end = parseTime(`${endText.replace(" ", "T").replace(/Z$/, "")}Z`) || undefined;
  const window = makeWindow(parseDuration(get("range_input")) || HOUR, end, now);
  const setWindow: SetWindow = (range, end) => {
    setNow(clock());
    set({ range_input: formatDuration(range), end_input: queryTime(end), moment_input: "" });
  };

  const host = useRef<HTMLDivElement>(null);
  const [editor, setEditor] = useState<EditorView>();
  const [runs, setRuns] = useState(0);
  const execute = (text: string) => {
    set({ expr: text.trim() });
    setNow(clock());
    setRuns((n) => n + 1);
  };
  const code = useLoad(() => onDemand(import("../components/editor")), []);
  useEffect(() => {
    if (!code.data) return;
    const view: EditorView = code.data.createEditor(host.current!, expr, () => execute(view.state.doc.toString()));
    if (!expr) view.focus();
    setEditor(view);
    return () => view.destroy();
  }, [code.data]);
  useEffect(() => {
    const { doc } = editor?.state ?? {};
    if (doc && doc.toString().trim() !== expr) editor!.dispatch({ changes: { from: 0, to: doc.length, insert: expr } });
  }, [editor, expr]);

  const request = { expr, window, runs };
  const result = () => {
    if (tab === "graph") return <GraphView {...request} stacked={stacked} onZoom={setWindow} />;
    if (tab === "table") return <TableView {...request} id={prefix.slice(0, -1)} />;
    return <PlanView {...request} analyze={!!get("analyze")} />;
  };
  return (
    <section class="card query" aria-label="Query">
      <div class="editor-row">
        <div class="editor" ref={host} />
        <button class="primary" onClick={() => execute(editor?.state.doc.toString() ?? expr)}>
          Run
        </button>
        {onRemove && <IconButton icon="close" label="Remove query" onClick={onRemove} />}
      </div>
      {code.error && <Loaded load={code} what="the editor" children={() => null} />}
      <header>
        <div class="controls">
          <Segmented label="View" options={tabs} value={tab} onChange={(tab) => set({ tab })} />
          {tab === "graph" && (
            <button aria-pressed={stacked} onClick={() => set({ display_mode: stacked ? "" : "stacked", stacked: "" })}>
              Stacked
            </button>
          )}
          {tab === "explain" && (
            <button aria-pressed={!!get("analyze")} onClick={() => set({ analyze: get("analyze") ? "" : 1 })}>
              Analyze
            </button>
          )}
        </div>
        <TimePicker window={window} onChange={setWindow} instant={tab === "table"} />
      </header>
      {!expr ? (
        <Empty>
          <p>Enter runs the query, and Ctrl+Space suggests names. Or start with an example:</p>
          <div class="controls">
            {Object.entries(examples).map(([title, example]) => (
              <button onClick={() => execute(example)}>{title}</button>
            ))}
          </div>
        </Empty>
      ) : (
        result()
      )}
    </section>
  );
}

interface Request {
  expr: string;
  window: Window;
  /** Counts how often the user has run a query, so that the same one can be run again. */
  runs: number;
}

function useTimed<T>(load: (api: Client) => Promise<T>, inputs: unknown[]) {
  return useLoad(async (api) => {
    const start = performance.now();
    return { result: await load(api), took: format((performance.now() - start) / 1000, "seconds") };
  }, inputs);
}

/** Reports whether the value of an expression is a Unix time, by the conventions for the names of metrics. */
const isTime = (expr: string, value: number) =>
  /_time(stamp)?_seconds\b|ALERTS_FOR_STATE/.test(expr) && value > 1e9 && value < 1e10;

function GraphView({ stacked, onZoom, ...request }: Request & { stacked: boolean; onZoom: SetWindow }) {
  const { expr, window } = request;
  const load = useTimed(
    async (api) => {
      const series = await api.queryRange(expr, window, { limit: MAX_LINES });
      if (api.warnings.delete("results truncated due to limit")) {
        api.warnings.add(`Only ${MAX_LINES} of the series are drawn. Narrow the query, or use max by (…) or topk.`);
      }
      const names = shortNames(series.map((s) => s.labels));
      const times = steps(window);
      // The graph of a time would be a flat line at 1.8 G. Zero commonly stands for no time at all.
      const known = series.flatMap((s) => s.values).filter(Boolean);
      const ages = known.length > 0 && known.every((v) => isTime(expr, v!));
      const values = (s: Series) => (ages ? s.values.map((v, i) => (v ? times[i] - v : null)) : s.values);
      const lines = series.map((s, i) => ({ label: names[i], values: values(s) }));
      return { ages, times, lines: lines.sort((a, b) => compareText(a.label, b.label)) };
    },
    [request],
  );
  return (
    <Loaded load={load} what="the result">
      {({ result, took }) => (
        <>
          {result.ages && <p class="muted">The values are Unix times, so the graph shows the time since each.</p>}
          <Chart
            {...result}
            unit={result.ages ? "duration" : "precise"}
            height={340}
            kind={stacked ? "areas" : "lines"}
            onZoom={onZoom}
          />
          <p class="footnote">
            {format(result.lines.length)} series in {took}, with a step of {formatDuration(window.step)}
          </p>
        </>
      )}
    </Loaded>
  );
}

/** Returns the samples of a series as text. Those of a range vector have their times. */
function samplesText({ value, values = [], histogram, histograms = [] }: RawSeries) {
  const describe = (h: { count: string; sum: string }) => `{count: ${h.count}, sum: ${h.sum}}`;
  if (value) return value[1];
  if (histogram) return describe(histogram[1]);
  return [...values.map(([t, v]) => `${v} @${t}`), ...histograms.map(([t, h]) => `${describe(h)} @${t}`)].join("\n");
}

function TableView({ id, ...request }: Request & { id: string }) {
  const load = useTimed(
    async (api): Promise<RawSeries[]> => {
      const params = { query: request.expr, time: request.window.end, limit: MAX_ROWS };
      const { resultType, result } = await api.post<{ resultType: string; result: never }>("query", params);
      return resultType === "scalar" || resultType === "string" ? [{ metric: {}, value: result }] : result;
    },
    [request],
  );
  // The value follows the labels that tell the rows apart, so that it is in view however many others there are.
  const { leading, trailing } = useMemo(() => {
    const sets = load.data?.result.map((s) => s.metric) ?? [];
    const leading = distinguishingLabels(sets);
    return { leading, trailing: labelNames(sets).filter((name) => !leading.includes(name)) };
  }, [load.data]);
  const labelColumn = (name: string) => ({ title: name, value: (s: RawSeries) => s.metric[name] });
  return (
    <Loaded load={load} what="the result">
      {({ result, took }) => (
        <>
          <Table
            id={id}
            rows={result}
            limit={20}
            empty="The result is empty."
            columns={[
              ...leading.map(labelColumn),
              {
                title: "Value",
                unit: "precise",
                value: (s) => Number(s.value?.[1]) || 0,
                render: (s) => <code class="lines">{samplesText(s)}</code>,
              },
              {
                title: "As a time",
                value: (s) => (isTime(request.expr, Number(s.value?.[1])) ? s.value![1] : undefined),
                render: (s) => formatTime(Number(s.value![1])),
              },
              ...trailing.map((name) => ({ ...labelColumn(name), minor: true })),
            ]}
          />
          <p class="footnote">
            {plural(result.length, "row")} in {took}
          </p>
        </>
      )}
    </Loaded>
  );
}

function PlanView(request: Request & { analyze: boolean }) {
  const { expr: query, window, analyze } = request;
  const times = steps(window);
  const params = { query, start: times[0], end: times.at(-1), step: window.step, analyze: String(analyze) };
  const load = useLoad((api) => api.post<{ text: string }>("explain", params), [request]);
  return (
    <Loaded load={load} what="the plan">
      {({ text }) => <pre>{text}</pre>}
    </Loaded>
  );
}
