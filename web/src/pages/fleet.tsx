import { useMemo } from "preact/hooks";

import { Search, Segmented, TimePicker, searchFilter, useDraft } from "../components/controls";
import { HeatMap } from "../components/heatmap";
import { Badge, Card, Empty, Icon, Loaded, Notice, PageHeader, Swatch } from "../components/layout";
import { GPUTiles, RackPanels, StatesPanel, columns } from "../components/panels";
import { Table } from "../components/table";
import { type Labels, type Sample, selector, useLoad, useSession } from "../lib/api";
import { type Coloring, colorings } from "../lib/coloring";
import { format, formatTime } from "../lib/format";
import { groupBy, max, mean } from "../lib/math";
import { type GPU, type Reading, Snapshot, faultName, gpuName, links, subjectOf, workloadKey } from "../lib/model";
import { useTheme } from "../lib/theme";
import { DAY, type Window, formatAge, setWindow, steps, timeParam, useWindow } from "../lib/time";
import { choice, href, param, setParams } from "../lib/url";
import { NoGPUs } from "./welcome";

const modes = {
  utilization: "Utilization",
  temperature: "Temperature",
  power: "Power",
  health: "Health",
  team: "Team",
};
const filterNames = ["cluster", "rack", "team"] as const;

export function FleetPage() {
  const restricted = useSession().matchers.length > 0;
  const window = useWindow(DAY);
  const time = timeParam("at") ?? window.end;
  const load = useLoad<{ time: number; gpus: GPU[] }>(
    async (api, preview) => {
      // The heat map does not wait for readings that it does not show.
      const [snapshot, sensors] = [new Snapshot(api, {}, time, restricted), ["power", "temperature"] as Reading[]];
      const [shown, others] = [true, false].map((is) => sensors.filter((s) => (s === param("color")) === is));
      const gpus = await snapshot.load(shown);
      preview({ time, gpus });
      return { time, gpus: await snapshot.extend(gpus, others) };
    },
    [time],
  );
  const filters = filterNames.filter((name) => param(name));
  const live = window.live && !param("at");
  return (
    <>
      <PageHeader title="Fleet" below={live ? "Live" : formatTime(time)}>
        {filters.map((name) => (
          <button class="chip" title="Remove this filter" onClick={() => setParams({ [name]: undefined })}>
            {name}: {param(name)} <Icon name="close" />
          </button>
        ))}
        <Search placeholder="Search nodes, racks, teams, workloads" />
        <TimePicker window={window} onChange={setWindow} />
      </PageHeader>
      <Loaded load={load} what="the fleet">
        {({ gpus, time }) => (gpus.length || !live ? <Fleet {...{ gpus, time, window }} /> : <NoGPUs time={time} />)}
      </Loaded>
    </>
  );
}

function Fleet({ gpus: all, time, window }: { gpus: GPU[]; time: number; window: Window }) {
  const [cluster, rack, team] = filterNames.map((name) => param(name) || undefined);
  const gpus = useMemo(() => {
    const matches = searchFilter();
    return all.filter(
      ({ labels, owners, faults, state }) =>
        (!cluster || labels.cluster === cluster) &&
        (!rack || labels.rack === rack) &&
        (!team || owners.some((owner) => owner.team === team)) &&
        matches(() => [
          state,
          ...[labels, ...owners].flatMap(Object.values),
          ...faults.map((f) => faultName(f.labels)),
        ]),
    );
  }, [all, cluster, rack, team, param("q")]);
  const mode = choice("color", modes);
  const coloring = useMemo(() => colorings[mode](all), [all, mode, useTheme()]);
  const metric = rack ? (team ? "gpu_seconds" : "rack_seconds") : "team_seconds";
  return (
    <>
      <CriticalAlerts labels={{ cluster, rack }} time={time} />
      {gpus.length > 0 && <GPUTiles gpus={gpus} />}
      <Card
        title="GPUs"
        actions={<Segmented label="Color by" options={modes} value={mode} onChange={(color) => setParams({ color })} />}
      >
        {gpus.length ? (
          <HeatMap gpus={gpus} coloring={coloring} />
        ) : (
          <Empty>{all.length ? "No GPU matches." : "No GPUs were reporting at this time."}</Empty>
        )}
        <footer>
          <Legend coloring={coloring} />
          <Slider window={window} />
        </footer>
      </Card>
      {rack && <RackPanels labels={{ cluster, rack }} window={window} />}
      <StatesPanel
        metric={metric}
        labels={{ cluster, rack, team }}
        window={window}
        height={150}
        marker={timeParam("at")}
      />
      <div class="grid">
        <Attention gpus={gpus} time={time} />
        <Workloads gpus={gpus} />
      </div>
    </>
  );
}

/** Names the critical alerts that fire at a time, with the subject of those that have only one. */
function CriticalAlerts({ labels, time }: { labels: Partial<Labels>; time: number }) {
  const query = `ALERTS${selector({ ...labels, alertstate: "firing", severity: "critical" })}`;
  const load = useLoad((api) => api.query(query, time), [query, time]);
  const describe = ([name, alerts]: [string, Sample[]]) => {
    const subject = alerts.length === 1 && subjectOf(alerts[0].labels);
    return (
      <span>
        <b>{name}</b>{" "}
        <a href={subject ? subject.link : href("alerts", { q: name })}>
          {subject ? subject.name : `× ${alerts.length}`}
        </a>
      </span>
    );
  };
  if (load.data?.length === 0 || (!load.data && !load.error)) return null;
  return (
    <Loaded load={load} what="the alerts">
      {(alerts) => (
        <Notice tone="bad">
          <div class="alerts">{[...groupBy(alerts, (a) => a.labels.alertname)].map(describe)}</div>
        </Notice>
      )}
    </Loaded>
  );
}

