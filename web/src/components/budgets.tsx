// Shows the table of budgets; see gpu/capacity/report/budgets.go.
import type { VNode } from "preact";
import { useState } from "preact/hooks";
import { useSession } from "../lib/api";
import { format, formatDate } from "../lib/format";
import { max } from "../lib/math";
import { href, param, setParams, withParams } from "../lib/url";
import { Badge, Card, Facts, Loaded, Notice, Swatch } from "./layout";
import { AllClusters, GettingStarted, isChosen } from "./organization";
import { Download, type Report, TableCard, dayOf, recordsOf, sameReport, tableOf, useReport } from "./report";
import { Table } from "./table";

/** A team, or else a department. Its amounts are in its unit, and null if they are unknown. */
type Account = Record<"department" | "team" | "period" | "unit" | "runsOut" | "closesGap" | "reason", string> &
  Record<"budget" | "spent" | "remaining" | "projected" | "error" | "gap" | "waste", number | null> & {
    status: keyof typeof tones;
  };

const tones = {
  exceeded: "bad",
  "at risk": "warning",
  "on track": "good",
  "within budget": "good",
  unknown: undefined,
  "no budget": undefined,
} as const;

/** Budgets cover all clusters, and are in the server's currency and time zone, whatever the other tabs show. */
export const BUDGETS = { table: "budgets", cluster: "", currency: "", timezone: "", department: "" };

const hasBudget = (a: Account) => a.budget !== null;
const nameOf = (a: Account) => a.team || a.department;
const kindOf = (a: Account) => (a.team ? "team" : "department");
const amount = (value: number | null) => format(value, "money");
const linkOf = (a: Account) =>
  a.team ? href("team", { team: a.team, ...sameReport() }) : withParams({ department: a.department });

export function Budgets({ report }: { report: Report }) {
  const table = tableOf(report, "budgets");
  const all = recordsOf<Account>(table);
  if (!all.some(hasBudget) && !report.team) {
    return <GettingStarted what="budgets">To track spending, give your teams or departments budgets in</GettingStarted>;
  }
  const accounts = all.filter((a) => isChosen(a.department));
  const budgeted = accounts.filter(hasBudget);
  const others = accounts.filter((a) => !hasBudget(a));
  return (
    <>
      {!accounts.length && <Notice>No team or department matches the filter.</Notice>}
      <AccountCard report={report} title="Departments" accounts={budgeted.filter((a) => !a.team)} />
      <AccountCard report={report} title="Teams" accounts={budgeted.filter((a) => a.team)} />
      {others.length > 0 && (
        <Card
          title="Without a budget"
          note={`In ${others[0].unit}, for ${others[0].period}`}
          actions={<CSV report={report} />}
        >
          <Table
            id="unbudgeted"
            rows={others}
            columns={[
              { title: "Name", value: nameOf, link: linkOf },
              { title: "Kind", value: kindOf },
              { title: "Spent", unit: "money", value: (a) => a.spent },
              { title: "Projected", unit: "money", value: (a) => a.projected },
              { title: "Error", unit: "money", value: (a) => a.error },
            ]}
          />
        </Card>
      )}
      <Method report={report} />
    </>
  );
}

/** Shows a team's budget, if it has one. The report on a single cluster lacks it. */
export function TeamBudget({ report: ofPage }: { report: Report }) {
  const ofAll = useReport(BUDGETS, Boolean(param("cluster")));
  const report = (param("cluster") && ofAll.data) || ofPage;
  const table = tableOf(report, "budgets");
  const accounts = table ? recordsOf<Account>(table).filter(hasBudget) : [];
  return (
    <>
      {ofAll.error && <Notice tone="bad">Cannot load the budget: {ofAll.error.message}</Notice>}
      {accounts.length > 0 && (
        <AllClusters>The budget, and any quota of the organization file, cover all clusters.</AllClusters>
      )}
      <AccountCard report={report} title="Budget" accounts={accounts} footer={<Method report={report} />} />
    </>
  );
}

function Method({ report }: { report: Report }) {
  const { note, warnings = [] } = tableOf(report, "budgets");
  return <p class="footnote">{[note, ...warnings].join(" ")}</p>;
}

function CSV({ report }: { report: Report }) {
  const department = useSession().matchers.length ? "" : param("department"); // A team may not ask for one.
  return <Download report={report} params={{ ...BUDGETS, department, format: "csv" }} text="CSV" quiet />;
}

