import type { ComponentChildren } from "preact";
import { useMemo } from "preact/hooks";

import { AlertBanner, AlertsCard, firingOf, marksOf, useEpisodes } from "../components/alerts";
import { Attention, type Troubled, wantsAllProblems } from "../components/attention";
import { MarksContext } from "../components/chart";
import { FilterChips, Segmented, TimePicker, searchFilter, searchWords, useDraft } from "../components/controls";
import { ExternalLinks } from "../components/external";
import { Found, find } from "../components/found";
import { GroupMap, looksOf } from "../components/groupmap";
import { HeatMap } from "../components/heatmap";
import { Card, Empty, Loaded, PageHeader, Swatch } from "../components/layout";
import { NoRows, Shortened, wantsAllRows } from "../components/lists";
import { GPUTiles, RackPanels, StatesPanel, columns } from "../components/panels";
import { IdleSilences, SilenceWholeButton } from "../components/silences";
import { Table } from "../components/table";
import { type Client, type Sample, selector, useLoad, useSession } from "../lib/api";
import { type Coloring, colorings } from "../lib/coloring";
import { format, formatTime } from "../lib/format";
import { groupBy, mean } from "../lib/math";
import {
  FAULT,
  type GPU,
  REPORTING,
  type Reading,
  type State,
  type Totals,
  faultName,
  hotGPUs,
  states,
  totalsOf,
  withAlerts,
  workloadKey,
} from "../lib/model";
import { type Filter, type Group, MAX_ROWS, Overview, type Summary, total } from "../lib/overview";
import { pick } from "../lib/silences";
import { useTheme } from "../lib/theme";
import { DAY, HOUR, type Window, clock, setWindow, steps, timeParam, useWindow } from "../lib/time";
import { choice, param, setParams } from "../lib/url";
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
  const state = Object.hasOwn(states, param("state")) ? (param("state") as State) : undefined;
  return { cluster, rack, team, state, words: searchWords() };
}

const currentRack = () => pick({ cluster: param("cluster"), rack: param("rack") }, ["cluster", "rack"]);

/** Returns the window up to the instant that the page shows. Once the slider has chosen one, the page is not live. */
function untilShown(window: Window): Window {
  const at = timeParam("at");
  return at === undefined ? window : { ...window, end: at, live: false };
}

export function FleetPage() {
  const restricted = useSession().matchers.length > 0;
  const chosen = useWindow(param("rack") ? 2 * HOUR : DAY); // A rack overheats within minutes.
  const shown = untilShown(chosen);
  const window = chosen.live ? shown : chosen; // The charts of a past instant never follow the clock.
  const { end: time, live } = shown;
  const load = useLoad(
    async (api) => {
      // The inventory remembers GPUs for days after their last sample, for example after an import.
      const allMissing = `group(${FAULT}{reason="missing"}) unless on () ${REPORTING}`;
      const [racks, gone] = await Promise.all([
        new Overview(api, {}, time, restricted).racks(),
        restricted ? [] : api.query(allMissing, time),
      ]);
      return { time, racks, reports: racks.length > 0 && !gone.length };
    },
    [time],
  );
  const found = useLoad((api) => find(api, searchWords(), window), [searchWords(), window]);
  const hasResults = Object.values(found.data ?? {}).some((results) => results.length);
  return (
    <>
      <PageHeader title={param("rack") ? `Rack ${param("rack")}` : "Fleet"} below={live ? "Live" : formatTime(time)}>
        <FilterChips names={[...filterNames, "state"]} />
        {param("rack") && <ExternalLinks labels={{ cluster: param("cluster"), rack: param("rack") }} window={window} />}
        {param("rack") && <SilenceWholeButton text="Silence rack" subject={currentRack()} />}
        <TimePicker window={shown} onChange={setWindow} />
      </PageHeader>
      {searchWords().length > 0 && <Found load={found} words={searchWords()} window={window} />}
      <Loaded load={load} what="the fleet">
        {({ racks, time, reports }) =>
          reports || !live ? <Fleet {...{ racks, time, window, hasResults }} /> : <NoGPUs time={time} />
        }
      </Loaded>
    </>
  );
}

interface Moment {
  time: number;
  window: Window;
}

