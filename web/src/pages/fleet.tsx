import type { ComponentChildren } from "preact";
import { useMemo } from "preact/hooks";

import { AlertBanner, AlertsCard, marksOf, useEpisodes } from "../components/alerts";
import { MarksContext } from "../components/chart";
import { Segmented, TimePicker, searchFilter, searchWords, useDraft } from "../components/controls";
import { Found } from "../components/found";
import { GroupMap, looksOf } from "../components/groupmap";
import { HeatMap } from "../components/heatmap";
import { Badge, Card, Empty, Icon, Loaded, Notice, PageHeader, Swatch } from "../components/layout";
import { GPUTiles, RackPanels, StatesPanel, columns } from "../components/panels";
import { type Column, Table } from "../components/table";
import { type Client, type Labels, type Load, type Sample, selector, useLoad, useSession } from "../lib/api";
import { type Coloring, colorings } from "../lib/coloring";
import { compareText, format, formatTime } from "../lib/format";
import { groupBy, max, mean, min } from "../lib/math";
import {
  type GPU,
  type Reading,
  type Severity,
  type State,
  faultName,
  gpuName,
  hotGPUs,
  links,
  severities,
  severityOf,
  subjectOf,
  totalsOf,
  withAlerts,
  workloadKey,
} from "../lib/model";
import { type Filter, MAX_ALERTS, MAX_ROWS, Overview, type Summary, total } from "../lib/overview";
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

/** The most cells that the heat map has. More would be too small to see, and slow to load. */
const maxCells = () => Number(param("cells")) || 15_000;

function currentFilter(): Filter {
  const [cluster, rack, team] = filterNames.map((name) => param(name) || undefined);
  return { cluster, rack, team, words: searchWords() };
}

export function FleetPage() {
  const restricted = useSession().matchers.length > 0;
  const window = useWindow(DAY);
  const time = timeParam("at") ?? window.end;
  const load = useLoad(async (api) => ({ time, racks: await new Overview(api, {}, time, restricted).racks() }), [time]);
  const filters = filterNames.filter((name) => param(name));
  const live = window.live && !param("at");
  return (
    <>
      <PageHeader title={param("rack") ? `Rack ${param("rack")}` : "Fleet"} below={live ? "Live" : formatTime(time)}>
        {filters.map((name) => (
          <button class="chip" title="Remove this filter" onClick={() => setParams({ [name]: undefined })}>
            {name}: {param(name)} <Icon name="close" />
          </button>
        ))}
        <TimePicker window={window} onChange={setWindow} />
      </PageHeader>
      {searchWords().length > 0 && <Found words={searchWords()} window={window} />}
      <Loaded load={load} what="the fleet">
        {({ racks, time }) => (racks.length || !live ? <Fleet {...{ racks, time, window }} /> : <NoGPUs time={time} />)}
      </Loaded>
    </>
  );
}

interface Moment {
  time: number;
  window: Window;
}

/** A small fleet is loaded whole, and filtered in the browser. A large one is filtered, and summed up, by queries. */
function Fleet({ racks: all, time, window }: Moment & { racks: Sample[] }) {
  const restricted = useSession().matchers.length > 0;
  const limit = maxCells();
  const large = total(all) > limit;
  const filter = large ? currentFilter() : {};
  const color = choice("color", modes);
  const load = useLoad<{ time: number; filter: Filter; gpus?: GPU[]; summary?: Summary }>(
    async (api, preview) => {
      const overview = new Overview(api, filter, time, restricted);
      const racks = Object.values(filter).some((value) => value?.length) ? await overview.racks() : all;
      // The heat map does not wait for readings that it does not show.
      if (total(racks) > limit) {
        const summary = await overview.load(racks, limit, color, (summary) => preview({ time, filter, summary }));
        return { time, filter, summary };
      }
      const [snapshot, sensors] = [overview.snapshot(), ["power", "temperature"] as Reading[]];
      const [shown, others] = [true, false].map((is) => sensors.filter((s) => (s === color) === is));
      const [bare, alerts] = await Promise.all([snapshot.load(shown), overview.alerts()]);
      const gpus = withAlerts(bare, alerts);
      preview({ time, filter, gpus });
      return { time, filter, gpus: await snapshot.extend(gpus, others) };
    },
    [time, filter, limit, large && color === "team"],
  );
  return (
    <Loaded load={load} what="the fleet">
      {({ time, filter, gpus, summary }) =>
        summary ? (
          <Groups {...{ summary, filter, time, window }} />
        ) : (
          <GPUs gpus={gpus!} empty={!all.length} {...{ time, window }} />
        )
      }
    </Loaded>
  );
}

