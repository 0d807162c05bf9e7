// Alertmanager's silences, as ruler/alertmanager/silence.go serves them.
import { createContext } from "preact";
import { useContext } from "preact/hooks";
import { type Client, type Labels, type Load, selector } from "./api";

export interface Silence {
  id: string;
  startsAt: string;
  /** Whether it has yet to start. */
  planned?: boolean;
  endsAt: string;
  createdBy: string;
  comment: string;
  matchers: string[];
  /** The subject and, unless that is silenced as a whole, the alert name. Varve expires no silence without it. */
  target?: Labels;
}

/** An alert that is silenced. It has no silence if that may be another tenant's. */
export interface Muted {
  labels: Labels;
  silence?: Silence;
}

/** Returns the labels of an alert, whether they come from the rules API or from the series ALERTS. */
export const targetOf = ({ __name__: _name, alertstate: _state, varve_tenant: _tenant, ...labels }: Labels) => labels;

export const alertKey = (alert: Labels) => JSON.stringify(Object.entries(targetOf(alert)).sort());

export interface SilenceList {
  silences: Silence[];
  /** By alertKey. */
  muted: Map<string, Muted>;
}

export async function loadSilences(api: Client): Promise<SilenceList> {
  type Response = { silences: Silence[]; alerts: { labels: Labels; silencedBy: string }[] };
  const { silences, alerts } = await api.get<Response>("silences");
  const byID = new Map(silences.map((s) => [s.id, s]));
  const muted = new Map(alerts.map((a) => [alertKey(a.labels), { labels: a.labels, silence: byID.get(a.silencedBy) }]));
  return { silences, muted };
}

export type Rule = { name: string; file: string; annotations?: Labels; alerts?: { labels: Labels }[] };

/** A built-in rule names its subject in its annotations. The alerts of any other rule may have any labels. */
export function canConcern({ annotations = {}, file }: Rule, { uuid, node }: Labels) {
  const ofPlace = node ? /\$labels\.node\b/ : /\$labels\.(node|rack)\b/;
  const mention = uuid ? /\$labels\.(gpu|uuid)\b/ : ofPlace;
  return file !== "built-in" || Object.values(annotations).some((text) => mention.test(text));
}

/** Returns Varve's alerting rules, and the labels of their pending and firing alerts. */
export async function loadAlertingRules(api: Client) {
  const { groups } = await api.get<{ groups: { file: string; rules: Rule[] }[] }>("rules", { type: "alert" });
  const all = groups.flatMap(({ file, rules }) => rules.map((rule) => ({ ...rule, file })));
  return { all, active: all.flatMap((r) => r.alerts ?? []).map((a) => a.labels) };
}

/** The firing alerts that Prometheus has sent; see ruler/api/external.go. */
interface ExternalAlerts {
  /** By alertKey. */
  keys: Set<string>;
  alertmanager?: string;
}

export async function loadExternalAlerts(api: Client): Promise<ExternalAlerts> {
  const { alerts, alertmanager } = await api.get<{ alerts: Labels[]; alertmanager?: string }>("alerts/external");
  return { keys: new Set(alerts.map(alertKey)), alertmanager };
}

/** Links to an alert in Alertmanager's UI. It uses few labels, because relabeling may have changed others. */
export function alertmanagerLink(base: string, alert: Labels) {
  const filter = selector(pick(alert, ["alertname", "node", "instance"]));
  return `${base}/#/alerts?silenced=true&inhibited=true&filter=${encodeURIComponent(filter)}`;
}

/** Returns those of the named labels that have a value. */
export function pick(labels: Partial<Labels>, names: string[]): Labels {
  return Object.fromEntries(names.filter((name) => labels[name]).map((name) => [name, labels[name]!]));
}

/** The labels that narrow a silence to a part of a node or a rack. */
const PARTS = ["gpu", "device", "port", "cdu", "loop", "team", "namespace", "workload", "pod"];

/** Names the hardware that a silence covers, which an alert's name does not tell. */
export function scopeOf(target: Labels) {
  if (target.uuid) return "One GPU";
  if (PARTS.some((name) => target[name])) return undefined;
  if (target.node) return "Whole node";
  return target.rack && "Whole rack";
}

/** Reports whether a silence would match an alert. That of a whole place also takes an alert without a cluster. */
export function covers(target: Labels, alert: Labels) {
  const labels: Labels = target.alertname ? alert : { cluster: target.cluster, ...alert };
  return Object.entries(target).every(([name, value]) => labels[name] === value);
}

/** What the dialog offers to silence. With a subject, it also offers other alerts of that, and of a GPU's node. */
export interface Proposal {
  /** One without an alertname stands for a whole node or rack. */
  alerts: Labels[];
  subject?: Labels;
}

interface Silences {
  /** False if there is no Alertmanager, or the credential is restricted. */
  enabled: boolean;
  canChange: boolean;
  load: Load<SilenceList>;
  muted(alert: Labels): Muted | undefined;
  external: Load<ExternalAlerts>;
  isExternal(alert: Labels): boolean;
  propose(proposal: Proposal): void;
}

export const SilencesContext = createContext<Silences>(undefined!);
export const useSilences = () => useContext(SilencesContext);
