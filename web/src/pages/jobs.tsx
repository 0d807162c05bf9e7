import { Field, FilterChips, Select, TimePicker } from "../components/controls";
import { Badge, Card, Loaded, PageHeader } from "../components/layout";
import { type Column, Table } from "../components/table";
import { useLoad } from "../lib/api";
import { format, formatSpan, plural } from "../lib/format";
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
import { DAY, MINUTE, type SetWindow, formatAge, parseTime, setWindow, useWindow } from "../lib/time";
import { type Params, param, setParams } from "../lib/url";

const PAGE_SIZE = 50;

/** These parameters of the page are the API's too. */
const settings = ["search", "user", "team", "state", "cluster", "workload", "sort", "order", "offset"];

const columns = (currency: string): Column<Run>[] => [
  { title: "Job", value: runName, link: runLink },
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
  const load = useLoad((api) => loadRuns(api, filter, param("price")), [filter, param("price")]);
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
          {({ runs, total, currency, notes }) => (
            <>
              <Table
                id="runs"
                rows={runs}
                columns={columns(currency)}
                limit={PAGE_SIZE}
                serverOrder={serverOrder}
                empty="No run matches in this time range."
              />
              <Pager total={total} />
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

function Pager({ total }: { total: number }) {
  const offset = Number(param("offset"));
  if (!offset && total <= PAGE_SIZE) return null;
  return (
    <div class="controls">
      <button disabled={!offset} onClick={() => setParams({ offset: Math.max(0, offset - PAGE_SIZE) })}>
        Previous
      </button>
      <button disabled={offset + PAGE_SIZE >= total} onClick={() => setParams({ offset: offset + PAGE_SIZE })}>
        Next
      </button>
      <span class="muted">
        Page {Math.ceil(offset / PAGE_SIZE) + 1} of {Math.ceil(total / PAGE_SIZE)}, {plural(total, "run")}
      </span>
    </div>
  );
}
