// Finds what makes a view unusable on a phone, on a laptop or by keyboard.
import { join } from "node:path";
import { settled } from "./harness.js";

const WIDTHS = [390, 1280];

/** Runs in the browser. Returns what is too wide, and the figures that are cut off or have no title. */
function layoutFaults() {
  const faults = [];
  const overflows = (element) => element.scrollWidth > element.clientWidth + 1;
  if (overflows(document.documentElement)) faults.push("the page scrolls sideways");
  for (const box of document.querySelectorAll("dialog, .card, .tile .value, .tile .detail")) {
    if (overflows(box)) faults.push(`overflows: ${box.textContent.slice(0, 40)}`);
  }
  for (const input of document.querySelectorAll("input[type^=date]")) {
    // A date that is cut short cannot be scrolled, and may lose its "PM".
    const unconstrained = input.parentElement.appendChild(input.cloneNode());
    Object.assign(unconstrained.style, { position: "fixed", maxWidth: "none" });
    if (input.offsetWidth < unconstrained.offsetWidth - 1) faults.push(`squeezed: ${input.ariaLabel}`);
    unconstrained.remove();
  }
  for (const cell of document.querySelectorAll("td.number:not(.none)")) {
    const frame = cell.closest(".table");
    if (!frame.checkVisibility()) continue;
    const { title } = cell.dataset;
    const isBeyondFrame =
      cell.getBoundingClientRect().right + frame.scrollLeft > frame.getBoundingClientRect().right + 1;
    if (!cell.checkVisibility() || isBeyondFrame || overflows(cell)) faults.push(`hidden or clipped: ${title}`);

    const header = frame.querySelectorAll("th")[cell.cellIndex];
    const isBelowHeader = header.checkVisibility() && header.offsetLeft === cell.offsetLeft;
    const hasOwnTitle = getComputedStyle(cell, "::before").content !== "none";
    if (!isBelowHeader && !hasOwnTitle) faults.push(`no title: ${title}`);
    if (!isBelowHeader && header.checkVisibility()) faults.push(`detached header: ${title}`);
  }
  return faults;
}

/** Runs in the browser. Focuses the first control, and returns an object that follows the focus as Tab moves it. */
function startWalk() {
  const CONTROLS = "a[href], button, input, select, textarea, summary, [tabindex='0'], [contenteditable=true]";
  const within = (root) =>
    [...root.querySelectorAll("*")].flatMap((e) => [e, ...(e.shadowRoot ? within(e.shadowRoot) : [])]);
  const elements = within(document.querySelector("dialog") ?? document.body).filter((e) => e.checkVisibility());
  const controls = elements.filter((e) => e.matches(CONTROLS) && !e.disabled);
  const looksClickable = (e) => getComputedStyle(e).cursor === "pointer";
  const pointerOnly = elements.filter((e) => looksClickable(e) && !e.closest(`${CONTROLS}, label, :disabled`));

  const showsFocus = (element) => {
    const style = getComputedStyle(element.getRootNode().host ?? element);
    const blendsIn = style.outlineColor === style.backgroundColor && parseFloat(style.outlineOffset) <= 0;
    const { left, right, top, bottom } = element.getBoundingClientRect();
    const isInView = right > 0 && left < innerWidth && bottom > 0 && top < innerHeight;
    return style.outlineStyle !== "none" && !blendsIn && isInView;
  };
  const [reached, shown, left] = [new Set(), new Set(), new Set()];
  const onKeyDown = (event) => {
    const [target] = event.composedPath();
    reached.add(target);
    if (showsFocus(target)) shown.add(target);
  };
  addEventListener("keydown", onKeyDown, true);
  addEventListener("focusout", (event) => left.add(event.composedPath()[0]), true);
  controls[0].focus({ focusVisible: true });
  left.clear();

  const faultOf = (control) => {
    if (!control.isConnected) return undefined; // A refresh has removed it.
    if (!reached.has(control)) return "not reached by Tab";
    if (!left.has(control)) return "traps the focus";
    return shown.has(control) ? undefined : "does not show its focus";
  };
  const name = (e) => `<${e.localName}> ${(e.ariaLabel ?? e.textContent).slice(0, 40)}`;
  return {
    count: controls.length,
    isDone: () => controls.every((c) => !c.isConnected || (reached.has(c) && left.has(c))),
    finish() {
      removeEventListener("keydown", onKeyDown, true);
      const faults = controls.filter(faultOf).map((c) => `${faultOf(c)}: ${name(c)}`);
      document.activeElement.blur();
      return [...faults, ...pointerOnly.map((e) => `needs a pointer: ${name(e)}`)];
    },
  };
}

async function keyboardFaults(page) {
  const BATCH = 10;
  const walk = await page.evaluateHandle(startWalk);
  // The parts of a date, and boxes that scroll, are stops too.
  const limit = 2 * (await walk.evaluate((w) => w.count)) + 50;
  for (let presses = 0; presses < limit && !(await walk.evaluate((w) => w.isDone())); presses += BATCH) {
    await Promise.all(Array.from({ length: BATCH }, () => page.keyboard.down("Tab"))); // As if the key were held.
    await page.keyboard.up("Tab");
  }
  return walk.evaluate((w) => w.finish());
}

export async function resize(page, width) {
  await page.setViewportSize({ width, height: 800 });
  // A component learns its width a frame after it has changed, and its children a frame after that.
  await page.evaluate(async () => {
    for (let frame = 0; frame < 4; frame++) await new Promise(requestAnimationFrame);
  });
}

/** Returns the faults of the current view, or of its dialog, at both widths. Each begins with the name. */
export async function audit(page, name) {
  await settled(page);
  const faults = [];
  for (const width of WIDTHS) {
    await resize(page, width);
    if (process.env.UI_SCREENSHOTS) {
      const path = join(process.env.UI_SCREENSHOTS, `${width}-${name.replaceAll(/\W+/g, "-")}.png`);
      await page.screenshot({ path, fullPage: true });
    }
    const found = new Set([...(await page.evaluate(layoutFaults)), ...(await keyboardFaults(page))]);
    faults.push(...found.values().map((fault) => `${name} at ${width}: ${fault}`));
  }
  return faults;
}
