// The PromQL editor. It is most of the UI's code, so only the query page loads it.
import { autocompletion, closeBrackets, closeCompletion } from "@codemirror/autocomplete";
import { defaultKeymap, history, historyKeymap, insertNewlineAndIndent } from "@codemirror/commands";
import { HighlightStyle, bracketMatching, syntaxHighlighting } from "@codemirror/language";
import { EditorView, keymap, placeholder } from "@codemirror/view";
import { tags } from "@lezer/highlight";
import { PromQLExtension } from "@prometheus-io/codemirror-promql";
import { authorizedFetch } from "../lib/api";
import { DAY } from "../lib/time";
import { baseURL } from "../lib/url";

const highlighting = HighlightStyle.define([
  { tag: tags.string, color: "var(--good)" },
  { tag: tags.number, color: "var(--warning)" },
  {
    tag: [tags.function(tags.variableName), tags.keyword, tags.operatorKeyword, tags.modifier],
    color: "var(--accent)",
  },
  { tag: [tags.labelName, tags.comment], color: "var(--muted)" },
]);

const theme = EditorView.theme({
  "&.cm-focused": { outline: "none" },
  ".cm-scroller": { font: "13px/20px var(--mono)" },
  ".cm-content": { padding: "7px 4px", caretColor: "var(--text)" },
  ".cm-placeholder": { color: "var(--muted)" },
  ".cm-tooltip": {
    background: "var(--surface)",
    border: "1px solid var(--border)",
    borderRadius: "6px",
    boxShadow: "var(--shadow)",
  },
  ".cm-tooltip.cm-tooltip-autocomplete > ul": { font: "13px var(--mono)", maxHeight: "18em" },
  ".cm-tooltip.cm-tooltip-autocomplete > ul > li": { padding: "4px 10px" },
  ".cm-tooltip-autocomplete ul li[aria-selected]": { background: "var(--accent-soft)", color: "var(--text)" },
  ".cm-completionMatchedText": { textDecoration: "none", fontWeight: "bold", color: "var(--accent)" },
  ".cm-completionDetail": { color: "var(--muted)", fontStyle: "normal" },
});

export function createEditor(host: HTMLElement, doc: string, run: () => void) {
  // In a shadow root, CodeMirror adds its styles through the CSSOM, which the content security policy allows.
  const root = host.attachShadow({ mode: "open" });
  // Without a lookback, which is in milliseconds, each completion would search all of history.
  const remote = { url: baseURL(), fetchFn: authorizedFetch, lookbackInterval: 2 * DAY * 1000 };
  const onEnter = (view: EditorView) => {
    closeCompletion(view);
    run();
    return true; // The key is handled.
  };
  return new EditorView({
    doc,
    root,
    parent: root,
    extensions: [
      keymap.of([{ key: "Enter", run: onEnter, shift: insertNewlineAndIndent }, ...defaultKeymap, ...historyKeymap]),
      history(),
      bracketMatching(),
      closeBrackets(),
      autocompletion({ icons: false, selectOnOpen: false }), // Enter runs the query, unless an entry was chosen.
      new PromQLExtension().setComplete({ remote }).asExtension(),
      syntaxHighlighting(highlighting),
      theme,
      placeholder("Enter a PromQL expression"),
      EditorView.lineWrapping,
      EditorView.contentAttributes.of({ "aria-label": "Expression" }),
    ],
  });
}
