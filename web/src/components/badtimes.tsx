// Names the times in the URL that a page cannot read, so that nobody takes its default for the view of a link.
import { isBeforeEnd, parseDuration, parseInstant, parseQueryTime } from "../lib/time";
import { Notice } from "./layout";

const rules = [
  {
    names: /^start$/,
    isValid: (text: string) => isBeforeEnd(parseInstant(text) ?? 0),
    expected: "before the end of the range, and before the present",
  },
  {
    names: /^(start|end|at)$/,
    isValid: (text: string) => parseInstant(text) !== undefined,
    expected: "Unix seconds, or a time since 1970 with its zone, such as 2026-11-30T14:05:00Z",
  },
  {
    names: /^g\d+\.(end|moment)_input$/,
    isValid: (text: string) => parseQueryTime(text) !== undefined,
    expected: "Unix seconds, or a time such as 2026-11-30 14:05:00",
  },
  {
    names: /^(range|g\d+\.range_input)$/,
    isValid: (text: string) => parseDuration(text) > 0,
    expected: "a duration from 1s to 292y, such as 6h or 1d12h",
  },
];

export function BadTimes() {
  return [...new URLSearchParams(location.search)].map(([name, text]) => {
    const broken = rules.find(({ names, isValid }) => text && names.test(name) && !isValid(text));
    if (!broken) return null;
    return (
      <Notice key={name} tone="bad">
        <b>This page ignores “{`${name}=${text}`}” in its address.</b> The value must be {broken.expected}.
      </Notice>
    );
  });
}
