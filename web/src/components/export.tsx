// Copies or saves the result of a query.
import { useState } from "preact/hooks";
import { csvCell } from "../lib/csv";
import { type Answer, isFiniteText, samplesOf } from "../lib/evaluate";
import { isoTime } from "../lib/format";
import { labelNames } from "../lib/series";
import { DownloadButton } from "./controls";

/** Returns a table with a row for each sample. */
function toTable({ series }: Answer, separator: string) {
  const names = labelNames(series.map((s) => s.metric));
  const rows = series.flatMap((s) => {
    const labels = names.map((name) => csvCell(s.metric[name]));
    return samplesOf(s).map(([time, value]) => [
      ...labels,
      new Date(Math.round(time * 1000)).toISOString(),
      isFiniteText(value) ? value : csvCell(value),
    ]);
  });
  return [[...names, "Time", "Value"].map(csvCell), ...rows].map((cells) => `${cells.join(separator)}\n`).join("");
}

/** Returns a name such as query-sum-up_20270108T090000Z_20270108T100000Z. */
function fileName({ request, isTruncated }: Answer) {
  const words = ["query", ...(request.query.match(/\w+/g) ?? [])].join("-").slice(0, 80);
  const times = "time" in request ? [request.time] : [request.start, request.end];
  return [words, ...times.map((t) => isoTime(t).replace(/[-:]/g, ""))].join("_") + (isTruncated ? "_truncated" : "");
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
  const name = fileName(answer);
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
