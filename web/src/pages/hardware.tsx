// The pages of a node and of a GPU.
import { AlertBanner, AlertsCard, firingOf, marksOf, useEpisodes } from "../components/alerts";
import { MarksContext } from "../components/chart";
import { TimePicker } from "../components/controls";
import { Diagnostics } from "../components/diagnostics";
import { ExternalLinks } from "../components/external";
import { Fold } from "../components/fold";
import { Card, Loaded, Notice, PageHeader, StateLabel, Tile } from "../components/layout";
import {
  Crumbs,
  GPUTiles,
  ReadingPanels,
  type Scope,
  StatesPanel,
  WorkloadHistory,
  columns,
} from "../components/panels";
import { IdleSilences, SilenceButton, SilenceWholeButton } from "../components/silences";
import { Table } from "../components/table";
import { TicketButton } from "../components/ticket";
import type { Episode } from "../lib/alerts";
import { type Labels, type Load, type Sample, selector, useLoad, useSession } from "../lib/api";
import { type Hardware, loadErrors, loadSurroundings } from "../lib/diagnostics";
import { loadFailures } from "../lib/failures";
import { format, formatSpan, formatTime } from "../lib/format";
import {
  type GPU,
  Snapshot,
  around,
  faultName,
  gpuName,
  links,
  modelUUID,
  states,
  totalsOf,
  withAlerts,
  workloadName,
} from "../lib/model";
import { loadNodeStatus } from "../lib/outages";
import { pick } from "../lib/silences";
import { type Over, loadSpans } from "../lib/spans";
import { type Window, YEAR, formatDuration, formatLookback, setWindow, useNow, useWindow } from "../lib/time";
import { param } from "../lib/url";

/** Loads the GPUs that have the labels at the end of the window. */
function useGPUs(labels: Partial<Labels>) {
  const window = useWindow();
  const restricted = useSession().matchers.length > 0;
  const load = useLoad(
    (api) => new Snapshot(api, labels, window.end, restricted).load(["power", "temperature"]),
    [labels, window.end],
  );
  return { load, window, episodes: useEpisodes({ labels, window }), first: load.data?.[0]?.labels };
}

const absent = (noun: string) => (
  <Notice>This {noun} is not in the inventory at the end of this time range, or your credential may not see it.</Notice>
);

/** All alerts of a node, its GPUs and its ports have these labels. */
const nodeOf = (labels: Labels) => pick(labels, ["cluster", "node"]);

export function NodePage() {
  const labels = { cluster: param("cluster") || undefined, node: param("node") };
  const { load, window, episodes, first } = useGPUs(labels);
  const firing = firingOf(episodes);
  const firingThen = episodes.data?.filter((e) => e.ongoing && e.labels.alertname).map((e) => e.labels) ?? [];
  const subject = pick({ ...labels, ...first }, ["cluster", "rack", "node"]);
  const clusters = [...new Set(load.data?.map((gpu) => gpu.labels.cluster))];
  return (
    <>
      <PageHeader
        title={labels.node}
        above={<Crumbs labels={first ?? {}} levels={["cluster", "rack"]} />}
        below={first?.model}
      >
        <ExternalLinks labels={subject} window={window} />
        {load.data && clusters.length < 2 && <SilenceWholeButton text="Silence node" subject={nodeOf(subject)} />}
        <TimePicker window={window} onChange={setWindow} />
      </PageHeader>
      {clusters.length > 1 && (
        <Notice tone="warning">
          <div class="alerts">
            Several clusters have a node of this name, and this page mixes them. Choose one:
            {clusters.filter(Boolean).map((cluster) => (
              <a href={links.node({ ...labels, cluster })}>{cluster}</a>
            ))}
          </div>
        </Notice>
      )}
      <AlertBanner load={episodes} window={window} />
      <NodeStatus {...{ labels, window }} />
      <IdleSilences subject={subject} firing={firing} />
      <AlertsCard load={episodes} note="Of this node, and of its GPUs, rack and workloads" />
      <Loaded load={load} what="the node">
        {(gpus) => (gpus.length ? <NodeSummary gpus={withAlerts(gpus, firingThen)} window={window} /> : absent("node"))}
      </Loaded>
      <NodeFailures {...{ labels, window }} />
      <History {...{ labels, window, episodes }} hardware={{ cluster: labels.cluster, nodes: [labels.node] }} />
    </>
  );
}

