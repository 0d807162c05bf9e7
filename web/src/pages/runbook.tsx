import type { Token } from "marked";
import { useEffect } from "preact/hooks";
import { Loaded } from "../components/layout";
import { Markdown } from "../components/markdown";
import { useLoad } from "../lib/api";
import { RUNBOOK, loadPage } from "../lib/runbook";
import { param } from "../lib/url";

/** Shows the runbook of the GPU alerts, or a page of the documentation that it links to. */
export function RunbookPage() {
  const page = param("page", RUNBOOK);
  const load = useLoad(async (api) => ({ page, tokens: await loadPage(api, page) }), [page]);
  return (
    <Loaded load={load} what="the runbook">
      {(data) => <Article {...data} />}
    </Loaded>
  );
}

function Article({ page, tokens }: { page: string; tokens: Token[] }) {
  useEffect(() => {
    document.title = `${document.querySelector("h1")?.textContent} · Varve`;
    document.getElementById(location.hash.slice(1))?.scrollIntoView();
  }, [tokens, location.hash]);
  return (
    <article class="card prose">
      <Markdown {...{ page, tokens }} />
    </article>
  );
}
