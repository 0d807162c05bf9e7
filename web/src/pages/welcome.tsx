import { useState } from "preact/hooks";
import { Attention } from "../components/attention";
import { Card, Empty, Loaded } from "../components/layout";
import { type Client, getToken, useLoad, useSession } from "../lib/api";
import { command } from "../lib/failures";
import { formatTime } from "../lib/format";
import { REPORTING } from "../lib/model";
import { loadExtents } from "../lib/spans";
import { DAY, HOUR, formatDuration, makeWindow } from "../lib/time";
import { baseURL, href, param } from "../lib/url";

/** How far back to look for GPUs unasked, and on request. The querier has to load the blocks of that time. */
const RECENT = 31 * DAY;
const EVER = 10 * 365 * DAY;

/** Returns the start of the first UTC day within the lookback on which GPUs reported, and the last time they did. */
async function findHistory(api: Client, now: number, lookback: number) {
  const [extent] = await loadExtents(api, REPORTING, "", makeWindow(await api.lookback(lookback), now, now));
  return extent ? { first: extent.first - (extent.first % DAY), last: Math.ceil(extent.last) } : null;
}

function History({ first, last }: { first: number; last: number }) {
  // In the rest of the last hour, all GPUs would be missing.
  const report = { start: Math.max(first, last - 30 * DAY), end: Math.max(first + HOUR, last - (last % HOUR)) };
  return (
    <>
      <p>
        Varve has their history up to <b>{formatTime(last)}</b>.
      </p>
      <div class="controls">
        <a class="button primary" href={href("", { end: last, range: "1d" })}>
          Show the fleet at that time
        </a>
        <a class="button" href={href("capacity", report)}>
          Show its usage and failures
        </a>
      </div>
      <p>To get live data:</p>
    </>
  );
}

/** Explains why the fleet is empty, and what to do about it. */
export function NoGPUs({ time }: { time: number }) {
  const { matchers, acceptsWrites } = useSession();
  const [lookback, setLookback] = useState(RECENT);
  const past = useLoad((api) => findHistory(api, time, lookback), [lookback]);
  const longest = useLoad((api) => api.lookback(EVER), []).data ?? EVER;
  const searched = longest < EVER ? `the last ${formatDuration(longest)}` : "the stored history";
  const headline = (receiving: boolean) => {
    if (past.data) return "No GPUs are reporting";
    if (receiving) return "Metrics are arriving, but no GPUs yet";
    return "Connect Prometheus";
  };
  const load = useLoad(
    async (api) => {
      const names = await api.get<string[]>("label/__name__/values", { limit: 1, start: time - HOUR });
      api.warnings.clear(); // The limit causes one.
      return { receiving: names.length > 0, alerts: await api.query('count(ALERTS{alertstate="firing"})', time) };
    },
    [time],
  );
  if (matchers.length) {
    return (
      <Card title="No GPUs at the moment">
        <Empty>
          No workload with {matchers.join(", ")} holds a GPU now. <a href={href("capacity")}>See your past usage.</a>
        </Empty>
      </Card>
    );
  }
  return (
    <Loaded load={load} what="the state of the store">
      {({ receiving, alerts }) => (
        <>
          {alerts.length > 0 && (
            <Attention troubled={{ ...load, data: { gpus: [], hot: new Set() } }} filter={{}} time={time} live />
          )}
          <section class="card welcome">
            <h2>{headline(receiving)}</h2>
            <Loaded load={past} what="the history">
              {(history) => {
                if (history) return <History {...history} />;
                if (lookback === RECENT) return <button onClick={() => setLookback(EVER)}>Look for older GPUs</button>;
                return !past.loading && <p class="muted">No GPUs were found in {searched}.</p>;
              }}
            </Loaded>
            <ol>
              <li>
                <b>Send metrics to Varve.</b>{" "}
                {acceptsWrites ? (
                  <>
                    Add this to <code>prometheus.yml</code>, and reload Prometheus:
                    <pre>{remoteWrite()}</pre>
                  </>
                ) : (
                  "This process only serves queries, so point Prometheus' remote write at a distributor. "
                )}
                Before you rely on alerts, give the GPU metrics{" "}
                <a href={`${href("runbook", { page: "guides/getting-started.md" })}#send-metrics`}>
                  a queue of their own
                </a>
                .
              </li>
              <li>
                <b>Scrape a GPU exporter:</b> dcgm-exporter, AMD's device-metrics-exporter or nvidia_gpu_exporter. The
                fleet appears here within three minutes. If it does not, run:
                <pre>{command("varve gpu doctor", { url: baseURL(), tenant: param("tenant") })}</pre>
              </li>
              <li>
                <b>No GPUs yet?</b> <code>make demo</code> simulates a fleet. You can <a href={href("graph")}>query</a>{" "}
                any other metrics as well.
              </li>
            </ol>
          </section>
        </>
      )}
    </Loaded>
  );
}

function remoteWrite() {
  const lines = ["remote_write:", `  - url: ${baseURL()}/api/v1/write`];
  if (param("tenant")) lines.push(`    headers: {X-Scope-OrgID: ${JSON.stringify(param("tenant"))}}`);
  if (getToken()) lines.push("    authorization: {credentials_file: varve-token} # A token with the write scope.");
  return lines.join("\n");
}
