// The parts of pages that show a report of /api/v1/capacity; see gpu/capacity/report/report.go.
import type { ComponentChildren } from "preact";
import { useMemo } from "preact/hooks";
import { Client, type Labels, type Load, useLoad, useSession } from "../lib/api";
import { type Unit, fileName, format, formatDate, formatMonth, formatTimeWithoutZone } from "../lib/format";
import { tableLink } from "../lib/links";
import { trueLast } from "../lib/math";
import { around, during, links, states } from "../lib/model";
import { jobName, withoutReversals } from "../lib/runs";
import { DAY, addDays, clock, parseTime, timeParam } from "../lib/time";
import { type Params, appendPrices, currentPage, href, param, search, setParams } from "../lib/url";
import { Chart, type Line } from "./chart";
import { DownloadButton, Field, FilterChips, Select, searchFilter } from "./controls";
import { Badge, Card, Icon, Loaded, Notice, Tile } from "./layout";
import { NoRows, PAST_THE_END, Pager } from "./lists";
import { type Column, Table, orderOf, setOrder } from "./table";

interface Measure {
  id: string;
  title: string;
  unit?: string;
  query?: string;
}
export type Row = (string | number | null)[];

interface ReportTable {
  id: string;
  title: string;
  note?: string;
  columns: Measure[];
  rows: Row[];
  warnings?: string[];
  totalRows: number;
}

