// The heat map of a large fleet, in which a cell is a rack or a node. Its colors are in proportion to its GPUs.
import { useMemo } from "preact/hooks";
import { type Coloring, type Look, colorings } from "../lib/coloring";
import { type Box, arrangeGroups } from "../lib/floorplan";
import { format, plural } from "../lib/format";
import { type State, links, severities, states } from "../lib/model";
import { type Group, total, workingGPUs } from "../lib/overview";
import { cssValue, textOn } from "../lib/theme";
import { navigate, setParams } from "../lib/url";
import { CellMap, flag, ring, write } from "./heatmap";
import { Facts } from "./layout";

type Mode = keyof typeof colorings;

/** Divides a group into GPUs that look alike. */
export function looksOf(group: Group, mode: Mode): Look[] {
  const { gpus, states, missing, utilization, power, temperature } = group;
  const look = (state: State, count = 0, rest?: Partial<Look>): Look => ({ state, count, owners: [], ...rest });
  const faulty = [look("unknown", missing), look("unhealthy", states.unhealthy)];
  const others = gpus - missing - states.unhealthy;
  const unknown = states.unknown! - missing;
  const active = states.busy! + states.stalled! + states.blocked!; // The others add next to nothing to the mean.
  let looks = [
    look("busy", states.busy, { utilization: utilization && (utilization * workingGPUs(group)) / active }),
    look("idle", states.idle),
    look("stalled", states.stalled),
    look("blocked", states.blocked),
    look("free", states.free, { utilization: 0 }),
    look("unavailable", states.unavailable),
    look("unknown", unknown),
  ];
  if (states.busy === undefined || mode === "power" || mode === "temperature") {
    // The states are not loaded yet, or do not decide the color.
    const state = mode === "health" || mode === "team" ? "unknown" : "busy";
    looks = [look(state, others, { utilization, power, temperature })];
  } else if (mode === "team") {
    const teams = group.teams?.toSorted((a, b) => b.value - a.value) ?? [];
    const rest = others - total(teams);
    const free = group.teams ? Math.max(0, rest - unknown) : 0;
    const held = teams.map(({ labels, value }) => look("busy", value, { owners: [labels] }));
    looks = [...held, look("free", free), look("unknown", rest - free)];
  }
  return [...looks, ...faulty].filter(({ count }) => count! > 0);
}

export function GroupMap({ groups, mode, coloring }: { groups: Group[]; mode: Mode; coloring: Coloring }) {
  const arrange = useMemo(() => (width: number) => arrangeGroups(groups, width), [groups]);
  const draw = useMemo(() => drawGroups.bind(null, mode, coloring), [mode, coloring]);
  return (
    <CellMap
      label="Heat map of racks and nodes. Arrow keys select one, and Enter opens it."
      describe={(group) => <Summary group={group} />}
      {...{ arrange, draw, open }}
    />
  );
}

const nameOf = ({ labels }: Group) => labels.node ?? labels.rack ?? "No rack";

function open({ kind, item: { labels } }: Box<Group>) {
  if (kind === "cell" && labels.node) navigate(links.node(labels));
  else setParams({ cluster: labels.cluster, ...(kind === "cell" && { rack: labels.rack }) });
}

function Summary({ group }: { group: Group }) {
  const { labels, utilization, temperature, power } = group;
  const counts = Object.entries(states).map(([state, name]) => [name, group.states[state as State] || undefined]);
  const largest = group.teams?.toSorted((a, b) => b.value - a.value).slice(0, 4);
  return (
    <>
      <b>{nameOf(group)}</b>
      <div class="muted">{[plural(group.gpus, "GPU"), labels.cluster].filter(Boolean).join(" · ")}</div>
      <Facts
        facts={{
          ...Object.fromEntries(counts),
          "Critical alerts": group.alerts.critical || undefined,
          Warnings: group.alerts.warning || undefined,
          Utilization: utilization !== undefined && format(utilization, "ratio"),
          Hottest: temperature !== undefined && format(temperature, "celsius"),
          "Power per GPU": power !== undefined && format(power, "watts"),
          Teams: largest?.map((t) => `${t.labels.team ?? "Unnamed"} (${format(t.value)})`).join(", "),
        }}
      />
    </>
  );
}

function drawGroups(mode: Mode, coloring: Coloring, ctx: CanvasRenderingContext2D, boxes: Box<Group>[]) {
  for (const box of boxes) {
    const { kind, item: group, y, height } = box;
    if (kind === "cluster") write(ctx, group.labels.cluster, box, "600 13px", cssValue("text"));
    if (kind === "rack") write(ctx, nameOf(group), box, height > 14 ? "11px" : "10px", cssValue("muted"));
    if (kind !== "cell") continue;

    // A cell is a bar with a segment for each look. before counts the GPUs of the segments drawn so far.
    let before = 0;
    const edge = () => box.x + Math.round(box.width * Math.min(1, before / group.gpus));
    for (const look of looksOf(group, mode)) {
      const x = edge();
      before += look.count!;
      const color = look.state === "unhealthy" ? cssValue("unhealthy") : coloring.color(look);
      ctx.fillStyle = color ?? cssValue("surface");
      ctx.fillRect(x, y, edge() - x, height);
      ctx.strokeStyle = cssValue("unknown");
      ctx.lineWidth = 1;
      if (!color && edge() > x) ctx.strokeRect(x + 0.5, y + 0.5, edge() - x - 1, height - 1);
    }

    const severity = (["critical", "warning"] as const).find((severity) => group.alerts[severity]);
    if (!severity) continue;
    const color = cssValue(severities[severity].color);
    flag(ctx, box, color);
    if (mode === "health") {
      ctx.strokeStyle = color;
      ctx.lineWidth = 3;
      ctx.strokeRect(box.x + 1.5, y + 1.5, box.width - 3, height - 3);
    }
  }
  drawFaultBadges(ctx, boxes);
}

/** One GPU is less than a pixel of its rack, so faults get a mark of their own. */
function drawFaultBadges(ctx: CanvasRenderingContext2D, boxes: Box<Group>[]) {
  for (const box of boxes) {
    const { unhealthy } = box.item.states;
    if (box.kind !== "cell" || !(unhealthy || box.item.missing)) continue;
    const color = cssValue(unhealthy ? "unhealthy" : "unknown");
    if (box.height < 12) {
      if (!unhealthy) continue;
      ctx.fillStyle = color;
      ctx.fillRect(box.x, box.y, box.width, box.height);
      ring(ctx, box);
      continue;
    }
    const text = format(unhealthy || box.item.missing);
    const width = Math.min(box.width, 9 + 7 * text.length);
    const badge = { ...box, x: box.x + box.width - width, width };
    ctx.fillStyle = cssValue("surface");
    ctx.fillRect(badge.x - 1, box.y, 1, box.height);
    ctx.fillStyle = color;
    ctx.fillRect(badge.x, box.y, width, box.height);
    write(ctx, text, badge, "700 11px", textOn(color));
  }
}
