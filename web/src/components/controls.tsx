import type { ComponentProps } from "preact";
import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { zoneName } from "../lib/format";
import { modelUUID } from "../lib/model";
import { type Texts, hasWords, isSearchParam, wordsOf } from "../lib/search";
import { type SetWindow, type Window, clock, formatAge, formatDuration, parseDuration, parseTime } from "../lib/time";
import { param, setParams } from "../lib/url";
import { DateField } from "./datefield";
import { Badge, Icon, Notice } from "./layout";

interface ChoiceProps {
  label: string;
  /** The text of each value. */
  options: Record<string, string>;
  value: string;
  onChange(value: string): void;
}

export function Segmented({ label, options, value, onChange }: ChoiceProps) {
  return (
    <div class="segmented" role="group" aria-label={label}>
      {Object.entries(options).map(([key, text]) => (
        <button key={key} type="button" aria-pressed={key === value} onClick={() => onChange(key)}>
          {text}
        </button>
      ))}
    </div>
  );
}

export function Select({ label, options, value, onChange }: ChoiceProps) {
  return (
    <select aria-label={label} value={value} onChange={(e) => onChange(e.currentTarget.value)}>
      {Object.entries(Object.hasOwn(options, value) ? options : { ...options, [value]: value }).map(([key, text]) => (
        <option value={key}>{text}</option>
      ))}
    </select>
  );
}

export function IconButton(props: { icon: ComponentProps<typeof Icon>["name"]; label: string; onClick(): void }) {
  return (
    <button type="button" class="icon-button" aria-label={props.label} title={props.label} onClick={props.onClick}>
      <Icon name={props.icon} />
    </button>
  );
}

/** Shows those of the parameters that are set, each as a button that removes it. */
export function FilterChips({ names }: { names: readonly string[] }) {
  return names
    .filter((name) => param(name))
    .map((name) => (
      <button class="chip" title="Remove this filter" onClick={() => setParams({ [name]: undefined })}>
        {name}: {param(name)} <Icon name="close" />
      </button>
    ));
}

/** Saves a file, once it has a name. A link could not send the token. */
export function DownloadButton(props: { file: string; text: string; quiet?: boolean; content(): Promise<Blob> }) {
  const [error, setError] = useState("");
  const save = async () => {
    const url = URL.createObjectURL(await props.content());
    const link = document.createElement("a");
    link.href = url;
    link.download = props.file;
    link.click();
    setTimeout(() => URL.revokeObjectURL(url), 60_000);
    setError("");
  };
  return (
    <>
      {error && <Notice tone="bad">{error}</Notice>}
      <button
        class={props.quiet ? "quiet" : undefined}
        title={`Download ${props.file}`}
        disabled={!props.file}
        onClick={() => save().catch((e) => setError(e.message))}
      >
        <Icon name="download" /> {props.text}
      </button>
    </>
  );
}

/** Returns the state of an input that follows value, and reports changes once the user pauses. */
export function useDraft<T>(value: T, commit: (value: T) => void, delay = 150) {
  const [draft, setDraft] = useState(value);
  const timer = useRef(0);
  useEffect(() => {
    const isEditing = timer.current !== 0;
    if (!isEditing) setDraft(value);
  }, [value]);
  useEffect(() => () => clearTimeout(timer.current), []);
  const change = (next: T) => {
    setDraft(next);
    clearTimeout(timer.current);
    timer.current = setTimeout(() => {
      timer.current = 0;
      commit(next);
    }, delay);
  };
  return [draft, change] as const;
}

/** Edits the parameter q. */
export function Search({ label, placeholder }: { label: string; placeholder: string }) {
  const [text, setText] = useDraft(param("q"), (q) => setParams({ q }, "replaceState"));
  const onInput = (e: Event) => setText((e.currentTarget as HTMLInputElement).value);
  return (
    <input
      type="search"
      name="q"
      autocomplete="off"
      aria-label={label}
      placeholder={placeholder}
      value={text}
      onInput={onInput}
    />
  );
}

