// The parts of the status page that show what is down, and the members of a cluster.
import { Badge, Card, Facts, Loaded, Notice } from "../components/layout";
import { Table } from "../components/table";
import type { Labels } from "../lib/api";
import { formatTime } from "../lib/format";
import { useLive } from "../lib/live";
import { trueLast } from "../lib/math";
import { parseTime } from "../lib/time";

/** See cmd/varve/status.go and cluster/health.go. */
interface Health {
  down?: { name?: string; roles: string; reason: string }[];
  lacksQuorum?: boolean;
  notReady?: string;
  lostRanges?: string[];
}

export function Outages() {
  const { data, error } = useLive(5, (api) => api.get<Health>("status/health"));
  const { down = [], lacksQuorum, notReady, lostRanges } = data ?? {};
  return (
    <>
      {error && <Notice tone="bad">The figures below may be outdated: {error.message}</Notice>}
      {down.map(({ name = "A member", roles, reason }, i) => (
        <Notice key={i} tone="bad">
          <b>{name} is down</b> ({roles}): {reason}
        </Notice>
      ))}
      {lacksQuorum && <Notice tone="bad">Writes fail, because some series have too few ingesters.</Notice>}
      {lostRanges && <Notice tone="bad">Samples were lost: {lostRanges.join(", ")}</Notice>}
      {notReady && <Notice tone="warning">This process is not ready: {notReady}</Notice>}
    </>
  );
}

/** See cluster/http.go. */
interface Cluster {
  name: string;
  replicationFactor: number;
  slots: Record<"total" | "healthy" | "degraded" | "unavailable", number>;
  members: (Labels & { alive: boolean; slotsOwned: number; blocksPendingUpload: number })[];
}

export function Members() {
  const load = useLive(5, async (api): Promise<Cluster> => (await api.send("cluster", { format: "json" })).json());
  return (
    <Card title="Members">
      <Loaded load={load} what="the cluster's members">
        {({ name, replicationFactor, slots, members }) => (
          <>
            <Facts
              facts={{
                Cluster: name,
                "Replication factor": replicationFactor,
                Slots: `${slots.healthy} healthy, ${slots.degraded} degraded, ${slots.unavailable} unavailable`,
              }}
            />
            <Table
              id="members"
              rows={members.toSorted((a, b) => trueLast(a.alive, b.alive))}
              limit={20}
              columns={[
                { title: "Name", value: (m) => m.name },
                { title: "Roles", value: (m) => m.roles },
                {
                  title: "State",
                  value: (m) => m.state,
                  render: (m) => (
                    <Badge tone={m.alive && !m.error ? "good" : "bad"}>{m.alive ? m.state : "down"}</Badge>
                  ),
                },
                { title: "Error", wrap: true, value: (m) => m.error },
                { title: "Zone", value: (m) => m.zone },
                { title: "Version", value: (m) => m.version },
                { title: "Started", value: (m) => m.started, render: (m) => formatTime(parseTime(m.started)) },
                { title: "Slots", unit: "number", value: (m) => m.slotsOwned },
                { title: "Pending uploads", unit: "number", value: (m) => m.blocksPendingUpload },
              ]}
            />
          </>
        )}
      </Loaded>
    </Card>
  );
}
