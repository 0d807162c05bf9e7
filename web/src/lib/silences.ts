// Alertmanager's silences, as ruler/silence.go serves them.
import { createContext } from "preact";
import { useContext } from "preact/hooks";
import type { Client, Labels, Load } from "./api";

export interface Silence {
  id: string;
  endsAt: string;
  createdBy: string;
  comment: string;
  matchers: string[];
  /** The alert name and the subject. Only a silence that has them can be expired here. */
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

/** Returns those of the named labels that have a value. */
export function pick(labels: Partial<Labels>, names: string[]): Labels {
  return Object.fromEntries(names.filter((name) => labels[name]).map((name) => [name, labels[name]!]));
}

/** What the dialog offers to silence. With a subject, it also offers that subject's other alerts. */
export interface Proposal {
  alerts: Labels[];
  subject?: Labels;
}

interface Silences {
  /** False if there is no Alertmanager, or the credential is restricted. */
  enabled: boolean;
  canChange: boolean;
  load: Load<SilenceList>;
  muted(alert: Labels): Muted | undefined;
  propose(proposal: Proposal): void;
}

export const SilencesContext = createContext<Silences>(undefined!);
export const useSilences = () => useContext(SilencesContext);