/** Each word of the parameter q can add dozens of selectors to queries, whose size the server limits. */
const MAX_WORDS = 8;

export const searchWords = (name = "q") =>
  wordsOf(param(name))
    .slice(0, name === "q" ? MAX_WORDS : undefined)
    .map(modelUUID);

/** Says what the page's searches ignore of their text. */
export function SearchNotice() {
  const texts = [...new URLSearchParams(location.search)].filter(([name]) => isSearchParam(name));
  const [, wordless] = texts.find(([, text]) => text.trim() && !wordsOf(text).length) ?? [];
  if (wordless) return <Notice>“{wordless}” has no word to search for, so it filters nothing.</Notice>;
  if (wordsOf(param("q")).length <= MAX_WORDS) return null;
  return <Notice>Only the first {MAX_WORDS} words are searched for.</Notice>;
}

/** Returns a function that reports whether some texts together contain each word of a parameter. */
export function searchFilter(name = "q") {
  const words = searchWords(name);
  return (texts: () => Texts) => !words.length || hasWords(words, texts());
}

interface FieldProps {
  label: string;
  value: string;
  type?: "date" | "datetime-local";
  placeholder?: string;
  suggestions?: string[];
  onChange(value: string): void;
}

export const Field = ({ type, ...props }: FieldProps) =>
  type ? <DateField type={type} {...props} /> : <TextField {...props} />;

/** An input that reports its value on Enter or on losing focus. */
function TextField({ label, value, placeholder, suggestions, onChange }: FieldProps) {
  const ref = useRef<HTMLInputElement>(null);
  // A later effect would overwrite the keys that follow Enter.
  useLayoutEffect(() => {
    ref.current!.value = value;
  }, [value]);
  const list = suggestions && `${label.replaceAll(" ", "-")}-list`;
  const report = () => onChange(ref.current!.value);
  return (
    <>
      <input ref={ref} type="text" aria-label={label} title={label} {...{ placeholder, list }} onChange={report} />
      {list && (
        <datalist id={list}>
          {suggestions.map((s) => (
            <option value={s} />
          ))}
        </datalist>
      )}
    </>
  );
}

/** Formats a time for a datetime-local input: 2025-01-31T14:05, in the browser's zone. */
function localInput(seconds: number) {
  const offset = new Date(seconds * 1000).getTimezoneOffset() * 60;
  return new Date((seconds - offset) * 1000).toISOString().slice(0, 16);
}

/** Chooses the length and the end of a window. With instant, it chooses only the end. */
export function TimePicker(props: { window: Window; onChange: SetWindow; instant?: boolean }) {
  const { range, end, live } = props.window;
  const age = clock() - end;
  const moveTo = (time: number) => props.onChange(range, time < clock() ? Math.round(time) : undefined);
  const lengths = ["10m", "30m", "1h", "6h", "1d", "7d", "30d", "1y"];
  const current = formatDuration(range, 2);
  return (
    <div class="controls">
      {!live && age > 0 && <Badge tone="warning">The past: {formatAge(age)} ago</Badge>}
      {!props.instant && (
        <Segmented
          label="Time range"
          options={Object.fromEntries(
            [...lengths, current].sort((a, b) => parseDuration(a) - parseDuration(b)).map((length) => [length, length]),
          )}
          value={current}
          onChange={(length) => props.onChange(parseDuration(length), live ? undefined : end)}
        />
      )}
      <div class="joined">
        <Field label="End time" type="datetime-local" value={localInput(end)} onChange={(t) => moveTo(parseTime(t))} />
        <span class="zone">{zoneName(end)}</span>
      </div>
      <div class="joined">
        <IconButton icon="left" label="Earlier" onClick={() => moveTo(end - range / 2)} />
        <IconButton icon="right" label="Later" onClick={() => moveTo(end + range / 2)} />
        <button type="button" aria-pressed={live} onClick={() => moveTo(Infinity)}>
          Now
        </button>
      </div>
    </div>
  );
}
