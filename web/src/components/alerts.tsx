// Shows the alerts and faults of a GPU, a node, a rack or a workload.
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { type Episode, loadEpisodes } from "../lib/alerts";
import { type Load, type Sample, selector, useLoad, useSession } from "../lib/api";
import { formatSpan, plural } from "../lib/format";
import { groupBy } from "../lib/math";
import { LEDGER, alertsOf, around, severities, severityOf, subjectOf } from "../lib/model";
import { type Runbook, runbookLink, useRunbook } from "../lib/runbook";
import { formatAge, setWindow, useNow } from "../lib/time";
import { type Params, href } from "../lib/url";
import type { Mark } from "./chart";
import { Badge, Card, Empty, Loaded, Notice } from "./layout";
import { Markdown } from "./markdown";
import type { Scope } from "./panels";

export const useEpisodes = ({ labels, window }: Scope, time = window.end) =>
  useLoad((api) => loadEpisodes(api, labels, window, time), [labels, window, time]);

const urgency = (e: Episode) => severities[e.severity].rank;

/** Groups episodes that need the same explanation. The ongoing ones come first, and then the more severe. */
function kinds(episodes: Episode[]) {
  const sorted = episodes.toSorted((a, b) => +b.ongoing - +a.ongoing || urgency(a) - urgency(b));
  return [...groupBy(sorted, (e) => `${e.name} ${e.labels.xid} ${e.severity}`).values()];
}

export const marksOf = (episodes: Episode[] = []): Mark[] =>
  episodes
    .toSorted((a, b) => urgency(a) - urgency(b))
    .map(({ name, labels, severity, start, end }) => ({
      label: name,
      detail: subjectOf(labels)?.name,
      color: severities[severity].color,
      start,
      end,
    }));

/** Names what is ongoing, for the top of a page. AlertsCard explains it, and reports errors. */
export function AlertBanner({ load, labels, window }: Scope & { load: Load<Episode[]> }) {
  const ongoing = load.data?.filter((e) => e.ongoing) ?? [];
  return (
    <>
      <Ongoing episodes={ongoing} />
      {/* A link into the past must not hide what is wrong at present. */}
      {!window.live && (
        <FiringNow labels={labels} lead="This page shows the past. Firing now:">
          <button onClick={() => setWindow(window.range)}>Show the present</button>
        </FiringNow>
      )}
    </>
  );
}

type Framed = { lead?: string; children?: ComponentChildren };

/** Names the present alerts of some GPUs, whatever time the page shows. */
export function FiringNow({ labels, ...frame }: Pick<Scope, "labels"> & Framed) {
  const now = useNow();
  const query = alertsOf(labels, LEDGER + selector(labels));
  const load = useLoad((api) => api.query(query, now), [query, now]);
  if (!load.error && !load.data?.length) return null;
  const toEpisode = ({ labels }: Sample): Episode => ({
    labels,
    name: labels.alertname,
    severity: severityOf(labels),
    start: now,
    end: now,
    ongoing: true,
  });
  return (
    <Loaded load={load} what="the present alerts">
      {(alerts) => <Ongoing episodes={alerts.map(toEpisode)} time={{}} {...frame} />}
    </Loaded>
  );
}

/** time is that of the links, by default the page's. */
function Ongoing({ episodes, time, lead, children }: Framed & { episodes: Episode[]; time?: Params }) {
  const ongoing = kinds(episodes);
  if (!ongoing.length) return null;
  const describe = (episodes: Episode[]) => {
    const subject = subjectOf(episodes[0].labels, time);
    return (
      <span>
        <b>{episodes[0].name}</b> {subject && <a href={subject.link}>{subject.name}</a>}
        {episodes.length > 1 && ` and ${episodes.length - 1} more`}
      </span>
    );
  };
  return (
    <Notice tone={severities[ongoing[0][0].severity].tone}>
      <div class="alerts">
        {lead && <span>{lead}</span>}
        {ongoing.map(describe)}
        {children}
      </div>
    </Notice>
  );
}

export function AlertsCard({ load, note, wide }: { load: Load<Episode[]>; note: string; wide?: boolean }) {
  const restricted = useSession().matchers.length > 0;
  const runbook = useRunbook();
  const none = restricted ? "None that this credential may see." : "None in this time range.";
  return (
    <Card title="Alerts and faults" {...{ note, wide }}>
      <Loaded load={load} what="the alerts">
        {(episodes) =>
          episodes.length ? (
            <Loaded load={runbook} what="the runbook">
              {(runbook) => (
                <ul class="episodes">
                  {kinds(episodes).map((episodes) => (
                    <Kind key={episodes[0].name + episodes[0].labels.xid} {...{ episodes, runbook }} />
                  ))}
                </ul>
              )}
            </Loaded>
          ) : (
            <Empty>{none}</Empty>
          )
        }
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
  const { name, severity, ongoing, labels } = episodes[0];
  const xid = labels.xid ? runbook.xid(labels.xid) : undefined;
  const entry = labels.alertname ? runbook.alert(name) : (xid ?? runbook.alert(remedies[labels.reason]));
  const meaning = xid ? `${labels.alertname ? `XID ${labels.xid}: ` : ""}${xid.meaning}` : entry?.meaning;
  return (
    <li style={{ borderColor: `var(--${severities[severity].color})` }}>
      <div class="controls">
        <b>{name}</b>
        {ongoing ? (
          <Badge tone={severities[severity].tone}>{labels.alertname ? `${severity}, firing` : "ongoing"}</Badge>
        ) : (
          <Badge>{labels.alertname ? `${severity}, ended` : "ended"}</Badge>
        )}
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
        <a href={href("alerts", { tab: ongoing ? undefined : "rules", q: name })}>Details</a>
      )}
    </li>
  );
}

function Occurrence({ labels, start, end, ongoing }: Episode) {
  const subject = subjectOf(labels, around(start, end));
  return (
    <div class="occurrence">
      {subject && <a href={subject.link}>{subject.name}</a>}
      <span>
        {formatSpan(start, ongoing ? undefined : end)}
        {end > start && ` (${formatAge(end - start)})`}
      </span>
    </div>
  );
}
