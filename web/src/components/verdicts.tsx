// The verdicts with which operators have overruled the GPU model; see gpu/verdict.
import type { ComponentChildren } from "preact";
import { useLoad } from "../lib/api";
import { type Failure, type Period, type Verdict, findDeclaration, withdrawCommand } from "../lib/failures";
import { formatSpan, formatTime } from "../lib/format";
import { around, links } from "../lib/model";
import { MINUTE, parseTime, useNow } from "../lib/time";
import { href, param } from "../lib/url";
import { searchFilter } from "./controls";
import { Card, Loaded, Notice } from "./layout";
import { NoRows } from "./lists";
import { Table } from "./table";

const rangeOf = (v: Verdict) => formatSpan(parseTime(v.start), parseTime(v.end));
const subjectOf = (v: Verdict) => v.node ?? v.workload;
const authorOf = (v: Verdict) => v.author ?? "an unknown author";
const kindOf = (v: Verdict) => (v.verdict === "failure" ? "a failure" : "no failure");
const byline = (v: Verdict) =>
  `by ${authorOf(v)} on ${formatTime(parseTime(v.decided))}${v.reason ? `: “${v.reason}”` : ""}`;
const isWithdrawn = (v: Verdict) => v.endedBy?.verdict === "withdrawn";

function statusOf(v: Verdict) {
  if (!v.endedBy) return v.pending ? "Pending" : "In force";
  const end = v.endedBy.pending ? "Will end with the pending" : "Ended with";
  if (isWithdrawn(v)) return `${end} withdrawal ${v.endedBy.number} ${byline(v.endedBy)}`;
  return `${v.endedBy.pending ? "Will be replaced by the pending" : "Replaced by"} verdict ${v.endedBy.number}`;
}

/** Shows the backfill that a verdict or its withdrawal waits for, if any. */
function Pending({ verdict }: { verdict: Verdict }) {
  const v = isWithdrawn(verdict) ? verdict.endedBy! : verdict;
  if (!v.pending) return null;
  return (
    <Notice tone="warning">
      {v === verdict ? "Verdict" : "Withdrawal"} {v.number} is pending. It takes effect with this backfill, which bills
      those whole days by today’s rules, and so can change who pays.
      <pre class="command">{v.pending}</pre>
    </Notice>
  );
}

function useVerdicts(failure?: string) {
  return useLoad((api) => api.get<Verdict[]>("gpu/verdicts", { failure }), [failure, useNow(5 * MINUTE)]);
}

/** Lists all verdicts that the credential may see. A bill can name one of any age, so no time range applies. */
export function VerdictList() {
  const load = useVerdicts();
  const matches = searchFilter();
  const isWanted = (v: Verdict) => matches(() => [subjectOf(v), byline(v), statusOf(v), v.cluster]);
  const hasSeveralClusters = new Set(load.data?.map((v) => v.cluster)).size > 1;
  const nodeLink = ({ cluster = "", node, start, end }: Verdict) =>
    node && links.node({ cluster, node }, around(parseTime(start), parseTime(end)));
  return (
    <Card title="Verdicts" note="Where an operator has overruled Varve, in any time range, the latest first">
      {load.data?.filter(isWanted).map((v) => (
        <Pending verdict={v} />
      ))}
      <Loaded load={load} what="the verdicts">
        {(verdicts) => (
          <Table
            id="verdicts"
            rows={verdicts.filter(isWanted).toReversed()}
            empty={<NoRows text="None." />}
            columns={[
              { title: "Verdict", value: (v) => v.number, render: (v) => `${v.number}: ${kindOf(v)}` },
              { title: "Node or workload", value: subjectOf, link: nodeLink },
              { title: "Cluster", value: (v) => (hasSeveralClusters ? v.cluster : undefined) },
              { title: "Time range", value: (v) => v.start, render: rangeOf },
              { title: "Reason", wrap: true, value: (v) => v.reason },
              { title: "By", value: authorOf },
              { title: "Given", value: (v) => v.decided, render: (v) => formatTime(parseTime(v.decided)) },
              { title: "Status", wrap: verdicts.some(isWithdrawn), value: statusOf },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

function headline(v: Verdict, isOnRecord: boolean) {
  if (v.verdict === "failure") return "An operator had declared this failure, and that verdict was withdrawn.";
  if (isWithdrawn(v)) return "A verdict against this failure was withdrawn.";
  if (v.pending) return "A verdict against this failure has yet to take effect.";
  if (isOnRecord) return "A verdict overrules a part of this failure, or has yet to take effect.";
  return "This failure was overruled.";
}

/** Says who has overruled a failure, when and why. If nobody has, it shows its children. */
export function VerdictsOnFailure(props: { id: string; isOnRecord: boolean; children?: ComponentChildren }) {
  const { id, isOnRecord, children } = props;
  const load = useVerdicts(id);
  // A failure that outlasts the withdrawal of a declaration has a cause of its own.
  const applies = (v: Verdict) =>
    v.verdict === "failure" ? !isOnRecord || v.endedBy?.pending : !v.endedBy || isWithdrawn(v);
  const notice = (v: Verdict) => [
    <Notice>
      <b>{headline(v, isOnRecord)}</b> Verdict {v.number} was given {byline(v)}. It says that {subjectOf(v)} had{" "}
      {kindOf(v)} ({rangeOf(v)}). {v.endedBy && `${statusOf(v)}. `}
      <a href={href("alerts", { tab: "history" })}>All verdicts</a>
    </Notice>,
    <Pending verdict={v} />,
  ];
  if (!id) return <>{children}</>;
  return (
    <Loaded load={load} what="the verdicts">
      {(verdicts) => (verdicts.some(applies) ? verdicts.filter(applies).toReversed().map(notice) : children)}
    </Loaded>
  );
}

/** Says who has declared a failure, and how to withdraw that verdict. */
export function Declaration({ failure, record }: { failure: Failure; record: Period }) {
  const load = useVerdicts();
  return (
    <Card title="If this was no failure" note="An operator has declared this failure.">
      <Loaded load={load} what="the verdict">
        {(verdicts) => {
          const v = findDeclaration(verdicts, failure, record);
          if (!v) return <p class="muted">That verdict is no longer in force. Varve has yet to recompute its range.</p>;
          return (
            <>
              <p>
                Verdict {v.number} was given {byline(v)}. With the admin scope, this command withdraws it.
              </p>
              <pre class="command">{withdrawCommand(v, param("tenant"))}</pre>
            </>
          );
        }}
      </Loaded>
    </Card>
  );
}
