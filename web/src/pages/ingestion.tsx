// The parts of the status page that show what was accepted and rejected, and what has used up the room for series.
import { useState } from "preact/hooks";
import { Card, Notice, Tile } from "../components/layout";
import { Table } from "../components/table";
import { useLoad } from "../lib/api";
import { format, formatTime, plural } from "../lib/format";
import { MAX_COUNTED, findRunaway } from "../lib/growth";
import { max, sum } from "../lib/math";
import { HOUR, MINUTE, clock, formatAge } from "../lib/time";
import { withParams } from "../lib/url";
import { type HeadStatus, loadHead } from "./cardinality";

/** See cmd/varve/status.go and distributor/status_sum.go. Times are in milliseconds. */
export interface IngestionStatus {
  ingestion: { samplesPerSecond: number; rejected: Rejection[] };
  ingestionCompleteSince?: number;
  ingestionError?: string;
  otlpRejections?: string[];
}

interface Rejection {
  reason: string;
  samples: number;
  requests: number;
  example: string;
  lastRejected: number;
}

/** These refuse whichever series comes next, so the one that their message begins with is rarely to blame. */
const lacksRoom = ({ reason }: Rejection) => reason === "series_limit" || reason === "memory_full";
const exampleOf = (r: Rejection) => (lacksRoom(r) ? r.example.replace(/^.*\}: /s, "") : r.example);

export function SeriesLimit({ ingestion, head }: IngestionStatus & { head: HeadStatus }) {
  const time = Math.ceil(max(ingestion.rejected.filter(lacksRoom).map((r) => r.lastRejected)) / 1000);
  const [asked, setAsked] = useState(false);
  const searches = time > 0 && (asked || head.headStats.numSeries <= MAX_COUNTED);
  const { data, error } = useLoad(
    async (api) => {
      if (!searches) return undefined;
      // The page's own list of the largest metrics can be from before the runaway began.
      return findRunaway(api, (await loadHead(api)).seriesCountByMetricName, time);
    },
    [searches, Math.floor(time / (10 * MINUTE))], // Rejections go on, but their cause seldom changes.
  );
  if (!time) return null;
  return (
    <Notice tone="bad">
      <b>A limit has refused new series</b>, most recently on {formatTime(time)}. {data && <Runaway {...data} />}
      {error && `The cause could not be found: ${error.message}`}
      {!searches && <button onClick={() => setAsked(true)}>Find the cause</button>}
    </Notice>
  );
}

function Runaway({ metric, label, period }: NonNullable<Awaited<ReturnType<typeof findRunaway>>>) {
  const name = <a href={withParams({ metric: metric.name })}>{metric.name}</a>;
  return period ? (
    <>
      The metric {name} grew most, from {format(metric.before)} to {format(metric.active)} active series in{" "}
      {formatAge(period)}.
      {label && ` Its label ${label.name} went from ${format(label.before)} to ${plural(label.active, "value")}.`}
    </>
  ) : (
    <>
      No metric is known to have grown. The largest is {name}, with {format(metric.active)} active series.
      {label && ` Its label ${label.name} has ${plural(label.active, "value")}.`}
    </>
  );
}

export function Ingestion({ ingestion, ingestionCompleteSince = 0, ingestionError, otlpRejections }: IngestionStatus) {
  const since = ingestionCompleteSince / 1000;
  const period = (name: string, length: number) =>
    `in the last ${name}${since > clock() - length ? `, incomplete before ${formatTime(since)}` : ""}`;
  const hour = period("hour", HOUR);
  const total = (count: (r: Rejection) => number) => format(sum(ingestion.rejected.map(count)) || 0);
  return (
    <>
      {otlpRejections && (
        <Notice tone="bad">
          OTLP data points were rejected or merged in the last hour, although their sender may have reported success:
          <ul>
            {otlpRejections.map((message) => (
              <li key={message}>{message}</li>
            ))}
          </ul>
        </Notice>
      )}
      {ingestionError && <Notice tone="warning">These figures are incomplete: {ingestionError}</Notice>}
      <div class="tiles">
        <Tile
          label="Ingestion rate"
          value={format(ingestion.samplesPerSecond)}
          detail={`samples per second ${period("minute", MINUTE)}`}
        />
        <Tile label="Rejected" value={total((r) => r.samples)} detail={`samples ${hour}`} />
        <Tile label="Refused requests" value={total((r) => r.requests)} detail={hour} />
      </div>
      {ingestion.rejected.length > 0 && (
        <Card title="Rejected samples" note={`Counted ${hour}. Senders may retry after rate_limited and unavailable.`}>
          <Table
            id="rejected"
            rows={ingestion.rejected}
            columns={[
              { title: "Reason", value: (r) => r.reason },
              { title: "Samples", unit: "number", value: (r) => r.samples || undefined },
              { title: "Whole requests", unit: "number", value: (r) => r.requests || undefined },
              { title: "Latest", value: (r) => r.lastRejected, render: (r) => formatTime(r.lastRejected / 1000) },
              { title: "Example", wrap: true, value: exampleOf },
            ]}
          />
        </Card>
      )}
    </>
  );
}
