// Links to the failures that are related to a page's subject.
import { type Labels, useLoad } from "../lib/api";
import { type Period, loadFailuresUnder } from "../lib/failures";
import { formatTime, plural } from "../lib/format";
import { loadRestOfIncident } from "../lib/incidents";
import { links } from "../lib/model";
import { MINUTE, makeWindow, useNow } from "../lib/time";
import { Card, Loaded } from "./layout";
import { Table } from "./table";

function FailureTable({ id, failures }: { id: string; failures: Period[] }) {
  return (
    <Table
      id={id}
      rows={failures}
      columns={[
        {
          title: "Failure",
          value: (f) => f.labels.node ?? "No single node",
          link: (f) => links.failure(f.labels.failure),
        },
        { title: "From", value: (f) => f.start, render: (f) => formatTime(f.start) },
        { title: "Cause", wrap: true, value: (f) => f.labels.cause },
      ]}
    />
  );
}

/** Lists the other failures of a failure's incident, if there are any. */
export function Incident({ record }: { record: Period }) {
  const now = useNow();
  const load = useLoad((api) => loadRestOfIncident(api, record, now), [record.labels.failure, now]);
  if (!load.error && !load.data?.length) return null;
  return (
    <Loaded load={load} what="the incident">
      {(others) => (
        <Card
          title="Same incident"
          note={`${plural(others.length, "other failure")} with this cause began within two minutes.`}
        >
          <FailureTable id="incident" failures={others} />
        </Card>
      )}
    </Loaded>
  );
}

const STALL_NOTE =
  "These failures were open during the stall, but nothing shows that they caused it, so the team pays. " +
  "If one did, an operator can give this workload the verdict “failure” with varve gpu verdict.";

/** Lists the failures that were open on a workload's nodes while it was stalled. A team's credential sees none. */
export function FailuresDuringStall({ labels, start, end }: { labels: Labels; start: number; end: number }) {
  const window = makeWindow(Math.max(MINUTE, Math.ceil(end - start)), end, useNow());
  const load = useLoad((api) => loadFailuresUnder(api, labels, window), [labels, start, end]);
  if (!load.error && !load.data?.length) return null;
  return (
    <Card title="Failures on its nodes" note={STALL_NOTE}>
      <Loaded load={load} what="the failures on its nodes">
        {(failures) => <FailureTable id="failures" failures={failures} />}
      </Loaded>
    </Card>
  );
}
