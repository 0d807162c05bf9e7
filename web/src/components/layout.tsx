// The building blocks of pages.
import type { ComponentChildren, RefObject } from "preact";
import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { ImportError, isUnheard, type Labels, type Load, useLoad } from "../lib/api";
import { type State, states } from "../lib/model";
import { useNow } from "../lib/time";

type Children = { children?: ComponentChildren };

export function PageHeader(props: Children & { title: string; above?: ComponentChildren; below?: ComponentChildren }) {
  useEffect(() => {
    document.title = `${props.title} · Varve`;
  }, [props.title]);
  return (
    <header class="page-header">
      <div>
        {props.above && <div class="crumbs">{props.above}</div>}
        <h1>{props.title}</h1>
        {props.below && <div class="subtitle">{props.below}</div>}
      </div>
      <div class="controls">{props.children}</div>
    </header>
  );
}

export function Card(props: Children & { title: string; note?: string; actions?: ComponentChildren; wide?: boolean }) {
  return (
    <section class={props.wide ? "card wide" : "card"} aria-label={props.title}>
      <header>
        <div>
          <h2>{props.title}</h2>
          {props.note && <p class="muted">{props.note}</p>}
        </div>
        <div class="controls">{props.actions}</div>
      </header>
      {props.children}
    </section>
  );
}

/** A modal dialog. It is open for as long as it is rendered. */
export function Dialog({ title, onClose, children }: Children & { title: string; onClose(): void }) {
  const ref = useRef<HTMLDialogElement>(null);
  useLayoutEffect(() => ref.current!.showModal(), []);
  return (
    <dialog ref={ref} aria-label={title} onClose={onClose}>
      <Card
        title={title}
        actions={
          <button class="quiet" onClick={() => ref.current!.close()}>
            Close
          </button>
        }
      >
        {children}
      </Card>
    </dialog>
  );
}

export function Tile(props: {
  label: string;
  value: string;
  detail?: ComponentChildren;
  color?: string;
  link?: string;
}) {
  return (
    <div class="tile" role="group" aria-label={props.label}>
      <div class="label">
        {props.color && <Swatch color={props.color} />}
        {props.link ? <a href={props.link}>{props.label}</a> : props.label}
      </div>
      <div class="value" style={{ "--length": props.value.split(" ")[0].length }}>
        {props.value}
      </div>
      <div class="detail">{props.detail || "\u00a0"}</div>
    </div>
  );
}

/** color names a CSS variable. */
export const Swatch = ({ color }: { color: string }) => <i class="swatch" style={{ background: `var(--${color})` }} />;

export const Badge = ({ tone, children }: Children & { tone?: "good" | "warning" | "bad" }) => (
  <span class={`badge ${tone ?? ""}`}>{children}</span>
);

export const StateLabel = ({ state }: { state: State }) => (
  <span class="nowrap">
    <Swatch color={state} />
    {states[state]}
  </span>
);

export const Notice = ({ tone, children }: Children & { tone?: "warning" | "bad" }) => (
  <div class={`notice ${tone ?? ""}`} role={tone === "bad" ? "alert" : "status"}>
    {children}
  </div>
);

/** Warns on every page while alerts reach nobody. A credential that may not read rules sees nothing. */
export function UnheardAlerts() {
  // No group has an empty name, so the response has only the warnings.
  const { warnings } = useLoad((api) => api.get("rules?rule_group[]="), [useNow(30)]);
  const [problem, remedy] = warnings.find(isUnheard)?.split(": ") ?? [];
  if (!problem) return null;
  return (
    <div class="notice loud" role="alert" aria-label="No Alertmanager">
      <b>{problem.replace("alerts", "Alerts")}.</b> To have them delivered, {remedy}.
    </div>
  );
}

export const Empty = ({ children }: Children) => <div class="empty">{children}</div>;

