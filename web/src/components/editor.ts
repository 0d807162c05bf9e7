// The PromQL editor. It is most of the UI's code, so only the query page loads it.
import {
  acceptCompletion,
  autocompletion,
  closeBrackets,
  closeCompletion,
  moveCompletionSelection,
} from "@codemirror/autocomplete";
import { defaultKeymap, history, historyKeymap, insertNewlineAndIndent } from "@codemirror/commands";
import { HighlightStyle, bracketMatching, syntaxHighlighting } from "@codemirror/language";
import { EditorView, keymap, placeholder } from "@codemirror/view";
import { tags } from "@lezer/highlight";
import { PromQLExtension } from "@prometheus-io/codemirror-promql";
import { authorizedFetch, selector } from "../lib/api";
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

/** Takes the chosen suggestion, or else the first. Without suggestions, the key is left to move the focus. */
const complete = (view: EditorView) =>
  acceptCompletion(view) || (moveCompletionSelection(true)(view) && acceptCompletion(view));

const replace = (view: EditorView, from: number, to: number, insert: string) =>
  view.dispatch({ changes: { from, to, insert }, selection: { anchor: from + insert.length } });

/** Puts a metric in place of the selection, and of any name that it touches. */
function insertMetric(view: EditorView, name: string) {
  const { state } = view;
  const { main } = state.selection;
  const from = main.from - state.sliceDoc(0, main.from).match(/[\w:]*$/)![0].length;
  const to = main.to + state.sliceDoc(main.to).match(/^[\w:]*/)![0].length;
  replace(view, from, to, /^[a-zA-Z_:][\w:]*$/.test(name) ? name : selector({ __name__: name }));
  view.focus();
}

export type Editor = ReturnType<typeof createEditor>;

export function createEditor(host: HTMLElement, doc: string, run: () => void, onEdit: (text: string) => void) {
  // In a shadow root, CodeMirror adds its styles through the CSSOM, which the content security policy allows.
  const root = host.attachShadow({ mode: "open" });
  // Without a lookback, which is in milliseconds, each completion would search all of history.
  const remote = { url: baseURL(), fetchFn: authorizedFetch, lookbackInterval: 2 * DAY * 1000 };
  const onEnter = (view: EditorView) => {
    closeCompletion(view);
    run();
    return true; // The key is handled.
  };
  const view = new EditorView({
    doc,
    selection: { anchor: doc.length },
    root,
    parent: root,
    extensions: [
      keymap.of([
        { key: "Enter", run: onEnter, shift: insertNewlineAndIndent },
        { key: "Tab", run: complete },
        ...defaultKeymap,
        ...historyKeymap,
      ]),
      history(),
      bracketMatching(),
      closeBrackets(),
      // Enter runs the query, unless an entry was chosen.
      autocompletion({ icons: false, selectOnOpen: false, interactionDelay: 0 }),
      new PromQLExtension().setComplete({ remote }).asExtension(),
      syntaxHighlighting(highlighting),
      theme,
      placeholder("Enter a PromQL expression"),
      EditorView.lineWrapping,
      EditorView.contentAttributes.of({ "aria-label": "Expression" }),
      EditorView.updateListener.of(({ docChanged }) => docChanged && onEdit(text())),
    ],
  });
  // The editor's code arrives late, when the user may already be typing elsewhere.
  const isTypingElsewhere = document.activeElement?.matches("input, select, textarea");
  if (!doc && !isTypingElsewhere) view.focus();
  const text = (): string => view.state.doc.toString();
  return {
    text,
    /** Replaces the text, unless it has that query already. */
    show(query: string) {
      if (text().trim() !== query) replace(view, 0, text().length, query);
    },
    insertMetric: (name: string) => insertMetric(view, name),
    focus: () => view.focus(),
    destroy: () => view.destroy(),
  };
}
