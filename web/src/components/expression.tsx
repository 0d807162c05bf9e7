// The input of a query: its editor, and the lists of earlier queries and of metrics that fill it.
import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { onDemand, useLoad, useSession } from "../lib/api";
import { queryHistory } from "../lib/queryhistory";
import { param } from "../lib/url";
import type { Editor } from "./editor";
import { Empty, Loaded } from "./layout";
import { MetricBrowser } from "./metrics";
import { impliedTenant } from "./tenant";

const examples = {
  "GPUs by model": "count by (model) (varve:gpu_info)",
  "Utilization by team":
    "sum by (team) (varve:gpu_workload_busy_ratio) / sum by (team) (varve:gpu_workload_share_ratio)",
  "Hottest GPU of each rack": "max by (cluster, rack) (varve:gpu_temperature_celsius)",
  "Power by team": "sum by (team) (varve:gpu_workload_power_watts)",
};

interface Props {
  /** The query that was run last. It replaces the editor's text whenever it changes. */
  expr: string;
  onEdit(text: string): void;
  onRun(expr: string): void;
  /** Further buttons. */
  children: ComponentChildren;
}

export function ExpressionInput(props: Props) {
  const { expr } = props;
  const session = useSession();
  const history = queryHistory(session.credential, param("tenant") || impliedTenant(session));
  const [list, setList] = useState<"History" | "Metrics">();
  const host = useRef<HTMLDivElement>(null);
  const editor = useRef<Editor>(undefined);
  const run = (query = editor.current?.text().trim() ?? expr) => {
    editor.current?.show(query);
    setList(undefined);
    props.onRun(query);
    if (query) history.add(query); // Last, so that a full storage cannot keep the query from running.
  };
  const insertMetric = (name: string) => {
    editor.current?.insertMetric(name);
    setList(undefined);
  };
  const runAndFocus = (query: string) => {
    run(query);
    editor.current?.focus();
  };

  const code = useLoad(() => onDemand(import("./editor")), []);
  const latest = useRef({ ...props, run });
  latest.current = { ...props, run };
  useLayoutEffect(() => {
    const { expr, onEdit } = latest.current;
    editor.current = code.data?.createEditor(host.current!, expr, () => latest.current.run(), onEdit);
    return editor.current?.destroy;
  }, [code.data]);
  useLayoutEffect(() => editor.current?.show(expr), [expr]);

  return (
    <>
      <div class="editor-row">
        <div class="editor" ref={host} />
        <button class="primary" onClick={() => run()}>
          Run
        </button>
        {(["History", "Metrics"] as const).map((name) => (
          <button key={name} aria-pressed={list === name} onClick={() => setList(list === name ? undefined : name)}>
            {name}
          </button>
        ))}
        {props.children}
      </div>
      {code.error && (
        <Loaded load={code} what="the editor">
          {() => null}
        </Loaded>
      )}
      {list === "Metrics" && <MetricBrowser onPick={insertMetric} />}
      {list === "History" && (
        <section class="stack" aria-label="History">
          <p class="muted">The latest queries of this credential and tenant, in this browser:</p>
          {history.list().map((query) => (
            <button key={query} class="pick" onClick={() => runAndFocus(query)}>
              {query}
            </button>
          ))}
        </section>
      )}
      {!expr && !list && (
        <Empty>
          <p>Enter runs the query, Ctrl+Space suggests names, and Tab takes a suggestion. Or start with an example:</p>
          <div class="controls">
            {Object.entries(examples).map(([title, example]) => (
              <button key={title} onClick={() => runAndFocus(example)}>
                {title}
              </button>
            ))}
          </div>
        </Empty>
      )}
    </>
  );
}
