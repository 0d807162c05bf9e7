// The three views of a query's result.
import { useMemo } from "preact/hooks";
import { Chart } from "../components/chart";
import { Export } from "../components/export";
import { Empty, Loaded, Notice } from "../components/layout";
import { type Column, Table } from "../components/table";
import { type RawSeries, stepParams, useLoad, valuesAtSteps } from "../lib/api";
import { type Answer, evaluateAt, evaluateOver, isFiniteText, samplesOf } from "../lib/evaluate";
import { compareText, format, formatTime, plural } from "../lib/format";
import { distinguishingLabels, labelNames, shortNames } from "../lib/series";
import { type SetWindow, type Window, formatDuration, steps } from "../lib/time";

interface Props {
  /** Names the parameter that holds a table's order. */
  id: string;
  expr: string;
  window: Window;
  /** Counts how often the user has run a query, so that the same one can be run again. */
  runs: number;
  /** Whether the editor has another text than expr. */
  edited: boolean;
}

/** Reports whether the value of an expression is a Unix time, by the conventions for the names of metrics. */
const isTime = (expr: string, value: number) =>
  /_time(stamp)?_seconds\b|ALERTS_FOR_STATE/.test(expr) && value > 1e9 && value < 1e10;

/** Divides the samples of an answer into lines, and those that no line can show. */
function toGraph({ request, series, window }: Answer & { window: Window }) {
  const names = shortNames(series.map((s) => s.metric));
  const times = steps(window);
  const all = series.map((s) => valuesAtSteps(s, window));
  // The graph of a time would be a flat line at 1.8 G. Zero commonly stands for no time at all.
  const known = all.flat().filter(Boolean);
  const isAges = known.length > 0 && known.every((v) => isTime(request.query, v!));
  const unit = isAges ? ("duration" as const) : ("precise" as const);
  const lines = all
    .map((values) => (isAges ? values.map((v, i) => (v ? times[i] - v : null)) : values))
    .map((values, i) => ({ label: names[i], values, note: format(values.at(-1), unit) }))
    .filter(({ values }) => values.some((v) => v !== null))
    .sort((a, b) => compareText(a.label, b.label));
  const undrawn = series.flatMap((s, i) => {
    const last = samplesOf(s).findLast(([, text]) => !isFiniteText(text));
    return last ? { name: names[i], text: last[1] } : [];
  });
  return { chart: { times, lines, unit }, isAges, undrawn };
}

const undrawnColumns: Column<{ name: string; text: string }>[] = [
  { title: "Series", value: (s) => s.name },
  { title: "Last value that a graph cannot show", value: (s) => s.text },
];

export function GraphView(props: Props & { isStepChosen: boolean; stacked: boolean; onZoom: SetWindow }) {
  const { expr, window, isStepChosen } = props;
  const load = useLoad(
    async (api) => {
      const answer = await evaluateOver(api, expr, window, !isStepChosen);
      return { answer, ...toGraph(answer) };
    },
    [expr, window, isStepChosen],
    props.runs,
  );
  return (
    <Loaded load={load} what="the result" edited={props.edited}>
      {({ answer, chart, isAges, undrawn }) => {
        const step = formatDuration(answer.window.step);
        if (!answer.series.length) {
          return <Empty>No series has a value at any step. A step of {step} can miss one that existed briefly.</Empty>;
        }
        return (
          <>
            {answer.isNarrowed && (
              <Notice>
                No step of the whole range has data, so this is only its last {formatDuration(answer.window.range)}.
              </Notice>
            )}
            {isAges && <p class="muted">The values are Unix times, so the graph shows the time since each.</p>}
            {chart.lines.length > 0 && (
              <Chart {...chart} height={340} kind={props.stacked ? "areas" : "lines"} onZoom={props.onZoom} />
            )}
            {undrawn.length > 0 && <Table id={props.id} rows={undrawn} limit={5} columns={undrawnColumns} />}
            <Summary answer={answer} text={`${format(answer.series.length)} series with a step of ${step}`} />
          </>
        );
      }}
    </Loaded>
  );
}

const Summary = ({ answer, text }: { answer: Answer; text: string }) => (
  <div class="page-header">
    <p class="footnote">
      {text}, in {format(answer.seconds, "seconds")}
    </p>
    <Export answer={answer} />
  </div>
);

/** Returns the samples of a series as text. Those of a range vector have their times. */
const samplesText = (s: RawSeries) =>
  samplesOf(s)
    .map(([time, text]) => (s.value || s.histogram ? text : `${text} @${time}`))
    .join("\n");

export function TableView({ id, expr, window, runs, edited }: Props) {
  const load = useLoad((api) => evaluateAt(api, expr, window.end), [expr, window.end], runs);
  // The value follows the labels that tell the rows apart, so that it is in view however many others there are.
  const { leading, trailing } = useMemo(() => {
    const sets = load.data?.series.map((s) => s.metric) ?? [];
    const leading = distinguishingLabels(sets);
    return { leading, trailing: labelNames(sets).filter((name) => !leading.includes(name)) };
  }, [load.data]);
  const labelColumn = (name: string) => ({ title: name, value: (s: RawSeries) => s.metric[name] });
  return (
    <Loaded load={load} what="the result" edited={edited}>
      {(answer) => (
        <>
          <Table
            id={id}
            rows={answer.series}
            limit={20}
            empty="No series has a value at this time. The graph shows earlier times."
            columns={[
              ...leading.map(labelColumn),
              {
                title: "Value",
                unit: "precise",
                value: (s) => Number(s.value?.[1].replace("Inf", "Infinity")) || 0,
                render: (s) => <code class="lines">{samplesText(s)}</code>,
              },
              {
                title: "As a time",
                value: (s) => (isTime(answer.request.query, Number(s.value?.[1])) ? s.value![1] : undefined),
                render: (s) => formatTime(Number(s.value![1])),
              },
              ...trailing.map((name) => ({ ...labelColumn(name), minor: true })),
            ]}
          />
          <Summary answer={answer} text={plural(answer.series.length, "row")} />
        </>
      )}
    </Loaded>
  );
}

export function PlanView({ expr, window, runs, edited, analyze }: Props & { analyze: boolean }) {
  const params = { query: expr, ...stepParams(window), analyze: String(analyze) };
  const load = useLoad((api) => api.post<{ text: string }>("explain", params), [params], runs);
  return (
    <Loaded load={load} what="the plan" edited={edited}>
      {({ text }) => <pre>{text}</pre>}
    </Loaded>
  );
}
