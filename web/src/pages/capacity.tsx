import type { VNode } from "preact";
import { useLayoutEffect, useMemo } from "preact/hooks";
import { Corrections, MonthlyBill } from "../components/bill";
import { BUDGETS, Budgets } from "../components/budgets";
import { Chart, type Line } from "../components/chart";
import { FilterChips, Segmented } from "../components/controls";
import { Card, Empty, Loaded, Notice, PageHeader } from "../components/layout";
import { DepartmentCard, Departments, Quotas } from "../components/organization";
import {
  BY_DEPARTMENT,
  Figures,
  type Forecast,
  PeriodChart,
  Queries,
  type Report,
  ReportControls,
  TableCard,
  chosenDepartment,
  dayOf,
  describePeriod,
  efficiencyOf,
  midnight,
  notesOf,
  tableOf,
  targetsOf,
  useReport,
  withParts,
} from "../components/report";
import { VerdictList } from "../components/verdicts";
import { type Labels, useSession } from "../lib/api";
import { formatDate } from "../lib/format";
import { DAY, addDays } from "../lib/time";
import { choice, param, setParams, withParams } from "../lib/url";
import { Plan } from "./plan";

const tabs = {
  overview: "Overview",
  usage: "Usage",
  failures: "Failures",
  billing: "Billing",
  budgets: "Budgets",
  quotas: "Quotas",
  plan: "Plan",
};

/** The tabs that load a report of their own, with the choice that applies to each, and its subtitle. */
const ownReports: Record<string, { only: "range" | "cluster"; subtitle: string } | undefined> = {
  budgets: { only: "range", subtitle: "The budgets for all clusters, as of the end of the time range" },
  plan: { only: "cluster", subtitle: "The GPUs to buy, from the peak hours and the availability so far" },
};

/** The parts of the report that each other tab shows. The table clusters also says whether there are several. */
const partsOf: Labels = {
  overview: "findings summary forecasts periods departments teams",
  usage: "summary clusters goodput workloads oversized tokens users periods",
  failures: "availability failures unexplained causes maintenance offenders models racks clusters",
  billing: "summary departments chargeback teams months correction-totals corrections reconciliation clusters",
  quotas: "quotas moves",
};

export function CapacityPage() {
  const isConfined = Boolean(useSession().department);
  const offered = Object.fromEntries(Object.entries(tabs).filter(([id]) => !isConfined || BY_DEPARTMENT.includes(id)));
  const tab = choice("tab", offered);
  const own = ownReports[tab];
  const asked = withParts(partsOf[tab] ?? "");
  const load = useReport(asked, !own);
  // The previous tab's report still serves the header, but lacks this tab's parts.
  const ofTab = load.data?.askedParts === asked.parts ? load : { ...load, data: undefined };
  const ignoresDepartment = Boolean(param("department")) && !BY_DEPARTMENT.includes(tab);
  useLayoutEffect(() => {
    if (ignoresDepartment) setParams({ department: "" }, "replaceState");
  }, [ignoresDepartment]);
  return (
    <>
      <PageHeader
        title={param("team") ? `Capacity of team ${param("team")}` : "Capacity"}
        below={own?.subtitle ?? (load.data && describePeriod(load.data))}
      >
        <FilterChips names={["team", "department"]} />
        <ReportControls report={load.data} only={own?.only} />
      </PageHeader>
      <div class="controls">
        <Segmented label="View" options={offered} value={tab} onChange={(tab) => setParams({ tab })} />
      </div>
      {tab === "budgets" && <BudgetsTab />}
      {tab === "plan" && <Plan />}
      {!own && (
        <Loaded load={ofTab} what="the capacity report">
          {(report) => <ReportView report={report} tab={tab} />}
        </Loaded>
      )}
    </>
  );
}

function BudgetsTab() {
  const load = useReport(BUDGETS);
  return (
    <Loaded load={load} what="the budgets">
      {(report) => (
        <>
          {report.notes.map((note) => (
            <Notice>{note}</Notice>
          ))}
          <Budgets report={report} />
        </>
      )}
    </Loaded>
  );
}

