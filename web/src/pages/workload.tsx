import { useEffect } from "preact/hooks";
import { AlertBanner, AlertsCard, marksOf, useEpisodes } from "../components/alerts";
import { MarksContext } from "../components/chart";
import { TimePicker } from "../components/controls";
import { Diagnostics } from "../components/diagnostics";
import { ExternalLinks } from "../components/external";
import { FailuresDuringStall } from "../components/failures";
import { Fold } from "../components/fold";
import { Badge, Card, Empty, Facts, Loaded, Notice, PageHeader, StateLabel, Tile } from "../components/layout";
import { Crumbs, columns } from "../components/panels";
import { RunSummary, spanOf, useRuns } from "../components/run";
import { Strip } from "../components/strip";
import { Table } from "../components/table";
import { Timeline } from "../components/timeline";
import { type Episode, formatTimes } from "../lib/alerts";
import { type Labels, useLoad, useSession } from "../lib/api";
import { loadSurroundings } from "../lib/diagnostics";
import { format, formatSpan, plural } from "../lib/format";
import { sum } from "../lib/math";
import { type State, around, during, links, states } from "../lib/model";
import { type Owner, findWorkloads, loadOwner } from "../lib/owners";
import { type Run, jobName } from "../lib/runs";
import { HOUR, MINUTE, type Window, formatDuration, formatLookback, setWindow, useWindow } from "../lib/time";
import { markEstimate, param, setParams } from "../lib/url";
import {
  type Charges,
  LOST,
  STRAGGLER_TIME,
  type Workload,
  isStraggler,
  loadCharges,
  loadWorkload,
} from "../lib/workload";

/** The key starts the page afresh once a workload has been found by its name. */
export const WorkloadPage = () => <WorkloadView key={`${param("cluster")}\n${param("team")}`} />;

function WorkloadView() {
  // A team can have workloads of one name in several namespaces.
  const namespace = ["", param("team")].includes(param("namespace")) ? {} : { namespace: param("namespace") };
  const labels = {
    cluster: param("cluster"),
    team: param("team"),
    workload: param("workload"),
    ...namespace,
  } as Labels;
  const window = useWindow();
  const load = useLoad((api) => loadWorkload(api, labels, window), [labels, window]);
  const owner = useLoad((api) => loadOwner(api, labels, window), [labels, window]);
  const runs = useRuns(labels, window);
  const episodes = useEpisodes({ labels, window });
  const { start: first = 0, end: last = 0 } = load.data?.recorded ?? {};
  // An alert can be older than the workload.
  const marks = marksOf(episodes.data).map((mark) => ({ ...mark, start: Math.max(mark.start, first) }));
  const isWorthZooming = first > 0 && last - first < window.range / 2 && window.range > HOUR;
  const run = isWorthZooming ? during(Math.min(first - MINUTE, last - HOUR), last + MINUTE) : undefined;
  // A search knows only that the workload ran in its time range.
  useEffect(() => {
    if (param("zoom") && load.data) setParams({ ...run, zoom: undefined }, "replaceState");
  }, [load.data]);
  return (
    <>
      <PageHeader
        title={jobName({ name: owner.data?.name, workload: labels.workload }) || "Unnamed workload"}
        above={<Crumbs labels={labels} levels={["cluster", "team"]} />}
        below={load.data && (runs.data || runs.error) && describeRun(load.data, runs.data?.runs)}
      >
        <ExternalLinks labels={{ ...labels, namespace: owner.data?.namespaces[0] }} window={window} />
        {run && <button onClick={() => setParams(run)}>Zoom to its run</button>}
        <TimePicker window={window} onChange={setWindow} />
      </PageHeader>
      <Loaded load={load} what="the workload">
        {(workload) =>
          workload ? (
            <>
              {workload.waits.map((wait) => (
                <Wait
                  {...wait}
                  when={describeWait(wait, episodes.data)}
                  loss={runs.data && describeLoss(wait, runs.data.runs)}
                  lastProgress={workload.lastProgress}
                  live={window.live}
                  cluster={labels.cluster}
                />
              ))}
              {workload.waits
                .filter((wait) => wait.labels.state === "stalled")
                .map(({ start, end }) => (
                  <FailuresDuringStall labels={labels} start={workload.lastProgress ?? start} end={end} />
                ))}
              <AlertBanner load={episodes} window={window} />
              <Stragglers count={workload.members.filter(isStraggler).length} />
              {labels.workload && <RunSummary load={runs} {...{ labels, workload }} />}
              <Loaded load={owner} what="the owner">
                {(owner) => <OwnerFacts team={labels.team} {...owner} />}
              </Loaded>
              <AlertsCard load={episodes} note="Of the workload, and of its GPUs, nodes and racks while it held them" />
              <MarksContext value={marks}>
                <Fold title="Usage and timeline" note="Steps, power, clocks and errors in this time range">
                  <UsageOverTime {...{ labels, workload }} />
                </Fold>
                <Fold title="Its GPUs" note="Side by side, with links to their nodes">
                  <Members workload={workload} />
                </Fold>
                <Fold title="Network and hosts" note="Traffic, CPU and memory of its nodes">
                  <Hosts cluster={labels.cluster} workload={workload} />
                </Fold>
              </MarksContext>
            </>
          ) : (
            <Elsewhere {...{ labels, window }} />
          )
        }
      </Loaded>
    </>
  );
}

