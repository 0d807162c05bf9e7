// Keeps a scroll position in each entry of the history. The browser would restore it too early, while the page is still
// short because its data has yet to arrive.

history.scrollRestoration = "manual";

/** The position to return to, until the page has loaded or the user takes over. */
let wanted: number | undefined;

function approach() {
  if (wanted === undefined) return;
  scrollTo(0, wanted);
  const hasArrived = Math.abs(scrollY - wanted) < 1 && !document.querySelector("[aria-busy=true]");
  if (hasArrived) wanted = undefined;
}

const resizes = new ResizeObserver(approach);

function restore() {
  wanted = history.state?.scrollY;
  // Observing anew gives one call after the next rendering, even if the size stays the same.
  resizes.disconnect();
  resizes.observe(document.body);
}

function save() {
  history.replaceState({ scrollY: wanted ?? scrollY }, "");
}

/** Adds an entry to the history, and leaves the scroll position in the previous one. */
export function pushEntry(url: string) {
  save();
  wanted = undefined;
  history.pushState({ scrollY }, "", url);
}

for (const input of ["wheel", "pointerdown", "keydown"]) {
  addEventListener(input, () => (wanted = undefined), { passive: true });
}
addEventListener("scrollend", save);
addEventListener("popstate", restore);
restore();
