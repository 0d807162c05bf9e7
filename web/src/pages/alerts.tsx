import { createContext } from "preact";
import { useContext } from "preact/hooks";
import { Search, Segmented, searchFilter } from "../components/controls";
import { Badge, Card, Empty, Facts, LabelList, Loaded, Notice, PageHeader, Tile } from "../components/layout";
import { NoRows } from "../components/lists";
import { ExternalNote, SilenceNote, SilenceOf, targetName } from "../components/silences";
import { Table } from "../components/table";
import { type Labels, useLoad, useSession } from "../lib/api";
import { command } from "../lib/failures";
import { compareText, format, formatSpan, plural } from "../lib/format";
import { graphLink } from "../lib/links";
import { min } from "../lib/math";
import { bySeverity, faultName, firingAlerts, severities, severityOf, subjectOf } from "../lib/model";
import { type Runbook, runbookLink, useRunbook } from "../lib/runbook";
import { useSilences } from "../lib/silences";
import { formatDuration, parseTime, useNow } from "../lib/time";
import { baseURL, choice, href, setParams } from "../lib/url";
import { Backtest } from "./backtest";
import { History } from "./history";

interface Alert {
  labels: Labels;
  annotations: Labels;
  state: "firing" | "pending";
  activeAt: string;
}

interface Rule {
  type: "alerting" | "recording";
  name: string;
  query: string;
  labels: Labels;
  lastError?: string;
  state?: string;
  duration?: number;
  keepFiringFor?: number;
  annotations?: Labels;
  alerts?: Alert[];
}

interface Group {
  name: string;
  file: string;
  interval: number;
  evaluationTime: number;
  gaps?: string[];
  rules: Rule[];
}

/** Results of recording rules that ran ahead of their inputs; see ruler/recompute. */
interface Outdated {
  summary: string;
  command: string;
}

const tabs = { active: "Active", silences: "Silences", history: "History", rules: "Rules", backtest: "Backtest" };

export function AlertsPage() {
  const tab = choice("tab", tabs);
  const restricted = useSession().matchers.length > 0;
  const views = {
    active: restricted ? <TeamAlerts /> : <Current tab="active" />,
    silences: <Silences restricted={restricted} />,
    history: <History />,
    rules: <Current tab="rules" />,
    backtest: <Backtest />,
  };
  return (
    <>
      <PageHeader title="Alerts">
        {tab !== "backtest" && <Search label="Filter" placeholder="Filter alerts, rules and labels" />}
        <Segmented label="View" options={tabs} value={tab} onChange={(tab) => setParams({ tab })} />
      </PageHeader>
      {views[tab]}
    </>
  );
}

/** Returns what the lists print of an alert's labels. */
const textsOf = (labels: Labels) => [labels, subjectOf(labels)?.name, labels.xid && faultName(labels)];

