import { Chart } from "../components/chart";
import { TimePicker } from "../components/controls";
import { Badge, Card, Empty, Loaded, Notice, PageHeader, Tile } from "../components/layout";
import { Crumbs, QueryLink, StatesPanel, columns } from "../components/panels";
import { Strip } from "../components/strip";
import { Table } from "../components/table";
import { type Client, type Labels, type Value, selector, useLoad } from "../lib/api";
import { format, formatTime, plural } from "../lib/format";
import { graphLink } from "../lib/links";
import { groupBy, max, mean, median, sum } from "../lib/math";
import { SHARE, compareLocations, gpuName, heldReading, ledger, links, nodeKey, overStep } from "../lib/model";
import { HOUR, MINUTE, type Window, formatDuration, setWindow, steps, useWindow, withLastStep } from "../lib/time";
import { param } from "../lib/url";

/** One GPU's part in a workload. */
interface Member {
  labels: Labels;
  utilization: Value[];
  power: Value[];
  /** Its power relative to the median of the workload's GPUs in its node, if they are comparable. */
  relativePower?: number;
}

// The thresholds of the GPUStraggler alert.
const [STRAGGLER_POWER, PEER_UTILIZATION, MIN_PEERS, STRAGGLER_TIME] = [0.75, 0.7, 3, 15 * MINUTE];
const isStraggler = (m: Member) => m.relativePower! < STRAGGLER_POWER;
const MAX_LINES = 32;

function queries(match: string, window: Window) {
  const [by, over] = ["cluster, node, gpu, uuid", overStep(window)];
  return {
    share: `max by (${by}) (${over(SHARE + match, "max")})`,
    utilization: heldReading("utilization_ratio", match, by, over),
    power: heldReading("power_watts", match, by, over),
  };
}

async function loadWorkload(api: Client, match: string, window: Window) {
  const q = queries(match, window);
  const read = async (query: string) =>
    groupBy(await api.queryRange(query, withLastStep(window)), (s) => s.labels.uuid);
  const [shares, utilization, power, seconds, joules] = await Promise.all([
    read(q.share),
    read(q.utilization),
    read(q.power),
    api.query(ledger("workload_seconds", match, "state", window.range), window.end),
    api.query(ledger("gpu_joules", match, "", window.range), window.end),
  ]);
  const times = steps(withLastStep(window));
  const none = times.map(() => null);
  const members = [...shares].map(([uuid, [{ labels }]]): Member => {
    return {
      labels,
      utilization: utilization.get(uuid)?.[0].values ?? none,
      power: power.get(uuid)?.[0].values ?? none,
    };
  });
  const held = [...shares.values()].map(([s]) => s.values);
  const active = times.flatMap((_, i) => (held.some((values) => values[i] !== null) ? i : []));
  const last = active.at(-1) ?? 0;
  const whole = members.filter((m) => shares.get(m.labels.uuid)![0].values[last]! > 0.99);
  compare(whole, Math.max(0, last + 1 - Math.ceil(STRAGGLER_TIME / window.step)), last + 1);
  members.sort((a, b) => +isStraggler(b) - +isStraggler(a) || compareLocations(a.labels, b.labels));
  const hours = (state: string) => (seconds.find((s) => s.labels.state === state)?.value ?? 0) / HOUR;
  return {
    times,
    members,
    first: times[active[0]] - window.step,
    last: Math.min(times[last], window.end),
    busy: hours("busy"),
    idle: hours("idle"),
    energy: joules[0]?.value / 3.6e6,
  };
}

/** Sets the relative power from a range of steps. A GPU that holds its peers up draws less power than they do. */
function compare(members: Member[], from: number, to: number) {
  const recent = (values: Value[]) => mean(values.slice(from, to));
  for (const peers of groupBy(members, (m) => nodeKey(m.labels)).values()) {
    if (peers.filter((m) => recent(m.utilization) > PEER_UTILIZATION).length < MIN_PEERS) continue;
    const typical = median(peers.map((m) => recent(m.power)));
    for (const m of peers) m.relativePower = recent(m.power) / typical;
  }
}

