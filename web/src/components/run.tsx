// How a run went as a whole, whichever part of it the time range covers.
import { type Client, type Labels, type Value, useLoad } from "../lib/api";
import { format, formatSpan, plural } from "../lib/format";
import { links } from "../lib/model";
import {
  LOOKBACK_DAYS,
  type Run,
  baseName,
  boundReasons,
  explainDuration,
  findPrevious,
  formatCost,
  formatGoodput,
  formatWait,
  hasEnded,
  largestLoss,
  loadRuns,
  loadStepTime,
  phases,
  runLink,
  runName,
  stateName,
} from "../lib/runs";
import { MINUTE, type Window, formatAge, parseTime } from "../lib/time";
import { href, markEstimate, param } from "../lib/url";
import type { Workload } from "../lib/workload";
import { Card, Loaded, Notice, Swatch, Tile } from "./layout";
import { LossChart } from "./timeline";

export const spanOf = (run: Run) => formatSpan(parseTime(run.start), hasEnded(run) ? parseTime(run.end) : undefined);

const timeOf = (window: Window) => ({ start: window.end - window.range, end: window.end });

/** Loads the run that the address names, or else the workload's runs in the window, the latest first. */
export function useRuns(labels: Labels, window: Window) {
  const time = timeOf(window);
  const filter = { ...labels, ...time, namespace: param("namespace"), run: param("run"), limit: 500 };
  // The API widens the range to whole hours, and takes an empty cluster or team to mean any.
  const isInWindow = (run: Run) => parseTime(run.start) < time.end && parseTime(run.end) >= time.start;
  const isOfTeam = (run: Run) => labels.team !== "" || run.team === ""; // run.team is only the latest of its teams.
  const isOfWorkload = (run: Run) => run.cluster === labels.cluster && isOfTeam(run);
  return useLoad(
    async (api) => {
      if (!labels.workload) return { runs: [], currency: "", notes: [] };
      const { runs, currency, notes } = await loadRuns(api, filter, param("price"));
      return { runs: runs.filter(isInWindow).filter(isOfWorkload), currency, notes };
    },
    [filter, param("price")],
  );
}

export function RunSummary(props: { load: ReturnType<typeof useRuns>; labels: Labels; workload: Workload }) {
  const { load, labels, workload } = props;
  const { window } = workload;
  const time = timeOf(window);
  const all = <a href={href("jobs", { ...labels, ...time })}>List its runs</a>;
  return (
    <Loaded load={load} what="the run">
      {({ runs: [run, earlier], currency, notes }) =>
        run ? (
          <>
            {earlier && <Notice>This is the latest of several runs in this time range. {all}</Notice>}
            {!window.live && parseTime(run.end) > time.end && (
              <Notice>The figures of the run also cover its time after this range.</Notice>
            )}
            {run.recordedFrom && (
              <Notice>Its goodput and cost cover only its time {formatSpan(parseTime(run.recordedFrom))}.</Notice>
            )}
            <LargestLoss {...{ run, labels, workload }} />
            <Totals {...{ run, currency }} />
            {!run.service && (
              <div class="grid">
                <Phases run={run} />
                <Comparison key={run.start} run={run} />
              </div>
            )}
            {notes.map((note) => (
              <p class="footnote">{note}</p>
            ))}
          </>
        ) : (
          <Notice>This run is not on record in this time range. {all}</Notice>
        )
      }
    </Loaded>
  );
}

function LargestLoss({ run, labels, workload }: { run: Run; labels: Labels; workload: Workload }) {
  const loss = largestLoss(run);
  if (!loss) return null;
  return (
    <Card title="What cost it the most">
      <p>
        <b>
          The run spent {format(loss.hours)} GPU-hours {phases[loss.phase].activity}.
        </b>{" "}
        That is {format(loss.hours / run.gpuHours, "ratio")} of its time.
      </p>
      <LossChart phase={loss.phase} {...{ labels, workload }} />
    </Card>
  );
}

function Totals({ run, currency }: { run: Run; currency: string }) {
  const failures = run.failures.map((id, i) => [i > 0 && ", ", <a href={links.failure(id)}>Failure {i + 1}</a>]);
  const waitDetail = run.waitSeconds === null ? "The scheduler does not export it" : "in the queue, over all starts";
  const pricedTime = run.recordedFrom ? "its recorded time" : "the whole run";
  const costDetail = run.cost === null ? "Its GPUs have no price" : markEstimate(`${currency} for ${pricedTime}`);
  // Below "Stalled", a bare "since 15:16" would read as the start of the hang.
  const stateDetail = run.condition ? `running ${spanOf(run)}` : spanOf(run);
  return (
    <div class="tiles narrow">
      <Tile label="State" value={stateName(run)} detail={stateDetail} />
      <Tile label="Duration" value={formatAge(run.durationSeconds)} detail={`on ${plural(run.gpus, "GPU")}`} />
      {!run.service && (
        <>
          <Tile label="Goodput" value={formatGoodput(run)} detail={`of ${format(run.gpuHours)} GPU-hours`} />
          <Tile label="Interruptions" value={format(run.interruptions)} detail={failures} />
        </>
      )}
      <Tile label="Wait" value={formatWait(run)} detail={waitDetail} />
      <Tile label="Cost" value={formatCost(run)} detail={costDetail} />
    </div>
  );
}

