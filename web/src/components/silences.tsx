// Shows, creates and expires silences.
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { Client, type Labels, useLoad, useSession } from "../lib/api";
import { formatSpan } from "../lib/format";
import { subjectOf } from "../lib/model";
import {
  type Proposal,
  type Silence,
  SilencesContext,
  alertKey,
  loadSilences,
  targetOf,
  useSilences,
} from "../lib/silences";
import { parseTime, useNow } from "../lib/time";
import { Segmented, Select } from "./controls";
import { Dialog, LabelList, Notice } from "./layout";

/** Loads the silences for a page, which does not wait for them. Until they are known, no alert counts as silenced. */
export function SilencesProvider({ children }: { children: ComponentChildren }) {
  const { alertmanager, matchers, scopes } = useSession();
  const enabled = alertmanager && !matchers.length;
  const load = useLoad(async (api) => (enabled ? loadSilences(api) : { silences: [], muted: new Map() }), [useNow(30)]);
  // The dialog is here, because a refresh can remove the button that has opened it.
  const [proposal, propose] = useState<Proposal>();
  const muted = (alert: Labels) => (load.data?.muted.size ? load.data.muted.get(alertKey(alert)) : undefined);
  return (
    <SilencesContext value={{ enabled, canChange: scopes.includes("silence"), load, muted, propose }}>
      {load.error && (
        <Notice tone="warning">
          <b>Silences are unavailable, so somebody may already be working on an alert.</b>{" "}
          <span class="muted">{load.error.message}</span>
        </Notice>
      )}
      {load.warnings.map((warning) => (
        <Notice tone="warning">Some silences may not be shown: {warning}</Notice>
      ))}
      {children}
      {proposal && <SilenceDialog {...proposal} onClose={() => propose(undefined)} />}
    </SilencesContext>
  );
}

export function SilenceButton({ alerts, subject, text = "Silence" }: Proposal & { text?: string }) {
  const { enabled, muted, propose } = useSilences();
  const audible = alerts.filter((alert) => alert.alertname && !muted(alert));
  if (!enabled || (!audible.length && !subject)) return null;
  return (
    <button class={subject ? undefined : "small"} onClick={() => propose({ alerts: audible, subject })}>
      {text}
    </button>
  );
}

/** Says who has silenced an alert, or else offers to do so. */
export function SilenceOf({ alert }: { alert: Labels }) {
  const muted = useSilences().muted(alert);
  return muted ? <SilenceNote silence={muted.silence} /> : <SilenceButton alerts={[alert]} />;
}

export function SilenceNote({ silence }: { silence?: Silence }) {
  if (!silence) return <span class="silence">Silenced in Alertmanager, from outside this tenant</span>;
  const end = parseTime(silence.endsAt);
  return (
    <span class="silence">
      Silenced by <b>{silence.createdBy}</b> until {formatSpan(end, end)}: <q>{silence.comment}</q>{" "}
      <ExpireButton key={silence.id} silence={silence} />
    </span>
  );
}

function ExpireButton({ silence }: { silence: Silence }) {
  const { canChange, load } = useSilences();
  const [error, setError] = useState<Error>();
  const [asked, setAsked] = useState(false);
  if (!canChange) return null;
  if (!silence.target) return <span class="muted">Expire it in Alertmanager.</span>;
  const expire = () => new Client().post("silences/expire", { id: silence.id }).then(load.retry, setError);
  return (
    <>
      <button class="small" onClick={() => setAsked(!asked)}>
        {asked ? "Keep it" : "Expire"}
      </button>{" "}
      {asked && (
        <button class="small" onClick={expire}>
          Expire it, and notify again
        </button>
      )}
      {error && <Notice tone="bad">{error.message}</Notice>}
    </>
  );
}

/** Says exactly what a silence will match. */
function Target({ target: { alertname, ...labels } }: { target: Labels }) {
  return (
    <span>
      <b>{alertname}</b> {subjectOf(labels) && `on ${subjectOf(labels)!.name}`}
      <LabelList labels={labels} />
    </span>
  );
}

const durations = { "1h": "1 hour", "4h": "4 hours", "12h": "12 hours", "3d": "3 days", "14d": "14 days" };
const AUTHOR_KEY = "varve.author";

function SilenceDialog({ alerts, subject, onClose }: Proposal & { onClose(): void }) {
  const { canChange, load } = useSilences();
  const { credential } = useSession();
  const [choices, setChoices] = useState(alerts);
  const [duration, setDuration] = useState("4h");
  const [error, setError] = useState("");
  const [busy, setBusy] = useState(false);
  // Each becomes a silence of its own.
  const byKey = new Map(choices.map((alert) => [alertKey(alert), alert]));

  const create = async (form: FormData) => {
    const keys = form.getAll("alert") as string[];
    if (!keys.length) throw new Error("Choose an alert.");
    const author = String(form.get("author")).trim();
    localStorage.setItem(AUTHOR_KEY, author);
    for (const key of keys) {
      const target = targetOf(byKey.get(key)!);
      await new Client().post("silences/create", { ...target, duration, author, comment: String(form.get("comment")) });
      setChoices((all) => all.filter((alert) => alertKey(alert) !== key)); // A retry must not repeat it.
    }
  };
  const submit = async (event: Event) => {
    event.preventDefault();
    setBusy(true);
    await create(new FormData(event.target as HTMLFormElement)).then(onClose, (e) => setError(e.message));
    setBusy(false);
    load.retry();
  };

  if (!canChange) {
    return (
      <Dialog title="Silence alerts" onClose={onClose}>
        <p>
          Your credential lacks the scope <code>silence</code>. An administrator can add it.
        </p>
      </Dialog>
    );
  }
  return (
    <Dialog title="Silence alerts" onClose={onClose}>
      <form class="stack" onSubmit={submit}>
        <p class="muted">Alertmanager stops notifying anyone of these alerts, and others see your comment.</p>
        {[...byKey].map(([key, alert]) => (
          <label key={key} class="choice">
            <input type="checkbox" name="alert" value={key} defaultChecked />
            <Target target={targetOf(alert)} />
          </label>
        ))}
        {subject && <AlertPicker onPick={(alertname) => setChoices([...choices, { ...subject, alertname }])} />}
        <Segmented label="Duration" options={durations} value={duration} onChange={setDuration} />
        <label class="field">
          Comment
          <input name="comment" placeholder="What is being done, or a ticket" required autofocus autocomplete="off" />
        </label>
        <label class="field">
          Your name
          <input name="author" required={!credential} defaultValue={localStorage.getItem(AUTHOR_KEY) ?? ""} />
        </label>
        {error && <Notice tone="bad">{error}</Notice>}
        <button class="primary" disabled={busy}>
          Create silence
        </button>
      </form>
    </Dialog>
  );
}

/** Offers the alerts that do not fire yet, for example before a reboot. */
function AlertPicker({ onPick }: { onPick(name: string): void }) {
  type Rules = { groups: { rules: { name: string }[] }[] };
  const { data, error } = useLoad((api) => api.get<Rules>("rules", { type: "alert", exclude_alerts: "true" }), []);
  if (error) return <Notice tone="bad">{error.message}</Notice>;
  const names = data?.groups.flatMap((g) => g.rules.map((r) => r.name)).sort() ?? [];
  const options = Object.fromEntries([["", "Add an alert…"], ...names.map((name) => [name, name])]);
  return <Select label="Add an alert" options={options} value="" onChange={onPick} />;
}