/** Dates a workload as its tiles do, by its latest run. Only one that has no run on record is dated by the ledger. */
function describeRun({ recorded }: Workload, [run, earlier]: Run[] = []) {
  if (run) return `${earlier ? "Latest run" : "Run"}: ${spanOf(run)}`;
  return `Held GPUs: ${formatTimes(recorded)}`;
}

const MAX_EARLIER_WAITS = 3;

const waitAlerts: Labels = { stalled: "GPUWorkloadStalled", blocked: "GPUWorkloadBlocked" };

/** A wait that has an alert is dated by it, so that the page gives one start for both. */
function describeWait(wait: Workload["waits"][number], episodes?: Episode[]) {
  const overlaps = (e: Episode) => (e.ongoing && wait.ongoing) || (e.start <= wait.end && e.end >= wait.start);
  const alert = episodes?.find((e) => e.name === waitAlerts[wait.labels.state] && overlaps(e));
  const latest = alert ? `alert active ${formatTimes(alert)}` : formatTimes(wait);
  const earlier = wait.earlier.slice(0, MAX_EARLIER_WAITS).map((times) => `also ${formatTimes(times)}`);
  const rest = wait.earlier.length - earlier.length;
  return [latest, ...earlier, ...(rest ? [`and ${plural(rest, "earlier time")}`] : [])].join("; ");
}

/** A job's figure is that of its run, which counts from the last step. The ledger notices a hang only later. */
function describeLoss({ labels, hours }: Workload["waits"][number], runs: Run[]) {
  const ofRun = runs.length === 1 && runs[0].phases?.[labels.state];
  if (ofRun) return `In all, the run has been ${labels.state} for ${format(ofRun)} GPU-hours.`;
  return `${format(hours)} GPU-hours are lost in this time range.`;
}

const MAX_PODS = 3;

function OwnerFacts({ team, user, partition, namespaces, pods }: Owner & { team: string }) {
  const podList =
    pods.length > MAX_PODS ? (
      <details>
        <summary>{`${pods[0]} and ${pods.length - 1} more`}</summary>
        {pods.slice(1).join(", ")}
      </details>
    ) : (
      pods.join(", ")
    );
  const teamLink = team ? <a href={links.team({ team })}>{team}</a> : "Unknown";
  return (
    <section class="card owner" aria-label="Owner">
      <Facts
        facts={{ Team: teamLink, User: user, Partition: partition, Namespace: namespaces.join(", "), Pods: podList }}
      />
    </section>
  );
}