/** Says whether a node is cordoned or drained, and why. A link into the past must not hide that it is so now. */
function NodeStatus({ labels: { cluster, node }, window }: Scope) {
  const now = useNow();
  const load = useLoad(
    async (api) => {
      const at = async (time: number) => [...(await loadNodeStatus(api, { cluster, node }, time)).values()];
      return { current: await at(now), past: window.live ? [] : await at(window.end) };
    },
    [cluster, node, now, window.live || window.end],
  );
  if (load.error)
    return <Notice tone="warning">Cannot tell whether the node is in service: {load.error.message}</Notice>;
  const { current = [], past = [] } = load.data ?? {};
  return (current.length ? current : past).map(({ labels, text, since }) => (
    <Notice tone="warning">
      <b>
        {node}
        {current.length ? "" : ", at the end of this time range"}:
      </b>{" "}
      {text}
      {since && `, ${formatSpan(since)}`}
      {labels.failure && [". ", <a href={links.failure(labels.failure)}>See the failure</a>]}
    </Notice>
  ));
}

function NodeFailures({ labels, window }: Scope) {
  const load = useLoad(
    async (api) => {
      const range = await api.lookback(YEAR);
      return { range, rows: await loadFailures(api, labels, { ...window, range }) };
    },
    [labels, window.end],
  );
  if (!load.error && !load.data?.rows.length) return null;
  const stillOpen = window.live ? "Ongoing" : `After ${formatTime(window.end)}`;
  return (
    <Card title="Failures" note={`In the ${formatLookback(load.data?.range)} up to the end of this time range`}>
      <Loaded load={load} what="the node's failures">
        {({ rows }) => (
          <Table
            id="failures"
            rows={rows}
            limit={5}
            columns={[
              {
                title: "From",
                value: (f) => f.start,
                render: (f) => formatTime(f.start),
                link: (f) => links.failure(f.labels.failure),
              },
              { title: "To", value: (f) => f.end, render: (f) => (f.ongoing ? stillOpen : formatTime(f.end)) },
              { title: "Cause", wrap: true, value: (f) => f.labels.cause },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

function NodeSummary({ gpus, window }: { gpus: GPU[]; window: Window }) {
  return (
    <>
      <GPUTiles totals={totalsOf(gpus)} />
      <Card title="GPUs" note={window.live ? undefined : `At the end of the time range, ${formatTime(window.end)}`}>
        <Table
          id="gpus"
          rows={gpus}
          limit={16}
          columns={[
            { ...columns.gpu, value: (g) => `GPU ${g.labels.gpu ?? g.labels.uuid}` },
            { title: "State", value: (g) => g.state, render: (g) => <StateLabel state={g.state} /> },
            { title: "Fault", value: (g) => g.faults.map((f) => faultName(f.labels)).join(", ") },
            { title: "Alerts", value: (g) => [...new Set(g.alerts!.map((l) => l.alertname))].join(", ") },
            {
              title: "Workloads",
              value: (g) => g.owners.map(workloadName).join(),
              render: (g) => <Owners gpu={g} />,
            },
            { title: "Temperature", unit: "celsius", value: (g) => g.temperature },
            { title: "Power", unit: "watts", value: (g) => g.power },
            { title: "Utilization", unit: "ratio", bar: "busy", value: (g) => g.utilization },
          ]}
        />
      </Card>
    </>
  );
}

const Owners = ({ gpu }: { gpu: GPU }) => (
  <>
    {gpu.owners.map((owner, i) => [
      i > 0 && ", ",
      <a href={links.workload(owner)}>{workloadName(owner)}</a>,
      owner.user && ` (${owner.user})`,
    ])}
  </>
);

export function GPUPage() {
  const labels = { uuid: modelUUID(param("uuid")) };
  const { load, window, episodes, first } = useGPUs(labels);
  const firing = firingOf(episodes);
  const restricted = useSession().matchers.length > 0;
  const subject = first ?? labels;
  const hardware = load.data && { cluster: first?.cluster, nodes: [first?.node ?? ""], uuid: labels.uuid };
  return (
    <>
      <PageHeader
        title={first ? gpuName(first) : "GPU"}
        above={<Crumbs labels={first ?? {}} levels={["cluster", "rack", "node"]} />}
        below={[first?.model, labels.uuid].filter(Boolean).join(" · ")}
      >
        <ExternalLinks labels={subject} window={window} />
        {!restricted && <TicketButton uuid={labels.uuid} />}
        <SilenceButton
          text="Silence GPU"
          alerts={firing.filter((l) => l.uuid)}
          subject={first?.node ? pick(first, ["cluster", "node", "uuid"]) : undefined}
        />
        <TimePicker window={window} onChange={setWindow} />
      </PageHeader>
      <AlertBanner load={episodes} window={window} />
      {first?.node && <NodeStatus labels={first} window={window} />}
      <IdleSilences {...{ subject, firing }} />
      <AlertsCard load={episodes} note="Of this GPU, and of its node, rack and workloads" />
      <Loaded load={load} what="the GPU">
        {([gpu]) => (gpu ? <GPUSummary gpu={gpu} /> : absent("GPU"))}
      </Loaded>
      <div class="grid">
        <Identity {...{ labels, window }} />
        <Failures {...{ labels, window }} />
      </div>
      <History {...{ labels, window, episodes, hardware }} />
    </>
  );
}

function GPUSummary({ gpu }: { gpu: GPU }) {
  const when = gpu.power === undefined && gpu.utilization === undefined ? "No reading" : "At the end of the time range";
  return (
    <div class="tiles">
      <Tile label="State" color={gpu.state} value={states[gpu.state]} detail={<Owners gpu={gpu} />} />
      <Tile label="Utilization" value={format(gpu.utilization, "ratio")} detail={when} />
      <Tile label="Power" value={format(gpu.power, "watts")} detail={when} />
      <Tile label="Temperature" value={format(gpu.temperature, "celsius")} detail={when} />
    </div>
  );
}

/** What a ticket to the vendor needs. A GPU that has moved, or has had another driver, has several rows. */
function Identity({ labels, window }: Scope) {
  const info = `varve:gpu_info${selector(labels)}`;
  const by = "group by (cluster, node, pci_bus_id, serial, driver)";
  // The current identity has the value 1, and earlier ones have 0.
  const query = `${by} (${info}) or 0 * ${by} (count_over_time(${info}[${formatDuration(window.range)}]))`;
  const load = useLoad((api) => api.query(query, window.end), [query, window.end]);
  const column = (title: string, name: string) => ({ title, value: (s: Sample) => s.labels[name] ?? "Not exported" });
  return (
    <Card title="Hardware" note="In this time range">
      <Loaded load={load} what="the GPU's identity">
        {(rows) => (
          <Table
            id="identity"
            rows={rows.toSorted((a, b) => b.value - a.value)}
            columns={[
              { ...column("Node", "node"), link: (s) => links.node(s.labels) },
              column("PCI address", "pci_bus_id"),
              column("Serial number", "serial"),
              column("Driver", "driver"),
              { title: "Status", value: (s) => (s.value ? "" : "Earlier") },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

function Failures({ labels, window }: Scope) {
  const events = `varve:ledger_gpu_failures${selector(labels)}`;
  const load = useLoad(
    async (api) => {
      const range = await api.lookback(YEAR);
      const samples = (over: Over) => `max by (cluster, node, reason, failure) (${over(events)})`;
      const spans = await loadSpans(api, { samples }, { ...window, range });
      return { range, rows: spans.sort((a, b) => b.first - a.first) };
    },
    [events, window.end],
  );
  const restricted = useSession().matchers.length > 0;
  const note = `In the ${formatLookback(load.data?.range)} up to the end of this time range, in any node`;
  return (
    <Card title="Failures" note={note}>
      <Loaded load={load} what="the GPU's failures">
        {({ rows }) => (
          <Table
            id="failures"
            rows={rows}
            limit={5}
            empty={restricted ? "None that your credential may see." : "None."}
            columns={[
              {
                title: "Recorded",
                value: (f) => f.first,
                render: (f) => <a href={links.gpu(labels as Labels, around(f.first))}>{formatTime(f.first)}</a>,
              },
              {
                title: "Reason",
                value: (f) => faultName(f.labels).replace("xid", "XID"),
                link: (f) => f.labels.failure && links.failure(f.labels.failure),
              },
              { title: "Node", value: (f) => f.labels.node },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

const NO_ERRORS = "No throttling, memory errors or link errors are on record. Status says which are not exported.";

/** Charts of errors appear only if there are any, so they are evidence. What healthy hardware also has is folded. */
function History({ episodes, hardware, ...scope }: Scope & { episodes: Load<Episode[]>; hardware?: Hardware }) {
  const { labels, window } = scope;
  return (
    <MarksContext value={marksOf(episodes.data)}>
      {hardware && <Diagnostics loader={loadErrors} none={NO_ERRORS} {...{ hardware, window }} />}
      <Fold title="Readings" note="Utilization, power, temperature, memory, traffic and host load">
        <div class="grid">
          <ReadingPanels {...scope} />
        </div>
        {hardware && <Diagnostics loader={loadSurroundings} {...{ hardware, window }} />}
      </Fold>
      <Fold title="Usage" note="Workloads and states in this time range">
        <div class="grid">
          <WorkloadHistory {...scope} />
          <StatesPanel
            {...scope}
            metric="gpu_seconds"
            {...(labels.uuid && { title: "Time by state", unit: "ratio" })}
          />
        </div>
      </Fold>
    </MarksContext>
  );
}
