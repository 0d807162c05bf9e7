import type { ComponentChildren } from "preact";
import { param, setParams } from "../lib/url";

const openTitles = () => param("open").split("|").filter(Boolean);

/** A section that is closed unless the URL lists it. Its children load their data only while it is open. */
export function Fold({ title, note, children }: { title: string; note?: string; children: ComponentChildren }) {
  const isOpen = openTitles().includes(title);
  const setOpen = (open: boolean) => {
    const others = openTitles().filter((other) => other !== title);
    if (open !== isOpen) setParams({ open: (open ? [...others, title] : others).join("|") }, "replaceState");
  };
  return (
    <details class="fold" open={isOpen} onToggle={(event) => setOpen(event.currentTarget.open)}>
      <summary>
        <b>{title}</b> <span class="muted">{note}</span>
      </summary>
      {isOpen && <div class="stack">{children}</div>}
    </details>
  );
}
