// The query page. Its parameters are those of Prometheus' /graph, so links to that work.
import { useState } from "preact/hooks";
import { Field, IconButton, Segmented, TimePicker } from "../components/controls";
import { ExpressionInput } from "../components/expression";
import { Notice, PageHeader } from "../components/layout";
import { format } from "../lib/format";
import { queryTime } from "../lib/links";
import {
  HOUR,
  type SetWindow,
  type Window,
  clock,
  formatDuration,
  makeWindow,
  parseDuration,
  parseQueryTime,
} from "../lib/time";
import { type Params, param, setParams } from "../lib/url";
import { GraphView, PlanView, TableView } from "./queryresult";

const tabs = { graph: "Graph", table: "Table", explain: "Plan" };
/** The API's limit. */
const MAX_STEPS = 11_000;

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

/** Parses seconds or a duration. If a range cannot have that step, it returns the problem instead. */
function parseStep(text: string, range: number): { step?: number; problem?: string } {
  if (!text) return {};
  const step = /^\d+$/.test(text) ? Number(text) : parseDuration(text);
  const shortest = Math.ceil(range / MAX_STEPS);
  if (!step) return { problem: `The step "${text}" is not a duration of whole seconds, such as 15s or 1m30s.` };
  if (step >= shortest) return { step };
  const limit = `A graph has at most ${format(MAX_STEPS)} steps`;
  return { problem: `${limit}, so ${formatDuration(range)} needs a step of at least ${formatDuration(shortest)}.` };
}

function QueryPanel({ prefix, onRemove }: { prefix: string; onRemove?(): void }) {
  const get = (name: string) => param(prefix + name);
  const set = (params: Params) =>
    setParams(Object.fromEntries(Object.entries(params).map(([k, v]) => [prefix + k, v])));
  const expr = get("expr").replace(/\r\n?/g, "\n").trim(); // As the editor would return it.
  const tab = parseTab(get("tab"));
  const stacked = get("display_mode") === "stacked" || get("stacked") === "1";
  const [now, setNow] = useState(clock);
  const end = parseQueryTime(get("end_input") || get("moment_input"));
  const automatic = makeWindow(parseDuration(get("range_input")) || HOUR, end, now);
  const stepText = get("res_step") || get("step_input");
  const { step = automatic.step, problem } = parseStep(stepText, automatic.range);
  const window = { ...automatic, step };

  const [beforeZoom, setBeforeZoom] = useState<Window>();
  const setWindow: SetWindow = (range, end) => {
    setNow(clock());
    setBeforeZoom(undefined);
    set({ range_input: formatDuration(range), end_input: queryTime(end), moment_input: "" });
  };
  const zoom: SetWindow = (range, end) => {
    setWindow(range, end);
    setBeforeZoom(beforeZoom ?? window);
  };

  const [draft, setDraft] = useState<string>();
  const [runs, setRuns] = useState(0);
  const run = (expr: string) => {
    set({ expr });
    setNow(clock());
    setRuns((n) => n + 1);
  };
  const request = { id: prefix.slice(0, -1), expr, window, runs, edited: (draft ?? expr).trim() !== expr };
  const result = () => {
    if (tab === "table") return <TableView {...request} />;
    if (problem) return <Notice tone="bad">{problem}</Notice>;
    if (tab === "explain") return <PlanView {...request} analyze={!!get("analyze")} />;
    return <GraphView {...request} isStepChosen={!!stepText} stacked={stacked} onZoom={zoom} />;
  };
  return (
    <section class="card query" aria-label="Query">
      <ExpressionInput expr={expr} onEdit={setDraft} onRun={run}>
        {onRemove && <IconButton icon="close" label="Remove query" onClick={onRemove} />}
      </ExpressionInput>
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
          {tab !== "table" && (
            <label class="step">
              Step
              <Field
                label="Step"
                value={stepText}
                placeholder={formatDuration(automatic.step)}
                onChange={(text) => set({ step_input: text.trim(), res_step: "" })}
              />
            </label>
          )}
          {beforeZoom && beforeZoom.range !== window.range && (
            <button onClick={() => setWindow(beforeZoom.range, beforeZoom.live ? undefined : beforeZoom.end)}>
              Reset zoom
            </button>
          )}
        </div>
        <TimePicker window={window} onChange={setWindow} instant={tab === "table"} />
      </header>
      {expr && result()}
    </section>
  );
}
