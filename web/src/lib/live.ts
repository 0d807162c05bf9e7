import { useRef } from "preact/hooks";
import { type Client, useLoad } from "./api";
import { useNow } from "./time";

/** Is like useLoad, but also loads again at an interval while the page is visible, unless access is denied. */
export function useLive<T>(interval: number, load: (api: Client) => Promise<T>, inputs: unknown[] = []) {
  const now = useNow(interval);
  const refresh = useRef({ time: now, isDenied: false }).current;
  if (!refresh.isDenied) refresh.time = now;
  const result = useLoad(load, [inputs, refresh.time]);
  refresh.isDenied = result.error?.status === 403;
  return result;
}
