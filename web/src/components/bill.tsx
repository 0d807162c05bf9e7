// Shows how far a month's bill is from being final, and what has changed it since; see gpu/capacity/billing.
import { useLoad } from "../lib/api";
import { command } from "../lib/failures";
import { formatMonth } from "../lib/format";
import { baseURL, param, setParams, withParams } from "../lib/url";
import { Select } from "./controls";
import { Badge, Card, Loaded, Notice } from "./layout";
import { type Report, type Row, TableCard, monthOptions, targetsOf } from "./report";

const statuses = {
  closed: { label: "Closed", tone: "good", text: "Its bill is final. Any later change is billed as a correction." },
  open: { label: "Open", tone: undefined, text: "Its bill can still change." },
  ready: { label: "Ready to close", tone: "good", text: "No check has failed. Closing makes its bill final." },
  "needs-force": { label: "Needs --force", tone: "warning", text: "" },
  blocked: { label: "Cannot be closed", tone: "warning", text: "" },
} as const;

interface Readiness {
  tenant: string;
  status: keyof typeof statuses;
  reason?: string;
  notes?: string[];
  /** The month after the last closed one. */
  next?: string;
}

const ofMonth = (month: string) => ({ range: month, start: "", end: "" });

export function MonthlyBill({ report: { month } }: { report: Report }) {
  const options = monthOptions();
  // The report is that of the previous choice until the next one has loaded.
  const chosen = param("range") in options ? param("range") : (month ?? "");
  return (
    <Card
      title="Monthly bill"
      note="A month is closed for all teams and clusters at once, at the server's prices."
      actions={
        <Select
          label="Month"
          options={chosen ? options : { "": "Choose a month", ...options }}
          value={chosen}
          onChange={(next) => setParams(ofMonth(next))}
        />
      }
    >
      {month ? <Closing key={month} month={month} /> : <p>Choose a month to see whether it is closed.</p>}
    </Card>
  );
}

function Closing({ month }: { month: string }) {
  const load = useLoad((api) => api.get<Readiness>("capacity/closing", { month }), [month]);
  return (
    <Loaded load={load} what="the status of the month">
      {(readiness) => {
        const { label, tone, text } = statuses[readiness.status];
        return (
          <>
            <p>
              <b>{formatMonth(month)}</b> <Badge tone={tone}>{label}</Badge>{" "}
              {readiness.reason?.replace(/^cannot close [^:]*: (.)/, (_, first) => first.toUpperCase()) ?? text}
            </p>
            {readiness.notes?.map((note) => (
              <Notice key={note}>{note}</Notice>
            ))}
            <NextStep month={month} {...readiness} />
          </>
        );
      }}
    </Loaded>
  );
}

function NextStep({ month, tenant, status, next = month }: Readiness & { month: string }) {
  if (status === "closed" || status === "open") return null;
  if (next !== month) {
    return (
      <p>
        Months are closed in order. Go to <a href={withParams(ofMonth(next))}>{formatMonth(next)}</a>.
      </p>
    );
  }
  const purpose = { ready: "To close it", "needs-force": "To close it anyway", blocked: "Once that is settled" };
  const force = status === "needs-force" ? " --force" : "";
  return (
    <>
      <p>{purpose[status]}, run this command. If the server requires a token, it needs the admin scope.</p>
      <pre class="command">{command(`varve billing close ${month}${force}`, { url: baseURL(), tenant })}</pre>
    </>
  );
}

/** Shows the total of each cause, with links between the months that it has changed and the month that bills it. */
export function Corrections({ report }: { report: Report }) {
  const link = (month: string, i: number) => [
    i > 0 && ", ",
    <a key={month} href={targetsOf(report).month({ month })}>
      {month}
    </a>,
  ];
  const changed = { render: ([, months]: Row) => <span>{String(months).split(", ").map(link)}</span> };
  return (
    <>
      <TableCard id="correction-totals" report={report} overrides={{ changed }} />
      <TableCard id="corrections" report={report} />
    </>
  );
}
