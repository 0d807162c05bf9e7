// The page of one failure: its evidence, its jobs and its cost.
import { Incident } from "../components/failures";
import { Badge, Card, Facts, Loaded, Notice, PageHeader, Tile } from "../components/layout";
import { Crumbs, columns } from "../components/panels";
import { type Column, Table } from "../components/table";
import { Declaration, VerdictsOnFailure } from "../components/verdicts";
import { type Sample, useLoad, useSession } from "../lib/api";
import { type Failure, type Period, dismissCommand, isDeclared, loadFailure, startOf } from "../lib/failures";
import { format, formatSpan, formatTime } from "../lib/format";
import { groupBy, sum } from "../lib/math";
import { around, links } from "../lib/model";
import { HOUR, useNow } from "../lib/time";
import { href, markEstimate, param } from "../lib/url";
import { loadCost } from "../lib/workload";

/** The states in which time is lost, with their titles in the report. */
const lostStates = { unhealthy: "Unhealthy", unknown: "Missing", blocked: "Blocked", unavailable: "Unavailable" };

const hours = (losses: Sample[]) => sum([0, ...losses.map((s) => s.value)]) / HOUR;
const hoursIn = (state: string, losses: Sample[]) => hours(losses.filter((s) => s.labels.state === state));
const describe = ({ start, end, ongoing }: Period) => formatSpan(start, ongoing ? undefined : end);

export function FailurePage() {
  const id = param("id");
  const now = useNow();
  const load = useLoad((api) => loadFailure(api, id, now), [id, now]);
  const record = load.data?.record;
  return (
    <>
      <PageHeader
        title={record?.labels.node ? `Failure of ${record.labels.node}` : "Failure"}
        above={<Crumbs labels={record?.labels ?? {}} levels={["cluster", "rack", "node"]} />}
        below={id}
      >
        {record && <Badge tone={record.ongoing ? "bad" : undefined}>{record.ongoing ? "ongoing" : "ended"}</Badge>}
      </PageHeader>
      <Loaded load={load} what="the failure">
        {(failure) => (
          <>
            <VerdictsOnFailure id={id} isOnRecord={!!failure}>
              {!failure && <Unknown id={id} now={now} />}
            </VerdictsOnFailure>
            {failure && <Details failure={failure} />}
          </>
        )}
      </Loaded>
    </>
  );
}

function Unknown({ id, now }: { id: string; now: number }) {
  const time = startOf(id) <= now ? around(startOf(id)) : undefined;
  return (
    <Notice tone="warning">
      <b>No failure has this ID</b>, or your credential may not see it. An ID can change or disappear when the past is
      recomputed, as after late samples or a verdict. See the{" "}
      <a href={href("alerts", { tab: "history", ...time })}>{time ? "failures of that time" : "latest failures"}</a>.
    </Notice>
  );
}

function Details({ failure }: { failure: Failure }) {
  const { record, start } = failure;
  return (
    <>
      {!record && (
        <Notice>
          This failure began on {formatTime(start)}. Your credential sees the time that its own GPUs have lost, but not
          the evidence.
        </Notice>
      )}
      {record && !record.labels.node && !isDeclared(failure, record) && (
        <Notice>
          <b>No single node is known to be at fault.</b> A job stopped while several of its nodes had new faults, so
          this failure counts against none of them.
        </Notice>
      )}
      <Costs failure={failure} />
      {record && <Evidence {...{ failure, record }} />}
      {record && <Incident record={record} />}
      <Jobs failure={failure} />
      {record && <VerdictCommand {...{ failure, record }} />}
    </>
  );
}

function Costs({ failure: { id, cluster, window, losses, record, downtime } }: { failure: Failure }) {
  const { currency } = useSession();
  // Like the record, unavailable time has no owner, so a team's credential cannot see it.
  const visibleStates = Object.entries(lostStates).filter(([state]) => record || state !== "unavailable");
  const price = param("price");
  const load = useLoad((api) => loadCost(api, "gpu_seconds", { cluster, failure: id }, window, price), [window, price]);
  const whatCounts = "only while the node was out of service or a GPU was down";
  return (
    <Loaded load={load} what="the cost">
      {({ prices, cost }) => (
        <div class="tiles narrow">
          {prices.length > 0 && (
            <Tile
              label="Cost"
              value={format(cost, "money")}
              detail={Number.isNaN(cost) ? "A GPU model has no price" : markEstimate(`${currency} that no team pays`)}
            />
          )}
          {record && <Tile label="Downtime" value={format(downtime, "duration")} detail={whatCounts} />}
          <Tile label="Lost" value={format(hours(losses))} detail="GPU-hours" />
          {visibleStates.map(([state, title]) => (
            <Tile label={title} color={state} value={format(hoursIn(state, losses))} detail="GPU-hours" />
          ))}
        </div>
      )}
    </Loaded>
  );
}

function Evidence({ failure: { reasons, outages }, record }: { failure: Failure; record: Period }) {
  const { node, cause } = record.labels;
  const time = around(record.start, record.end);
  return (
    <Card title="Evidence">
      <Facts
        facts={{
          Cause: cause,
          Time: describe(record),
          Node: node && <a href={links.node(record.labels, time)}>{node}</a>,
          "Out of service":
            node && (outages.toReversed().map(describe).join("; ") || "Never, as far as a scheduler reports"),
        }}
      />
      <Table
        id="reasons"
        rows={reasons}
        columns={[
          { title: "Reason", wrap: true, value: (r) => r.labels.reason },
          { title: "Source", value: (r) => r.labels.source },
          {
            title: "GPU",
            value: (r) => r.labels.uuid && `GPU ${r.labels.gpu ?? r.labels.uuid}`,
            link: (r) => links.gpu(r.labels, time),
          },
          { title: "First recorded", value: (r) => r.first, render: (r) => formatTime(r.first) },
          { title: "Last recorded", value: (r) => r.last, render: (r) => formatTime(r.last) },
        ]}
      />
    </Card>
  );
}

function Jobs({ failure: { losses, holders, jobNames, start, record } }: { failure: Failure }) {
  const owned = [...losses, ...holders].filter((s) => s.labels.workload);
  const jobs = [...groupBy(owned, (s) => `${s.labels.team}\n${s.labels.workload}`).values()]
    .map((losses) => ({ labels: losses[0].labels, losses }))
    .sort((a, b) => hours(b.losses) - hours(a.losses));
  const lost = Object.entries(lostStates).map(([state, title]): Column<(typeof jobs)[number]> => ({
    title,
    unit: "number",
    caption: "GPU-hours",
    value: (job) => hoursIn(state, job.losses) || undefined,
  }));
  return (
    <Card title="Jobs" note="Those that lost time to the failure, or held the node at its start">
      <Table
        id="jobs"
        rows={jobs}
        empty="None."
        columns={[
          { ...columns.workload, link: (job) => links.workload(job.labels, around(start, record?.end)) },
          { title: "Name", value: (job) => jobNames.get(job.labels.workload) },
          ...lost,
        ]}
      />
    </Card>
  );
}

function VerdictCommand({ failure, record }: { failure: Failure; record: Period }) {
  if (isDeclared(failure, record)) return <Declaration {...{ failure, record }} />;
  const note = "With the admin scope, this command removes the failure. Teams then pay for the time that it blocked.";
  const ifOngoing = "They also pay for the rest of a current stall. A GPU that is still disabled gets a new failure.";
  return (
    <Card title="If this was no failure" note={record.ongoing ? `${note} ${ifOngoing}` : note}>
      <pre class="command">{dismissCommand(failure, record, param("tenant"))}</pre>
    </Card>
  );
}