function ReportView({ report, tab }: { report: Report; tab: string }) {
  const isOfDepartment = Boolean(useSession().department || chosenDepartment());
  // While no cluster has a history to chart, one card says so for all.
  const young = report.forecasts.length > 1 && report.forecasts.every((f) => f.history.length < 2);
  const forecasts = young ? [{ ...report.forecasts[0], subject: "" }] : report.forecasts;
  const cards = (...ids: string[]) => ids.map((id) => <TableCard key={id} id={id} report={report} />);
  const unattributed = report.summary.filter((f) => f.id === "unattributedCost" && f.value).map((f) => f.id);
  const payers = ["totalCost", "teamCost", ...unattributed, "operatorCost", "wasteCost", "energyCost"];
  const efficiency = efficiencyOf(report).filter((id) => id !== "peakMemory");
  const views: Record<string, () => VNode> = {
    overview: () => (
      <>
        <Findings report={report} />
        <Figures
          report={report}
          ids={["total", "busyShare", "wasteRatio", isOfDepartment ? "teamCost" : "totalCost"]}
        />
        <div class="grid">
          <PeriodChart table={tableOf(report, "periods")} wide={forecasts.length % 2 === 0} />
          {forecasts.map((forecast) => (
            <ForecastCard key={forecast.subject} forecast={forecast} report={report} />
          ))}
        </div>
        <DepartmentCard id="departments" report={report} />
        {cards("teams")}
      </>
    ),
    usage: () => (
      <>
        <Figures report={report} ids={[...efficiency, ...(isOfDepartment ? [] : ["fragmentation"]), "energy"]} />
        {cards("clusters", "goodput", "workloads", "oversized", "tokens", "users", "periods")}
      </>
    ),
    failures: () => (
      <>
        {cards("availability", "failures", "unexplained", "causes", "maintenance", "offenders")}
        <div class="grid">{cards("models", "racks")}</div>
      </>
    ),
    billing: () => (
      <>
        {!isOfDepartment && <MonthlyBill report={report} />}
        <Figures report={report} ids={isOfDepartment ? ["teamCost", "wasteCost", "energyCost"] : payers} />
        <Departments report={report} />
        {cards("teams", "months")}
        <Corrections report={report} />
        {cards("reconciliation")}
        {!isOfDepartment && <VerdictList />}
      </>
    ),
    quotas: () => <Quotas report={report} />,
  };
  return (
    <>
      {notesOf(report).map((note) => (
        <Notice>{note}</Notice>
      ))}
      {views[tab]()}
    </>
  );
}

/** Marks up the dates in a text, so that lines do not break at their hyphens. */
const withDates = (text: string) =>
  text.split(/(\d{4}-\d\d-\d\d)/).map((part, i) => (i % 2 ? <time>{part}</time> : part));

const tabsOfFindings: Labels = { budgets: "budgets", quota: "quotas" };

function Findings({ report }: { report: Report }) {
  if (!report.findings.length) return null;
  const linkOf = (id: string, labels?: Labels) => {
    if (tabsOfFindings[id]) return withParams({ tab: tabsOfFindings[id] });
    return labels && targetsOf(report)[Object.keys(labels)[0]](labels);
  };
  return (
    <div class="findings">
      {report.findings.map(({ id, title, answer, detail, labels }) => (
        <div class="tile" role="group" aria-label={title}>
          <div class="label">{title}</div>
          <div class="value">{linkOf(id, labels) ? <a href={linkOf(id, labels)}>{answer}</a> : answer}</div>
          <div>{withDates(detail)}</div>
        </div>
      ))}
    </div>
  );
}

function ForecastCard({ forecast, report }: { forecast: Forecast; report: Report }) {
  const { history, trend, subject, summary } = forecast;
  const chart = useMemo(() => {
    const past = history.map((day) => dayOf(day.date));
    const last = past.at(-1)!;
    const daysLeft = trend?.runsOut ? (dayOf(trend.runsOut) - last) / DAY : 0;
    const ahead = trend ? Math.round(Math.min(180, Math.max(28, daysLeft + 7))) : 0;
    const future = Array.from({ length: ahead }, (_, i) => dayOf(addDays(history.at(-1)!.date, i + 1)));
    // A line has values for the past. next gives its value a number of days into the future.
    const line = (
      label: string,
      color: string,
      values: (number | null)[],
      next = (_: number): number | null => null,
    ) => ({
      label,
      color,
      values: [...values, ...future.map((_, i) => next(i + 1))],
    });
    const capacity = history.map((d) => d.capacity);
    const demand = history.map((d) => d.peak);
    const lines: Line[] = [
      line("Healthy GPUs", "muted", capacity, () => trend!.capacity),
      line("Allocated and queued, at peak hours", "busy", demand),
    ];
    if (trend) {
      const expected = (days: number) => Math.max(0, trend.demand + days * trend.perDay);
      const start = past.map((t) => (t === last ? expected(0) : null));
      lines.push({ ...line("Forecast, with its past error", "idle", start, expected), margin: trend.error });
    }
    return { times: [...past, ...future], lines };
  }, [forecast]);
  const [outcome, ...details] = summary.split(/(?<=\.) /);
  return (
    <Card
      title={subject ? `Forecast for ${subject}` : "Forecast"}
      note={history.at(-1) && `From the hours up to ${formatDate(dayOf(history.at(-1)!.date))}`}
    >
      {history.length > 1 ? (
        <p>
          <b>{outcome}</b> <span class="muted">{details.join(" ")}</span>
        </p>
      ) : (
        <Empty>{summary}</Empty>
      )}
      {history.length > 1 && <Chart days {...chart} />}
      <Queries
        measures={Object.entries(forecast.queries).map(([title, query]) => ({ title, query }))}
        at={midnight(report.asOf)}
      />
    </Card>
  );
}
