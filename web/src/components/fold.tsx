import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";

/** A section that is closed at first. Its children are rendered, and so load their data, only while it is open. */
export function Fold({ title, note, children }: { title: string; note?: string; children: ComponentChildren }) {
  const [isOpen, setOpen] = useState(false);
  return (
    <details class="fold" onToggle={(event) => setOpen(event.currentTarget.open)}>
      <summary>
        <b>{title}</b> <span class="muted">{note}</span>
      </summary>
      {isOpen && <div class="stack">{children}</div>}
    </details>
  );
}
