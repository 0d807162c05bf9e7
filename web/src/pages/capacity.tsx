// Shows the report of /api/v1/capacity; see gpu/capacity/report.go.
import { useMemo, useState } from "preact/hooks";
import { Chart, type Line } from "../components/chart";
import { Field, Select } from "../components/controls";
import { Badge, Card, Empty, Icon, Loaded, Notice, PageHeader, Tile } from "../components/layout";
import { type Column, Table } from "../components/table";
import { Client, type Labels, useLoad } from "../lib/api";
import { type Unit, format, formatDate } from "../lib/format";
import { tableLink } from "../lib/links";
import { links, states } from "../lib/model";
import { DAY, HOUR, clock, formatDuration, parseTime } from "../lib/time";
import { type Params, param, setParams } from "../lib/url";

interface Measure {
  id: string;
  title: string;
  unit?: string;
  query?: string;
}
type Row = (string | number | null)[];

interface ReportTable {
  id: string;
  title: string;
  note?: string;
  columns: Measure[];
  rows: Row[];
}

interface Forecast {
  cluster: string;
  summary: string;
  history: { date: string; allocated: number; queued: number; capacity: number }[];
  queries: Record<string, string>;
  trend?: { demand: number; perDay: number; capacity: number; error: number; runsOut?: string };
}

interface Finding {
  id: string;
  title: string;
  answer: string;
  detail: string;
  labels?: Labels;
}

interface Report {
  start: string;
  end: string;
  asOf: string;
  timezone: string;
  currency: string;
  prices?: string;
  provisionalFrom?: string;
  findings: Finding[];
  summary: (Measure & { value: number | null })[];
  tables: ReportTable[];
  forecasts: Forecast[];
  notes: string[];
}

const ranges = {
  "": "Last 30 days",
  "this-day": "Today",
  "this-week": "This week",
  "last-week": "Last week",
  "this-month": "This month",
  "last-month": "Last month",
  "this-year": "This year",
  "last-year": "Last year",
  custom: "Custom range",
};

/** Returns the API's parameters. The page's have the same names, but price is a list separated by commas. */
function reportPath(more: Params = {}) {
  const params = new URLSearchParams(more as Labels);
  for (const name of ["range", "start", "end", "timezone", "period", "cluster", "energy_price", "currency"]) {
    if (param(name)) params.set(name, param(name));
  }
  for (const price of param("price").split(",")) if (price.trim()) params.append("price", price.trim());
  return `capacity?${params}`;
}

/** Returns the local midnight of a date or timestamp in the report's zone, so that it is shown as the same date. */
const dayOf = (text: string) => parseTime(`${text.slice(0, 10)}T00:00`);

/** Returns the start of a timestamp's day, at the same offset from UTC. */
const midnight = (time: string) => time.replace(/T[\d:]+/, "T00:00:00");

export function CapacityPage() {
  const load = useLoad((api) => api.get<Report>(reportPath()), [reportPath()]);
  const clusters = useLoad(
    (api) => api.get<string[]>("label/cluster/values", { "match[]": "varve:ledger_team_seconds" }),
    [],
  );
  const report = load.data;
  const custom = param("start") || param("end");
  const field = (name: string, label: string, props = {}) => (
    <Field label={label} value={param(name)} onChange={(value) => setParams({ [name]: value })} {...props} />
  );
  const setRange = (range: string) => {
    const start = (report?.start ?? new Date((clock() - 30 * DAY) * 1000).toISOString()).slice(0, 10);
    setParams(range === "custom" ? { range: "", start } : { range, start: "", end: "" });
  };
  return (
    <>
      <PageHeader title="Capacity" below={report && describePeriod(report)}>
        <Select label="Time range" options={ranges} value={custom ? "custom" : param("range")} onChange={setRange} />
        {custom && [field("start", "First day", { type: "date" }), field("end", "End, exclusive", { type: "date" })]}
        {(param("cluster") || clusters.data?.[1]) && (
          <Select
            label="Cluster"
            options={Object.fromEntries([["", "All clusters"], ...(clusters.data ?? []).map((c) => [c, c])])}
            value={param("cluster")}
            onChange={(cluster) => setParams({ cluster })}
          />
        )}
        {field("timezone", "Time zone", {
          placeholder: `Time zone: ${report?.timezone ?? ""}`,
          suggestions: ["UTC", ...Intl.supportedValuesOf("timeZone")],
        })}
        {field("price", "Price of a GPU-hour, such as 2.50 or H100=2.50, 1.20", { placeholder: "Price per GPU-hour" })}
        <button aria-pressed={!!param("promql")} onClick={() => setParams({ promql: param("promql") ? "" : 1 })}>
          <Icon name="code" /> PromQL
        </button>
        <Download file="capacity.html" params={{ format: "html" }} text="Report" />
      </PageHeader>
      <Loaded load={load} what="the capacity report">
        {(report) => <ReportView report={report} />}
      </Loaded>
    </>
  );
}

