import { formatDuration, type Window } from "./time";
import { href } from "./url";

/** Formats a time as Prometheus' URLs do: in UTC, without a zone. */
export const queryTime = (seconds?: number) =>
  seconds === undefined ? undefined : new Date(seconds * 1000).toISOString().slice(0, 19).replace("T", " ");

/** Returns the query page with the graph of an expression. */
export const graphLink = (expr: string, window?: Window) =>
  href("graph", {
    "g0.expr": expr,
    "g0.range_input": window && formatDuration(window.range),
    "g0.end_input": queryTime(window?.live ? undefined : window?.end),
  });

/** Returns the query page with the value of an expression at a time. */
export const tableLink = (expr: string, time?: number) =>
  href("graph", { "g0.expr": expr, "g0.tab": "table", "g0.end_input": queryTime(time) });