function Groups({ summary: { groups, totals }, filter, time, window }: Moment & { summary: Summary; filter: Filter }) {
  const restricted = useSession().matchers.length > 0;
  const mode = choice("color", modes);
  const coloring = useMemo(() => colorings[mode](groups.flatMap((g) => looksOf(g, mode))), [groups, mode, useTheme()]);
  const overview = (api: Client) => new Overview(api, filter, time, restricted);
  const troubled = useLoad((api) => overview(api).troubled(), [filter, time]);
  const idle = useLoad((api) => overview(api).idleWorkloads(), [filter, time]);
  const alerts = useAlertSummary(time);
  const kinds = new Set(groups.map(({ labels }) => (labels.node ? "node" : labels.rack ? "rack" : "cluster")));
  const note = `Each cell is a ${[...kinds].sort().reverse().join(" or ")}. Click one, or search, to see single GPUs.`;
  return (
    <>
      <Top {...{ alerts, time, window }}>
        <GPUTiles totals={totals} />
        <MapCard {...{ coloring, window, note }}>
          <GroupMap {...{ groups, mode, coloring }} />
        </MapCard>
      </Top>
      <div class="grid">
        <Attention load={troubled} {...{ alerts, time }} />
        <Card title="Workloads" note={`Up to ${MAX_ROWS} of those with the most idle GPUs`}>
          <Loaded load={idle} what="the workloads">
            {(rows) => (
              <Table
                id="workloads"
                limit={8}
                rows={rows}
                empty="No workload holds an idle GPU."
                columns={[columns.workload, { title: "Idle", unit: "number", bar: "idle", value: (w) => w.value }]}
              />
            )}
          </Loaded>
        </Card>
      </div>
    </>
  );
}

function GPUs({ gpus: all, empty, time, window }: Moment & { gpus: GPU[]; empty: boolean }) {
  const { cluster, rack, team } = currentFilter();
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
  const query = hotGPUs(selector({ cluster, rack }));
  const hot = useLoad(async (api) => new Set((await api.query(query, time)).map((s) => s.labels.uuid)), [query, time]);
  const alerts = useAlertSummary(time);
  return (
    <>
      <Top {...{ alerts, time, window }}>
        {gpus.length > 0 && <GPUTiles totals={totalsOf(gpus)} />}
        <MapCard {...{ coloring, window }}>
          {gpus.length ? (
            <HeatMap gpus={gpus} coloring={coloring} />
          ) : (
            <Empty>
              {empty ? "No GPUs were reporting at this time." : "No GPU matches at this time."}
              <SearchFurther window={window} />
            </Empty>
          )}
        </MapCard>
      </Top>
      {(gpus.length > 0 || !searchWords().length) && (
        <div class="grid">
          <Attention load={{ ...hot, data: hot.data && { gpus, hot: hot.data } }} {...{ alerts, time }} />
          <Workloads gpus={gpus} />
        </div>
      )}
    </>
  );
}

/** Offers a longer time range to a search for something that has ended. */
function SearchFurther({ window }: { window: Window }) {
  const days = [30, 365].find((days) => days * DAY > window.range);
  if (!days || !searchWords().length) return null;
  return <button onClick={() => setWindow(days * DAY, timeParam("end"))}>Search {days} days</button>;
}

function MapCard(props: { coloring: Coloring; window: Window; note?: string; children: ComponentChildren }) {
  const mode = choice("color", modes);
  return (
    <Card
      title="GPUs"
      note={props.note}
      actions={<Segmented label="Color by" options={modes} value={mode} onChange={(color) => setParams({ color })} />}
    >
      {props.children}
      <footer>
        <Legend coloring={props.coloring} />
        <Slider window={props.window} />
      </footer>
    </Card>
  );
}

function States({ window }: { window: Window }) {
  const { cluster, rack, team } = currentFilter();
  if (searchWords().length) return null; // It would show more than was found.
  const metric = rack ? (team ? "gpu_seconds" : "rack_seconds") : "team_seconds";
  return <StatesPanel {...{ metric, window }} labels={{ cluster, rack, team }} height={150} marker={timeParam("at")} />;
}

