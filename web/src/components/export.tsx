// Copies or saves the result of a query.
import { useState } from "preact/hooks";
import { csvCell } from "../lib/csv";
import { type Answer, isFiniteText, samplesOf } from "../lib/evaluate";
import { fileName, isoTime } from "../lib/format";
import { labelNames } from "../lib/series";
import { DownloadButton } from "./controls";

/** Returns a table with a row for each sample. */
function toTable({ series }: Answer, separator: string) {
  const names = labelNames(series.map((s) => s.metric));
  const rows = series.flatMap((s) => {
    // Every object inherits a property with the name of a label such as "constructor".
    const labels = names.map((name) => csvCell(Object.hasOwn(s.metric, name) ? s.metric[name] : ""));
    return samplesOf(s).map(([time, value]) => [
      ...labels,
      new Date(Math.round(time * 1000)).toISOString(),
      isFiniteText(value) ? value : csvCell(value),
    ]);
  });
  return [[...names, "Time", "Value"].map(csvCell), ...rows].map((cells) => `${cells.join(separator)}\n`).join("");
}

/** Returns a name such as query_sum-up_2027-01-08T09-00-00Z_2027-01-08T10-00-00Z. */
function nameOf({ request, isTruncated }: Answer) {
  const times = "time" in request ? [request.time] : [request.start, request.end];
  return fileName("query", request.query, ...times.map(isoTime), ...(isTruncated ? ["truncated"] : []));
}

/** Reports whether it has succeeded. navigator.clipboard exists only with HTTPS. */
function copyText(text: string) {
  const supply = (event: ClipboardEvent) => {
    event.clipboardData!.setData("text/plain", text);
    event.preventDefault();
  };
  addEventListener("copy", supply);
  const isCopied = document.execCommand("copy");
  removeEventListener("copy", supply);
  return isCopied;
}

export function Export({ answer }: { answer: Answer }) {
  const [outcome, setOutcome] = useState("");
  const name = nameOf(answer);
  const json = () => JSON.stringify({ ...answer.request, ...answer.response });
  // A spreadsheet splits pasted text at tabs.
  const copy = () => setOutcome(copyText(toTable(answer, "\t")) ? "Copied" : "Could not copy");
  return (
    <div class="controls">
      <button class="quiet" onClick={copy} onBlur={() => setOutcome("")}>
        {outcome || "Copy"}
      </button>
      <DownloadButton file={`${name}.csv`} text="CSV" quiet content={async () => new Blob([toTable(answer, ",")])} />
      <DownloadButton file={`${name}.json`} text="JSON" quiet content={async () => new Blob([json()])} />
    </div>
  );
}