/** A small fleet is loaded whole, and filtered in the browser. A large one is filtered, and summed up, by queries. */
function Fleet({ racks: all, time, window, hasResults }: Moment & { racks: Sample[]; hasResults: boolean }) {
  const restricted = useSession().matchers.length > 0;
  const limit = maxCells();
  const large = total(all) > limit;
  const filter = large ? currentFilter() : {};
  const color = choice("color", modes);
  const load = useLoad<{ time: number; filter: Filter; gpus?: GPU[]; summary?: Summary }>(
    async (api, preview) => {
      const overview = new Overview(api, filter, time, restricted);
      const isFiltered = Object.values(filter).some((value) => value?.length);
      const racks = isFiltered ? await overview.racks() : all;
      // The heat map does not wait for readings that it does not show.
      if (total(racks) > limit) {
        const summary = await overview.load(racks, limit, color, (summary) => preview({ time, filter, summary }));
        return { time, filter, summary };
      }
      const snapshot = overview.snapshot();
      const sensors: Reading[] = ["power", "temperature"];
      const shown = sensors.filter((sensor) => sensor === color);
      const others = sensors.filter((sensor) => sensor !== color);
      const [bare, alerts] = await Promise.all([snapshot.load(shown), overview.alerts()]);
      const gpus = withAlerts(bare, alerts);
      preview({ time, filter, gpus });
      return { time, filter, gpus: await snapshot.extend(gpus, others) };
    },
    [time, filter, limit, large && color === "team"],
  );
  const noMatch = hasResults ? "See the results above. The map has nothing to add." : "No GPU matches at this time.";
  const none = all.length ? noMatch : "No GPUs were reporting at this time.";
  return (
    <Loaded load={load} what="the fleet">
      {({ time, filter, gpus, summary }) =>
        summary ? <Groups {...{ summary, filter, time, window }} /> : <GPUs gpus={gpus!} {...{ none, time, window }} />
      }
    </Loaded>
  );
}

function levelOf({ labels }: Group) {
  if (labels.node) return "node";
  if (labels.rack) return "rack";
  return "cluster";
}

function Groups({ summary: { groups, totals }, filter, time, window }: Moment & { summary: Summary; filter: Filter }) {
  const restricted = useSession().matchers.length > 0;
  const mode = choice("color", modes);
  const coloring = useMemo(() => colorings[mode](groups.flatMap((g) => looksOf(g, mode))), [groups, mode, useTheme()]);
  const overview = (api: Client) => new Overview(api, filter, time, restricted);
  const [allTroubled, allIdle] = [wantsAllProblems(), wantsAllRows("workloads")];
  const troubled = useLoad((api) => overview(api).troubled(allTroubled), [filter, time, allTroubled]);
  const idle = useLoad((api) => overview(api).idleWorkloads(allIdle), [filter, time, allIdle]);
  const kinds = new Set(groups.map(levelOf));
  const note = `Each cell is a ${[...kinds].sort().reverse().join(" or ")}. Click one, or search, to see single GPUs.`;
  const map = (
    <MapCard {...{ coloring, window, note }}>
      <GroupMap {...{ groups, mode, coloring }} />
    </MapCard>
  );
  const workloads = (
    <Card title="Workloads" note="Those with idle GPUs">
      {!allIdle && idle.data?.length === MAX_ROWS && (
        <Shortened id="workloads" text={`These are the ${MAX_ROWS} with the most idle GPUs.`} />
      )}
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
  );
  return <Layout {...{ totals, troubled, map, workloads, time, window }} />;
}

