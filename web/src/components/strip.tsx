import { useLayoutEffect, useRef } from "preact/hooks";
import type { Value } from "../lib/api";
import { cssValue, rampColor, useTheme } from "../lib/theme";

/** A row of a heat map over time. Values range from 0 to 1, or name a color. */
export function Strip({ values, ramp, label }: { values: (Value | string)[]; ramp: string; label: string }) {
  const ref = useRef<HTMLCanvasElement>(null);
  useLayoutEffect(() => {
    const ctx = ref.current!.getContext("2d")!;
    ctx.clearRect(0, 0, values.length, 1);
    values.forEach((v, i) => {
      if (v === null) return;
      ctx.fillStyle = typeof v === "string" ? cssValue(v) : rampColor(ramp, v);
      ctx.fillRect(i, 0, 1, 1);
    });
  }, [values, useTheme()]);
  return <canvas class="strip" ref={ref} width={values.length} height={1} role="img" aria-label={label} />;
}