function Phases({ run }: { run: Run }) {
  const parts = Object.entries(phases)
    .map(([phase, style]) => ({ ...style, hours: run.phases?.[phase] ?? null }))
    .filter(({ hours }) => hours !== 0);
  const share = (hours: Value) => (hours === null ? "unknown" : format(hours / run.gpuHours, "ratio"));
  return (
    <Card title="Where its GPU time went" note="Goodput is the productive share.">
      <div class="phases" aria-hidden="true">
        {parts.map(({ title, color, hours }) => (
          <i
            title={`${title}: ${format(hours)} GPU-hours`}
            style={{ width: `${(100 * (hours ?? 0)) / run.gpuHours}%`, background: `var(--${color})` }}
          />
        ))}
      </div>
      <div class="legend">
        {parts.map(({ title, color, hours }) => (
          <span>
            <Swatch color={color} />
            {title} {share(hours)}
          </span>
        ))}
      </div>
      {run.upperBoundReason && (
        <p class="footnote">Goodput is an upper bound, because {boundReasons[run.upperBoundReason]}.</p>
      )}
      {run.unsavedGpuHours && (
        <p class="footnote">The run was busy for {format(run.unsavedGpuHours)} GPU-hours after its last checkpoint.</p>
      )}
    </Card>
  );
}

async function loadComparison(api: Client, run: Run) {
  const previous = await findPrevious(api, run);
  if (!previous) return null;
  const [stepTime, previousStepTime] = await Promise.all([loadStepTime(api, run), loadStepTime(api, previous)]);
  return { previous, stepTime, previousStepTime };
}

function Comparison({ run }: { run: Run }) {
  const load = useLoad((api) => loadComparison(api, run), [run.state]);
  return (
    <Card title="Compared with the previous run">
      <Loaded load={load} what="the previous run">
        {(found) =>
          found ? (
            <Differences run={run} {...found} />
          ) : (
            <p class="muted">
              Its owner has no ended run named {baseName(run)} in the {LOOKBACK_DAYS} days before it.
            </p>
          )
        }
      </Loaded>
    </Card>
  );
}

function Differences(props: { run: Run; previous: Run; stepTime?: number; previousStepTime?: number }) {
  const { run, previous, stepTime, previousStepTime } = props;
  const amount = (seconds: number) => formatAge(Math.round(Math.abs(seconds) / MINUTE) * MINUTE);
  const extra = run.durationSeconds - previous.durationSeconds;
  const difference = `${amount(extra)} ${extra > 0 ? "longer" : "less"} than`;
  const reasons = hasEnded(run) ? explainDuration(run, previous) : [];
  const contrast = (lead: string, now: string, then: string) => now !== then && `${lead} ${now} instead of ${then}. `;
  const times = (count: number) => (count === 1 ? "once" : `${count} times`);
  const knowsStepTimes = stepTime !== undefined && previousStepTime !== undefined;
  const knowsWaits = run.waitSeconds !== null && previous.waitSeconds !== null;
  const haveSameMetrics =
    run.countsSteps === previous.countsSteps && run.countsCheckpoints === previous.countsCheckpoints;
  return (
    <>
      <p>
        {hasEnded(run) ? (
          <b>This run took {Math.abs(extra) < MINUTE ? "as long as" : difference}</b>
        ) : (
          "Durations are compared once this run has ended. The previous run was"
        )}{" "}
        <a href={runLink(previous)}>{runName(previous)}</a> ({stateName(previous).toLowerCase()}, {spanOf(previous)}).
      </p>
      <ul class="reasons">
        {reasons.map(({ seconds, activity }) => (
          <li>
            It spent {amount(seconds)} {seconds > 0 ? "more" : "less"} {activity}.
          </li>
        ))}
      </ul>
      <p>
        {hasEnded(run) && contrast("It was interrupted", times(run.interruptions), times(previous.interruptions))}
        {contrast("It ran on", plural(run.gpus, "GPU"), plural(previous.gpus, "GPU"))}
        {knowsStepTimes && contrast("A step took", format(stepTime, "seconds"), format(previousStepTime, "seconds"))}
        {knowsWaits && contrast("It waited in the queue for", formatWait(run), formatWait(previous))}
      </p>
      {!haveSameMetrics && (
        <p class="footnote">The two runs export different metrics, so their phases compare only roughly.</p>
      )}
    </>
  );
}