/** Looks for a workload that is not where and when the address says, for example because that has only its name. */
function Elsewhere({ labels, window }: { labels: Labels; window: Window }) {
  const load = useLoad(
    async (api) => (labels.workload ? findWorkloads(api, labels, window) : null),
    [labels, window.range, window.live || window.end],
  );
  const { found = [], range = window.range } = load.data ?? {};
  const time = { range: formatDuration(range), end: param("end"), zoom: "run" };
  useEffect(() => {
    if (found.length !== 1) return;
    const hasChosenTime = param("range") || param("start") || param("end");
    if (!hasChosenTime) setParams({ ...found[0].labels, ...time }, "replaceState");
    else if (range === window.range) setParams(found[0].labels, "replaceState");
  }, [load.data]);
  const { matchers } = useSession();
  const note = found.length && range > window.range ? "None held GPUs in this time range, but these did earlier." : "";
  return (
    <Card title="Workloads of this name" note={note}>
      <Loaded load={load} what="the workloads">
        {() =>
          found.length ? (
            <Table
              id="found"
              rows={found}
              columns={[
                { ...columns.workload, link: (s) => links.workload(s.labels, time) },
                { title: "Cluster", value: (s) => s.labels.cluster },
                { title: "GPU-hours", unit: "number", value: (s) => s.value / HOUR },
              ]}
            />
          ) : (
            <Empty>
              {matchers.length
                ? `Not found, or not yours: this credential sees only ${matchers.join(", ")}. Among those, no`
                : "Not found: no"}{" "}
              workload of this name held GPUs in the {formatLookback(range)} up to the end of this time range.
            </Empty>
          )
        }
      </Loaded>
    </Card>
  );
}

/** Each host has hundreds of series, and a line in each chart. */
const MAX_HOSTS = 8;

function Hosts({ cluster, workload: { nodes, window } }: { cluster: string; workload: Workload }) {
  return (
    <>
      {nodes.length > MAX_HOSTS && (
        <p class="muted">
          Traffic and host load are charted for the first {MAX_HOSTS} nodes of its GPUs. The others have them on their
          own pages.
        </p>
      )}
      <Diagnostics
        loader={loadSurroundings}
        hardware={{ cluster, nodes: nodes.slice(0, MAX_HOSTS) }}
        window={window}
        none="Its nodes report none of these."
      />
    </>
  );
}

type WaitProps = Workload["waits"][number] & {
  when: string;
  loss?: string;
  lastProgress?: number;
  cluster: string;
  live: boolean;
};

function Wait({ labels, start, end, ongoing, loss, when, lastProgress, cluster, live }: WaitProps) {
  const stillIs = live ? "is" : "was still";
  const failed: Labels = { cluster, node: labels.failed_node };
  return (
    <Notice tone={ongoing ? "bad" : "warning"}>
      <b>
        This workload {ongoing ? stillIs : "was"} {labels.state}
        {ongoing && !live && " at the end of this time range"}
      </b>{" "}
      ({when}).{" "}
      {labels.state === "stalled" ? (
        <>
          {lastProgress && `Its work stopped at ${formatSpan(lastProgress, lastProgress)}. `}
          Stalled GPUs look busy, but make no progress, as when a collective operation hangs.
        </>
      ) : (
        <>
          {failed.node && (
            <>
              Its GPUs {ongoing ? "wait" : "waited"} for{" "}
              <a href={links.node(failed, around(start, end))}>hardware of {failed.node}</a> that failed.{" "}
            </>
          )}
          The team is not charged for{" "}
          {labels.failure ? <a href={links.failure(labels.failure)}>this failure</a> : "this"}.
        </>
      )}{" "}
      {loss}
    </Notice>
  );
}

function Usage({ utilization, sm, tensor, memory, size }: Workload["usage"]) {
  const activities = Object.entries({ SM: sm, tensor }).flatMap(([name, v]) =>
    v === undefined ? [] : `${name} ${format(v, "ratio")}`,
  );
  return (
    <>
      {utilization !== undefined && (
        <Tile
          label="Mean utilization"
          value={format(utilization, "ratio")}
          detail={activities.join(", ") || "of its charged time"}
        />
      )}
      {memory !== undefined && (
        <Tile
          label="Peak memory"
          value={format(memory, "bytes")}
          detail={size ? `of ${format(size, "bytes")} per GPU` : "on one GPU or partition"}
        />
      )}
    </>
  );
}

