// The nodes that their scheduler has cordoned, drained or lost; see gpu/failure.
import { type Client, type Labels, type Matchers, selector } from "./api";
import { groupBy } from "./math";

export interface NodeStatus {
  labels: Labels;
  /** Absent if the node has faults, but is still in service. */
  since?: number;
  text: string;
}

const kinds: Labels = {
  failure: "Out of service after a fault",
  maintenance: "Out of service for maintenance",
  unexplained: "Out of service",
};

export const hostKey = ({ cluster, node }: Labels) => `${cluster}\n${node}`;

const listReasons = (all: Labels[]) =>
  [...new Set(all.map((l) => (l.source === "varve" ? l.reason : `${l.reason} (${l.source})`)))].join(", ");

/** Returns, by hostKey, the nodes that are out of service or have a fault that a source states. */
export async function loadNodeStatus(api: Client, labels: Matchers, time: number) {
  const match = selector(labels);
  const stated = `(varve:node_fault${match} unless varve:node_fault{source="varve"})`;
  const query = `varve:ledger_outage_end_timestamp_seconds${match} or on (cluster, node) ${stated}`;
  const reports = (await api.query(query, time)).map((s) => s.labels);
  const statuses = new Map<string, NodeStatus>();
  for (const [key, all] of groupBy(reports, hostKey)) {
    const [labels] = all;
    const hints = labels.kind ? all.filter((l) => l.standing) : [];
    const reasons = all.filter((l) => !hints.includes(l));
    let text = `${kinds[labels.kind] ?? "In service, with a fault"}: ${listReasons(reasons)}`;
    if (hints.length) text += ` (hint: it already had ${listReasons(hints)})`;
    statuses.set(key, { labels, text, since: Number(labels.since) || undefined });
  }
  return statuses;
}