export interface Forecast {
  subject: string;
  summary: string;
  history: { date: string; allocated: number; queued: number; peak: number; capacity: number }[];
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

export interface Report {
  start: string;
  end: string;
  asOf: string;
  timezone: string;
  team?: string;
  month?: string;
  currency: string;
  estimate?: boolean;
  prices?: string;
  provisionalFrom?: string;
  findings: Finding[];
  summary: (Measure & { value: number | null })[];
  tables: ReportTable[];
  forecasts: Forecast[];
  purchase?: { date: string; share: number; summary: string };
  notes: string[];
  /** The currentRange with which useReport has asked for it. */
  askedRange: string;
  /** The parts for which useReport has asked. */
  askedParts?: string;
}

const ranges = {
  "": "Last 30 days",
  "this-day": "Today",
  "7d": "Last 7 days",
  "this-week": "This week",
  "last-week": "Last week",
  "this-month": "This month",
  "last-month": "Last month",
  "this-quarter": "This quarter",
  "last-quarter": "Last quarter",
  "this-year": "This year",
  "last-year": "Last year",
  custom: "Custom range",
};

/** Returns the names of the last two years of whole months, the latest first, by their value of range. */
export function monthOptions() {
  const now = new Date();
  const monthsAgo = (n: number) => new Date(Date.UTC(now.getFullYear(), now.getMonth() - n)).toISOString().slice(0, 7);
  const months = Array.from({ length: 24 }, (_, i) => monthsAgo(i + 1));
  return Object.fromEntries(months.map((month) => [month, formatMonth(month)]));
}

/** These parameters of the page are the API's too, but its price is a list separated by commas. */
const settings = ["range", "start", "end", "timezone", "period", "cluster", "price", "energy_price", "currency"];

/** Returns the settings, for links to another report on the same period. */
export const sameReport = () => Object.fromEntries(settings.map((name) => [name, param(name)]));

/** The tabs of the capacity page that can be limited to a department. */
export const BY_DEPARTMENT = ["overview", "usage", "billing", "budgets"];

export const chosenDepartment = () =>
  currentPage() === "capacity" && BY_DEPARTMENT.includes(param("tab", "overview")) ? param("department") : "";

export function reportPath({ purchase_price = "", ...more }: Params) {
  const { price, period, energy_price, ...others } = sameReport();
  // The API refuses a parameter that does not apply to the table.
  const isOneOf = (...tables: string[]) => tables.includes(String(more.table ?? ""));
  const applicable = {
    period: isOneOf("", "periods") ? period : "",
    energy_price: isOneOf("budgets", "growth", "purchase") ? "" : energy_price,
    sort: param("team") && isOneOf("", "teams", "users", "workloads") ? "cost" : "",
  };
  const owner = { team: param("team"), department: chosenDepartment() };
  const params = new URLSearchParams(search({ ...others, ...applicable, ...owner, ...more }));
  appendPrices(params, price);
  appendPrices(params, String(purchase_price), "purchase_price");
  return `capacity?${params}`;
}

const currentRange = () => ["range", "start", "end", "timezone"].map((name) => param(name)).join();

/** Loads a report, and again whenever time changes. While it is not wanted, the load has no data. */
export function useReport(more: Params, isWanted = true, time?: number) {
  const path = isWanted && reportPath(more);
  const asked = { askedRange: currentRange(), askedParts: more.parts };
  const load = async (api: Client) => (path ? { ...(await api.get<Report>(path)), ...asked } : undefined);
  return useLoad(load, [path, asked.askedRange, time]) as Load<Report>;
}

/** Returns the parameters of a report with some parts. The server sorts and pages any table with more rows. */
export const withParts = (parts: string) => ({ parts: parts.replaceAll(" ", ","), limit: 1000 });

/** Returns the local midnight of a date or timestamp in the report's zone, so that it is shown as the same date. */
export const dayOf = (text: string) => parseTime(`${text.slice(0, 10)}T00:00`);

/** Likewise, returns the local time that reads as a timestamp does. */
const wallClock = (text: string) => parseTime(text.slice(0, 16));

/** Returns the start of a timestamp's day, at the same offset from UTC. */
export const midnight = (time: string) => time.replace(/T[\d:]+/, "T00:00:00");

/** Returns the last day of a range with this exclusive end, or "" if the end is neither a date nor a timestamp. */
function lastDayBefore(end: string) {
  if (Number.isNaN(dayOf(end))) return "";
  const isMidnight = !end.includes("T") || end.includes("T00:00");
  return addDays(end, isMidnight ? -1 : 0);
}

/**
 * only names the one choice, besides the price, that applies to a view without the usual report. Each other parameter
 * that affects the view is shown as a chip.
 */
export function ReportControls({ report, only }: { report?: Report; only?: "range" | "cluster" }) {
  const isConfined = Boolean(useSession().department);
  // Without a time range, the querier would load all of history.
  const clusters = useLoad(
    async (api) => {
      if (isConfined) return [];
      const range = report ? { start: report.start, end: report.end } : { start: clock() - DAY };
      return api.get<string[]>("label/cluster/values", { "match[]": "varve:ledger_team_seconds", ...range });
    },
    [report?.start, report?.end],
  );
  const choices = new Set(["", ...(clusters.data ?? []), param("cluster")]);
  const custom = !param("range") && (param("start") || param("end"));
  const field = (name: string, label: string, props = {}) => (
    <Field label={label} value={param(name)} onChange={(value) => setParams({ [name]: value })} {...props} />
  );
  // A link from another page may have Unix times instead of dates.
  const timeOf = (name: "start" | "end") => (timeParam(name) ? (report?.[name] ?? "") : param(name));
  const days = [
    field("start", "First day", { type: "date", value: timeOf("start").slice(0, 10) }),
    field("end", "Last day", {
      type: "date",
      value: lastDayBefore(timeOf("end")),
      onChange: (day: string) => setParams({ end: day && addDays(day, 1) }),
    }),
  ];
  const setRange = (range: string) => {
    const start = (report?.start ?? new Date((clock() - 30 * DAY) * 1000).toISOString()).slice(0, 10);
    const isOver = report && parseTime(report.end) < clock() - DAY;
    const end = isOver ? addDays(lastDayBefore(report.end), 1) : "";
    setParams(range === "custom" ? { range: "", start, end } : { range, start: "", end: "" });
  };
  const range = (
    <>
      <Select
        label="Time range"
        options={{ ...ranges, ...monthOptions() }}
        value={custom ? "custom" : param("range")}
        onChange={setRange}
      />
      {custom && days}
    </>
  );
  const cluster = (param("cluster") || clusters.data?.[1]) && (
    <Select
      label="Cluster"
      options={Object.fromEntries([...choices].map((c) => [c, c || "All clusters"]))}
      value={param("cluster")}
      onChange={(cluster) => setParams({ cluster })}
    />
  );
  const price = field("price", "Price of a GPU-hour, such as 2.50 or H100=2.50, 1.20", {
    placeholder: "Price per GPU-hour",
  });
  const end = custom ? [] : ["end"];
  const others = {
    range: end,
    cluster: ["end", "timezone", "currency"],
    all: [...end, "currency", "energy_price", ...(param("tab") === "usage" ? ["period"] : [])],
  };
  const chips = <FilterChips names={others[only ?? "all"]} />;
  if (only)
    return (
      <>
        {chips}
        {{ range, cluster }[only]}
        {price}
      </>
    );
  return (
    <>
      {chips}
      {range}
      {cluster}
      {field("timezone", "Time zone", {
        placeholder: `Time zone: ${report?.timezone ?? ""}`,
        suggestions: ["UTC", ...Intl.supportedValuesOf("timeZone")],
      })}
      {price}
      <button aria-pressed={!!param("promql")} onClick={() => setParams({ promql: param("promql") ? "" : 1 })}>
        <Icon name="code" /> PromQL
      </button>
      <Download report={report} params={{ format: "html" }} text="Report" />
      <Download report={report} params={{ format: "csv", table: "focus" }} text="FOCUS" />
    </>
  );
}

export function describePeriod({ start, end, timezone, estimate, prices, provisionalFrom }: Report) {
  const last = dayOf(lastDayBefore(end));
  const from = new Date(provisionalFrom ?? end).toLocaleString("en-US", {
    timeZone: timezone === "Local" ? undefined : timezone,
    dateStyle: "medium",
    timeStyle: "short",
    hourCycle: "h23",
  });
  const provisional = provisionalFrom ? ` · Provisional from ${from}` : "";
  const days = `${formatDate(dayOf(start))} to ${formatDate(last)}, ${timezone}`;
  return days + provisional + (estimate ? " · Estimate" : "") + (prices ? ` · ${prices}` : "");
}

/** Names the days of a report, its month once that is over, or what it plans for. */
function periodName({ month, start, end, asOf, purchase }: Report) {
  if (purchase) return `${purchase.date}-for-${Number((100 * purchase.share).toFixed(4))}-percent`;
  const isOver = parseTime(end) <= parseTime(asOf);
  return month && isOver ? month : `${start.slice(0, 10)}-to-${lastDayBefore(end)}`;
}

interface DownloadProps {
  /** The report on show. It resolves a range such as last-month for the file's name. */
  report?: Report;
  params: Params;
  text: string;
  quiet?: boolean;
}

/** Saves a report under a name such as teams_2026-11_team-robotics.csv. */
export function Download({ report, params, ...button }: DownloadProps) {
  const { matchers, department } = useSession();
  const restricted = matchers.length > 0 || department !== "";
  const path = reportPath(params);
  const asked = new URLSearchParams(path.slice(path.indexOf("?")));
  const filters = ["team", "department", "cluster"].filter((name) => asked.has(name));
  const nameOf = (shown: Report) =>
    fileName(
      asked.has("price") ? "estimate" : "",
      asked.get("table") ?? "capacity",
      periodName(shown),
      ...filters.map((name) => `${name}-${asked.get(name)}`),
      restricted ? "restricted" : "",
    );
  // An outdated report would give the file the wrong period.
  const file = report?.askedRange === currentRange() ? `${nameOf(report)}.${params.format}` : "";
  const content = async () => (await new Client().send(`api/v1/${path}`)).blob();
  return <DownloadButton {...button} file={file} content={content} />;
}

const units: Record<string, Unit> = { ratio: "ratio", kWh: "kWh", currency: "money" };
const unitsByID: Record<string, Unit> = {
  availability: "fineRatio",
  differenceRatio: "fineRatio",
  costPerMillion: "price",
  costPerMillionOfAll: "price",
};
const unitOf = (m: Measure) => unitsByID[m.id!] ?? units[m.unit!] ?? "number";

/** Most reports have no rows for these tables, or none that a team may see. */
const HIDDEN_IF_EMPTY = [
  "corrections",
  "correction-totals",
  "oversized",
  "tokens",
  "unexplained",
  "maintenance",
  "availability",
  "causes",
  "reconciliation",
  "models",
  "racks",
];
const colorOf = (m: Measure) => (m.id in states ? m.id : undefined);

/** Returns the unit of a measure, unless its numbers show it. */
function unitText({ unit }: Measure, report: Report) {
  if (unit === "currency") return report.currency;
  if (unit === "ratio" || unit === "kWh" || unit === "count") return undefined;
  return unit;
}

const explanations: Labels = {
  busyShare: "of observed time",
  wasteRatio: "of charged time",
  fragmentation: "of free time is in used nodes",
  utilization: "mean over charged time",
  smActivity: "mean, where it is exported",
  tensorActivity: "mean, where it is exported",
  peakMemory: "on one GPU",
  energy: "drawn by the GPUs",
  totalCost: "for all GPU-hours",
  teamCost: "for busy, idle and stalled time",
  unattributedCost: "that nobody is charged",
  operatorCost: "for all other time",
  wasteCost: "for idle and stalled time",
  energyCost: "that teams do not pay",
};

/** Returns the figures of efficiency that the exporters provide. */
export const efficiencyOf = (report: Report) =>
  ["utilization", "smActivity", "tensorActivity", "peakMemory"].filter((id) =>
    report.summary.some((f) => f.id === id && f.value !== null),
  );

/** Shows those of the figures that the report has. renamed gives some of them another title and explanation. */
export function Figures(props: { report: Report; ids: string[]; renamed?: Record<string, [string, string]> }) {
  const { report, ids, renamed } = props;
  const figures = ids.flatMap((id) => report.summary.filter((f) => f.id === id));
  if (!figures.length) return null;
  return (
    <>
      <div class="tiles">
        {figures.map((figure) => {
          const [label, explanation] = renamed?.[figure.id] ?? [figure.title, explanations[figure.id]];
          const detail = [unitText(figure, report), explanation].filter(Boolean).join(" ");
          return (
            <Tile label={label} color={colorOf(figure)} value={format(figure.value, unitOf(figure))} detail={detail} />
          );
        })}
      </div>
      <Queries measures={figures} at={report.end} />
    </>
  );
}

/** Returns the links from the label columns of a report. */
export function targetsOf(report: Report): Record<string, (labels: Labels) => string | undefined> {
  const [start, end, asOf] = [report.start, report.end, report.asOf].map(parseTime);
  // A failure has its own times. Otherwise, links to hardware end at the time of its status.
  const ofFailure = (l: Labels) => (l.from ? around(parseTime(l.from), l.to ? parseTime(l.to) : asOf) : undefined);
  const latest = during(asOf - Math.max(30 * DAY, Math.ceil((asOf - start) / DAY) * DAY), asOf);
  // The row of a failure or a served model can list several teams or workloads, which have no common page.
  const several = (l: Labels) => (l.from || l.served_model) && `${l.namespace}${l.team}${l.workload}`.includes(", ");
  return {
    workload: (l) =>
      several(l) ? undefined : links.workload(l, { ...(ofFailure(l) ?? during(start, end)), price: param("price") }),
    node: (l) => links.node(l, ofFailure(l) ?? latest),
    uuid: (l) => links.gpu(l, latest),
    team: (l) => (l.from && several(l) ? undefined : href("team", { team: l.team, ...sameReport() })),
    month: (l) =>
      href(report.team ? "team" : "capacity", {
        team: report.team,
        tab: report.team ? "" : "billing",
        ...sameReport(),
        range: l.month,
        start: "",
        end: "",
      }),
    rack: ({ cluster, rack }) => links.fleet({ cluster, rack, ...during(start, end) }),
  };
}

/** Lists the query behind each figure, if the user has asked for that. */
export function Queries({ measures, at }: { measures: Pick<Measure, "title" | "query">[]; at: string }) {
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

export function PeriodChart({ table, wide }: { table: ReportTable; wide: boolean }) {
  const lines = useMemo(
    () =>
      table.columns.flatMap((c, i): Line[] =>
        colorOf(c) && table.rows.every((row) => row[i] !== null)
          ? [{ label: c.title, color: c.id, values: table.rows.map((row) => row[i] as number) }]
          : [],
      ),
    [table],
  );
  const periods = { "": "Automatic", day: "By day", week: "By week", month: "By month", quarter: "By quarter" };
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

export const tableOf = (report: Report, id: string) => report.tables.find((t) => t.id === id)!;

/** Returns the rows of a table with their cells by the IDs of the columns. */
export const recordsOf = <T,>({ columns, rows }: Pick<ReportTable, "columns" | "rows">) =>
  rows.map((row) => Object.fromEntries(columns.map((c, i) => [c.id, row[i]])) as T);

/** Returns the notes of a report, apart from those that a table shows itself. */
export const notesOf = (report: Report) =>
  report.notes.filter((note) => !report.tables.some((t) => t.warnings?.includes(note)));

interface TableCardProps {
  id: string;
  report: Report;
  /** The parameters of the report, if they are not those of the page. */
  period?: Params;
  /** The parameter of the page's own filter field, if it has one. */
  filter?: string;
  /** Changes columns, by their IDs. */
  overrides?: Record<string, Partial<Column<Row>>>;
}

/** Shows a table. The table of users is left out if no exporter names any, as are some that are usually empty. */
export function TableCard({ id, report, period, filter, overrides }: TableCardProps) {
  const session = useSession();
  const restricted = session.matchers.length > 0;
  const table = tableOf(report, id);
  if (!table) return null;
  if (id === "users" && !table.rows.some(([, user]) => user)) return null;
  if (HIDDEN_IF_EMPTY.includes(id) && !table.rows.length) return null;
  const labelsOf = (row: Row) => recordsOf<Labels>({ ...table, rows: [row] })[0];
  const targets = targetsOf(report);
  if (session.department) delete targets.workload; // That page needs queries.
  const oneCluster = id !== "clusters" && tableOf(report, "clusters")?.rows.length === 1;
  const hidden = ["to", "id", "incident", "name", "jobs", oneCluster && "cluster", report.team && "team"];
  if (id === "purchase") hidden.push("date", "share"); // The page has fields for them.
  // By default, a team is a namespace.
  const isTelling = (l: Labels) => l.namespace && l.namespace !== l.team;
  const isShortened = table.rows.length < table.totalRows;
  if (!isShortened && !recordsOf<Labels>(table).some(isTelling)) hidden.push("namespace");
  // These tables are wide enough, and the table chargeback has the same labels.
  if (["teams", "users", "workloads"].includes(id)) hidden.push("department", "cost_center");
  const columns = table.columns.map((c, i): Column<Row> => {
    const column = { title: c.title, sortKey: c.id, value: (row: Row) => row[i] };
    if (c.id === "status") {
      const isBad = (row: Row) => /^(down|ongoing|differs)/.test(String(row[i]));
      return { ...column, render: (row) => <Badge tone={isBad(row) ? "bad" : undefined}>{row[i]}</Badge> };
    }
    if (c.id === "part") {
      // Sorting by this column keeps the failures of an incident together.
      const value = (row: Row) => row[i] && `${labelsOf(row).incident} ${row[i]}`;
      return { ...column, value, render: (row) => row[i] };
    }
    if (c.id === "from") {
      const render = (row: Row) => formatTimeWithoutZone(wallClock(row[i] as string));
      const link = (row: Row) => (id === "failures" ? links.failure(labelsOf(row).id) : undefined);
      return { ...column, caption: report.timezone, render, link };
    }
    if (id.startsWith("correction") && c.id === "cause") return { ...column, wrap: true };
    const link = (row: Row) => targets[c.id]?.(labelsOf(row));
    if (c.id === "workload")
      return { ...column, link, render: (row) => withoutReversals(labelsOf(row).jobs) || jobName(labelsOf(row)) };
    if (!c.unit) return { ...column, link };
    const bar = ["teams", "users", "workloads"].includes(id) && ["busy", "idle"].includes(c.id) ? c.id : undefined;
    return { ...column, unit: unitOf(c), caption: unitText(c, report), bar };
  });
  const shown = table.columns.flatMap((c, i) => (hidden.includes(c.id) ? [] : { ...columns[i], ...overrides?.[c.id] }));
  if (id === "workloads") shown.sort((a, b) => trueLast(!!a.unit, !!b.unit)); // The user goes before the figures.

  const searchParam = filter ?? `search.${id}`;
  const matches = searchFilter(searchParam);
  const rows = table.rows.filter((row) => matches(() => [labelsOf(row)]));
  // The browser would order workloads of equal cost differently than varve capacity does.
  const isPaged = isShortened || id === "workloads";
  const setSearch = (text: string) => setParams({ [searchParam]: text, [`offset.${id}`]: undefined });
  const hasField = !filter && (table.totalRows > 10 || id === "workloads" || param(searchParam));
  const none = restricted ? "None that this credential may see." : "None in this time range.";
  const empty = <NoRows text={none} filters={[searchParam, "cluster", "team", "department"]} />;
  return (
    <Card
      title={table.title}
      note={id === "periods" && !param("promql") ? undefined : table.note} // That note is about the queries.
      actions={
        <>
          {hasField && (
            <Field label="Filter rows" placeholder="Filter" value={param(searchParam)} onChange={setSearch} />
          )}
          <Download report={report} params={{ ...period, format: "csv", table: id }} text="CSV" quiet />
        </>
      }
    >
      {table.warnings?.map((warning) => (
        <Notice tone="warning">{warning}</Notice>
      ))}
      {isPaged ? (
        <PagedTable {...{ id, report, period, empty }} columns={shown} search={param(searchParam)} />
      ) : (
        <Table id={id} columns={shown} rows={id === "periods" ? rows.toReversed() : rows} empty={empty} />
      )}
      <Queries measures={table.columns} at={id === "periods" ? midnight(report.end) : report.end} />
    </Card>
  );
}

const PAGE_SIZE = 20;

type PagedProps = TableCardProps & { columns: Column<Row>[]; search: string; empty: ComponentChildren };

/** Shows a table that the server searches, sorts and pages. The report has the first page. */
function PagedTable({ id, report, period, columns, search, empty }: PagedProps) {
  const { title, descending } = orderOf(id);
  const sort = columns.find((c) => c.title === title)?.sortKey;
  const order = sort ? { sort, order: descending ? "desc" : "asc" } : {};
  const offset = param(`offset.${id}`);
  const isAsked = Boolean(sort || offset || search);
  const page = useReport({ ...period, table: id, ...order, offset, search, limit: PAGE_SIZE }, isAsked);
  const data = (isAsked && page.data) || report;
  const load = { ...page, data, outdated: isAsked && page.loading };
  const onChange = (key: string, descend: boolean) =>
    setOrder(id, columns.find((c) => c.sortKey === key)!.title, descend);
  const { rows, totalRows } = tableOf(data, id);
  return (
    <Loaded load={load} what="the rows">
      {() => (
        <>
          <Table
            {...{ id, columns }}
            rows={rows.slice(0, PAGE_SIZE)}
            limit={PAGE_SIZE}
            serverOrder={{ key: sort ?? "", descending, onChange }}
            empty={totalRows ? PAST_THE_END : empty}
          />
          <Pager name={`offset.${id}`} size={PAGE_SIZE} total={totalRows} noun="row" />
        </>
      )}
    </Loaded>
  );
}
