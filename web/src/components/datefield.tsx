import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { amend, navigate } from "../lib/url";
import { Notice } from "./layout";

interface Props {
  label: string;
  value: string;
  type: "date" | "datetime-local";
  /** Must put the value into the URL. */
  onChange(value: string): void;
}

/** While a year is being typed, it is 2, 20 and 202. These limits make such dates invalid. */
const limits = {
  date: { min: "2000-01-01", max: "9999-12-30" },
  "datetime-local": { min: "2000-01-01T00:00", max: "9999-12-30T00:00" },
};

/**
 * An input that reports each valid date. A date that is being typed passes through others: November 31 through
 * November 3, and last December through the future, which a page replaces with the present. So the field keeps its text
 * while the user types, and returns to the earlier view if the result is no date.
 */
export function DateField({ label, value, type, onChange }: Props) {
  const ref = useRef<HTMLInputElement>(null);
  /** The URL at the first key, and the one that the keys have led to. Any other URL, as after Back, ends the typing. */
  const typing = useRef<{ from: string; to: string }>(undefined);
  const isTyping = () => typing.current?.to === location.href;
  const [refusedAt, setRefusedAt] = useState("");
  useLayoutEffect(() => {
    if (!isTyping()) ref.current!.value = value;
  }, [value]);

  const report = () => {
    const wasTyping = isTyping();
    const change = () => ref.current!.validity.valid && onChange(ref.current!.value);
    const hasOwnEntry = wasTyping && typing.current!.from !== location.href; // Back undoes all keys at once.
    if (hasOwnEntry) amend(change);
    else change();
    if (wasTyping) typing.current!.to = location.href;
  };
  const finish = () => {
    const input = ref.current; // An input that is being removed loses the focus too.
    if (!input || !isTyping()) return;
    if (!input.validity.valid) {
      if (location.href !== typing.current!.from) navigate(typing.current!.from);
      setRefusedAt(location.href);
    } else if (!input.value && value) onChange(""); // Emptying the last part of a date is no change event.
    typing.current = undefined;
    input.value = value;
  };
  const onKeyDown = (event: KeyboardEvent) => {
    if (event.key === "Enter") finish();
    else if (!isTyping()) typing.current = { from: location.href, to: location.href };
  };
  return (
    <>
      <input
        ref={ref}
        type={type as "date"}
        aria-label={label}
        title={label}
        {...limits[type]}
        onChange={report}
        onKeyDown={onKeyDown}
        onBlur={finish}
      />
      {refusedAt === location.href && (
        <Notice tone="bad">{label} is unchanged: enter a whole date that exists, from the year 2000 on.</Notice>
      )}
    </>
  );
}
