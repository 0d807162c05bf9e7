// The purchase plan on the capacity page; see gpu/capacity/report/purchase.go.
import { Field } from "../components/controls";
import { Loaded, Notice } from "../components/layout";
import { type Report, type Row, TableCard, tableOf, useReport } from "../components/report";
import type { Column } from "../components/table";
import { type Unit, format } from "../lib/format";
import { param, setParams, withParams } from "../lib/url";

/** A plan chooses its own history. As for the forecast, an end makes it that of an earlier day. */
const planParams = () => ({
  table: "purchase",
  range: "",
  start: "",
  ...Object.fromEntries(["date", "share", "purchase_price"].map((name) => [name, param(name)])),
});

export function Plan() {
  const load = useReport(planParams());
  const field = (name: string, label: string, props = {}) => (
    <label class="field">
      {label}
      <Field label={label} value={param(name)} onChange={(value) => setParams({ [name]: value.trim() })} {...props} />
    </label>
  );
  // Unlike a failure, a refusal is an answer, which a retry would not change.
  const refusal = load.error?.status === 400 ? load.error.message : "";
  return (
    <>
      <div class="controls plan">
        {field("date", "Needed on", { type: "date", value: param("date", load.data?.purchase!.date) })}
        {field("share", "Share of hours without a queue", { placeholder: "95%" })}
        {field("purchase_price", "Purchase price of a GPU (optional)", { placeholder: "H100=30000, A100=9000" })}
      </div>
      {param("end") && (
        <Notice>
          This is the plan as of the end of the time range.{" "}
          <a href={withParams({ end: "", start: "" })}>Plan from today.</a>
        </Notice>
      )}
      {refusal ? (
        <Notice tone="warning">{`${refusal[0].toUpperCase()}${refusal.slice(1)}.`}</Notice>
      ) : (
        <Loaded load={load} what="the purchase plan">
          {(report) => <PlanView report={report} />}
        </Loaded>
      )}
    </>
  );
}

function PlanView({ report }: { report: Report }) {
  const { columns } = tableOf(report, "purchase");
  const cell = (row: Row, id: string) => row[columns.findIndex((c) => c.id === id)];
  // Shows the ends of a figure's range below it, instead of in columns of their own.
  const withRange = (id: string, unit: Unit): Record<string, Partial<Column<Row>>> => {
    const text = (row: Row, suffix = "") => format(cell(row, id + suffix) as number, unit);
    const render = (row: Row) => (
      <>
        <b>{text(row)}</b>
        {text(row, "Low") !== text(row, "High") && (
          <small class="range">{` ${text(row, "Low")} to ${text(row, "High")}`}</small>
        )}
      </>
    );
    return { [id]: { render }, [`${id}Low`]: { value: () => null }, [`${id}High`]: { value: () => null } };
  };
  const overrides = {
    waste: { render: (row: Row) => (cell(row, "waste") === "none" ? "Removed" : "As today") },
    ...withRange("needed", "number"),
    ...withRange("buy", "number"),
    ...withRange("cost", "money"),
  };
  return (
    <>
      <div class="findings">
        <div class="tile" role="group" aria-label="What to buy">
          <div class="label">What to buy</div>
          <p class="answer">{report.purchase!.summary}</p>
        </div>
      </div>
      {report.notes.map((note) => (
        <Notice key={note}>{note}</Notice>
      ))}
      <TableCard id="purchase" report={report} period={planParams()} overrides={overrides} />
    </>
  );
}
