// Names the times in the URL that a page cannot read, so that nobody takes its default for the view of a link.
import { parseDuration, parseInstant, parseQueryTime } from "../lib/time";
import { Notice } from "./layout";

const kinds = [
  {
    names: /^(start|end|at)$/,
    isValid: (text: string) => parseInstant(text) !== undefined,
    expected: "Unix seconds, or a time with its zone such as 2026-11-30T14:05:00Z",
  },
  {
    names: /^g\d+\.(end|moment)_input$/,
    isValid: (text: string) => parseQueryTime(text) !== undefined,
    expected: "Unix seconds, or a time such as 2026-11-30 14:05:00",
  },
  {
    names: /^(range|g\d+\.range_input)$/,
    isValid: (text: string) => parseDuration(text) > 0,
    expected: "a duration such as 6h or 1d12h",
  },
];

export function BadTimes() {
  return [...new URLSearchParams(location.search)].map(([name, text]) => {
    const kind = kinds.find(({ names }) => names.test(name));
    if (!kind || !text || kind.isValid(text)) return null;
    return (
      <Notice key={name} tone="bad">
        <b>This page ignores “{`${name}=${text}`}” in its address.</b> The value must be {kind.expected}.
      </Notice>
    );
  });
}
