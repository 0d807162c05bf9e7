import { Card, Empty, Loaded } from "../components/layout";
import { getToken, useLoad, useSession } from "../lib/api";
import { formatTime } from "../lib/format";
import { HOUR } from "../lib/time";
import { baseURL, href, param } from "../lib/url";

/** Explains why the fleet is empty, and what to do about it. */
export function NoGPUs({ time }: { time: number }) {
  const { matchers } = useSession();
  const load = useLoad(
    async (api) => {
      const lastSeen = "max(max_over_time(varve:gpu_model_timestamp_seconds[1y]))";
      const [past, names] = await Promise.all([
        api.query(lastSeen, time).catch(() => []), // The tenant's limits may forbid such a long range.
        api.get<string[]>("label/__name__/values", { limit: 1, start: time - HOUR }),
      ]);
      api.warnings.clear(); // The limit causes one.
      return { lastSeen: past[0]?.value, receiving: names.length > 0 };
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
      {({ lastSeen, receiving }) => (
        <section class="card welcome">
          <h2>
            {lastSeen
              ? "No GPUs are reporting"
              : receiving
                ? "Metrics are arriving, but no GPUs yet"
                : "Connect Prometheus"}
          </h2>
          {lastSeen && (
            <p>
              Varve last recorded the fleet on {formatTime(lastSeen)}.{" "}
              <a href={href("", { end: Math.floor(lastSeen), range: "1d" })}>Show that day.</a>
            </p>
          )}
          <ol>
            <li>
              <b>Send metrics to Varve.</b> Add this to <code>prometheus.yml</code>, and reload Prometheus:
              <pre>{remoteWrite()}</pre>
            </li>
            <li>
              <b>Scrape a GPU exporter:</b> dcgm-exporter, AMD's device-metrics-exporter or nvidia_gpu_exporter. The
              fleet appears here within three minutes. If it does not, run:
              <pre>varve gpu doctor --url={baseURL()}</pre>
            </li>
            <li>
              <b>No GPUs yet?</b> <code>make demo</code> simulates a fleet. You can <a href={href("graph")}>query</a>{" "}
              any other metrics as well.
            </li>
          </ol>
        </section>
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
