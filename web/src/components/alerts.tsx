// Shows the alerts and faults of a GPU, a node, a rack or a workload.
import { useState } from "preact/hooks";
import { type Episode, formatLength, formatTimes, loadEpisodes } from "../lib/alerts";
import { type Load, type Sample, selector, useLoad, useSession } from "../lib/api";
import { formatTime, plural } from "../lib/format";
import { groupBy, trueFirst } from "../lib/math";
import { LEDGER, alertsOf, around, firingAlerts, severities, severityOf, subjectOf } from "../lib/model";
import { type Runbook, runbookLink, useRunbook } from "../lib/runbook";
import { useSilences } from "../lib/silences";
import { type Window, setWindow, useNow } from "../lib/time";
import { href } from "../lib/url";
import type { Mark } from "./chart";
import { Badge, Card, Loaded, Notice } from "./layout";
import { Markdown } from "./markdown";
import type { Scope } from "./panels";
import { ExternalNote, SilenceButton, SilenceNote } from "./silences";

export function useEpisodes({ labels, window }: Scope) {
  const now = useNow(); // A past window stands still, but the episodes also say what is active now.
  return useLoad((api) => loadEpisodes(api, labels, window), [labels, window, window.live || now]);
}

export const firingOf = (episodes: Load<Episode[]>) =>
  episodes.data?.filter((e) => e.activeNow && e.labels.alertname).map((e) => e.labels) ?? [];

const urgency = (e: Episode) => severities[e.severity].rank;

/** Groups episodes that need the same explanation. The active ones come first, and then the more severe. */
function kinds(episodes: Episode[]) {
  const sorted = episodes.toSorted((a, b) => trueFirst(a.activeNow, b.activeNow) || urgency(a) - urgency(b));
  return [...groupBy(sorted, (e) => `${e.name} ${e.labels.xid} ${e.severity}`).values()];
}

/** An informational alert asks for no action, and can last for days. */
const isInformational = (e: Episode) => e.severity === "info" && !!e.labels.alertname;

export const marksOf = (episodes: Episode[] = []): Mark[] =>
  episodes
    .filter((e) => !isInformational(e))
    .toSorted((a, b) => urgency(a) - urgency(b))
    .map(({ name, labels, severity, start, end }) => ({
      label: name,
      detail: subjectOf(labels)?.name,
      color: severities[severity].color,
      start,
      end,
    }));

/** Says whether a page shows the past, and how much is wrong now. AlertsCard lists that, and reports errors. */
export function AlertBanner({ load, window }: { load: Load<Episode[]>; window: Window }) {
  const { muted } = useSilences();
  const current = load.data?.filter((e) => e.activeNow && !e.outlasts) ?? [];
  const urgent = kinds(current.filter((e) => !isInformational(e) && !muted(e.labels)));
  if (window.live && !urgent.length) return null;
  return (
    <Notice tone={urgent.length ? severities[urgent[0][0].severity].tone : "warning"}>
      <div class="alerts">
        {urgent.length > 0 && <b>Needs attention now: {plural(urgent.length, "problem")}.</b>}
        {!window.live && (
          <span>
            <b>This page shows the past.</b> Its states and readings are those of {formatTime(window.end)}.
            <button onClick={() => setWindow(window.range)}>Show the present</button>
          </span>
        )}
      </div>
    </Notice>
  );
}

/** Names the present alerts of a team's GPUs and spend, whatever time the page shows. */
export function FiringNow({ labels, lead }: Pick<Scope, "labels"> & { lead: string }) {
  const now = useNow();
  const ofSpend = firingAlerts(selector({ team: labels.team, varve_sum_of: "team" }));
  const query = `${alertsOf(labels, LEDGER + selector(labels))} or ${ofSpend}`;
  const load = useLoad((api) => api.query(query, now), [query, now]);
  if (!load.error && !load.data?.length) return null;
  const toEpisode = ({ labels }: Sample): Episode => ({
    labels,
    name: labels.alertname,
    severity: severityOf(labels),
    start: now,
    end: now,
    ongoing: true,
    activeNow: true,
  });
  return (
    <Loaded load={load} what="the present alerts">
      {(alerts) => <Ongoing episodes={alerts.map(toEpisode)} lead={lead} />}
    </Loaded>
  );
}

const MAX_SILENCES = 3;

function Ongoing({ episodes, lead }: { episodes: Episode[]; lead: string }) {
  const { muted } = useSilences();
  const urgent = episodes.filter((e) => !isInformational(e));
  const ongoing = kinds(urgent.filter((e) => !muted(e.labels)));
  const silenced = groupBy(
    urgent.filter((e) => muted(e.labels)),
    (e) => muted(e.labels)!.silence,
  );
  const describe = (episodes: Episode[]) => {
    const subject = subjectOf(episodes[0].labels, {});
    return (
      <span>
        <b>{episodes[0].name}</b> {subject && <a href={subject.link}>{subject.name}</a>}
        {episodes.length > 1 && ` and ${episodes.length - 1} more`}{" "}
        <ExternalNote alerts={episodes.map((e) => e.labels)} /> <SilenceButton alerts={episodes.map((e) => e.labels)} />
      </span>
    );
  };
  return (
    <>
      {ongoing.length > 0 && (
        <Notice tone={severities[ongoing[0][0].severity].tone}>
          <div class="alerts">
            <span>{lead}</span>
            {ongoing.map(describe)}
            {ongoing.length > 1 && <SilenceButton text="Silence all" alerts={ongoing.flat().map((e) => e.labels)} />}
          </div>
        </Notice>
      )}
      {silenced.size > 0 && (
        <Notice>
          {[...silenced].slice(0, MAX_SILENCES).map(([silence, episodes]) => (
            <div>
              {lead} {describe(episodes)} <SilenceNote silence={silence} />
            </div>
          ))}
          {silenced.size > MAX_SILENCES && <a href={href("alerts", { tab: "silences" })}>More silences</a>}
        </Notice>
      )}
    </>
  );
}

