import { useLayoutEffect, useState } from "preact/hooks";
import { Select } from "../components/controls";
import { Card, LabelList, Loaded } from "../components/layout";
import { Strip } from "../components/strip";
import { Table } from "../components/table";
import { type Client, type Labels, type Value, useLoad } from "../lib/api";
import { formatDate, formatTime } from "../lib/format";
import { groupBy, sum } from "../lib/math";
import { around, subjectOf } from "../lib/model";
import { DAY, clock, formatDuration, parseDuration, parseTime } from "../lib/time";
import { param, setParams } from "../lib/url";

/** A line of the response; see Event in ruler/api/replay.go. */
interface Event {
  progress?: number;
  alerts?: string[];
  firings?: { labels: Labels; start: string; end: string; ongoing?: boolean }[];
  warnings?: string[];
  error?: string;
  done?: boolean;
}

const example = `groups:
  - name: backtest
    rules:
      - alert: GPUHot
        expr: varve:gpu_temperature_celsius > 80
        for: 10m
`;
const ranges = { "1d": "Last day", "7d": "Last 7 days", "30d": "Last 30 days", "90d": "Last 90 days" };
const STRIP_LENGTH = 300;

/** Edits a rule file. It is tested once it is in the URL, so links to a backtest show its result. */
export function Backtest() {
  const file = param("rules");
  const range = parseDuration(param("range")) || 7 * DAY;
  const [text, setText] = useState(file || example);
  const [runs, setRuns] = useState(0);
  useLayoutEffect(() => setText(file || example), [file]);
  const submit = (event: SubmitEvent) => {
    event.preventDefault();
    setParams({ rules: text });
    setRuns(runs + 1);
  };
  return (
    <>
      <Card title="Backtest" note="See when the alerts of a rule file would have fired. Nothing is written or sent.">
        <form class="stack" onSubmit={submit}>
          <textarea
            aria-label="Rule file"
            rows={Math.min(20, text.split("\n").length + 1)}
            spellcheck={false}
            value={text}
            onInput={(e) => setText(e.currentTarget.value)}
          />
          <div class="controls">
            <button class="primary">Run backtest</button>
            <Select
              label="Time range"
              options={ranges}
              value={param("range", "7d")}
              onChange={(range) => setParams({ range })}
            />
          </div>
        </form>
      </Card>
      {file && <Result key={runs} file={file} range={range} edited={text !== file} />}
    </>
  );
}

async function backtest(api: Client, file: string, range: number, onProgress: (fraction: number) => void) {
  const start = clock() - range;
  const end = clock();
  const names: string[] = [];
  const firings: { labels: Labels; start: number; end: number; ongoing?: boolean }[] = [];
  for await (const event of api.stream<Event>("rules/backtest", { start, end }, file)) {
    if (event.error) throw new Error(event.error);
    names.push(...(event.alerts ?? []));
    for (const f of event.firings ?? []) firings.push({ ...f, start: parseTime(f.start), end: parseTime(f.end) });
    for (const warning of event.warnings ?? []) api.warnings.add(warning);
    if (event.progress) onProgress(event.progress);
    if (!event.done) continue;

    const byName = groupBy(firings, (f) => f.labels.alertname);
    const alerts = names.map((name) => {
      const own = byName.get(name) ?? [];
      const timeline = Array<Value>(STRIP_LENGTH).fill(null);
      const index = (time: number) => Math.min(STRIP_LENGTH - 1, Math.floor((STRIP_LENGTH * (time - start)) / range));
      for (const f of own) timeline.fill(1, index(f.start), index(f.end) + 1);
      return { name, timeline, count: own.length, seconds: sum(own.map((f) => f.end - f.start)) };
    });
    return { start, end, alerts, firings: firings.sort((a, b) => b.start - a.start) };
  }
  throw new Error("The response ended early.");
}

function Result({ file, range, edited }: { file: string; range: number; edited: boolean }) {
  const [progress, setProgress] = useState(0);
  const load = useLoad(
    (api) => {
      setProgress(0);
      return backtest(api, file, range, setProgress);
    },
    [file, range],
  );
  if (load.loading) return <progress aria-label="Backtest" value={progress} />;
  return (
    <Loaded load={load} what="the backtest" edited={edited}>
      {({ start, end, alerts, firings }) => (
        <>
          <Card
            title="Result"
            note={`${formatTime(start)} to ${formatTime(end)}. Each firing counts as one notification.`}
          >
            <Table
              id="result"
              rows={alerts}
              columns={[
                { title: "Alert", value: (a) => a.name },
                {
                  title: "Timeline",
                  caption: `${formatDate(start)} to ${formatDate(end)}`,
                  value: (a) => a.count,
                  render: (a) => <Strip values={a.timeline} ramp="unhealthy" label="When it fired" />,
                },
                { title: "Firings", unit: "number", value: (a) => a.count },
                { title: "Per week", unit: "number", value: (a) => (a.count * 7 * DAY) / range },
                {
                  title: "Duration",
                  caption: "of all firings",
                  unit: "seconds",
                  value: (a) => a.seconds,
                  render: (a) => formatDuration(a.seconds, 2),
                },
              ]}
            />
          </Card>
          <Card title="Firings">
            <Table
              id="firings"
              rows={firings}
              empty="No alert would have fired."
              columns={[
                { title: "Began", value: (f) => f.start, render: (f) => formatTime(f.start) },
                {
                  title: "Subject",
                  value: (f) => subjectOf(f.labels)?.name,
                  link: (f) => subjectOf(f.labels, around(f.start, f.end))?.link,
                },
                {
                  title: "Labels",
                  wrap: true,
                  value: (f) => JSON.stringify(f.labels),
                  render: (f) => <LabelList labels={f.labels} />,
                },
                {
                  title: "Duration",
                  unit: "seconds",
                  value: (f) => f.end - f.start,
                  render: (f) => formatDuration(f.end - f.start, 2) + (f.ongoing ? ", ongoing" : ""),
                },
              ]}
            />
          </Card>
        </>
      )}
    </Loaded>
  );
}
