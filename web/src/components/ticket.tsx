// A GPU's history as plain text, for a ticket to its vendor. It names no workload and no user.
import { useRef, useState } from "preact/hooks";
import { type Client, type Sample, selector, useLoad } from "../lib/api";
import { type Unit, format, isoTime } from "../lib/format";
import { faultName, ledger } from "../lib/model";
import { loadRunbook } from "../lib/runbook";
import { type Over, loadSpans } from "../lib/spans";
import { YEAR, clock, formatDuration, formatLookback, makeWindow } from "../lib/time";
import { Dialog, Loaded } from "./layout";

const identity = {
  model: "Model",
  serial: "Serial number",
  driver: "Driver",
  node: "Host",
  pci_bus_id: "PCI address",
};

const peaks: [title: string, name: string, unit?: Unit][] = [
  ["Temperature", "temperature_celsius", "celsius"],
  ["Memory temperature", "memory_temperature_celsius", "celsius"],
  ["Uncorrectable memory errors since a reset", "uncorrected_ecc_errors"],
  ["Recently corrected memory errors", "recent_corrected_ecc_errors"],
  ["Recently remapped rows", "recent_uncorrectable_remapped_rows"],
  ["Row remapping failed", "row_remap_failed"],
  ["Recent NVLink errors", "recent_link_errors"],
  ["Recent PCIe replays", "recent_pcie_replays"],
];

const MAX_EVENTS = 50;

/** Returns a line for each XID and fault in the range, the latest first. */
async function loadEvents(api: Client, match: string, range: number, end: number) {
  const starts = (over: Over) =>
    ["xid", "fault"]
      .map((name) => `max by (xid, reason) (${over(`varve:gpu_${name}_timestamp_seconds${match}`)})`)
      .join(" or ");
  const spans = await loadSpans(api, { samples: starts, starts }, makeWindow(range, end, end));
  const runbook = await loadRunbook(api);
  const lines = spans.map(({ labels, start, first, mayHaveBreaks }) => {
    const meaning = labels.xid ? `: ${runbook.xid(labels.xid)?.meaning.replace(/\s+/g, " ")}` : "";
    const time = start ? isoTime(start) : `${isoTime(first)} or earlier`;
    return `${time}  ${faultName(labels)}${mayHaveBreaks ? ", possibly repeated" : ""}${meaning}`;
  });
  return [...new Set(lines)].sort().reverse();
}

async function loadSummary(api: Client, uuid: string, end: number) {
  const match = selector({ uuid });
  const range = await api.lookback(YEAR);
  const peak = (name: string) => `max_over_time(varve:gpu_${name}${match}[${formatDuration(range)}])`;
  const [current, past, [observed], events, ...highest] = await Promise.all([
    api.query(`varve:gpu_info${match}`, end),
    api.query(peak("info"), end),
    api.query(ledger("gpu_seconds", match, "", range), end),
    loadEvents(api, match, range, end),
    ...peaks.map(([, name]) => api.query(`max(${peak(name)})`, end)),
  ]);
  const valuesOf = (samples: Sample[], name: string) => [...new Set(samples.flatMap((s) => s.labels[name] ?? []))];
  const describe = (name: string) => {
    const [now] = valuesOf(current, name);
    const earlier = valuesOf(past, name).filter((value) => value !== now);
    return [now, earlier.length && `(earlier: ${earlier.join(", ")})`].filter(Boolean).join(" ") || "not exported";
  };
  const shown = events.slice(0, MAX_EVENTS);
  if (events.length > MAX_EVENTS) shown.push(`and ${events.length - MAX_EVENTS} earlier ones`);
  const reading = ([sample]: Sample[], unit?: Unit) => (sample ? format(sample.value, unit) : "none, or not exported");
  return [
    `UUID: ${past[0]?.labels.vendor === "nvidia" ? "GPU-" : ""}${uuid}`,
    ...Object.entries(identity).map(([name, title]) => `${title}: ${describe(name)}`),
    "",
    `Monitored for ${format(observed?.value, "duration")} of the ${formatLookback(range)} up to ${isoTime(end)}.`,
    "",
    "XIDs and faults in that time:",
    ...(shown.length ? shown : ["none"]).map((line) => `  ${line}`),
    "",
    "Highest readings in that time:",
    ...peaks.map(([title, , unit], i) => `  ${title}: ${reading(highest[i], unit)}`),
  ].join("\n");
}

export function TicketButton({ uuid }: { uuid: string }) {
  const [open, setOpen] = useState(false);
  return (
    <>
      <button onClick={() => setOpen(true)}>Vendor ticket</button>
      {open && (
        <Dialog title="Summary for a vendor's ticket" onClose={() => setOpen(false)}>
          <Ticket uuid={uuid} />
        </Dialog>
      )}
    </>
  );
}

function Ticket({ uuid }: { uuid: string }) {
  const load = useLoad((api) => loadSummary(api, uuid, clock()), [uuid]);
  const field = useRef<HTMLTextAreaElement>(null);
  const [copied, setCopied] = useState(false);
  const copy = () => {
    field.current!.select();
    setCopied(document.execCommand("copy")); // navigator.clipboard exists only with HTTPS.
  };
  return (
    <Loaded load={load} what="the GPU's history">
      {(text) => (
        <>
          <textarea ref={field} aria-label="Summary" rows={22} readOnly value={text} />
          <button class="primary" onClick={copy}>
            {copied ? "Copied" : "Copy"}
          </button>
        </>
      )}
    </Loaded>
  );
}