/** Puts silenced alerts after the others, and folds informational ones away if there are any others. */
function EpisodeList({ episodes, runbook }: { episodes: Episode[]; runbook: Runbook }) {
  const { muted } = useSilences();
  const needsAction = (kind: Episode[]) => kind.some((e) => e.activeNow && !muted(e.labels));
  const list = (episodes: Episode[]) => (
    <ul class="episodes">
      {kinds(episodes)
        .sort((a, b) => trueFirst(needsAction(a), needsAction(b)))
        .map((episodes) => (
          <Kind key={episodes[0].name + episodes[0].labels.xid} {...{ episodes, runbook }} />
        ))}
    </ul>
  );
  const minor = episodes.filter(isInformational);
  if (!minor.length || minor.length === episodes.length) return list(episodes);
  return (
    <>
      {list(episodes.filter((e) => !isInformational(e)))}
      <details>
        <summary>{plural(minor.length, "informational alert")}</summary>
        {list(minor)}
      </details>
    </>
  );
}

export function AlertsCard({ load, note, wide }: { load: Load<Episode[]>; note: string; wide?: boolean }) {
  const restricted = useSession().matchers.length > 0;
  const runbook = useRunbook();
  const none = restricted ? "None that this credential may see." : "None in this time range.";
  const list = (episodes: Episode[]) => (
    <Loaded load={runbook} what="the runbook">
      {(runbook) => <EpisodeList {...{ episodes, runbook }} />}
    </Loaded>
  );
  return (
    <Card title="Alerts and faults" {...{ note, wide }}>
      <Loaded load={load} what="the alerts">
        {(episodes) => {
          const parts = groupBy(episodes, (e) => Boolean(e.isAfterRange));
          const [within, after] = [parts.get(false), parts.get(true)];
          return (
            <>
              {within ? list(within) : <p class="muted">{none}</p>}
              {after && <h3>Active now, after this time range</h3>}
              {after && list(after)}
            </>
          );
        }}
      </Loaded>
    </Card>
  );
}

/** The entries of the runbook that say what to do about a fault. */
const remedies: Record<string, string> = {
  missing: "GPUMissing",
  frozen: "GPUTelemetryFrozen",
  reported: "GPUUnhealthy",
};

function Kind({ episodes, runbook }: { episodes: Episode[]; runbook: Runbook }) {
  const [shown, setShown] = useState(3);
  const { name, severity, activeNow, labels } = episodes[0];
  const xid = labels.xid ? runbook.xid(labels.xid) : undefined;
  const { isExternal } = useSilences();
  const ownTab = activeNow ? undefined : "rules";
  const detailsTab = isExternal(labels) ? "history" : ownTab; // The other tabs have only Varve's rules.
  const entry = labels.alertname ? runbook.alert(name) : (xid ?? runbook.alert(remedies[labels.reason]));
  const xidPrefix = labels.alertname ? `XID ${labels.xid}: ` : ""; // A fault has the XID in its name.
  const meaning = xid ? xidPrefix + xid.meaning : entry?.meaning;
  return (
    <li style={{ borderColor: `var(--${severities[severity].color})` }}>
      <div class="controls">
        <b>{name}</b>
        {activeNow ? (
          <Badge tone={severities[severity].tone}>{labels.alertname ? `${severity}, firing now` : "ongoing"}</Badge>
        ) : (
          <Badge>{labels.alertname ? `${severity}, ended` : "ended"}</Badge>
        )}
        <SilenceButton alerts={episodes.filter((e) => e.activeNow).map((e) => e.labels)} />
      </div>
      {(xid || labels.alertname) && meaning && <p>{meaning}</p>}
      {episodes.slice(0, shown).map((episode) => (
        <Occurrence {...episode} />
      ))}
      {episodes.length > shown && (
        <button class="more" onClick={() => setShown(shown * 4)}>
          Show more ({shown} of {plural(episodes.length, "time")})
        </button>
      )}
      {entry ? (
        <p class="muted">
          <b>What to do:</b> <Markdown tokens={entry.action} /> <a href={runbookLink(entry.alert)}>Runbook</a>
        </p>
      ) : (
        <a href={href("alerts", { tab: detailsTab, q: name })}>Details</a>
      )}
    </li>
  );
}

function Occurrence(episode: Episode) {
  const { labels, start, end, activeNow } = episode;
  const muted = useSilences().muted(labels);
  const subject = subjectOf(labels, around(start, end));
  return (
    <div class="occurrence">
      {subject && <a href={subject.link}>{subject.name}</a>}
      <span>
        {formatTimes(episode)}
        {end > start && ` (${formatLength(episode)})`}
      </span>
      {episode.outlasts && end > start && <Badge>The workload {activeNow ? "has left" : "left before it ended"}</Badge>}
      {activeNow && <ExternalNote alerts={[labels]} />}
      {activeNow && muted && <SilenceNote silence={muted.silence} />}
    </div>
  );
}
