import { type Labels, useSession } from "../lib/api";
import { isoTime } from "../lib/format";
import { param } from "../lib/url";
import type { Scope } from "./panels";

/** web/link.go lists the names. */
const PLACEHOLDER = /\{(\w+)\}/g;

/** Shows those links of --web.link whose placeholders the page can fill in. */
export function ExternalLinks({ labels, window }: Scope) {
  const { links, defaultTenant, tenants } = useSession();
  const start = window.end - window.range;
  const values: Partial<Labels> = {
    ...labels,
    cluster: labels.cluster ?? "", // A site with one cluster may not name it.
    tenant: param("tenant") || defaultTenant || tenants[0],
    start: isoTime(start),
    end: isoTime(window.end),
    start_ms: String(1000 * start),
    end_ms: String(1000 * window.end),
  };
  const applies = (url: string) => [...url.matchAll(PLACEHOLDER)].every(([, name]) => values[name] !== undefined);
  const fill = (url: string) => url.replace(PLACEHOLDER, (_, name) => encodeURIComponent(values[name]!));
  return links
    .filter((link) => applies(link.url))
    .map(({ title, url }) => (
      <a class="button" href={fill(url)} target="_blank" rel="noreferrer">
        {title} ↗
      </a>
    ));
}
