// The fleet's heat map. It is a canvas, because 10,000 elements would make the page slow.
import type { ComponentChildren } from "preact";
import { useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import type { Labels } from "../lib/api";
import { type Coloring, alertColor } from "../lib/coloring";
import { type Box, type Floorplan, arrange, neighbor } from "../lib/floorplan";
import { format } from "../lib/format";
import { max } from "../lib/math";
import { type GPU, faultName, gpuName, links, nodeKey, workloadName } from "../lib/model";
import { useSilences } from "../lib/silences";
import { cssValue, textOn, useTheme } from "../lib/theme";
import { navigate, setParams } from "../lib/url";
import { Facts, StateLabel, Tooltip, useWidth } from "./layout";

const directions: Record<string, number[]> = {
  ArrowLeft: [-1, 0],
  ArrowRight: [1, 0],
  ArrowUp: [0, -1],
  ArrowDown: [0, 1],
};

interface CellMapProps<T> {
  label: string;
  /** The map is drawn again whenever either of these is another function. */
  arrange(width: number): Floorplan<T>;
  draw(ctx: CanvasRenderingContext2D, boxes: Box<T>[]): void;
  describe(item: T): ComponentChildren;
  open(box: Box<T>, shift?: boolean): void;
}

/** A canvas whose boxes can be selected and opened with the pointer and the keyboard. */
export function CellMap<T extends { labels: Labels }>({ label, arrange, draw, describe, open }: CellMapProps<T>) {
  const frame = useRef<HTMLDivElement>(null);
  const canvas = useRef<HTMLCanvasElement>(null);
  const width = useWidth(frame);
  const theme = useTheme();
  const plan = useMemo(() => (width ? arrange(width) : { boxes: [], height: 0 }), [arrange, width]);
  useLayoutEffect(() => {
    canvas.current!.width = width * devicePixelRatio;
    canvas.current!.height = plan.height * devicePixelRatio;
    const ctx = canvas.current!.getContext("2d")!;
    ctx.scale(devicePixelRatio, devicePixelRatio);
    ctx.textBaseline = "middle";
    draw(ctx, plan.boxes);
  }, [plan, draw, theme]);

  // The selection names its box, so that it survives a refresh.
  const [selected, select] = useState<Box<T>>();
  const id = ({ item: { labels } }: Box<T>) => labels.uuid ?? nodeKey(labels);
  const active = selected && plan.boxes.find((b) => b.kind === selected.kind && id(b) === id(selected));
  const first = () => plan.boxes.find((b) => b.kind === "cell");
  const boxAt = ({ offsetX: x, offsetY: y }: MouseEvent) =>
    plan.boxes.find((b) => x >= b.x && x <= b.x + b.width + 1 && y >= b.y && y <= b.y + b.height + 1);
  const onKeyDown = (event: KeyboardEvent) => {
    const direction = directions[event.key];
    if (direction && !event.altKey) {
      const next = active ? neighbor(plan.boxes, active, direction) : first()!;
      const y = canvas.current!.getBoundingClientRect().top + next.y;
      // Keep the selection 100 pixels away from the top and the bottom of the viewport.
      scrollBy(0, Math.min(0, y - 100) + Math.max(0, y + 100 - innerHeight));
      select(next);
      event.preventDefault();
    } else if (["Enter", " "].includes(event.key) && active) {
      open(active, event.shiftKey);
      event.preventDefault();
    } else if (event.key === "Escape") select(undefined);
  };
  const origin = active && canvas.current!.getBoundingClientRect();
  return (
    <div class="heatmap" ref={frame}>
      <canvas
        ref={canvas}
        tabIndex={0}
        role="application"
        aria-label={label}
        style={{ height: `${plan.height}px`, cursor: active ? "pointer" : "" }}
        onPointerMove={(e) => select(boxAt(e))}
        onPointerLeave={() => select(undefined)}
        onFocus={(e) => e.currentTarget.matches(":focus-visible") && select(first())}
        onBlur={() => select(undefined)}
        onClick={(e) => boxAt(e) && open(boxAt(e)!)}
        onKeyDown={onKeyDown}
      />
      {active && (
        <div
          class={`highlight ${active.kind}`}
          style={`left:${active.x}px;top:${active.y}px;width:${active.width}px;height:${active.height}px`}
        />
      )}
      <div aria-live="polite">
        {active?.kind === "cell" && (
          <Tooltip x={origin!.left + active.x + active.width - 8} y={origin!.top + active.y + active.height - 8}>
            {describe(active.item)}
          </Tooltip>
        )}
      </div>
    </div>
  );
}

export function HeatMap({ gpus, coloring }: { gpus: GPU[]; coloring: Coloring }) {
  const place = (width: number) => {
    const nameWidth = Math.min(width / 3, 190, 10 + 6.7 * max(gpus.map((g) => g.labels.node?.length ?? 0)));
    return arrange(gpus, width, Math.round(nameWidth));
  };
  return (
    <CellMap
      label="Heat map of GPUs. Arrow keys select a GPU. Enter opens it, and Shift+Enter opens its node."
      arrange={useMemo(() => place, [gpus])}
      draw={useMemo(() => drawGPUs.bind(null, coloring), [coloring])}
      describe={(gpu) => <Summary gpu={gpu} />}
      open={open}
    />
  );
}

function open({ kind, item: { labels } }: Box<GPU>, shift?: boolean) {
  if (kind === "node" || shift) navigate(links.node(labels));
  else if (kind === "cell") navigate(links.gpu(labels));
  else setParams({ cluster: labels.cluster, rack: kind === "rack" ? labels.rack : undefined });
}

function Summary({ gpu }: { gpu: GPU }) {
  const { labels } = gpu;
  const { muted } = useSilences();
  const describe = (alert: Labels) => {
    const silence = muted(alert)?.silence;
    if (silence) return `${alert.alertname} (silenced by ${silence.createdBy}: ${silence.comment})`;
    return muted(alert) ? `${alert.alertname} (silenced)` : alert.alertname;
  };
  return (
    <>
      <b>{gpuName(labels)}</b>
      <div class="muted">{[labels.model, labels.cluster, labels.rack].filter(Boolean).join(" · ")}</div>
      <Facts
        facts={{
          State: <StateLabel state={gpu.state} />,
          Fault: gpu.faults.map((f) => faultName(f.labels)).join(", "),
          Alerts: [...new Set(gpu.alerts?.map(describe))].join(", "),
          Utilization: gpu.utilization !== undefined && format(gpu.utilization, "ratio"),
          Temperature: gpu.temperature !== undefined && format(gpu.temperature, "celsius"),
          Power: gpu.power !== undefined && format(gpu.power, "watts"),
          Workload: gpu.owners.map(workloadName).join(", "),
        }}
      />
    </>
  );
}

/** Writes text into a box, shortened to fit. */
export function write(ctx: CanvasRenderingContext2D, text: string, box: Box<unknown>, font: string, color: string) {
  const centered = box.kind === "cell";
  ctx.font = `${font} ${cssValue("font")}`;
  // The names of hardware tend to differ at their ends, so a long one loses its start.
  const room = box.width - (centered ? 4 : 0);
  const full = text;
  for (let n = full.length - 1; n > 0 && ctx.measureText(text).width > room; n--) {
    text = centered ? `${full.slice(0, n)}…` : `…${full.slice(-n)}`;
  }
  ctx.fillStyle = color;
  ctx.textAlign = centered ? "center" : "left";
  ctx.fillText(text, box.x + (centered ? box.width / 2 : 0), box.y + box.height / 2 + 0.5);
}

/** Makes a tiny cell stand out among thousands. */
export function ring(ctx: CanvasRenderingContext2D, { x, y, width, height }: Box<unknown>) {
  ctx.strokeStyle = cssValue("unhealthy");
  ctx.lineWidth = 1.5;
  ctx.beginPath();
  ctx.arc(x + width / 2, y + height / 2, Math.max(8, width / 2 + 3), 0, 2 * Math.PI);
  ctx.stroke();
}

/** Marks a cell that has an alert, whatever its color. A tiny one is filled. */
export function flag(ctx: CanvasRenderingContext2D, { x, y, width, height }: Box<unknown>, color: string) {
  const size = Math.min(height, width, 8 + height / 6);
  const corner = new Path2D(`M${x} ${y}h${size}l${-size} ${size}z`);
  ctx.fillStyle = color;
  if (height < 8) return ctx.fillRect(x, y, width, height);
  ctx.strokeStyle = cssValue("surface");
  ctx.lineWidth = 2;
  ctx.stroke(corner);
  ctx.fill(corner);
}

function drawGPUs(coloring: Coloring, ctx: CanvasRenderingContext2D, boxes: Box<GPU>[]) {
  for (const box of boxes) {
    const { kind, item: gpu, x, y, width, height } = box;
    if (kind !== "cell") {
      const font = { cluster: "600 13px", rack: width < 60 ? "10px" : "600 11px", node: "11px" }[kind];
      write(ctx, gpu.labels[kind] ?? "", box, font, cssValue(kind === "cluster" ? "text" : "muted"));
      continue;
    }
    const color = gpu.state === "unhealthy" ? cssValue("unhealthy") : coloring.color(gpu);
    ctx.fillStyle = color ?? cssValue("surface");
    if (height < 8) ctx.fillRect(x, y, width, height);
    else {
      ctx.beginPath();
      ctx.roundRect(x, y, width, height, Math.min(6, height / 6));
      ctx.fill();
    }
    if (!color) {
      ctx.strokeStyle = cssValue("unknown");
      ctx.lineWidth = 1;
      ctx.strokeRect(x + 0.5, y + 0.5, width - 1, height - 1);
    }
    const alerted = gpu.state !== "unhealthy" && alertColor(gpu);
    if (alerted) flag(ctx, box, alerted);
    const font = height >= 36 && width >= 64 ? "500 14px" : "11px";
    if (gpu.faults.length && width >= 130 && height >= 17) {
      write(ctx, faultName(gpu.faults[0].labels), box, font, color ? textOn(color) : cssValue("muted"));
    } else if (gpu.faults.length) {
      // A fault has a cross as well as a color. A tiny unhealthy cell gets a ring instead, below.
      const cx = x + width / 2;
      const cy = y + height / 2;
      const r = Math.min(width, height, 28) / 4;
      ctx.strokeStyle = color ? textOn(color) : cssValue("unknown");
      ctx.lineWidth = 1.5;
      if (height >= 8) ctx.stroke(new Path2D(`M${cx - r} ${cy - r}l${2 * r} ${2 * r}m0 ${-2 * r}l${-2 * r} ${2 * r}`));
    } else if (color && width >= 38 && height >= 17) {
      write(ctx, coloring.text(gpu), box, font, textOn(color));
    }
  }

  // Rings extend over neighboring cells, so they are drawn last.
  for (const box of boxes) {
    if (box.kind === "cell" && box.height < 8 && box.item.state === "unhealthy") ring(ctx, box);
  }
}
