import type { MarkedToken, Token } from "marked";
import { type ComponentChildren, h } from "preact";
import { RUNBOOK, anchor } from "../lib/runbook";
import { href } from "../lib/url";

const REPOSITORY = "https://github.com/varvedb/varve/blob/main/";

/** Resolves a link on a page of the documentation. docs/docs.go lists the pages that Varve has. */
function target(link: string, from: string) {
  const url = new URL(link, `${REPOSITORY}docs/${from}`);
  const embedded = /\/docs\/((glossary|guides\/.+|reference\/.+)\.md)$/;
  const page = url.href.startsWith(REPOSITORY) && url.pathname.match(embedded)?.[1];
  return page ? href("runbook", { page: page === RUNBOOK ? undefined : page }) + url.hash : url.href;
}

/** Renders the tokens of a page as elements, because the content security policy forbids HTML from strings. */
export function Markdown({ tokens, page = RUNBOOK }: { tokens: Token[]; page?: string }) {
  const all = (tokens: Token[]) => (tokens as MarkedToken[]).map(render);
  function render(t: MarkedToken): ComponentChildren {
    switch (t.type) {
      case "heading": {
        const id = anchor(t.text);
        return h(`h${t.depth}`, { id, class: location.hash === `#${id}` ? "target" : undefined }, all(t.tokens));
      }
      case "paragraph":
        return <p>{all(t.tokens)}</p>;
      case "strong":
      case "em":
      case "blockquote":
        return h(t.type, null, all(t.tokens));
      case "list":
        return h(t.ordered ? "ol" : "ul", null, all(t.items));
      case "list_item":
        return <li>{all(t.tokens)}</li>;
      case "link":
        return <a href={target(t.href, page)}>{all(t.tokens)}</a>;
      case "codespan":
        return <code>{t.text}</code>;
      case "code":
        return <pre>{t.text}</pre>;
      case "table":
        return (
          <table>
            {[t.header, ...t.rows].map((cells) => (
              <tr>{cells.map((cell) => h(cell.header ? "th" : "td", null, all(cell.tokens)))}</tr>
            ))}
          </table>
        );
      case "text":
        return t.tokens ? all(t.tokens) : t.text;
      case "escape":
        return t.text;
    }
  }
  return <>{all(tokens)}</>;
}
