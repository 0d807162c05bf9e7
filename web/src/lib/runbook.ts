// Reads the documentation that is embedded in Varve. What the UI says about an alert or an XID comes from the runbook.
import type { Token, Tokens } from "marked";
import { type Client, onDemand, useLoad } from "./api";
import { href } from "./url";

export const RUNBOOK = "guides/gpu-alerts.md";

export async function loadPage(api: Client, page: string): Promise<Token[]> {
  if (!/^(\w+\/)?[\w-]+\.md$/.test(page)) throw new Error(`${page} is not a page of the documentation.`);
  const [{ Lexer }, response] = await Promise.all([onDemand(import("marked")), api.send(`docs/${page}`)]);
  return Lexer.lex(await response.text());
}

/** Returns the ID of a heading, as GitHub does. */
export const anchor = (heading: string) =>
  heading
    .toLowerCase()
    .replace(/[^\w -]/g, "")
    .replaceAll(" ", "-");

export const runbookLink = (heading: string) => `${href("runbook")}#${anchor(heading)}`;

export interface Entry {
  alert: string;
  meaning: string;
  action: Token[];
}

/** An entry has a paragraph on what the alert means, perhaps a list of XIDs, and a paragraph on what to do. */
function parse(tokens: Token[]) {
  const sections: { heading: Tokens.Heading; body: Token[] }[] = [];
  for (const token of tokens) {
    if (token.type === "heading") sections.push({ heading: token as Tokens.Heading, body: [] });
    else sections.at(-1)?.body.push(token);
  }
  const alerts = new Map<string, Entry>();
  const xids = new Map<string, Entry>();
  for (const { heading, body } of sections) {
    const [first, second] = body.filter((t): t is Tokens.Paragraph => t.type === "paragraph");
    if (heading.depth !== 3 || !first) continue;
    const text = first.tokens.map((t) => (t.type === "strong" ? "" : (t as Tokens.Text).text)).join("");
    const [firstSentence] = text.trim().split(/(?<=\.)\s/);
    const entry = { alert: heading.text, meaning: firstSentence, action: second?.tokens ?? [] };
    alerts.set(entry.alert, entry);
    for (const item of body.flatMap((t) => (t.type === "list" ? (t as Tokens.List).items : []))) {
      const [, codes, meaning] = item.text.match(/^XID (.+?): (.+)/s) ?? [];
      for (const code of codes?.split(", ") ?? []) xids.set(code, { ...entry, meaning });
    }
  }
  return {
    alert: (name: string) => alerts.get(name),
    xid: (code: string) => xids.get(code) ?? xids.get("unknown"),
  };
}

export type Runbook = ReturnType<typeof parse>;

export const loadRunbook = async (api: Client) => parse(await loadPage(api, RUNBOOK));
export const useRunbook = () => useLoad(loadRunbook, []);
