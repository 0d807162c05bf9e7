/** Quotes a cell, and keeps a spreadsheet from running it as a formula. */
export const csvCell = (text = "") => `"${text.replace(/^\s*[=+\-@]|^[\t\r]/, "'$&").replaceAll('"', '""')}"`;
