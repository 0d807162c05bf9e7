import { useEffect } from "preact/hooks";
import { AlertBanner, AlertsCard, marksOf, useEpisodes } from "../components/alerts";
import { MarksContext } from "../components/chart";
import { TimePicker } from "../components/controls";
import { Badge, Card, Empty, Loaded, Notice, PageHeader, Tile } from "../components/layout";
import { Crumbs, columns } from "../components/panels";
import { Strip } from "../components/strip";
import { Table } from "../components/table";
import { Timeline } from "../components/timeline";
import { type Labels, useLoad, useSession } from "../lib/api";
import { format, formatSpan, plural } from "../lib/format";
import { sum } from "../lib/math";
import { type State, WAITING, around, during, links, states } from "../lib/model";
import { HOUR, formatDuration, setWindow, useWindow } from "../lib/time";
import { param, setParams } from "../lib/url";
import { type Charges, STRAGGLER_TIME, type Workload, isStraggler, loadCharges, loadWorkload } from "../lib/workload";

export function WorkloadPage() {
  const labels = { cluster: param("cluster"), team: param("team"), workload: param("workload") };
  const window = useWindow();
  const load = useLoad((api) => loadWorkload(api, labels, window), [labels, window]);
  const price = param("price");
  const { data: charges, error } = useLoad((api) => loadCharges(api, labels, window, price), [labels, window, price]);
  const episodes = useEpisodes({ labels, window });
  const { first, last } = load.data ?? {};
  // An alert can be older than the workload.
  const marks = marksOf(episodes.data).map((mark) => ({ ...mark, start: Math.max(mark.start, first ?? 0) }));
  const short = first! > 0 && last! - first! < window.range / 2 && window.range > HOUR;
  const run = short ? during(Math.min(first! - window.step, last! - HOUR), last! + window.step) : undefined;
  // A search knows only that the workload ran in its time range.
  useEffect(() => {
    if (param("zoom") && load.data) setParams({ ...run, zoom: undefined }, "replaceState");
  }, [load.data]);
  return (
    <>
      <PageHeader
        title={labels.workload || "Unnamed workload"}
        above={<Crumbs labels={labels} levels={["cluster", "team"]} />}
        below={first! > 0 && `Seen from ${formatSpan(first!, last!)}`}
      >
        {run && <button onClick={() => setParams(run)}>Zoom to its run</button>}
        <TimePicker window={window} onChange={setWindow} />
      </PageHeader>
      <Loaded load={load} what="the workload">
        {(workload) =>
          workload ? (
            <>
              {workload.waits.map((wait) => (
                <Wait {...wait} cluster={labels.cluster} />
              ))}
              <AlertBanner load={episodes} {...{ labels, window }} />
              {error && <Notice tone="warning">Cannot show costs: {error.message}</Notice>}
              <Summary {...{ workload, charges }} />
              <div class="with-aside">
                <AlertsCard
                  load={episodes}
                  note="Of the workload, and of its GPUs, nodes and racks while it held them"
                />
                <MarksContext value={marks}>
                  <Timeline {...{ labels, workload, charges }} />
                </MarksContext>
              </div>
              <Members workload={workload} />
            </>
          ) : (
            <Card title="Timeline">
              <Empty>This workload held no GPUs in this time range.</Empty>
            </Card>
          )
        }
      </Loaded>
    </>
  );
}

function Wait({
  labels,
  start,
  end,
  earlier,
  ongoing,
  hours,
  cluster,
}: Workload["waits"][number] & { cluster: string }) {
  const failed: Labels = { cluster, node: labels.failed_node };
  const span = formatSpan(start, ongoing ? undefined : end);
  return (
    <Notice tone={ongoing ? "bad" : "warning"}>
      <b>
        This workload {ongoing ? "is" : "was"} {labels.state}
      </b>{" "}
      ({span}
      {earlier && ", and earlier"}).{" "}
      {labels.state === "stalled" ? (
        "Stalled GPUs report full utilization, but do no work, as when a collective operation hangs."
      ) : (
        <>
          Its GPUs {ongoing ? "wait" : "waited"} for{" "}
          <a href={links.node(failed, around(start, end))}>hardware of {failed.node}</a> that failed. The team is not
          charged for this.
        </>
      )}{" "}
      {format(hours)} GPU-hours are lost in this time range.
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

function Summary({ workload, charges }: { workload: Workload; charges?: Charges }) {
  const { members, hours, energy, usage } = workload;
  const { currency } = useSession();
  const observed = sum((Object.keys(states) as State[]).filter((state) => state !== "unknown").map(hours));
  const stragglers = members.filter(isStraggler).length;
  const nodes = new Set(members.map((m) => m.labels.node)).size;
  const lost = ([...WAITING, "unhealthy"] as State[]).filter(hours);
  return (
    <>
      {stragglers > 0 && (
        <Notice tone="warning">
          <b>{plural(stragglers, "straggler")}.</b> A GPU with a much lower clock than its peers may be holding up the
          whole job.
        </Notice>
      )}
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
            label="Cost"
            value={format(charges.cost, "money")}
            detail={`${currency} for busy, idle and stalled time`}
          />
        )}
        <Tile label="Energy" value={format(energy, "kWh")} detail="drawn by its GPUs" />
      </div>
    </>
  );
}

function Members({ workload: { members, window } }: { workload: Workload }) {
  const recently = formatDuration(Math.max(STRAGGLER_TIME, window.step));
  const peers = `Peers are the workload's busy GPUs in the same node, in its last ${recently}.`;
  return (
    <Card title="GPUs side by side" note={members.some(isStraggler) ? peers : undefined}>
      <Table
        id="members"
        rows={members}
        limit={16}
        columns={[
          { title: "Node", value: (m) => m.labels.node, link: (m) => links.node(m.labels) },
          { ...columns.gpu, value: (m) => `GPU ${m.labels.gpu}` },
          {
            title: "Utilization over time",
            value: (m) => m.history && m.utilization,
            render: (m) => <Strip values={m.history!} ramp="ramp-utilization" label="Utilization over time" />,
          },
          { title: "Busy share", unit: "ratio", value: (m) => m.busyShare },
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