export const LabelList = ({ labels }: { labels: Labels }) => (
  <span class="labels">
    {Object.entries(labels).map(([name, value]) => (
      <code>{`${name}=${value}`}</code>
    ))}
  </span>
);

export function Facts({ facts }: { facts: Record<string, ComponentChildren> }) {
  const known = Object.entries(facts).filter(([, value]) => value);
  return (
    <dl class="facts">
      {known.map(([name, value]) => (
        <div>
          <dt>{name}</dt>
          <dd>{value}</dd>
        </div>
      ))}
    </dl>
  );
}

interface LoadedProps<T> {
  load: Load<T>;
  /** Completes "Could not load". */
  what: string;
  /** Whether the user has changed the text that the load has run, such as a query, and has yet to run the new one. */
  edited?: boolean;
  children: (data: T) => ComponentChildren;
}

/** Shows the result of a load with its warnings, or why there is none. It marks a result of earlier inputs. */
export function Loaded<T>({ load, what, edited, children }: LoadedProps<T>) {
  const { data, error, warnings, loading, outdated } = load;
  const isMarked = edited || outdated;
  const notices = warnings.filter((w) => !isUnheard(w)).map((warning) => <Notice tone="warning">{warning}</Notice>);
  const content = () => {
    if (error) return <LoadError {...{ error, what }} onRetry={load.retry} />;
    return data === undefined ? <div class="skeleton" /> : children(data);
  };
  return (
    <div class={isMarked ? "loaded outdated" : "loaded"} aria-busy={loading}>
      {isMarked && (
        <span class="badge warning mark">Outdated: {edited ? "run the edited text" : "loading the new result"}</span>
      )}
      {!error && notices}
      {content()}
    </div>
  );
}

function LoadError({ error, what, onRetry }: { error: Error & { status?: number }; what: string; onRetry(): void }) {
  return error.status === 403 ? (
    <Notice>
      <b>You do not have access to {what}.</b> <span class="muted">{error.message}</span>
    </Notice>
  ) : (
    <Notice tone="bad">
      <b>Could not load {what}.</b> <span>{error.message}</span>{" "}
      {error instanceof ImportError ? (
        <button onClick={() => location.reload()}>Reload</button>
      ) : (
        <button onClick={onRetry}>Retry</button>
      )}
    </Notice>
  );
}

/** A box at a point of the viewport that stays within it. */
export function Tooltip({ x, y, children }: Children & { x: number; y: number }) {
  const ref = useRef<HTMLDivElement>(null);
  useLayoutEffect(() => {
    const { offsetWidth: width, offsetHeight: height, style } = ref.current!;
    style.left = `${x + width + 32 < innerWidth ? x + 16 : Math.max(0, x - width - 16)}px`;
    style.top = `${Math.max(0, Math.min(y + 16, innerHeight - height - 8))}px`;
  });
  return (
    <div class="tooltip" role="tooltip" ref={ref}>
      {children}
    </div>
  );
}

export function useWidth(ref: RefObject<HTMLElement | null>) {
  const [width, setWidth] = useState(0);
  useLayoutEffect(() => {
    const element = ref.current!;
    const observer = new ResizeObserver(() => requestAnimationFrame(() => setWidth(element.clientWidth)));
    observer.observe(element);
    setWidth(element.clientWidth);
    return () => observer.disconnect();
  }, []);
  return width;
}

const icons = {
  left: "M10 3 5 8l5 5",
  right: "m6 3 5 5-5 5",
  close: "m4 4 8 8m0-8-8 8",
  code: "M5.5 4.5 2 8l3.5 3.5m5-7L14 8l-3.5 3.5",
  download: "M8 2v8M5 7l3 3 3-3M3 13.5h10",
  theme: "M13.5 9.5a5.8 5.8 0 1 1-7-7 5 5 0 0 0 7 7Z",
};

export const Icon = ({ name }: { name: keyof typeof icons }) => (
  <svg class="icon" viewBox="0 0 16 16" aria-hidden="true">
    <path d={icons[name]} />
  </svg>
);
