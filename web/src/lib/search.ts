// The one rule by which typed text finds names. gpu/capacity/table/listing.go splits the server's searches likewise.
import type { Labels } from "./api";

/**
 * Splits a text at spaces, and at the punctuation with which pages join names, as in "team / job" and "name (48230)".
 * A number keeps the slash before it, and must then be a whole value: as a part, the 3 of "node-3 / 3" is in "node-3".
 */
export const wordsOf = (text: string): string[] =>
  text.toLowerCase().match(/(?<= )\/ \d+(?![^\s/(),])|[^\s/(),]+/g) ?? [];

export const isSearchParam = (name: string) => /^(q|search.*)$/.test(name);

/** Returns the number that a word wants as a whole value, if it does. */
export const wholeNumber = (word: string) => (word.startsWith("/ ") ? word.slice(2) : undefined);

/** Returns the text that a label must contain. The word xid=79 asks the label xid only for 79. */
export const partIn = (label: string, word: string) =>
  word.startsWith(`${label.toLowerCase()}=`) ? word.slice(label.length + 1) : word;

export type Texts = (string | Labels | undefined)[];

/** Reports whether a word is in a text, or in one of some labels. It runs for each GPU, so it allocates little. */
function hasWord(word: string, text: Texts[number]) {
  const labels = typeof text === "string" ? { text } : text;
  const number = wholeNumber(word);
  const namesLabel = word.includes("=");
  for (const label in labels) {
    const value: unknown = labels[label];
    if (typeof value !== "string") continue;
    if (value === number || value.toLowerCase().includes(namesLabel ? partIn(label, word) : word)) return true;
  }
  return false;
}

/** Reports whether each word is in one of some texts or labels. */
export const hasWords = (words: string[], texts: Texts) =>
  words.every((word) => texts.some((text) => hasWord(word, text)));
