import { useState } from "preact/hooks";
import { Badge, Card, Facts, Loaded, Notice, PageHeader, Tile } from "../components/layout";
import { Table } from "../components/table";
import { type Labels, useLoad, useSession } from "../lib/api";
import { format, formatTime, plural } from "../lib/format";
import { sum } from "../lib/math";
import { REPORTING } from "../lib/model";
import { DAY, clock, formatDuration, parseTime, useNow } from "../lib/time";
import { Cardinality } from "./cardinality";

/** See cmd/varve/status.go and distributor/status_sum.go. */
interface TenantStatus {
  limits: Record<string, number>;
  retention: string[];
  bucket?: string;
  bucketError?: string;
  /** Times are in milliseconds. */
  tooOld?: { samples: number; minTime: number; maxTime: number; lastRejected: number };
  tooOldError?: string;
  otlpRejections?: string[];
  senderProblems?: Problem[];
  senderProblemsError?: string;
  ingestion: { samplesPerSecond: number; rejected: { reason: string; samples: number; example: string }[] };
  ingestionError?: string;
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
  const now = useNow();
  const tenant = useLoad((api) => api.get<TenantStatus>("status/tenant"), [now]);
  // Sizes take the manifests of all of history, so they are loaded only on request, and never refreshed.
  const [measurements, setMeasurements] = useState(0);
  const sizes = useLoad(
    async (api) => (measurements ? api.get<TenantStatus>("status/tenant", { sizes: "true" }) : null),
    [measurements],
  );
  const measure = <button onClick={() => setMeasurements(measurements + 1)}>Measure sizes</button>;
  const facts = [
    `Varve ${version}`,
    !cluster && "One process with all roles",
    credential && `Signed in as ${credential}`,
  ];
  return (
    <>
      <PageHeader title="Status" below={facts.filter(Boolean).join(" · ")} />
      {tenant.data && <TooOld {...tenant.data} />}
      {tenant.data && <SenderProblems {...tenant.data} />}
      {tenant.data && <Ingestion {...tenant.data} />}
      <Doctor />
      <Cardinality maxSeries={tenant.data?.limits.max_series} />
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
      {cluster && (
        <Card title="Members">
          <Members now={now} />
        </Card>
      )}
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

function Ingestion({ ingestion, ingestionError, otlpRejections }: TenantStatus) {
  return (
    <>
      {otlpRejections && (
        <Notice tone="bad">
          OTLP data points were rejected or merged in the last hour, although their sender may have reported success:
          <ul>
            {otlpRejections.map((message) => (
              <li key={message}>{message}</li>
            ))}
          </ul>
        </Notice>
      )}
      {ingestionError && <Notice tone="warning">These figures are incomplete: {ingestionError}</Notice>}
      <div class="tiles">
        <Tile label="Ingestion rate" value={format(ingestion.samplesPerSecond)} detail="samples per second" />
        <Tile
          label="Rejected"
          value={format(sum(ingestion.rejected.map((r) => r.samples)) || 0)}
          detail={`samples in the last hour${ingestion.rejected.some((r) => !r.samples) ? ", and whole requests" : ""}`}
        />
      </div>
      {ingestion.rejected.length > 0 && (
        <Card title="Rejected samples" note="In the last hour. Senders may retry after rate_limited and unavailable.">
          <Table
            id="rejected"
            rows={ingestion.rejected}
            columns={[
              { title: "Reason", value: (r) => r.reason },
              { title: "Samples", unit: "number", value: (r) => r.samples || undefined },
              { title: "Example", wrap: true, value: (r) => r.example },
            ]}
          />
        </Card>
      )}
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
      return runs > 0 || isSmall ? api.get<Diagnosis>("gpu/doctor") : null;
    },
    [runs],
  );
  const exporters = load.data?.exporters.map((e) => `${e.name} reports ${plural(e.gpus, "GPU")}.`).join(" ");
  return (
    <Card title="Doctor" note={exporters} actions={<button onClick={() => setRuns(runs + 1)}>Check now</button>}>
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

interface ActiveQuery {
  id: string;
  endpoint: string;
  query: string;
  state: string;
  client: string;
  durationSeconds: number;
  memoryBytes: number;
  series: number;
}

function ActiveQueries() {
  const load = useLoad((api) => api.get<ActiveQuery[]>("status/active_queries"), [useNow(5)]);
  return (
    <Card title="Active queries" note="On this querier, refreshed every five seconds. See varve queries cancel --help.">
      <Loaded load={load} what="the active queries">
        {(queries) => (
          <Table
            id="queries"
            rows={queries.filter((q) => !q.endpoint.startsWith("status/"))} // Those are this page's own.
            empty="No queries are running."
            columns={[
              { title: "ID", value: (q) => q.id },
              {
                title: "Query",
                wrap: true,
                value: (q) => q.query || q.endpoint,
                render: (q) => <code>{q.query || q.endpoint}</code>,
              },
              { title: "State", value: (q) => q.state },
              { title: "Client", value: (q) => q.client },
              { title: "Series", unit: "number", value: (q) => q.series },
              { title: "Memory", unit: "bytes", value: (q) => q.memoryBytes },
              { title: "Duration", unit: "seconds", value: (q) => q.durationSeconds },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

/** See cluster/http.go. */
interface Cluster {
  name: string;
  replicationFactor: number;
  notReady?: string;
  lostRanges?: string[];
  slots: Record<"total" | "healthy" | "degraded" | "unavailable", number>;
  members: (Labels & { alive: boolean; slotsOwned: number; blocksPendingUpload: number })[];
}

function Members({ now }: { now: number }) {
  const load = useLoad(async (api): Promise<Cluster> => (await api.send("cluster", { format: "json" })).json(), [now]);
  return (
    <Loaded load={load} what="the cluster's members">
      {({ name, replicationFactor, notReady, lostRanges, slots, members }) => (
        <>
          {notReady && <Notice tone="warning">Not ready: {notReady}</Notice>}
          {lostRanges && <Notice tone="bad">Samples were lost: {lostRanges.join(", ")}</Notice>}
          <Facts
            facts={{
              Cluster: name,
              "Replication factor": replicationFactor,
              Slots: `${slots.healthy} healthy, ${slots.degraded} degraded, ${slots.unavailable} unavailable`,
            }}
          />
          <Table
            id="members"
            rows={members}
            limit={20}
            columns={[
              { title: "Name", value: (m) => m.name },
              { title: "Roles", value: (m) => m.roles },
              {
                title: "State",
                value: (m) => m.state,
                render: (m) => <Badge tone={m.alive && !m.error ? "good" : "bad"}>{m.alive ? m.state : "down"}</Badge>,
              },
              { title: "Error", wrap: true, value: (m) => m.error },
              { title: "Zone", value: (m) => m.zone },
              { title: "Version", value: (m) => m.version },
              { title: "Started", value: (m) => m.started, render: (m) => formatTime(parseTime(m.started)) },
              { title: "Slots", unit: "number", value: (m) => m.slotsOwned },
              { title: "Pending uploads", unit: "number", value: (m) => m.blocksPendingUpload },
            ]}
          />
        </>
      )}
    </Loaded>
  );
}
