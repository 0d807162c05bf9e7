import { useState } from "preact/hooks";
import { Card, Facts, Loaded, Notice, PageHeader } from "../components/layout";
import { Table } from "../components/table";
import { useLoad, useSession } from "../lib/api";
import { format, formatTime, plural } from "../lib/format";
import { useLive } from "../lib/live";
import { REPORTING } from "../lib/model";
import { DAY, clock, formatDuration, parseTime } from "../lib/time";
import { Cardinality, useHead } from "./cardinality";
import { Ingestion, type IngestionStatus, SeriesLimit } from "./ingestion";
import { Members, Outages } from "./members";
import { ActiveQueries } from "./queries";

/** See cmd/varve/status.go. */
interface TenantStatus extends IngestionStatus {
  limits: Record<string, number>;
  retention: string[];
  bucket?: string;
  bucketError?: string;
  /** Times are in milliseconds. */
  tooOld?: { samples: number; minTime: number; maxTime: number; lastRejected: number };
  tooOldError?: string;
  senderProblems?: Problem[];
  senderProblemsError?: string;
  resolutions: { seconds: number; blocks: number; bytes?: number; from: number; to: number }[];
  undoable?: {
    id: number;
    kind: string;
    time: string;
    undoableUntil: string;
    estimatedBytes?: number;
    /** Only admins get the reason and the writer. */
    reason?: string;
    writer?: string;
  }[];
}

export function StatusPage() {
  const { version, credential, cluster } = useSession();
  const tenant = useLive(15, (api) => api.get<TenantStatus>("status/tenant"));
  const head = useHead();
  // Sizes take the manifests of all of history, so they are loaded only on request, and never refreshed.
  const [measuredAt, setMeasuredAt] = useState(0);
  const sizes = useLoad(
    async (api) => (measuredAt ? api.get<TenantStatus>("status/tenant", { sizes: "true" }) : null),
    [measuredAt],
  );
  const measure = (
    <>
      {measuredAt > 0 && <span class="muted">As of {formatTime(measuredAt)}</span>}
      <button onClick={() => setMeasuredAt(clock())}>Measure sizes</button>
    </>
  );
  const facts = [
    `Varve ${version}`,
    !cluster && "One process with all roles",
    credential && `Signed in as ${credential}`,
  ];
  return (
    <>
      <PageHeader title="Status" below={facts.filter(Boolean).join(" · ")} />
      <Outages />
      {tenant.data && head.data && <SeriesLimit {...tenant.data} head={head.data} />}
      {tenant.data && <TooOld {...tenant.data} />}
      {tenant.data && <SenderProblems {...tenant.data} />}
      {tenant.data && <Ingestion {...tenant.data} />}
      <Doctor />
      <Cardinality head={head} maxSeries={tenant.data?.limits.max_series} />
      <div class="grid">
        <Card title="Limits" note="Of this tenant">
          <Loaded load={tenant} what="the tenant's limits">
            {({ limits }) => <Limits limits={limits} />}
          </Loaded>
        </Card>
        <Card title="Bucket and retention" note="The first rule that matches a series applies." actions={measure}>
          <Loaded load={tenant} what="the tenant's storage">
            {(status) => (
              <Loaded load={sizes} what="the sizes">
                {(sized) => <Storage {...(sized ?? status)} />}
              </Loaded>
            )}
          </Loaded>
        </Card>
      </div>
      {tenant.data?.undoable && <Undoable {...tenant.data} sized={sizes.data} />}
      <ActiveQueries />
      {cluster && <Members />}
    </>
  );
}

function TooOld({ tooOld, tooOldError }: TenantStatus) {
  const time = (ms: number) => formatTime(ms / 1000);
  return (
    <>
      {tooOld && (
        <Notice tone="bad">
          Samples from {time(tooOld.minTime)} to {time(tooOld.maxTime)} were rejected as too old and are missing from
          queries: about {format(tooOld.samples)}, most recently at {time(tooOld.lastRejected)}. Import the sender's
          blocks to fill the hole.
        </Notice>
      )}
      {tooOldError && <Notice tone="warning">Cannot tell whether samples were rejected: {tooOldError}</Notice>}
    </>
  );
}