function Stragglers({ count }: { count: number }) {
  if (!count) return null;
  return (
    <Notice tone="warning">
      <b>{plural(count, "straggler")}.</b> A GPU with a much lower clock than its peers may be holding up the whole job.
    </Notice>
  );
}

function UsageOverTime({ labels, workload }: { labels: Labels; workload: Workload }) {
  const { window } = workload;
  const price = param("price");
  const { data: charges, error } = useLoad((api) => loadCharges(api, labels, window, price), [labels, window, price]);
  return (
    <>
      {error && <Notice tone="warning">Cannot show costs: {error.message}</Notice>}
      <Summary {...{ workload, charges }} />
      <Timeline {...{ labels, workload, charges }} />
    </>
  );
}

function Summary({ workload, charges }: { workload: Workload; charges?: Charges }) {
  const { members, hours, energy, usage } = workload;
  const { currency } = useSession();
  const observed = sum((Object.keys(states) as State[]).filter((state) => state !== "unknown").map(hours));
  const nodes = new Set(members.map((m) => m.labels.node)).size;
  const lost = LOST.filter(hours);
  return (
    <div class="tiles narrow">
      <Tile label="GPUs" value={format(members.length)} detail={`on ${plural(nodes, "node")}`} />
      <Tile
        label="Busy share"
        color="busy"
        value={format(Math.min(hours("busy") / observed, lost.length ? 0.99 : 1), "ratio")} // Not rounded up to all.
        detail={`${format(hours("busy"))} of ${format(observed)} GPU-hours`}
      />
      {[...lost, "idle" as const].map((state) => (
        <Tile
          label={states[state]}
          color={state}
          value={format(hours(state))}
          detail={`GPU-hours, ${format(hours(state) / observed, "ratio")} of its time`}
        />
      ))}
      <Usage {...usage} />
      {charges?.prices[0] && (
        <Tile
          label="Cost in this range"
          value={format(charges.cost, "money")}
          detail={markEstimate(`${currency} for busy, idle and stalled time`)}
        />
      )}
      <Tile label="Energy" value={format(energy, "kWh")} detail="drawn by its GPUs" />
    </div>
  );
}

function Members({ workload: { members, hours } }: { workload: Workload }) {
  const peers = `Peers are the workload's busy GPUs in the same node, in its last ${formatDuration(STRAGGLER_TIME)}.`;
  return (
    <Card
      title="GPUs side by side"
      note={members.some(isStraggler) ? peers : undefined}
      actions={LOST.filter(hours).map((state) => (
        <StateLabel state={state} />
      ))}
    >
      <Table
        id="members"
        rows={members}
        limit={16}
        columns={[
          { title: "Node", value: (m) => m.labels.node, link: (m) => links.node(m.labels) },
          { ...columns.gpu, value: (m) => `GPU ${m.labels.gpu}` },
          {
            title: "Utilization over time",
            value: (m) => m.history && (m.utilization ?? 0),
            render: (m) => <Strip values={m.history!} ramp="ramp-utilization" label="Utilization over time" />,
          },
          { title: "Busy share", unit: "ratio", value: (m) => m.busyShare },
          { title: "Lost share", unit: "ratio", value: (m) => m.lostShare },
          { title: "Utilization", unit: "ratio", value: (m) => m.utilization },
          { title: "Power", unit: "watts", value: (m) => m.power },
          {
            title: "Clock vs. peers",
            unit: "ratio",
            value: (m) => m.relativeClock,
            render: (m) => [
              isStraggler(m) && <Badge tone="warning">Straggler</Badge>,
              " ",
              format(m.relativeClock, "ratio"),
            ],
          },
        ]}
      />
    </Card>
  );
}
