// Shows, creates and expires silences.
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { Client, type Labels, useLoad, useSession } from "../lib/api";
import { formatSpan, plural } from "../lib/format";
import { groupBy } from "../lib/math";
import { subjectOf } from "../lib/model";
import {
  type Proposal,
  type Rule,
  type Silence,
  SilencesContext,
  alertKey,
  alertmanagerLink,
  canConcern,
  covers,
  loadAlertingRules,
  loadExternalAlerts,
  loadSilences,
  pick,
  scopeOf,
  targetOf,
  useSilences,
} from "../lib/silences";
import { clock, parseTime, useNow } from "../lib/time";
import { Segmented, Select } from "./controls";
import { Badge, Dialog, LabelList, Notice } from "./layout";

/** Loads the silences for a page, which does not wait for them. Until they are known, no alert counts as silenced. */
export function SilencesProvider({ children }: { children: ComponentChildren }) {
  const { alertmanager, matchers, scopes } = useSession();
  const enabled = alertmanager && !matchers.length;
  const load = useLoad(async (api) => (enabled ? loadSilences(api) : { silences: [], muted: new Map() }), [useNow(30)]);
  const external = useLoad(loadExternalAlerts, [useNow(30)]);
  const isExternal = (alert: Labels) => external.data?.keys.has(alertKey(alert)) ?? false;
  // The dialog is here, because a refresh can remove the button that has opened it.
  const [proposal, propose] = useState<Proposal>();
  const muted = (alert: Labels) => (load.data?.muted.size ? load.data.muted.get(alertKey(alert)) : undefined);
  return (
    <SilencesContext
      value={{ enabled, canChange: scopes.includes("silence"), load, muted, external, isExternal, propose }}
    >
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
  const { enabled, muted, external, isExternal, propose } = useSilences();
  const audible = alerts.filter((alert) => alert.alertname && !muted(alert) && !isExternal(alert));
  const awaitsOrigins = !external.data && !external.error;
  if (!enabled || awaitsOrigins || (!audible.length && !subject)) return null;
  return (
    <button class={subject ? undefined : "small"} onClick={() => propose({ alerts: audible, subject })}>
      {text}
    </button>
  );
}

/** Offers to silence a node or a rack as a whole. */
export function SilenceWholeButton({ subject, text }: { subject: Labels; text: string }) {
  const { enabled, propose } = useSilences();
  return enabled ? <button onClick={() => propose({ alerts: [subject], subject })}>{text}</button> : null;
}

/** Marks those of some firing alerts that Prometheus has sent, and links to where they can be silenced. */
export function ExternalNote({ alerts }: { alerts: Labels[] }) {
  const { external, isExternal } = useSilences();
  if (external.error && alerts.some((alert) => alert.alertname)) {
    return (
      <span class="muted" title={external.error.message}>
        Origin unknown
      </span>
    );
  }
  const alertmanager = external.data?.alertmanager;
  const hasSeveralNames = alerts.some((alert) => alert.alertname !== alerts[0].alertname);
  return (
    <>
      {[...groupBy(alerts.filter(isExternal), (alert) => alert.alertname)].map(([name, [alert]]) => (
        <span class="muted">
          {hasSeveralNames ? `${name} is from Prometheus.` : "From Prometheus."}{" "}
          {alertmanager && (
            <a href={alertmanagerLink(alertmanager, alert)} target="_blank" rel="noreferrer">
              Open in Alertmanager
            </a>
          )}
        </span>
      ))}
    </>
  );
}

export const targetName = (target: Labels) => target.alertname ?? "All of Varve's alerts";

/** Lists the silences of a rack, a node or a GPU that the page's alerts do not show, such as planned ones. */
export function IdleSilences({ subject, firing }: { subject: Labels; firing: Labels[] }) {
  const { load, muted } = useSilences();
  const shown = new Set(firing.map((alert) => muted(alert)?.silence));
  const applies = (target: Labels = {}) => {
    const shared = ["cluster", "rack", "node", "uuid"].filter((name) => target[name] && subject[name]);
    return shared.some((name) => name !== "cluster") && shared.every((name) => target[name] === subject[name]);
  };
  const idle = load.data?.silences.filter((s) => applies(s.target) && !shown.has(s));
  if (!idle?.length) return null;
  return (
    <Notice>
      {idle.map((silence) => (
        <div>
          <b>{targetName(silence.target!)}</b> on {subjectOf(silence.target!)?.name}: <SilenceNote silence={silence} />
        </div>
      ))}
    </Notice>
  );
}

/** Says who has silenced an alert, or else offers to do so. */
export function SilenceOf({ alert }: { alert: Labels }) {
  const muted = useSilences().muted(alert);
  return (
    <>
      <ExternalNote alerts={[alert]} />{" "}
      {muted ? <SilenceNote silence={muted.silence} /> : <SilenceButton alerts={[alert]} />}
    </>
  );
}

export function SilenceNote({ silence }: { silence?: Silence }) {
  if (!silence) return <span class="silence">Silenced in Alertmanager, from outside this tenant</span>;
  const end = parseTime(silence.endsAt);
  const when = silence.planned
    ? `for ${formatSpan(parseTime(silence.startsAt), end)}`
    : `until ${formatSpan(end, end)}`;
  return (
    <span class="silence">
      {silence.planned ? "Silence planned" : "Silenced"} by <b>{silence.createdBy}</b> {when}: <q>{silence.comment}</q>{" "}
      {silence.target && <Scope target={silence.target} />} <ExpireButton key={silence.id} silence={silence} />
    </span>
  );
}

function Scope({ target }: { target: Labels }) {
  const scope = scopeOf(target);
  return scope ? <Badge tone={target.uuid ? undefined : "warning"}>{scope}</Badge> : null;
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
          {silence.planned ? "Cancel it" : "Expire it, and notify again"}
        </button>
      )}
      {error && <Notice tone="bad">{error.message}</Notice>}
    </>
  );
}