function SenderProblems({ senderProblems = [], senderProblemsError }: TenantStatus) {
  return (
    <>
      {senderProblems.map(({ summary, fix }) => (
        <Notice key={summary} tone="bad">
          {summary} {fix}
        </Notice>
      ))}
      {senderProblemsError && <Notice tone="warning">Cannot check the senders' labels: {senderProblemsError}</Notice>}
    </>
  );
}

interface Problem {
  summary: string;
  fix: string;
}

/** See gpu/doctor.go. */
interface Diagnosis {
  exporters: { name: string; gpus: number }[];
  alerts: { alert: string; status: string; lacks: string[] }[];
  problems: Problem[];
}

/** The doctor reads every GPU's series, so for a larger fleet it runs only on request. */
const MAX_UNASKED_GPUS = 5000;

function Doctor() {
  const [runs, setRuns] = useState(0);
  const load = useLoad(
    async (api) => {
      const range = await api.lookback(DAY);
      const [fleet] = await api.query(`max(max_over_time(${REPORTING}[${range}s]))`, clock());
      const isSmall = fleet !== undefined && fleet.value <= MAX_UNASKED_GPUS;
      return runs > 0 || isSmall ? { ...(await api.get<Diagnosis>("gpu/doctor")), time: clock() } : null;
    },
    [runs],
  );
  const exporters = load.data?.exporters.map((e) => `${e.name} reports ${plural(e.gpus, "GPU")}.`).join(" ");
  const note = load.data ? `${exporters} Checked on ${formatTime(load.data.time)}.` : undefined;
  return (
    <Card title="Doctor" note={note} actions={<button onClick={() => setRuns(runs + 1)}>Check now</button>}>
      <Loaded load={load} what="the doctor's findings">
        {(diagnosis) =>
          diagnosis ? (
            <Findings {...diagnosis} />
          ) : (
            <p class="muted">A fleet that is large, or of unknown size, is checked only on request.</p>
          )
        }
      </Loaded>
    </Card>
  );
}

function Findings({ problems, alerts }: Diagnosis) {
  return (
    <>
      {!problems.length && <p class="muted">No problems found.</p>}
      {problems.map(({ summary, fix }) => (
        <details>
          <summary>{summary.replace(/:$/, "…")}</summary>
          <pre class="lines">{fix}</pre>
        </details>
      ))}
      {alerts.length > 0 && (
        <details>
          <summary>Input is missing for {plural(alerts.length, "alert")}.</summary>
          <Table
            id="coverage"
            rows={alerts}
            columns={[
              { title: "Alert", value: (a) => a.alert },
              { title: "Status", value: (a) => a.status },
              { title: "Lacks", wrap: true, value: (a) => a.lacks.join(", ") },
            ]}
          />
        </details>
      )}
    </>
  );
}

function Limits({ limits }: { limits: Record<string, number> }) {
  const formats: Record<string, (v: number) => string> = {
    ingestion_rate: (v) => `${format(v)} samples/s`,
    max_query_memory: (v) => format(v, "bytes"),
    max_query_length: formatDuration,
    min_rule_interval: formatDuration,
  };
  const { retention: _retention, metric_relabel_configs: _relabeling, ...bounds } = limits;
  const text = (key: string, v: number) => (v ? (formats[key] ?? format)(v) : <span class="muted">No limit</span>);
  return <Facts facts={Object.fromEntries(Object.entries(bounds).map(([key, v]) => [key, text(key, v)]))} />;
}

function Storage({ bucket, bucketError, retention, resolutions }: TenantStatus) {
  return (
    <>
      <Facts
        facts={{
          Bucket: bucket,
          Retention: retention.length ? <code class="lines">{retention.join("\n")}</code> : "Everything is kept.",
        }}
      />
      {bucketError ? (
        <Notice tone="bad">The bucket cannot be read: {bucketError}</Notice>
      ) : (
        <Table
          id="bucket"
          rows={resolutions}
          empty="No blocks yet. Ingesters upload one for every two hours."
          columns={[
            {
              title: "Resolution",
              value: (r) => r.seconds,
              render: (r) => (r.seconds ? formatDuration(r.seconds) : "Raw"),
            },
            { title: "From", value: (r) => r.from, render: (r) => formatTime(r.from) },
            { title: "To", value: (r) => r.to, render: (r) => formatTime(Math.min(r.to, clock())) },
            { title: "Blocks", unit: "number", value: (r) => r.blocks },
            { title: "Size", unit: "bytes", value: (r) => r.bytes },
          ]}
        />
      )}
    </>
  );
}

function Undoable({ undoable = [], sized }: TenantStatus & { sized?: TenantStatus | null }) {
  const sizeOf = (id: number) => sized?.undoable?.find((op) => op.id === id)?.estimatedBytes;
  return (
    <Card title="Can still be undone" note="This data is hidden, but still stored. See varve bucket undo --help.">
      <Table
        id="undoable"
        rows={undoable}
        limit={20}
        empty="Nothing is waiting to be removed."
        columns={[
          { title: "ID", value: (op) => op.id, render: (op) => String(op.id) },
          { title: "Operation", wrap: true, value: (op) => [op.kind, op.reason].filter(Boolean).join(": ") },
          { title: "By", value: (op) => op.writer ?? "" },
          { title: "Started", value: (op) => op.time, render: (op) => formatTime(parseTime(op.time)) },
          {
            title: "At least until",
            value: (op) => op.undoableUntil,
            render: (op) => formatTime(parseTime(op.undoableUntil)),
          },
          { title: "Estimated size", unit: "bytes", value: (op) => sizeOf(op.id) },
        ]}
      />
    </Card>
  );
}
