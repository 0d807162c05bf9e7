import { useMemo } from "preact/hooks";
import { Chart, type Line } from "../components/chart";
import { FilterChips, Segmented } from "../components/controls";
import { Card, Empty, Loaded, Notice, PageHeader } from "../components/layout";
import {
  Figures,
  type Forecast,
  PeriodChart,
  Queries,
  type Report,
  ReportControls,
  TableCard,
  dayOf,
  describePeriod,
  efficiencyOf,
  midnight,
  notesOf,
  tableOf,
  targetsOf,
  useReport,
} from "../components/report";
import { VerdictList } from "../components/verdicts";
import { formatDate } from "../lib/format";
import { DAY } from "../lib/time";
import { choice, param, setParams } from "../lib/url";

const tabs = { overview: "Overview", usage: "Usage", failures: "Failures", billing: "Billing" };

export function CapacityPage() {
  const load = useReport();
  return (
    <>
      <PageHeader
        title={param("team") ? `Capacity of team ${param("team")}` : "Capacity"}
        below={load.data && describePeriod(load.data)}
      >
        <FilterChips names={["team"]} />
        <ReportControls report={load.data} />
      </PageHeader>
      <div class="controls">
        <Segmented label="View" options={tabs} value={choice("tab", tabs)} onChange={(tab) => setParams({ tab })} />
      </div>
      <Loaded load={load} what="the capacity report">
        {(report) => <ReportView report={report} />}
      </Loaded>
    </>
  );
}

function ReportView({ report }: { report: Report }) {
  // While no cluster has a history to chart, one card says so for all.
  const young = report.forecasts.length > 1 && report.forecasts.every((f) => f.history.length < 2);
  const forecasts = young ? [{ ...report.forecasts[0], subject: "" }] : report.forecasts;
  const cards = (...ids: string[]) => ids.map((id) => <TableCard key={id} id={id} report={report} />);
  const unattributed = report.summary.filter((f) => f.id === "unattributedCost" && f.value !== 0).map((f) => f.id);
  const efficiency = efficiencyOf(report).filter((id) => id !== "peakMemory");
  const views = {
    overview: (
      <>
        <Findings report={report} />
        <Figures report={report} ids={["total", "busyShare", "wasteRatio", "totalCost"]} />
        <div class="grid">
          <PeriodChart table={tableOf(report, "periods")} wide={forecasts.length % 2 === 0} />
          {forecasts.map((forecast) => (
            <ForecastCard key={forecast.subject} forecast={forecast} report={report} />
          ))}
        </div>
        {cards("teams")}
      </>
    ),
    usage: (
      <>
        <Figures report={report} ids={[...efficiency, "fragmentation", "energy"]} />
        {cards("clusters", "goodput", "workloads", "oversized", "tokens", "users", "periods")}
      </>
    ),
    failures: (
      <>
        {cards("availability", "failures", "unexplained", "causes", "maintenance", "offenders")}
        <div class="grid">{cards("models", "racks")}</div>
      </>
    ),
    billing: (
      <>
        <Figures
          report={report}
          ids={["totalCost", "teamCost", ...unattributed, "operatorCost", "wasteCost", "energyCost"]}
        />
        {cards("teams", "months", "corrections", "reconciliation")}
        <VerdictList />
      </>
    ),
  };
  return (
    <>
      {notesOf(report).map((note) => (
        <Notice>{note}</Notice>
      ))}
      {views[choice("tab", tabs)]}
    </>
  );
}

/** Marks up the dates in a text, so that lines do not break at their hyphens. */
const withDates = (text: string) =>
  text.split(/(\d{4}-\d\d-\d\d)/).map((part, i) => (i % 2 ? <time>{part}</time> : part));

function Findings({ report }: { report: Report }) {
  if (!report.findings.length) return null;
  return (
    <div class="findings">
      {report.findings.map(({ title, answer, detail, labels }) => (
        <div class="tile" role="group" aria-label={title}>
          <div class="label">{title}</div>
          <div class="value">
            {labels ? <a href={targetsOf(report)[Object.keys(labels)[0]](labels)}>{answer}</a> : answer}
          </div>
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
    const demand = history.map((d) => d.allocated + d.queued);
    const lines: Line[] = [
      line("Healthy GPUs", "muted", capacity, () => trend!.capacity),
      line("Allocated and queued", "busy", demand),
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
      note={history.at(-1) && `From the daily averages up to ${formatDate(dayOf(history.at(-1)!.date))}`}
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

const addDays = (date: string, days: number) => new Date(Date.parse(date) + days * DAY * 1000).toISOString();
