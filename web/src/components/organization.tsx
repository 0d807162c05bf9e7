// The parts of a report that come from the organization file, apart from budgets: departments and quotas.
import type { ComponentChildren } from "preact";
import { type Labels, useSession } from "../lib/api";
import { format } from "../lib/format";
import { href, param, withParams } from "../lib/url";
import { Badge, Card, Notice } from "./layout";
import { Download, type Report, type Row, TableCard, recordsOf, tableOf, targetsOf } from "./report";
import { Table } from "./table";

/** Stands for no department in the parameter department. The organization file allows no department this name. */
const NONE = "none";

/** Reports whether a row belongs to the department that the page is limited to, if any. */
export const isChosen = (department: string) => ["", department || NONE].includes(param("department"));

/** Says how to get what a tab lacks. A restricted credential cannot tell whether that exists, nor add it. */
export function GettingStarted({ what, children }: { what: string; children: ComponentChildren }) {
  const { matchers, department } = useSession();
  if (matchers.length > 0 || department) return <Notice>There are no {what} that this credential may see.</Notice>;
  return (
    <Notice>
      {children} an <a href={href("runbook", { page: "guides/budgets.md" })}>organization file</a>, and start Varve with{" "}
      <code>--capacity.organization-file</code>.
    </Notice>
  );
}

/** Shows a table whose first column is the department. */
export function DepartmentCard({ id, report }: { id: "departments" | "chargeback"; report: Report }) {
  const departmentOf = (row: Row) => row[0] as string;
  const department = {
    value: (row: Row) => departmentOf(row) || "No department",
    link: (row: Row) => withParams({ tab: "billing", department: departmentOf(row) || NONE }),
  };
  return (
    <TableCard
      id={id}
      report={report}
      overrides={report.team || param("department") ? { department: { value: department.value } } : { department }}
    />
  );
}

export function Departments({ report }: { report: Report }) {
  if (!tableOf(report, "departments")) {
    return <GettingStarted what="departments">To group costs by department, list your teams in</GettingStarted>;
  }
  return (
    <>
      <DepartmentCard id="departments" report={report} />
      <DepartmentCard id="chargeback" report={report} />
    </>
  );
}

export const hasQuotas = (report: Report) => tableOf(report, "quotas")?.rows.length > 0;

/** Says why a choice of cluster does not apply to what the organization file sets. */
export const AllClusters = ({ children }: { children: ComponentChildren }) =>
  param("cluster") ? (
    <Notice>
      {children} <a href={withParams({ cluster: "" })}>Show all clusters.</a>
    </Notice>
  ) : null;

export function QuotaCard({ report }: { report: Report }) {
  const render = (row: Row) => {
    const [{ quota, use }] = recordsOf<{ quota: number | null; use: number }>({
      ...tableOf(report, "quotas"),
      rows: [row],
    });
    // The figures are compared as they are shown.
    const isAbove = quota !== null && use > quota && format(use) !== format(quota);
    return (
      <>
        {isAbove && <Badge tone="warning">above quota</Badge>} {format(use)}
      </>
    );
  };
  return (
    <TableCard id="quotas" report={report} overrides={{ quota: { bar: "muted" }, use: { bar: "busy", render } }} />
  );
}

export function Quotas({ report }: { report: Report }) {
  const restricted = useSession().matchers.length > 0;
  const ofFile = <AllClusters>The quotas of the organization file cover all clusters, and are left out.</AllClusters>;
  if (!hasQuotas(report)) {
    if (param("cluster")) return ofFile;
    return (
      <GettingStarted what="quotas">
        To compare use with quotas, send Kueue's metrics, or give your teams quotas in
      </GettingStarted>
    );
  }
  const seesAllTeams = !restricted && !report.team;
  return (
    <>
      {ofFile}
      {seesAllTeams && <Moves report={report} />}
      <QuotaCard report={report} />
    </>
  );
}

function Moves({ report }: { report: Report }) {
  const table = tableOf(report, "moves");
  const link = (team: string) => targetsOf(report).team({ team });
  return (
    <Card
      title={table.title}
      note={table.note}
      actions={<Download report={report} params={{ format: "csv", table: "moves" }} text="CSV" quiet />}
    >
      <Table
        id="moves"
        rows={recordsOf<Labels>(table)}
        empty="No move of quota would help in this time range."
        columns={[
          { title: "From", value: (m) => m.from, link: (m) => link(m.from) },
          { title: "To", value: (m) => m.to, link: (m) => link(m.to) },
          { title: "GPUs", unit: "number", value: (m) => m.gpus },
          { title: "Reason", wrap: true, value: (m) => m.reason },
        ]}
      />
    </Card>
  );
}