function GPUs({ gpus: all, none, time, window }: Moment & { gpus: GPU[]; none: string }) {
  const restricted = useSession().matchers.length > 0;
  const filter = currentFilter();
  const { cluster, rack, team } = filter;
  const matching = useMemo(() => {
    const matches = searchFilter();
    return all.filter(
      ({ labels, owners, faults, state }) =>
        (!cluster || labels.cluster === cluster) &&
        (!rack || labels.rack === rack) &&
        (!team || owners.some((owner) => owner.team === team)) &&
        (!filter.state || state === filter.state) &&
        matches(() => [states[state], labels, ...owners, ...faults.map((f) => faultName(f.labels))]),
    );
  }, [all, cluster, rack, team, filter.state, param("q")]);
  // Loading the pod, job name, serial number and driver of every GPU would slow down the page, so a query finds those.
  const key = JSON.stringify(filter);
  const further = useLoad(
    async (api) => ({
      key,
      uuids: filter.words!.length ? await new Overview(api, filter, time, restricted).uuids() : undefined,
    }),
    [key, time],
  );
  const found = further.data?.key === key ? further.data.uuids : undefined;
  const gpus = useMemo(
    () => (found && found.size > matching.length ? all.filter((g) => found.has(g.labels.uuid)) : matching),
    [matching, found],
  );
  const mode = choice("color", modes);
  const coloring = useMemo(() => colorings[mode](all), [all, mode, useTheme()]);
  const query = hotGPUs(selector({ cluster, rack }));
  const hot = useLoad(async (api) => new Set((await api.query(query, time)).map((s) => s.labels.uuid)), [query, time]);
  const troubled = { ...hot, data: hot.data && { gpus, hot: hot.data } };
  const map = (
    <MapCard {...{ coloring, window }}>
      {gpus.length ? (
        <HeatMap gpus={gpus} coloring={coloring} />
      ) : (
        <Loaded load={further} what="the results of the search">
          {() => (
            <Empty>
              <NoRows
                text={none}
                filters={["q", ...filterNames, "state"]}
                window={filter.words!.length ? window : undefined}
              />
              <SearchFurther window={window} />
            </Empty>
          )}
        </Loaded>
      )}
    </MapCard>
  );
  const totals = gpus.length ? totalsOf(gpus) : undefined;
  return <Layout {...{ totals, troubled, map, time, window }} workloads={<Workloads gpus={gpus} />} />;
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
  let metric = "team_seconds";
  if (rack && team) metric = "gpu_seconds";
  else if (rack) metric = "rack_seconds";
  return <StatesPanel {...{ metric, window }} labels={{ cluster, rack, team }} height={150} marker={timeParam("at")} />;
}

interface Parts {
  /** Absent if no GPU matches. */
  totals?: Totals;
  troubled: Troubled;
  map: ComponentChildren;
  workloads: ComponentChildren;
}

/** Arranges the page, with what is wrong near the top. */
function Layout(props: Moment & Parts) {
  const { totals, troubled, map, workloads, time, window } = props;
  if (param("rack")) return <RackLayout {...props} />;
  if (!totals && searchWords().length) return map;
  return (
    <>
      {totals && <GPUTiles totals={totals} linked />}
      <Attention filter={currentFilter()} live={untilShown(window).live} {...{ troubled, time }} />
      {map}
      <States window={window} />
      {workloads}
    </>
  );
}

function RackLayout({ totals, map, workloads, window }: Moment & Parts) {
  const { cluster, rack } = currentFilter();
  const scope = { labels: { cluster, rack }, window };
  const episodes = useEpisodes(scope);
  return (
    <MarksContext value={marksOf(episodes.data)}>
      <AlertBanner load={episodes} window={untilShown(window)} />
      <IdleSilences subject={currentRack()} firing={firingOf(episodes)} />
      {totals && <GPUTiles totals={totals} linked />}
      <AlertsCard load={episodes} note="Of this rack, and of its nodes, GPUs and workloads" wide />
      <RackPanels {...scope} />
      {map}
      {workloads}
      <States window={window} />
    </MarksContext>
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

/**
 * Chooses the instant that the page shows, and fixes the window's end, so that a link shows the same charts later. Its
 * last position is the end of the window, which follows the clock again if it is still the present.
 */
function Slider({ window }: { window: Window }) {
  const times = steps(window);
  const end = times.at(-1)!;
  const [time, setTime] = useDraft(timeParam("at") ?? end, (t) => {
    const isPresent = t === end && clock() < window.end + window.step;
    setParams({ at: t < end ? t : undefined, end: isPresent ? undefined : window.end }, "replaceState");
  });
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
        empty="No workload is known to hold these GPUs at this time."
        columns={[
          columns.workload,
          { title: "User", value: (w) => w.labels.user },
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
