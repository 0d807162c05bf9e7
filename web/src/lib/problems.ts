// Decides what needs attention in the fleet.
import type { Labels, Sample } from "./api";
import { format, plural } from "./format";
import { groupBy, max, min, trueLast } from "./math";
import { type GPU, type Severity, type State, faultName, severities, severityOf, states, subjectKey } from "./model";
import { type Muted, pick } from "./silences";

/** An alert, or something that is wrong whether or not it has one. */
export interface Symptom {
  /** The labels of its subject or, if it is an alert, of the alert. */
  labels: Labels;
  text: string;
  severity: Severity;
  since?: number;
  temperature?: number;
  /** Matches the names of the alerts that report the same thing. */
  reportedBy?: RegExp;
  muted?: Muted;
}

/** All that is wrong with one GPU, node, rack or workload. */
export interface Problem {
  labels: Labels;
  /** The most urgent first. */
  symptoms: Symptom[];
  since: number;
  temperature: number;
  silenced: boolean;
  /** Is set if it stands for the alerts of one name that are too many to list, as in "7 more". */
  more?: string;
}

export interface Evidence {
  gpus: GPU[];
  /** The UUIDs of the GPUs that are close to a temperature limit. */
  hot: Set<string>;
  /** See Overview.alertSummary. */
  counts: Sample[];
  examples: Sample[];
  waiting: Sample[];
  stopped: Sample[];
  incomplete: Sample[];
  muted(alert: Labels): Muted | undefined;
}

/** From this many, the hot GPUs of a rack, or the silent ones of a node, are one symptom. */
const MIN_GROUP = 4;

const rank = (s: Symptom) => severities[s.severity].rank;
const byUrgency = (a: Symptom, b: Symptom) => trueLast(Boolean(a.muted), Boolean(b.muted)) || rank(a) - rank(b);

/** The alerts for each reason of a fault, for heat, and for each state of a workload. */
const reporters: Record<string, RegExp> = {
  xid: /^GPU(Lost|NeedsReset)$/,
  missing: /^GPU(Lost|Missing|NodeSilent|ExporterDown)$/,
  frozen: /^GPU(Lost|NeedsReset|TelemetryFrozen)$/,
  reported: /^GPU(Unhealthy|RowRemap.*)$/,
  hot: /^GPU(.*Temperature.*|RackCoolingFailure)$/,
  stalled: /^GPUWorkloadStalled$/,
  blocked: /^GPUWorkloadBlocked$/,
};

function ofGPU({ labels, faults, state, temperature }: GPU): Symptom[] {
  const common = { labels, temperature, severity: state === "unhealthy" ? "critical" : "warning" } as const;
  if (!faults.length) return [{ ...common, text: "Too hot", reportedBy: reporters.hot }];
  return faults.map((f) => ({
    ...common,
    text: faultName(f.labels),
    since: f.value,
    reportedBy: reporters[f.labels.reason],
  }));
}

/** Makes one symptom of the GPUs of a rack or a node, if they are many. */
function ofGroups(gpus: GPU[], level: "rack" | "node", what: string, severity: Severity) {
  const groups = groupBy(gpus, (g) => `${g.labels.cluster}\n${g.labels[level]}`);
  return [...groups.values()].flatMap((group): Symptom[] => {
    const labels = pick(group[0].labels, ["cluster", "rack", level]);
    if (!labels[level] || group.length < MIN_GROUP) return group.flatMap(ofGPU);
    const temperature = max(group.map((g) => g.temperature));
    const since = min(group.map((g) => g.faults[0]?.value));
    const [{ reportedBy }] = ofGPU(group[0]);
    return [{ labels, reportedBy, text: `${group.length} GPUs ${what}`, severity, temperature, since }];
  });
}

/** Returns the symptoms that the model shows at once, which can be long before an alert fires. */
function observe({ gpus, hot, waiting, stopped, incomplete }: Evidence): Symptom[] {
  const lastSteps = new Map(stopped.map((s) => [subjectKey(s.labels), s.value]));
  const isSilent = (g: GPU) => g.faults.length === 1 && g.faults[0].labels.reason === "missing";
  const isFaulty = (g: GPU) => g.faults.length > 0 && !isSilent(g);
  const isHot = (g: GPU) => !g.faults.length && hot.has(g.labels.uuid);
  return [
    ...gpus.filter(isFaulty).flatMap(ofGPU),
    ...ofGroups(gpus.filter(isSilent), "node", "not reporting", "warning"),
    ...ofGroups(gpus.filter(isHot), "rack", "too hot", "critical"),
    ...incomplete.map(({ labels, value }): Symptom => ({
      labels,
      text: `Lacks ${plural(value, "GPU")}`,
      reportedBy: /^GPUNodeIncomplete$/,
      severity: "warning",
    })),
    ...waiting.map(({ labels }): Symptom => ({
      labels,
      text: states[labels.state as State],
      since: labels.state === "stalled" ? lastSteps.get(subjectKey(labels)) : undefined,
      reportedBy: reporters[labels.state],
      severity: "warning",
    })),
  ];
}

function problemOf(symptoms: Symptom[]): Problem {
  return {
    labels: symptoms[0].labels,
    symptoms: symptoms.toSorted(byUrgency),
    since: min(symptoms.map((s) => s.since)),
    temperature: max(symptoms.map((s) => s.temperature)),
    silenced: symptoms.every((s) => s.muted),
  };
}

/** Returns the problems, the most urgent first. */
export function findProblems(evidence: Evidence, maxAlerts: number): Problem[] {
  const ofAlert = (labels: Labels): Symptom => ({ labels, text: labels.alertname, severity: severityOf(labels) });
  const alerts = evidence.examples.map(({ labels, value }) => ({
    ...ofAlert(labels),
    since: value > 1 ? value : undefined, // The value is 1 if the start was not recorded.
    muted: evidence.muted(labels),
  }));
  const silenced = alerts.filter((a) => a.muted);

  // Only alerts can be silenced. But whoever silences GPULost also knows of that GPU's XID, so that is silenced too.
  const silencedBySubject = groupBy(silenced, (a) => subjectKey(a.labels));
  const observed = observe(evidence).map((symptom) => {
    const cover = silencedBySubject.get(subjectKey(symptom.labels))?.find((a) => symptom.reportedBy?.test(a.text));
    return { ...symptom, muted: cover?.muted };
  });

  // List maxAlerts alerts of each name, and any whose subject has a row anyway. One more row counts the rest.
  const listed: Symptom[] = [...observed, ...silenced];
  const hasRow = new Set(listed.map((s) => subjectKey(s.labels)));
  const overflow: Problem[] = [];
  for (const { labels, value } of evidence.counts) {
    const isAlike = (a: Symptom) => a.text === labels.alertname && a.labels.severity === labels.severity;
    const shown = alerts
      .filter((a) => isAlike(a) && !a.muted)
      .filter((a, i) => i < maxAlerts || hasRow.has(subjectKey(a.labels)));
    listed.push(...shown);
    const rest = value - shown.length - silenced.filter(isAlike).length;
    if (rest > 0) overflow.push({ ...problemOf([ofAlert(labels)]), more: `${format(rest)} more` });
  }
  const problems = [...groupBy(listed, (s) => subjectKey(s.labels)).values()].map(problemOf);
  return [...problems, ...overflow].sort(
    (a, b) => byUrgency(a.symptoms[0], b.symptoms[0]) || (b.temperature || 0) - (a.temperature || 0),
  );
}
