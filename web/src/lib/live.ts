import { useEffect } from "preact/hooks";
import { type Client, useLoad } from "./api";
import { useNow } from "./time";

/**
 * Is like useLoad, but also loads again at an interval while the page is visible. A load that is still running is left
 * alone, so that a slow server, which is when the figures matter most, gets to answer and is not asked twice.
 */
export function useLive<T>(interval: number, load: (api: Client) => Promise<T>, inputs: unknown[] = []) {
  const result = useLoad(load, inputs);
  const now = useNow(interval);
  useEffect(() => {
    const isDenied = result.error?.status === 403;
    if (!result.loading && !isDenied) result.retry();
    // oxlint-disable-next-line react/exhaustive-deps -- Only the clock starts a refresh.
  }, [now]);
  return result;
}