function describePeriod({ start, end, timezone, prices, provisionalFrom }: Report) {
  const last = dayOf(end) - (end.includes("T00:00") ? DAY / 2 : 0);
  const from = new Date(provisionalFrom ?? end).toLocaleString("en-US", {
    timeZone: timezone === "Local" ? undefined : timezone,
    dateStyle: "medium",
    timeStyle: "short",
    hourCycle: "h23",
  });
  const provisional = provisionalFrom ? ` · Provisional from ${from}` : "";
  const days = `${formatDate(dayOf(start))} to ${formatDate(last)}, ${timezone}`;
  return days + provisional + (prices ? ` · ${prices}` : "");
}

function Download({ file, params, text }: { file: string; params: Params; text: string }) {
  const [error, setError] = useState("");
  const save = async () => {
    // A link could not send the token.
    const blob = await (await new Client().send(`api/v1/${reportPath(params)}`)).blob();
    const url = URL.createObjectURL(blob);
    Object.assign(document.createElement("a"), { href: url, download: file }).click();
    setTimeout(() => URL.revokeObjectURL(url), 60_000);
    setError("");
  };
  return (
    <>
      {error && <Notice tone="bad">{error}</Notice>}
      <button
        class={params.table ? "quiet" : undefined}
        title={`Download ${file}`}
        onClick={() => save().catch((e) => setError(e.message))}
      >
        <Icon name="download" /> {text}
      </button>
    </>
  );
}

const units: Record<string, Unit> = { ratio: "ratio", kWh: "kWh", currency: "money" };
const unitOf = (m: Measure) => units[m.unit!] ?? "number";
const colorOf = (m: Measure) => (m.id in states ? m.id : undefined);

/** Returns the unit of a measure, unless its numbers show it. */
function unitText({ unit }: Measure, report: Report) {
  return unit === "currency" ? report.currency : ["ratio", "kWh", "count"].includes(unit!) ? undefined : unit;
}

const explanations: Labels = {
  utilization: "of observed time was busy",
  idleRatio: "of allocated time",
  fragmentation: "of free time is in used nodes",
  energy: "drawn by the GPUs",
};

function ReportView({ report }: { report: Report }) {
  const table = (id: string) => report.tables.find((t) => t.id === id)!;
  // While no cluster has a history to chart, one card says so for all.
  const young = report.forecasts.length > 1 && report.forecasts.every((f) => f.history.length < 2);
  const forecasts = young ? [{ ...report.forecasts[0], cluster: "" }] : report.forecasts;
  const cards = (...ids: string[]) => ids.map((id) => <TableCard key={id} table={table(id)} report={report} />);
  return (
    <>
      {report.notes.map((note) => (
        <Notice>{note}</Notice>
      ))}
      <Findings report={report} />
      <div class="tiles">
        {report.summary.map((figure) => (
          <Tile
            label={figure.title}
            color={colorOf(figure)}
            value={format(figure.value, unitOf(figure))}
            detail={unitText(figure, report) ?? explanations[figure.id]}
          />
        ))}
      </div>
      <Queries measures={report.summary} at={report.end} />
      <div class="grid">
        <PeriodChart table={table("periods")} wide={forecasts.length % 2 === 0} />
        {forecasts.map((forecast) => (
          <ForecastCard key={forecast.cluster} forecast={forecast} report={report} />
        ))}
      </div>
      {cards("teams", "workloads", "offenders")}
      <div class="grid">{cards("models", "racks")}</div>
      {cards("clusters", "periods")}
    </>
  );
}