function AccountCard(props: { report: Report; title: string; accounts: Account[]; footer?: VNode }) {
  const { report, title, accounts, footer } = props;
  const [shown, setShown] = useState(10);
  if (!accounts.length) return null;
  const listed = accounts.filter((a, i) => i < shown || showsGrowth(a));
  return (
    <Card title={title} actions={<CSV report={report} />}>
      <div class="legend">
        <span>
          <Swatch color="busy" /> Spent
        </span>
        <span>
          <Swatch color="projected" /> Projected
        </span>
        <span>
          <i class="swatch limit" /> Budget
        </span>
      </div>
      {listed.map((account) => (
        <AccountRow key={nameOf(account)} account={account} />
      ))}
      {accounts.length > listed.length && (
        <button class="more" onClick={() => setShown(shown * 4)}>
          Show more ({format(listed.length)} of {format(accounts.length)})
        </button>
      )}
      {footer}
    </Card>
  );
}

/** The parameter growth names the one account whose workloads are shown. */
const growthKey = (a: Account) => `${kindOf(a)}:${nameOf(a)}`;
const showsGrowth = (a: Account) => param("growth") === growthKey(a);

function AccountRow({ account: a }: { account: Account }) {
  const error = a.error ? ` ± ${amount(a.error)}` : "";
  const facts = {
    Budget: `${amount(a.budget)} ${a.unit}`,
    Spent: amount(a.spent),
    Remaining: amount(a.remaining),
    Projected: amount(a.projected) + error,
    [a.status === "exceeded" ? "Ran out" : "Runs out"]: a.runsOut && formatDate(dayOf(a.runsOut)),
  };
  const isOpen = showsGrowth(a);
  return (
    <div class="account" role="group" aria-label={`Budget of ${kindOf(a)} ${nameOf(a)}`}>
      <div>
        <b>{param(kindOf(a)) === nameOf(a) ? nameOf(a) : <a href={linkOf(a)}>{nameOf(a)}</a>}</b>{" "}
        <Badge tone={tones[a.status]}>{a.status}</Badge>
        <div class="muted">{a.team ? `${a.department || "No department"} · ${a.period}` : a.period}</div>
        <button class="more" aria-expanded={isOpen} onClick={() => setParams({ growth: isOpen ? "" : growthKey(a) })}>
          {isOpen ? "Hide workloads" : "What grew most?"}
        </button>
      </div>
      <div class="stack">
        <Meter account={a} />
        <Facts facts={facts} />
        <Outlook account={a} />
      </div>
      {isOpen && <Growth account={a} />}
    </div>
  );
}

/** The figures below it say the same in words. */
function Meter({ account: { spent, projected, budget } }: { account: Account }) {
  const full = max([spent, projected, budget]) || 1;
  const share = (value: number | null) => `${(100 * Math.max(0, value ?? 0)) / full}%`;
  return (
    <div class="meter" aria-hidden="true">
      <i style={{ width: share(projected), background: "var(--projected)" }} />
      <i style={{ width: share(spent), background: "var(--busy)" }} />
      <i class="limit" style={{ left: share(budget) }} />
    </div>
  );
}

/** Says whether ending waste would keep the budget, and what is unknown. */
function Outlook({ account: a }: { account: Account }) {
  const spendsMore = a.projected! > a.spent!;
  const effect = a.closesGap === "yes" ? "closes the gap" : "is not enough";
  const remedy = a.waste
    ? `Ending idle and stalled time would save ${amount(a.waste)}, which ${effect}.`
    : "There is no idle or stalled time to cut.";
  return (
    <>
      {a.closesGap && spendsMore && (
        <p>
          Projected to overspend by <b>{`${amount(a.gap)} ${a.unit}`}</b>. {remedy}
        </p>
      )}
      {a.reason && <p class="muted">{`${a.projected === null ? "No projection" : "Uncertain"}: ${a.reason}.`}</p>}
    </>
  );
}

function Growth({ account: a }: { account: Account }) {
  const params = { ...BUDGETS, table: "growth", [kindOf(a)]: nameOf(a) };
  const load = useReport(params);
  return (
    <div class="wide">
      <Loaded load={load} what="the workloads">
        {(report) => <TableCard id="growth" report={report} period={params} />}
      </Loaded>
    </div>
  );
}
