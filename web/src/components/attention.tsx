import { type Load, useLoad, useSession } from "../lib/api";
import { formatTime, plural } from "../lib/format";
import { groupBy } from "../lib/math";
import { type GPU, around, severities, subjectOf } from "../lib/model";
import { type NodeStatus, hostKey, loadNodeStatus } from "../lib/outages";
import { type Filter, MAX_ALERTS, MAX_ROWS, Overview } from "../lib/overview";
import { type Problem, findProblems } from "../lib/problems";
import { useSilences } from "../lib/silences";
import { formatAge } from "../lib/time";
import { href } from "../lib/url";
import { Badge, Card, Loaded } from "./layout";
import { Shortened, wantsAllRows } from "./lists";
import { clusterColumn } from "./panels";
import { ExternalNote, SilenceButton, SilenceNote } from "./silences";
import { type Column, Table } from "./table";

/** With room for this many, the alerts need not be loaded again when the silences arrive. */
const USUAL_SILENCES = 50;

export type Troubled = Load<{ gpus: GPU[]; hot: Set<string>; more?: boolean }>;

interface Moment {
  time: number;
  /** Whether that is the present. An alert of the past may have ended, so it cannot be silenced. */
  live: boolean;
}

export const wantsAllProblems = () => wantsAllRows("attention") || wantsAllRows("silenced");

/** Lists what has an alert or a fault, is stuck, or is close to a temperature limit. */
export function Attention({ troubled, filter, time, live }: Moment & { troubled: Troubled; filter: Filter }) {
  const restricted = useSession().matchers.length > 0;
  const { muted: mutedNow, load: silences } = useSilences();
  const muted = live ? mutedNow : () => undefined; // Today's silence must not hide yesterday's problem.
  const wantsAll = wantsAllProblems();
  const maxAlerts = wantsAll ? Infinity : MAX_ALERTS;
  // A query cannot tell which alerts are silenced, so it must return enough to leave some others.
  const limit = maxAlerts + Math.min(MAX_ROWS, Math.max(USUAL_SILENCES, silences.data?.muted.size ?? 0));
  const load = useLoad(
    async (api) => {
      const overview = new Overview(api, filter, time, restricted);
      const [alerts, waiting, stopped, incomplete, nodes] = await Promise.all([
        overview.alertSummary(limit),
        overview.waitingWorkloads(wantsAll),
        overview.stoppedWorkloads(),
        overview.incompleteNodes(wantsAll),
        loadNodeStatus(api, { cluster: filter.cluster }, time),
      ]);
      return { ...alerts, waiting, stopped, incomplete, nodes };
    },
    [filter, time, limit],
  );
  const title = live ? "Needs attention" : `Problems at ${formatTime(time)}`;
  return (
    <Card title={title}>
      <Loaded load={troubled} what="the faults and temperature limits">
        {(gpus) => (
          <Loaded load={load} what="the alerts">
            {({ nodes, ...found }) => {
              const problems = findProblems({ ...gpus, ...found, muted }, maxAlerts);
              const hasFullQuery = gpus.more || [found.waiting, found.incomplete].some((l) => l.length === MAX_ROWS);
              const isShortened = !wantsAll && (hasFullQuery || problems.some((p) => p.more));
              return (
                <>
                  {isShortened && <Shortened id="attention" text="These are only the first problems of some kinds." />}
                  <Problems {...{ problems, nodes, time, live, restricted }} />
                </>
              );
            }}
          </Loaded>
        )}
      </Loaded>
    </Card>
  );
}

function Problems(props: Moment & { problems: Problem[]; nodes: Map<string, NodeStatus>; restricted: boolean }) {
  const { problems, nodes, time, live, restricted } = props;
  const subject = ({ labels, since, more }: Problem) =>
    subjectOf(labels, since ? around(since, time) : undefined) ?? {
      name: more ?? labels.cluster ?? "Fleet",
      link: href("alerts", { q: labels.alertname }),
    };
  const columns: Column<Problem>[] = [
    { title: "Subject", value: (p) => subject(p).name, link: (p) => subject(p).link },
    {
      title: "Problem",
      wrap: true,
      value: (p) => p.symptoms[0].text,
      render: (p) => <Symptoms problem={p} node={nodes.get(hostKey(p.labels))} live={live} />,
    },
    clusterColumn(problems),
    { title: "For at least", unit: "seconds", value: (p) => time - p.since, render: (p) => formatAge(time - p.since) },
    { title: "Heat", unit: "celsius", value: (p) => p.temperature },
  ];
  const open = problems.filter((p) => !p.silenced);
  const silenced = problems.filter((p) => p.silenced);
  const calm = restricted ? "Nothing that this credential may see." : "No alerts, faults, hot GPUs or stalled jobs.";
  return (
    <>
      {open.length > 0 && <Table id="attention" limit={6} rows={open} columns={columns} />}
      {!problems.length && <p class="muted">{calm}</p>}
      {silenced.length > 0 && (
        <details>
          <summary>{plural(silenced.length, "silenced problem")}</summary>
          <Table id="silenced" rows={silenced} columns={columns} />
        </details>
      )}
    </>
  );
}

function Symptoms({ problem: { symptoms, more }, node, live }: { problem: Problem; node?: NodeStatus; live: boolean }) {
  const distinct = [...groupBy(symptoms, (s) => s.text).values()].map(([first]) => first);
  const silences = new Set(symptoms.filter((s) => s.muted).map((s) => s.muted!.silence));
  return (
    <span class="labels">
      {distinct.map(({ text, severity, muted }) => (
        <Badge tone={muted ? undefined : severities[severity].tone}>{text}</Badge>
      ))}
      {node && <span class="muted">{node.text}</span>}
      {[...silences].map((silence) => (
        <SilenceNote silence={silence} />
      ))}
      {live && !more && <ExternalNote alerts={symptoms.map((s) => s.labels)} />}
      {live && !more && <SilenceButton alerts={symptoms.map((s) => s.labels)} />}
    </span>
  );
}