function Silences({ restricted }: { restricted: boolean }) {
  const { enabled, load } = useSilences();
  const matches = searchFilter();
  if (restricted) return <Notice>A credential that is restricted to some series sees no silences.</Notice>;
  if (!enabled) return <Notice>To see and create silences, start this querier with --alertmanager.url.</Notice>;
  return (
    <Card title="Silences" note="Create one from an alert, or on the page of a GPU, a node or a rack.">
      <Loaded load={load} what="the silences">
        {({ silences, muted }) => (
          <Table
            id="silences"
            rows={silences.filter((s) =>
              matches(() => [...s.matchers, s.createdBy, s.comment, ...textsOf(s.target ?? {})]),
            )}
            limit={25}
            empty={<NoRows text={silences.length ? "No silence matches." : "Nothing is silenced."} />}
            columns={[
              { title: "Alert", value: (s) => s.target && targetName(s.target) },
              {
                title: "Subject",
                value: (s) => subjectOf(s.target ?? {})?.name ?? s.matchers.join(", "),
                link: (s) => subjectOf(s.target ?? {})?.link,
              },
              { title: "Silence", wrap: true, value: (s) => s.endsAt, render: (s) => <SilenceNote silence={s} /> },
              {
                title: "Alerts that it silences",
                unit: "number",
                value: (s) => [...muted.values()].filter((m) => m.silence === s).length,
              },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

/** A restricted credential may not use the rules API, so this reads the series of its alerts. */
function TeamAlerts() {
  const now = useNow(30);
  const load = useLoad(async (api) => (await api.query(firingAlerts("{}"), now)).map((s) => s.labels), [now]);
  const runbook = useRunbook().data;
  const matches = searchFilter();
  return (
    <Card title="Firing alerts" note="Of your spend, your workloads, and the GPUs, nodes and racks that they use">
      <Loaded load={load} what="the alerts">
        {(alerts) => (
          <Table
            id="alerts"
            rows={alerts.filter((l) => matches(() => textsOf(l))).sort(bySeverity)}
            limit={25}
            empty={<NoRows text={alerts.length ? "No alert matches." : "No alerts are firing."} />}
            columns={[
              {
                title: "Severity",
                value: (l) => severityOf(l),
                render: (l) => <Badge tone={severities[severityOf(l)].tone}>{severityOf(l)}</Badge>,
              },
              {
                title: "Alert",
                value: (l) => l.alertname,
                link: (l) => runbook?.alert(l.alertname) && runbookLink(l.alertname),
              },
              { title: "Subject", value: (l) => subjectOf(l)?.name, link: (l) => subjectOf(l)?.link },
              {
                title: "Meaning",
                wrap: true,
                value: (l) => runbook?.alert(l.alertname)?.meaning ?? "",
                render: (l) => [runbook?.alert(l.alertname)?.meaning, " ", <ExternalNote alerts={[l]} />],
              },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

function OutdatedResults({ list }: { list: Outdated[] }) {
  return (
    <Card title="Outdated results">
      {list.map((o) => (
        <>
          <Notice tone="warning">{o.summary}</Notice>
          <pre class="command">{command(o.command, { url: baseURL() })}</pre>
        </>
      ))}
    </Card>
  );
}

const RunbookContext = createContext<Runbook | undefined>(undefined);

function Current({ tab }: { tab: "active" | "rules" }) {
  const now = useNow(30);
  const load = useLoad((api) => api.get<{ groups: Group[]; outdated?: Outdated[] }>("rules"), [now]);
  return (
    <RunbookContext value={useRunbook().data}>
      <Loaded load={load} what="the rules and alerts">
        {({ groups, outdated }) => (
          <>
            {tab === "rules" && outdated && <OutdatedResults list={outdated} />}
            {tab === "active" ? <Active groups={groups} now={now} /> : <Rules groups={groups} />}
          </>
        )}
      </Loaded>
    </RunbookContext>
  );
}

const isFiring = (alert: Alert) => alert.state === "firing";
const isCritical = (alert: Alert) => isFiring(alert) && alert.labels.severity === "critical";
/** Pending alerts come after the firing ones of all severities. */
const rank = (alert: Alert) => (isFiring(alert) ? severities[severityOf(alert.labels)].rank : 3);
const bestRank = (alerts: Alert[]) => min(alerts.map(rank));
const toneOf = (alerts: Alert[]) => Object.values(severities).find((s) => s.rank === bestRank(alerts))?.tone;

/** Shows a card for each rule that has some of the chosen alerts. */
function AlertCards({ rules, chosen, now }: { rules: Rule[]; chosen: Alert[]; now: number }) {
  const isChosen = new Set(chosen);
  const active = rules
    .map((rule) => ({ rule, alerts: rule.alerts?.filter((alert) => isChosen.has(alert)) ?? [] }))
    .filter(({ alerts }) => alerts.length)
    .sort((a, b) => bestRank(a.alerts) - bestRank(b.alerts) || compareText(a.rule.name, b.rule.name));
  return active.map(({ rule, alerts }) => (
    <Card title={rule.name} note={alerts[0].annotations.action} actions={<RuleLinks rule={rule} />}>
      <Table
        id="alerts"
        rows={alerts}
        limit={5}
        columns={[
          {
            title: "State",
            value: (a) => a.state,
            render: (a) => <Badge tone={toneOf([a])}>{isFiring(a) ? (a.labels.severity ?? a.state) : a.state}</Badge>,
          },
          {
            title: "Alert",
            wrap: true,
            value: (a) => JSON.stringify(a.labels),
            render: (a) => <AlertText alert={a} />,
          },
          { title: "Subject", value: (a) => subjectOf(a.labels)?.name, link: (a) => subjectOf(a.labels)?.link },
          {
            title: "Active",
            unit: "seconds",
            value: (a) => now - parseTime(a.activeAt),
            render: (a) => formatSpan(parseTime(a.activeAt)),
          },
        ]}
      />
    </Card>
  ));
}

function Active({ groups, now }: { groups: Group[]; now: number }) {
  const { muted } = useSilences();
  const rules = groups.flatMap((g) => g.rules);
  const alerts = rules.flatMap((r) => r.alerts ?? []);
  const audible = alerts.filter((alert) => !muted(alert.labels));
  const matches = searchFilter();
  const shown = (alert: Alert) => matches(() => [alert.state, alert.annotations, ...textsOf(alert.labels)]);
  const active = audible.filter(shown);
  const silenced = alerts.filter((alert) => muted(alert.labels) && shown(alert));
  const firing = audible.filter(isFiring).length;
  const critical = audible.filter(isCritical).length;
  return (
    <>
      <div class="tiles">
        <Tile label="Critical" color="unhealthy" value={format(critical)} detail="firing" />
        <Tile label="Other severities" color="idle" value={format(firing - critical)} detail="firing" />
        <Tile label="Pending" color="free" value={format(audible.length - firing)} detail="not firing yet" />
        {alerts.length > audible.length && (
          <Tile
            label="Silenced"
            value={format(alerts.length - audible.length)}
            detail="not in the other counts"
            link={href("alerts", { tab: "silences" })}
          />
        )}
        <Tile
          label="Rules that fail"
          value={format(rules.filter((r) => r.lastError).length)}
          detail={<a href={href("alerts", { tab: "rules" })}>of {plural(rules.length, "rule")}</a>}
        />
      </div>
      <AlertCards chosen={active} {...{ rules, now }} />
      {silenced.length > 0 && (
        <details open={!active.length}>
          <summary>{plural(silenced.length, "silenced alert")}</summary>
          <div class="stack">
            <AlertCards chosen={silenced} {...{ rules, now }} />
          </div>
        </details>
      )}
      {!active.length && !silenced.length && (
        <Card title="Active alerts" note="Of Varve's rules, without those that Prometheus evaluates">
          <Empty>
            <NoRows text={alerts.length ? "No alert matches." : "No alerts are firing or pending."} />
          </Empty>
        </Card>
      )}
    </>
  );
}

function AlertText({ alert }: { alert: Alert }) {
  const { summary, action: _action, runbook_url: _runbook, ...others } = alert.annotations;
  const { alertname: _name, severity: _severity, ...labels } = alert.labels;
  const xid = useContext(RunbookContext)?.xid(labels.xid);
  return (
    <>
      <div>
        {summary} <SilenceOf alert={alert.labels} />
      </div>
      {labels.xid && xid && <div>{`XID ${labels.xid}: ${xid.meaning}`}</div>}
      {Object.entries(others).map(([name, text]) => text && <div class="muted">{`${name}: ${text}`}</div>)}
      <LabelList labels={labels} />
    </>
  );
}

function RuleLinks({ rule }: { rule: Rule }) {
  const runbook = (rule.alerts?.[0] ?? rule).annotations?.runbook_url ?? "";
  // Prefer a relative link to the embedded runbook, which works whatever the external URL is.
  const own = useContext(RunbookContext)?.alert(rule.name) && (!runbook || runbook.includes("/runbook#"));
  return (
    <>
      {own && (
        <a class="button" href={runbookLink(rule.name)}>
          Runbook
        </a>
      )}
      {!own && /^https?:\/\//.test(runbook) && (
        <a class="button" href={runbook} target="_blank" rel="noreferrer">
          Runbook
        </a>
      )}
      <a class="button" href={graphLink(rule.query)}>
        Graph
      </a>
      {rule.type === "alerting" && (
        <a class="button" href={href("alerts", { tab: "backtest", rules: ruleFile(rule) })}>
          Backtest
        </a>
      )}
    </>
  );
}

function ruleFile({ name, query, duration, keepFiringFor }: Rule) {
  const fields = [
    `alert: ${JSON.stringify(name)}`,
    `expr: |\n          ${query.trim().replaceAll("\n", "\n          ")}`,
    duration && `for: ${formatDuration(duration)}`,
    keepFiringFor && `keep_firing_for: ${formatDuration(keepFiringFor)}`,
  ];
  return `groups:\n  - name: backtest\n    rules:\n      - ${fields.filter(Boolean).join("\n        ")}\n`;
}

function Rules({ groups }: { groups: Group[] }) {
  const matches = searchFilter();
  const found = groups
    .map((g) => ({
      ...g,
      rules: g.rules.filter((r) => matches(() => [g.name, g.file, r.name, r.query, r.state, r.lastError, r.labels])),
    }))
    .filter((g) => g.rules.length);
  if (!found.length) {
    return (
      <Card title="Rules">
        <Empty>
          <NoRows
            text={groups.length ? "No rule matches." : "There are no rules. Add some with --rules.dir or mimirtool."}
          />
        </Empty>
      </Card>
    );
  }
  return found.map((g) => (
    <Card
      key={`${g.file}\n${g.name}`}
      title={g.name}
      note={`${g.file} · Every ${formatDuration(g.interval)} · Last took ${format(g.evaluationTime, "seconds")}`}
    >
      {g.gaps && <Notice tone="warning">Not yet recomputed: {g.gaps.join(", ")}</Notice>}
      <div>
        {g.rules
          .toSorted((a, b) => compareText(a.type, b.type))
          .map((rule) => (
            <RuleRow rule={rule} />
          ))}
      </div>
    </Card>
  ));
}

function RuleRow({ rule }: { rule: Rule }) {
  const { alerts = [], lastError } = rule;
  const count = alerts.filter((alert) => alert.state === rule.state).length;
  // A template chooses among the severities in its text.
  const severity = rule.labels.severity
    ?.split(/\{\{.*?\}\}/)
    .filter(Boolean)
    .join(" or ");
  return (
    <details class="rule">
      <summary>
        <span>{rule.name}</span>
        {rule.type === "recording" && <LabelList labels={rule.labels} />}
        {lastError && <Badge tone="bad">error</Badge>}
        {count > 0 && <Badge tone={toneOf(alerts)}>{`${count} ${rule.state}`}</Badge>}
        <span class="muted">{rule.type === "recording" ? "recording" : severity}</span>
      </summary>
      {lastError && <Notice tone="bad">{lastError}</Notice>}
      <pre>{rule.query}</pre>
      <Facts facts={{ for: rule.duration && formatDuration(rule.duration), ...rule.annotations }} />
      <div class="controls">
        <RuleLinks rule={rule} />
      </div>
    </details>
  );
}
