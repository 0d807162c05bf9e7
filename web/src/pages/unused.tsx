// The part of the status page that proposes relabeling rules for unused metrics.
import { Field, Segmented } from "../components/controls";
import { Card, Empty, Loaded } from "../components/layout";
import { Table } from "../components/table";
import { useLoad } from "../lib/api";
import { formatTime } from "../lib/format";
import { choice, param, setParams } from "../lib/url";

/** See pkg/usage/report.go. */
export interface UsageReport {
  recordedSince: string;
  metrics: MetricUsage[];
  rules?: Record<string, string>;
  notes: string[];
}

export interface MetricUsage {
  name: string;
  activeSeries: number;
  seriesInMemory: number;
  bytesPerDay: number;
  labels?: { name: string; values: number }[];
  lastRead?: string;
  readAs?: string;
  neededBy?: string[];
}

export const UsageNotes = ({ recordedSince, notes }: UsageReport) => (
  <p class="footnote">
    Reads have been recorded since {formatTime(Date.parse(recordedSince) / 1000)}. {notes.join(" ")}
  </p>
);

const targets = { prometheus: "Prometheus", varve: "Varve" };

export function UnusedMetrics() {
  const unusedFor = param("unused");
  const target = choice("rules", targets);
  const actions = (
    <>
      <Field label="Not read for" placeholder="30d" value={unusedFor} onChange={(unused) => setParams({ unused })} />
      <Segmented label="Rules for" options={targets} value={target} onChange={(rules) => setParams({ rules })} />
    </>
  );
  return (
    <Card title="Unused metrics" note="Varve drops nothing by itself." actions={actions} wide>
      {unusedFor ? (
        <Proposal key={unusedFor} unusedFor={unusedFor} target={target} />
      ) : (
        <Empty>Enter a time to get relabeling rules for the metrics that nothing needs or has read.</Empty>
      )}
    </Card>
  );
}

function Proposal({ unusedFor, target }: { unusedFor: string; target: string }) {
  const load = useLoad((api) => api.get<UsageReport>("status/usage", { unused_for: unusedFor, limit: 0 }), []);
  return (
    <Loaded load={load} what="the unused metrics">
      {(report) => (
        <>
          <Table
            id="proposed"
            rows={report.metrics}
            empty="There is nothing to drop."
            columns={[
              { title: "Unused metric", value: (m) => m.name },
              { title: "Active series", unit: "number", value: (m) => m.activeSeries },
              { title: "Bytes per day", unit: "bytes", value: (m) => m.bytesPerDay || undefined },
            ]}
          />
          <pre class="command">{report.rules![target]}</pre>
          <UsageNotes {...report} />
        </>
      )}
    </Loaded>
  );
}
