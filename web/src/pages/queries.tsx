// The part of the status page that lists the running queries, and cancels one.
import { useState } from "preact/hooks";
import { Card, Dialog, Loaded, Notice } from "../components/layout";
import { Table } from "../components/table";
import { Client, useSession } from "../lib/api";
import { useLive } from "../lib/live";

/** See querier/api/request.go. */
interface ActiveQuery {
  id: string;
  endpoint: string;
  query: string;
  state: string;
  client: string;
  credential?: string;
  querier?: string;
  durationSeconds: number;
  memoryBytes: number;
  series: number;
}

/** The status endpoints are this page's own, and a piece is listed with its whole query. */
const isListed = ({ endpoint }: ActiveQuery) => !endpoint.startsWith("status/") && endpoint !== "piece";
const textOf = (q: ActiveQuery) => q.query || q.endpoint;

export function ActiveQueries() {
  const { scopes, matchers } = useSession();
  const mayCancel = scopes.includes("admin") && !matchers.length;
  const load = useLive(5, (api) => api.get<ActiveQuery[]>("status/active_queries", { all_queriers: "true" }));
  // The rows move with each refresh, so a click only chooses a query.
  const [chosen, setChosen] = useState<ActiveQuery>();
  const close = () => {
    setChosen(undefined);
    load.retry();
  };
  const cancelButton = (q: ActiveQuery) => <button onClick={() => setChosen(q)}>Cancel</button>;
  return (
    <Card title="Active queries" note="On all queriers, refreshed every five seconds">
      {chosen && <CancelDialog query={chosen} onClose={close} />}
      <Loaded load={load} what="the active queries">
        {(queries) => (
          <Table
            id="queries"
            rows={queries.filter(isListed)}
            empty="No queries are running."
            columns={[
              { title: "ID", value: (q) => q.id },
              { title: "Query", wrap: true, value: textOf, render: (q) => <code>{textOf(q)}</code> },
              { title: "State", value: (q) => q.state },
              { title: "Querier", value: (q) => q.querier },
              { title: "Credential", value: (q) => q.credential },
              { title: "Client", value: (q) => q.client },
              { title: "Series", unit: "number", value: (q) => q.series },
              { title: "Memory", unit: "bytes", value: (q) => q.memoryBytes },
              { title: "Duration", unit: "seconds", value: (q) => q.durationSeconds },
              { title: "Action", value: (q) => (mayCancel ? q.id : undefined), render: cancelButton },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

function CancelDialog({ query, onClose }: { query: ActiveQuery; onClose(): void }) {
  const [error, setError] = useState<Error>();
  const cancel = () =>
    new Client().send("api/v1/admin/cancel_query", { id: query.id }, { method: "POST" }).then(onClose, setError);
  return (
    <Dialog title="Cancel a query" onClose={onClose}>
      <code class="lines">{textOf(query)}</code>
      <p>Its client, {query.credential ?? query.client}, gets an error, and may send it again.</p>
      {error && <Notice tone="bad">{error.message}</Notice>}
      <button class="primary" onClick={cancel}>
        Cancel the query
      </button>
    </Dialog>
  );
}