/** Returns the links from the label columns of a report. Those to hardware end at the time of its status. */
function targetsOf(report: Report): Record<string, (labels: Labels) => string> {
  const [start, end, asOf] = [report.start, report.end, report.asOf].map(parseTime);
  const until = (time: number, range: number) => ({
    range: formatDuration(range),
    end: time < clock() - HOUR ? time : undefined,
  });
  const during = until(end, end - start);
  const latest = until(asOf, Math.max(30 * DAY, Math.ceil((asOf - start) / DAY) * DAY));
  return {
    workload: (l) => links.workload(l, during),
    node: (l) => links.node(l, latest),
    uuid: (l) => links.gpu(l, latest),
    team: ({ cluster, team }) => links.fleet({ cluster, team, ...during }),
    rack: ({ cluster, rack }) => links.fleet({ cluster, rack, ...during }),
  };
}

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
          <div>{detail}</div>
        </div>
      ))}
    </div>
  );
}

/** Lists the query behind each figure, if the user has asked for that. */
function Queries({ measures, at }: { measures: Pick<Measure, "title" | "query">[]; at: string }) {
  if (!param("promql")) return null;
  return (
    <dl class="queries">
      {measures.map(
        ({ title, query }) =>
          query && [
            <dt>{title}</dt>,
            <dd>
              <a href={tableLink(query, parseTime(at))}>
                <code>{query}</code>
              </a>
            </dd>,
          ],
      )}
    </dl>
  );
}

function PeriodChart({ table, wide }: { table: ReportTable; wide: boolean }) {
  const lines = useMemo(
    () =>
      table.columns.flatMap((c, i): Line[] =>
        colorOf(c) ? [{ label: c.title, color: c.id, values: table.rows.map((row) => row[i] as number) }] : [],
      ),
    [table],
  );
  const periods = { "": "Automatic", day: "By day", week: "By week", month: "By month" };
  return (
    <Card
      title={`GPU-hours ${table.title.toLowerCase()}`}
      note="Every hour of every GPU is in exactly one state."
      wide={wide}
      actions={
        <Select label="Period" options={periods} value={param("period")} onChange={(period) => setParams({ period })} />
      }
    >
      <Chart kind="bars" days height={255} times={table.rows.map((row) => dayOf(row[0] as string))} lines={lines} />
    </Card>
  );
}

function ForecastCard({ forecast, report }: { forecast: Forecast; report: Report }) {
  const { history, trend, cluster, summary } = forecast;
  const chart = useMemo(() => {
    const past = history.map((day) => dayOf(day.date));
    const last = past.at(-1)!;
    const daysLeft = trend?.runsOut ? (dayOf(trend.runsOut) - last) / DAY : 0;
    const ahead = trend ? Math.round(Math.min(180, Math.max(28, daysLeft + 7))) : 0;
    const future = Array.from({ length: ahead }, (_, i) => dayOf(addDays(history.at(-1)!.date, i + 1)));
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
      title={cluster ? `Forecast for ${cluster}` : "Forecast"}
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

function TableCard({ table, report }: { table: ReportTable; report: Report }) {
  const labelsOf = (row: Row) => Object.fromEntries(table.columns.map((c, i) => [c.id, row[i]])) as Labels;
  const targets = targetsOf(report);
  const oneCluster = table.id !== "clusters" && report.tables.find((t) => t.id === "clusters")!.rows.length === 1;
  const columns = table.columns.map((c, i): Column<Row> => {
    const column = { title: c.title, value: (row: Row) => row[i] };
    if (c.id === "status") {
      return {
        ...column,
        render: (row) => <Badge tone={String(row[i]).startsWith("down") ? "bad" : undefined}>{row[i]}</Badge>,
      };
    }
    if (!c.unit) return { ...column, link: (row) => targets[c.id]?.(labelsOf(row)) };
    const bar = ["teams", "workloads"].includes(table.id) ? colorOf(c) : undefined;
    return { ...column, unit: unitOf(c), caption: unitText(c, report), bar };
  });
  return (
    <Card
      title={table.title}
      note={table.id === "periods" && !param("promql") ? undefined : table.note} // That one is about its queries.
      actions={<Download file={`${table.id}.csv`} params={{ format: "csv", table: table.id }} text="CSV" />}
    >
      <Table
        id={table.id}
        columns={columns.filter((c) => !(oneCluster && c.title === "Cluster"))}
        rows={table.id === "periods" ? table.rows.toReversed() : table.rows}
        empty="None in this time range."
      />
      <Queries measures={table.columns} at={table.id === "periods" ? midnight(report.end) : report.end} />
    </Card>
  );
}