function useAlertSummary(time: number) {
  const restricted = useSession().matchers.length > 0;
  const filter = currentFilter();
  return useLoad((api) => new Overview(api, filter, time, restricted).alertSummary(), [filter, time]);
}

type Alerts = { alerts: ReturnType<typeof useAlertSummary> };
type Children = { children: ComponentChildren };

/** Puts the alerts above the heat map, and the history below it. */
function Top({ alerts, time, window, children }: Moment & Alerts & Children) {
  if (param("rack")) return <Rack {...{ time, window, children }} />;
  return (
    <>
      <CriticalAlerts alerts={alerts} />
      {children}
      <States window={window} />
    </>
  );
}

function Rack({ time, window, children }: Moment & Children) {
  const { cluster, rack } = currentFilter();
  const scope = { labels: { cluster, rack }, window };
  const episodes = useEpisodes(scope, time);
  return (
    <MarksContext value={marksOf(episodes.data)}>
      <AlertBanner load={episodes} {...scope} />
      {children}
      <AlertsCard load={episodes} note="Of this rack, and of its nodes, GPUs and workloads" wide />
      <RackPanels {...scope} />
      <States window={window} />
    </MarksContext>
  );
}

const alike = (a: Labels, b: Labels) => a.alertname === b.alertname && a.severity === b.severity;
const allAlerts = ({ alertname }: Labels) => href("alerts", { q: alertname });

