import { Field, FilterChips, Select, TimePicker } from "../components/controls";
import { Badge, Card, Loaded, PageHeader } from "../components/layout";
import { NoRows, PAST_THE_END, Pager } from "../components/lists";
import { type Column, Table } from "../components/table";
import { type Client, useLoad, useSession } from "../lib/api";
import { format, formatSpan } from "../lib/format";
import { RUN_INFO } from "../lib/owners";
import {
  type Run,
  formatCost,
  formatGoodput,
  formatWait,
  loadRuns,
  runLink,
  runName,
  runStates,
  stateName,
} from "../lib/runs";
import { wordsOf } from "../lib/search";
import { DAY, MINUTE, type SetWindow, formatAge, parseTime, setWindow, useWindow } from "../lib/time";
import { type Params, param, setParams } from "../lib/url";

const PAGE_SIZE = 50;

/** These parameters of the page are the API's too. */
const filterNames = ["search", "user", "team", "state", "cluster", "workload"];
const settings = [...filterNames, "sort", "order", "offset"];

async function loadPage(api: Client, filter: Params, mayQuery: boolean) {
  // Unlike the runs, these lookups are subject to the tenant's limits. The page works without them.
  const valuesOf = async (label: string, metric: string) => {
    const params = { "match[]": metric, start: filter.start, end: filter.end };
    return mayQuery ? api.get<string[]>(`label/${label}/values`, params).catch(() => []) : [];
  };
  const request = { ...filter };
  // A whole name, in any case, is matched exactly, so that ada's bookmark omits adam. Any other text is a search.
  for (const label of ["user", "team"].filter((label) => filter[label])) {
    const typed = String(filter[label]).toLowerCase();
    const names = (await valuesOf(label, RUN_INFO)).filter((name) => name.toLowerCase() === typed);
    request[label] = names.length === 1 ? names[0] : "";
    if (!request[label]) request.search = [request.search, ...wordsOf(typed).map((w) => `${label}=${w}`)].join(" ");
  }
  const [page, clusters] = await Promise.all([
    loadRuns(api, request, param("price")),
    valuesOf("cluster", "varve:ledger_team_seconds"),
  ]);
  return { ...page, hasClusters: new Set([...clusters, ...page.runs.map((run) => run.cluster)]).size > 1 };
}

const columns = (currency: string, hasClusters: boolean, mayQuery: boolean): Column<Run>[] => [
  { title: "Job", value: runName, link: mayQuery ? runLink : undefined },
  { title: "Cluster", value: (run) => (hasClusters ? run.cluster : undefined) },
  { title: "Team", value: (run) => run.team || "unknown" },
  { title: "User", value: (run) => run.user || "unknown" },
  {
    title: "State",
    value: stateName,
    render: (run) => (run.condition ? <Badge tone="bad">{stateName(run)}</Badge> : stateName(run)),
  },
  { title: "Start", sortKey: "start", value: (run) => formatSpan(parseTime(run.start), parseTime(run.start)) },
  figure("Duration", "duration", (run) => formatAge(run.durationSeconds)),
  figure("GPUs", "gpus", (run) => format(run.gpus)),
  figure("Wait", "wait", formatWait),
  figure("Interruptions", "interruptions", (run) => format(run.interruptions)),
  figure("Goodput", "goodput", formatGoodput),
  { ...figure("Cost", "cost", formatCost), caption: currency },
];

function figure(title: string, sortKey: string, text: (run: Run) => string): Column<Run> {
  return { title, sortKey, unit: "number", value: text, render: text };
}

/** Another list begins at its first page. */
const changeList = (params: Params) => setParams({ ...params, offset: undefined });

const changeWindow: SetWindow = (range, end) => {
  setWindow(range, end);
  setParams({ offset: undefined }, "replaceState");
};

export function JobsPage() {
  const window = useWindow(7 * DAY, 5 * MINUTE);
  const chosen = Object.fromEntries(settings.map((name) => [name, param(name)]));
  const filter = { ...chosen, start: window.end - window.range, end: window.end, limit: PAGE_SIZE };
  const mayQuery = !useSession().department;
  const load = useLoad((api) => loadPage(api, filter, mayQuery), [filter, param("price")]);
  const field = (name: string, label: string) => (
    <Field label={label} placeholder={label} value={param(name)} onChange={(v) => changeList({ [name]: v.trim() })} />
  );
  const filters = (
    <>
      <FilterChips names={["cluster", "workload"]} />
      {field("search", "Job name or ID")}
      {field("user", "User")}
      {field("team", "Team")}
      <Select
        label="State"
        options={{ "": "All states", ...runStates }}
        value={param("state")}
        onChange={(state) => changeList({ state })}
      />
    </>
  );
  const serverOrder = {
    key: param("sort", "start"),
    descending: param("order") !== "asc",
    onChange: (sort: string, descending: boolean) => changeList({ sort, order: descending ? undefined : "asc" }),
  };
  return (
    <>
      <PageHeader title="Jobs" below="The runs that had GPUs in this time range">
        <TimePicker window={window} onChange={changeWindow} />
      </PageHeader>
      <Card title="Runs" note="Figures are for the whole run. ≤ marks an upper bound." actions={filters}>
        <Loaded load={load} what="the jobs">
          {({ runs, total, currency, notes, hasClusters }) => (
            <>
              <Table
                id="runs"
                rows={runs}
                columns={columns(currency, hasClusters, mayQuery)}
                limit={PAGE_SIZE}
                serverOrder={serverOrder}
                empty={
                  total ? (
                    PAST_THE_END
                  ) : (
                    <NoRows text="No run matches in this time range." filters={filterNames} window={window} />
                  )
                }
              />
              <Pager name="offset" size={PAGE_SIZE} total={total} noun="run" />
              {notes.map((note) => (
                <p class="footnote">{note}</p>
              ))}
            </>
          )}
        </Loaded>
      </Card>
    </>
  );
}