/** Says exactly what a silence will match, and how many of the active alerts do, once those are known. */
function Target({ target, active }: { target: Labels; active?: Labels[] }) {
  const { alertname: _name, ...labels } = target;
  const count = active?.filter((alert) => covers(target, alert)).length;
  return (
    <span>
      <b>{targetName(target)}</b> {subjectOf(labels) && `on ${subjectOf(labels)!.name}`} <Scope target={target} />{" "}
      {count !== undefined && <span class="muted">Covers {plural(count, "active alert")} now.</span>}
      <LabelList labels={labels} />
    </span>
  );
}

const durations = { "1h": "1 hour", "4h": "4 hours", "12h": "12 hours", "3d": "3 days", "14d": "14 days" };
const AUTHOR_KEY = "varve.author";

/** Returns the parameters for the dialog's times, which are in the browser's zone. Either may be empty. */
function windowOf(from: string, until: string, duration: string) {
  const start = from ? parseTime(from) : undefined;
  if (!until) return { start, duration };
  const seconds = Math.round(parseTime(until) - (start ?? clock()));
  if (seconds <= 0) throw new Error("The silence must end after it starts.");
  return { start, duration: `${seconds}s` };
}

function SilenceDialog({ alerts, subject, onClose }: Proposal & { onClose(): void }) {
  const { canChange, load } = useSilences();
  const { credential } = useSession();
  const [choices, setChoices] = useState(alerts);
  const [duration, setDuration] = useState("4h");
  const [until, setUntil] = useState("");
  const [error, setError] = useState("");
  const [warnings, setWarnings] = useState<string[]>([]);
  const [done, setDone] = useState(false);
  const [busy, setBusy] = useState(false);
  const rules = useLoad(loadAlertingRules, []);
  // Each becomes a silence of its own.
  const byKey = new Map(choices.map((alert) => [alertKey(alert), alert]));
  const isWhole = choices.some((choice) => !choice.alertname);

  const create = async (form: FormData) => {
    const keys = form.getAll("alert") as string[];
    if (!keys.length) throw new Error("Choose an alert.");
    const author = String(form.get("author")).trim();
    localStorage.setItem(AUTHOR_KEY, author);
    const common = {
      ...windowOf(String(form.get("from")), until, duration),
      author,
      comment: String(form.get("comment")),
    };
    const api = new Client();
    const failures: string[] = [];
    for (const key of keys) {
      const target = targetOf(byKey.get(key)!);
      try {
        await api.post("silences/create", { ...target, ...common });
        setChoices((all) => all.filter((alert) => alertKey(alert) !== key)); // A retry must not repeat it.
      } catch (error) {
        failures.push(`${targetName(target)}: ${(error as Error).message}.`);
      }
    }
    setWarnings([...api.warnings]);
    if (failures.length) {
      throw new Error(
        `Silenced ${keys.length - failures.length} of ${keys.length}. ${[...new Set(failures)].join(" ")}`,
      );
    }
    if (api.warnings.size) setDone(true);
    else onClose();
  };
  // Whoever picks single alerts no longer means the whole subject.
  const addAlert = (alert: Labels) => setChoices([...choices.filter((c) => c.alertname), alert]);
  const chooseDuration = (chosen: string) => {
    setDuration(chosen);
    setUntil("");
  };
  const submit = async (event: Event) => {
    event.preventDefault();
    setBusy(true);
    await create(new FormData(event.target as HTMLFormElement)).catch((e) => setError(e.message));
    setBusy(false);
    load.retry();
  };

  const notices = warnings.map((warning) => <Notice tone="warning">Silenced, with a warning: {warning}.</Notice>);
  if (done) {
    return (
      <Dialog title="Silence alerts" onClose={onClose}>
        {notices}
      </Dialog>
    );
  }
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
            <Target target={targetOf(alert)} active={rules.data?.active} />
          </label>
        ))}
        {rules.error && <Notice tone="warning">Cannot list the rules and alerts: {rules.error.message}</Notice>}
        {subject && <AlertPickers {...{ subject, isWhole }} rules={rules.data?.all ?? []} onPick={addAlert} />}
        <Segmented label="Duration" options={durations} value={until ? "" : duration} onChange={chooseDuration} />
        <div class="controls">
          <label class="field">
            From (default: now)
            <input name="from" type="datetime-local" />
          </label>
          <label class="field">
            Until (optional)
            <input type="datetime-local" value={until} onInput={(e) => setUntil(e.currentTarget.value)} />
          </label>
        </div>
        <p class="muted">Times are in your browser's zone, {Intl.DateTimeFormat().resolvedOptions().timeZone}.</p>
        <label class="field">
          Comment
          <input name="comment" placeholder="What is being done, or a ticket" required autofocus autocomplete="off" />
        </label>
        <label class="field">
          Your name
          <input name="author" required={!credential} defaultValue={localStorage.getItem(AUTHOR_KEY) ?? ""} />
        </label>
        {notices}
        {error && <Notice tone="bad">{error}</Notice>}
        <button class="primary" disabled={busy}>
          Create silence
        </button>
      </form>
    </Dialog>
  );
}

/**
 * Offers the alerts that do not fire yet, for example before a reboot. An alert without a GPU's labels can only be
 * silenced for the whole node, so a GPU has a separate choice for that.
 */
function AlertPickers(props: { subject: Labels; isWhole: boolean; rules: Rule[]; onPick(alert: Labels): void }) {
  const { subject, isWhole, rules, onPick } = props;
  const picker = (label: string, labels: Labels) => {
    const names = rules.flatMap((rule) => (canConcern(rule, labels) ? rule.name : [])).sort();
    const options = Object.fromEntries([["", `${label}…`], ...names.map((name) => [name, name])]);
    return <Select {...{ label, options }} value="" onChange={(alertname) => onPick({ ...labels, alertname })} />;
  };
  if (!subject.uuid) return picker(isWhole ? "Silence only one alert" : "Add an alert", subject);
  return (
    <>
      {picker("Add an alert of this GPU", subject)}
      {picker("Add an alert of the whole node", pick(subject, ["cluster", "node"]))}
    </>
  );
}