/** Names the critical alerts, with the subject of those that have only one. Attention reports a failure to load. */
function CriticalAlerts({ alerts: { data } }: Alerts) {
  const critical = data?.counts.filter((count) => count.labels.severity === "critical");
  if (!critical?.length) return null;
  const describe = ({ labels, value }: Sample) => {
    const subject = value === 1 && subjectOf(data!.some.find((s) => alike(s.labels, labels))?.labels ?? {});
    return (
      <span>
        <b>{labels.alertname}</b>{" "}
        <a href={subject ? subject.link : allAlerts(labels)}>{subject ? subject.name : `× ${value}`}</a>
      </span>
    );
  };
  return (
    <Notice tone="bad">
      <div class="alerts">
        {critical.sort((a, b) => compareText(a.labels.alertname, b.labels.alertname)).map(describe)}
      </div>
    </Notice>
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
        <i class="swatch flag" style={{ background: "var(--unhealthy)" }} />
        Critical alert
      </span>
      <span>
        <i class="swatch flag" style={{ background: "var(--alert)" }} />
        Warning
      </span>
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
  severity: Severity;
  since?: number;
  temperature?: number;
}

/** From this many, the hot GPUs of a rack are one problem. */
const MIN_HOT_RACK = 4;

/** Returns the problems of each GPU, node, rack or workload that has any, the most urgent first. */
function problems(gpus: GPU[], hot: Set<string>, { counts, some }: NonNullable<Alerts["alerts"]["data"]>) {
  const ofGPU = ({ labels, faults, state, temperature }: GPU): Problem[] =>
    (faults.length ? faults.map((f) => faultName(f.labels)) : ["Too hot"]).map((text) => ({
      name: gpuName(labels),
      link: links.gpu(labels),
      text,
      severity: state === "unhealthy" ? "critical" : "warning",
      since: faults[0]?.value,
      temperature,
    }));
  const ofRack = (gpus: GPU[]): Problem[] => {
    const { cluster, rack } = gpus[0].labels;
    if (!rack || gpus.length < MIN_HOT_RACK) return gpus.flatMap(ofGPU);
    const temperature = max(gpus.map((g) => g.temperature));
    const text = `${gpus.length} GPUs too hot`;
    return [{ ...subjectOf({ cluster, rack })!, text, severity: "critical", temperature }];
  };
  const ofAlert = ({ labels, value }: Sample): Problem => ({
    ...(subjectOf(labels) ?? { name: labels.cluster ?? "Fleet", link: allAlerts(labels) }),
    text: labels.alertname,
    severity: severityOf(labels),
    since: value > 1 ? value : undefined,
  });
  const ofTheRest = ({ labels, value }: Sample): Problem => ({
    name: `${format(value - MAX_ALERTS)} more`,
    link: allAlerts(labels),
    text: labels.alertname,
    severity: severityOf(labels),
  });
  const overheating = gpus.filter((g) => !g.faults.length && hot.has(g.labels.uuid));
  const racks = [...groupBy(overheating, (g) => `${g.labels.cluster}\n${g.labels.rack}`).values()];
  const all = [
    ...gpus.filter((g) => g.faults.length).flatMap(ofGPU),
    ...racks.flatMap(ofRack),
    ...some.map(ofAlert),
    ...counts.filter((count) => count.value > MAX_ALERTS).map(ofTheRest),
  ];
  const rank = (p: Problem) => severities[p.severity].rank;
  const merged = [...groupBy(all, (p) => p.link).values()].map((parts) => {
    const sorted = parts.toSorted((a, b) => rank(a) - rank(b));
    return {
      ...parts[0],
      parts: [...groupBy(sorted, (p) => p.text).values()].map(([first]) => first),
      severity: sorted[0].severity,
      since: min(parts.map((p) => p.since)),
    };
  });
  return merged.sort((a, b) => rank(a) - rank(b) || (b.temperature ?? 0) - (a.temperature ?? 0));
}

type Troubled = Load<{ gpus: GPU[]; hot: Set<string>; more?: boolean }>;

/** Lists what has an alert or a fault, or is close to a temperature limit. */
function Attention({ load, alerts, time }: Alerts & { load: Troubled; time: number }) {
  const restricted = useSession().matchers.length > 0;
  const which = load.data?.more ? `only ${MAX_ROWS} of the GPUs` : "GPUs";
  const columns: Column<Problem & { parts: Problem[] }>[] = [
    { title: "Subject", value: (p) => p.name, link: (p) => p.link },
    {
      title: "Problem",
      value: (p) => p.parts.map((part) => part.text).join(),
      render: (p) => (
        <span class="labels">
          {p.parts.map(({ text, severity }) => (
            <Badge tone={severities[severity].tone}>{text}</Badge>
          ))}
        </span>
      ),
    },
    { title: "For", unit: "seconds", value: (p) => time - p.since!, render: (p) => formatAge(time - p.since!) },
    { title: "Heat", unit: "celsius", value: (p) => p.temperature },
  ];
  const empty = restricted ? "Nothing that this credential may see." : "No alerts, no faults, and no GPU is too hot.";
  return (
    <Card title="Needs attention" note={`Firing alerts, and ${which} with a fault or close to a temperature limit`}>
      <Loaded load={load} what="the faults and temperature limits">
        {({ gpus, hot }) => (
          <Loaded load={alerts} what="the alerts">
            {(alerts) => <Table id="attention" limit={8} rows={problems(gpus, hot, alerts)} {...{ empty, columns }} />}
          </Loaded>
        )}
      </Loaded>
    </Card>
  );
}

function Workloads({ gpus }: { gpus: GPU[] }) {
  const rows = useMemo(() => {
    const held = gpus.flatMap((gpu) => gpu.owners.map((labels) => ({ gpu, labels })));
    const rows = [...groupBy(held, (h) => workloadKey(h.labels)).values()].map((parts) => {
      const count = (state: State) => parts.filter((p) => p.gpu.state === state).length;
      const [idle, stalled, blocked] = (["idle", "stalled", "blocked"] as const).map(count);
      const utilization = mean(parts.map((p) => p.gpu.utilization));
      return { labels: parts[0].labels, gpus: parts.length, idle, stalled, blocked, utilization };
    });
    const unused = (w: (typeof rows)[number]) => w.idle + w.stalled + w.blocked;
    return rows.sort((a, b) => unused(b) - unused(a) || b.gpus - a.gpus);
  }, [gpus]);
  return (
    <Card title="Workloads" note={`${format(rows.length)} on these GPUs, by their number of unproductive GPUs`}>
      <Table
        id="workloads"
        limit={8}
        rows={rows}
        empty="No exporter names a workload on these GPUs."
        columns={[
          columns.workload,
          { title: "GPUs", unit: "number", value: (w) => w.gpus },
          { title: "Idle", unit: "number", value: (w) => w.idle },
          { title: "Stalled", unit: "number", value: (w) => w.stalled || undefined },
          { title: "Blocked", unit: "number", value: (w) => w.blocked || undefined },
          { title: "Utilization", unit: "ratio", bar: "busy", value: (w) => w.utilization },
        ]}
      />
    </Card>
  );
}