export function WorkloadPage() {
  const labels = { cluster: param("cluster"), team: param("team"), workload: param("workload") };
  const window = useWindow();
  const load = useLoad((api) => loadWorkload(api, selector(labels), window), [labels, window]);
  const { first, last, members } = load.data ?? {};
  return (
    <>
      <PageHeader
        title={labels.workload || "Unnamed workload"}
        above={<Crumbs labels={labels} levels={["cluster", "team"]} />}
        below={first! > 0 && `Seen between ${formatTime(first!)} and ${formatTime(last!)}`}
      >
        {first! > 0 && last! - first! < window.range / 2 && window.range > HOUR && (
          <button onClick={() => setWindow(Math.max(HOUR, last! - first! + 2 * window.step), last! + window.step)}>
            Zoom to its run
          </button>
        )}
        <TimePicker window={window} onChange={setWindow} />
      </PageHeader>
      <Loaded load={load} what="the workload">
        {(workload) =>
          members!.length ? (
            <Workload {...{ workload, labels, window }} />
          ) : (
            <Card title="GPUs side by side">
              <Empty>This workload held no GPUs in this time range.</Empty>
            </Card>
          )
        }
      </Loaded>
    </>
  );
}

function Workload(props: { workload: Awaited<ReturnType<typeof loadWorkload>>; labels: Labels; window: Window }) {
  const { labels, window } = props;
  const { times, members, busy, idle, energy } = props.workload;
  const stragglers = members.filter(isStraggler);
  const nodes = new Set(members.map((m) => nodeKey(m.labels))).size;
  const peak = max(members.map((m) => max(m.power)));
  const recently = formatDuration(Math.max(STRAGGLER_TIME, window.step));
  const peers = `Peers are the workload's busy GPUs in the same node, in its last ${recently}.`;
  const chart = (title: string, field: "utilization" | "power", unit: "ratio" | "watts") => (
    <Card
      title={title}
      note={members.length > MAX_LINES ? `The first ${MAX_LINES} of ${members.length} GPUs` : undefined}
      actions={<QueryLink to={graphLink(queries(selector(labels), window)[field], window)} />}
    >
      <Chart
        {...{ times, unit }}
        lines={members
          .slice(0, MAX_LINES)
          .map((m) => ({ label: nodes > 1 ? gpuName(m.labels) : `GPU ${m.labels.gpu}`, values: m[field] }))}
        onZoom={setWindow}
      />
    </Card>
  );
  return (
    <>
      {stragglers.length > 0 && (
        <Notice tone="warning">
          <b>{plural(stragglers.length, "straggler")}.</b> A GPU that draws much less power than its peers may be
          holding up the whole job.
        </Notice>
      )}
      <div class="tiles">
        <Tile label="GPUs" value={format(members.length)} detail={`on ${plural(nodes, "node")}`} />
        <Tile
          label="Utilization"
          value={format(mean(members.flatMap((m) => m.utilization)), "ratio")}
          detail="on average"
        />
        <Tile label="Busy" color="busy" value={format(busy)} detail="GPU-hours" />
        <Tile
          label="Allocated but idle"
          color="idle"
          value={format(idle)}
          detail={`GPU-hours, ${format(idle / sum([busy, idle]), "ratio")} of the allocation`}
        />
        <Tile label="Energy" value={format(energy, "kWh")} detail={`peak ${format(peak, "watts")} per GPU`} />
      </div>
      <Card title="GPUs side by side" note={members.some((m) => m.relativePower) ? peers : undefined}>
        <Table
          id="members"
          rows={members}
          limit={16}
          columns={[
            { title: "Node", value: (m) => m.labels.node, link: (m) => links.node(m.labels) },
            { ...columns.gpu, value: (m) => `GPU ${m.labels.gpu}` },
            {
              title: "Utilization over time",
              value: (m) => mean(m.utilization),
              render: (m) => <Strip values={m.utilization} ramp="ramp-utilization" label="Utilization over time" />,
            },
            { title: "Utilization", unit: "ratio", value: (m) => mean(m.utilization) },
            { title: "Power", unit: "watts", value: (m) => mean(m.power) },
            {
              title: "Power vs. peers",
              unit: "ratio",
              value: (m) => m.relativePower,
              render: (m) => [
                isStraggler(m) && <Badge tone="warning">Straggler</Badge>,
                " ",
                format(m.relativePower, "ratio"),
              ],
            },
          ]}
        />
      </Card>
      <div class="grid">
        {chart("Utilization", "utilization", "ratio")}
        {chart("Power", "power", "watts")}
        <StatesPanel metric="workload_seconds" labels={labels} window={window} height={140} wide />
      </div>
    </>
  );
}
