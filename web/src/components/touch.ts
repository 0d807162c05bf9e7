// Lets fingers select a part of a chart. uPlot knows only the mouse.
import type uPlot from "uplot";

/** A finger that moves fewer pixels than this only taps. */
const MIN_DRAG = 16;

/**
 * Returns the part of a plot that fingers choose by moving between positions. One chooses what it has crossed. Two
 * choose the part that keeps the same times under them, which exceeds the plot if they have closed.
 */
function chosenPart(from: number[], to: number[], plotWidth: number) {
  const crossed = Math.abs(to[0] - from[0]);
  if (to.length === 1) return { left: Math.min(from[0], to[0]), width: crossed < MIN_DRAG ? 0 : crossed };
  const gap = ([a, b]: number[]) => Math.max(MIN_DRAG, Math.abs(a - b));
  const scale = gap(from) / gap(to);
  return { left: (from[0] + from[1] - scale * (to[0] + to[1])) / 2, width: scale * plotWidth };
}

export function selectByTouch({ over, select, setSelect }: uPlot) {
  let from: number[] = [];
  const positions = (e: TouchEvent) => Array.from(e.targetTouches, (t) => t.clientX - over.getBoundingClientRect().x);
  const finish = (isChosen: boolean) => {
    if (from.length) setSelect({ ...select, width: isChosen ? select.width : 0 });
    from = [];
  };
  over.style.touchAction = "pan-y";
  over.style.overflow = "hidden";
  over.addEventListener("touchstart", (event) => (from = positions(event)));
  over.addEventListener("touchmove", (event) => {
    if (event.targetTouches.length !== from.length) return;
    setSelect({ ...chosenPart(from, positions(event), over.clientWidth), top: 0, height: over.clientHeight }, false);
  });
  over.addEventListener("touchend", () => finish(true));
  over.addEventListener("pointercancel", () => finish(false)); // The page has begun to scroll.
}
