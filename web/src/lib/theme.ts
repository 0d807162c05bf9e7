// Colors are defined in style.css. A canvas cannot use CSS variables, so this module resolves them.
import { createContext } from "preact";
import { useContext, useEffect, useState } from "preact/hooks";
import { clamp } from "./math";

export const ThemeContext = createContext("light");
export const useTheme = () => useContext(ThemeContext);

/** Returns the theme, which follows the system's until the user chooses another, and a function that toggles it. */
export function useThemeSetting() {
  const media = matchMedia("(prefers-color-scheme: dark)");
  const system = () => (media.matches ? "dark" : "light");
  const current = () => localStorage.getItem("varve.theme") || system();
  const [theme, setTheme] = useState(current);
  useEffect(() => {
    media.onchange = () => setTheme(current());
  }, []);
  if (document.documentElement.dataset.theme !== theme) {
    document.documentElement.dataset.theme = theme; // This must precede the drawing of any canvas.
    resolved.clear();
  }
  const toggle = () => {
    const next = theme === "dark" ? "light" : "dark";
    localStorage.setItem("varve.theme", next === system() ? "" : next);
    setTheme(next);
  };
  return [theme, toggle] as const;
}

const resolved = new Map<string, string>();

/** Returns the value of the CSS variable --name. */
export function cssValue(name: string) {
  if (!resolved.has(name))
    resolved.set(name, getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim());
  return resolved.get(name)!;
}

export const CATEGORIES = 8;
export const category = (i: number) => `series-${i % CATEGORIES}`;

/** Returns the color at a position from 0 to 1 of a CSS variable that lists colors as #rrggbb. */
export function rampColor(ramp: string, position: number) {
  const stops = cssValue(ramp).split(/,\s*/);
  const at = clamp(position, 0, 1) * (stops.length - 1);
  const [from, to] = [stops[Math.floor(at)], stops[Math.ceil(at)]].map(channels);
  const mixed = from.map((c, i) => Math.round(c + (to[i] - c) * (at % 1)));
  return `#${mixed.map((c) => c.toString(16).padStart(2, "0")).join("")}`;
}

const channels = (hex: string) => [1, 3, 5].map((i) => parseInt(hex.slice(i, i + 2), 16));

/** Returns a color for text on a background. */
export function textOn(background: string) {
  const [r, g, b] = channels(background);
  const brightness = 0.299 * r + 0.587 * g + 0.114 * b; // The weights of ITU-R BT.601.
  return brightness > 140 ? "#10151d" : "#ffffff";
}