function Legend({ coloring: { ramp, keys } }: { coloring: Coloring }) {
  return (
    <div class="legend">
      {ramp && (
        <span>
          {ramp.low}
          <i class="ramp" style={{ background: `linear-gradient(to right, var(--${ramp.name}))` }} />
          {ramp.high}
        </span>
      )}
      {[...(keys ?? []), { label: "Unhealthy", color: "unhealthy" }].map(({ label, color }) => (
        <span>
          <Swatch color={color} />
          {label}
        </span>
      ))}
      <span>
        <i class="swatch hollow" />
        No reading
      </span>
    </div>
  );
}

/** Chooses the instant that the page shows. Its last position is the end of the window. */
function Slider({ window }: { window: Window }) {
  const times = steps(window);
  const end = times.at(-1)!;
  const [time, setTime] = useDraft(timeParam("at") ?? end, (t) =>
    setParams({ at: t < end ? t : undefined }, "replaceState"),
  );
  const text = time === end && window.live ? "Now" : formatTime(time);
  return (
    <div class="slider">
      <output>{text}</output>
      <input
        type="range"
        aria-label="Time"
        aria-valuetext={text}
        min={times[0]}
        max={end}
        step={window.step}
        value={time}
        onInput={(e) => setTime(e.currentTarget.valueAsNumber)}
      />
    </div>
  );
}

interface Problem {
  name: string;
  link: string;
  text: string;
  /** Lower is more urgent. */
  rank: number;
  rack?: string;
  since?: number;
  temperature?: number;
}

/** From this many, the hot GPUs of a rack are one problem. */
const MIN_HOT_RACK = 4;

function problems(gpus: GPU[], hot: Set<string>) {
  const ofGPU = ({ labels, faults, state, temperature }: GPU): Problem => ({
    name: gpuName(labels),
    link: links.gpu(labels),
    text: faults.map((f) => faultName(f.labels)).join(", ") || "Too hot",
    rank: state === "unhealthy" ? 0 : faults.length ? 2 : 1,
    rack: labels.rack,
    since: faults[0]?.value,
    temperature,
  });
  const ofRack = (gpus: GPU[]): Problem[] => {
    const { cluster, rack } = gpus[0].labels;
    if (!rack || gpus.length < MIN_HOT_RACK) return gpus.map(ofGPU);
    const link = links.fleet({
      cluster,
      rack,
      color: "temperature",
      range: param("range"),
      end: param("end"),
      at: param("at"),
    });
    const temperature = max(gpus.map((g) => g.temperature));
    return [{ name: `${gpus.length} GPUs`, link, text: "Too hot", rank: 0, rack, temperature }];
  };
  const overheating = gpus.filter((g) => !g.faults.length && hot.has(g.labels.uuid));
  const racks = [...groupBy(overheating, (g) => `${g.labels.cluster}\n${g.labels.rack}`).values()];
  const all = [...gpus.filter((g) => g.faults.length).map(ofGPU), ...racks.flatMap(ofRack)];
  return all.sort((a, b) => a.rank - b.rank || (b.temperature ?? 0) - (a.temperature ?? 0));
}

/** Lists the GPUs that have a fault, or are close to a temperature limit. */
function Attention({ gpus, time }: { gpus: GPU[]; time: number }) {
  const restricted = useSession().matchers.length > 0;
  // These are the thresholds of the alerts.
  const query = "varve:gpu_temperature_headroom_celsius <= 3 or varve:gpu_memory_temperature_headroom_celsius <= 5";
  const load = useLoad(async (api) => new Set((await api.query(query, time)).map((s) => s.labels.uuid)), [time]);
  return (
    <Card title="Needs attention" note="GPUs with a fault, or close to a temperature limit">
      <Loaded load={load} what="the temperature limits">
        {(hot) => (
          <Table
            id="attention"
            limit={8}
            rows={problems(gpus, hot)}
            empty={restricted ? "No faults that this credential may see." : "No faults, and no GPU is too hot."}
            columns={[
              { title: "GPU", value: (p) => p.name, link: (p) => p.link },
              {
                title: "Problem",
                value: (p) => p.text,
                render: (p) => <Badge tone={p.rank ? "warning" : "bad"}>{p.text}</Badge>,
              },
              { title: "Rack", value: (p) => p.rack },
              { title: "For", value: (p) => p.since, render: (p) => formatAge(time - p.since!) },
              { title: "Temperature", unit: "celsius", value: (p) => p.temperature },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

function Workloads({ gpus }: { gpus: GPU[] }) {
  const rows = useMemo(() => {
    const held = gpus.flatMap((gpu) => gpu.owners.map((labels) => ({ gpu, labels })));
    const rows = [...groupBy(held, (h) => workloadKey(h.labels)).values()].map((parts) => ({
      labels: parts[0].labels,
      gpus: parts.length,
      idle: parts.filter((p) => p.gpu.state === "idle").length,
      utilization: mean(parts.map((p) => p.gpu.utilization)),
    }));
    return rows.sort((a, b) => b.idle - a.idle || b.gpus - a.gpus);
  }, [gpus]);
  return (
    <Card title="Workloads" note={`${format(rows.length)} on these GPUs, those with the most idle GPUs first`}>
      <Table
        id="workloads"
        limit={8}
        rows={rows}
        empty="No exporter names a workload on these GPUs."
        columns={[
          columns.workload,
          { title: "GPUs", unit: "number", value: (w) => w.gpus },
          { title: "Idle", unit: "number", value: (w) => w.idle },
          { title: "Utilization", unit: "ratio", bar: "busy", value: (w) => w.utilization },
        ]}
      />
    </Card>
  );
}
