// The fleet's heat map. It is a canvas, because 10,000 elements would make the page slow.
import { useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import type { Coloring } from "../lib/coloring";
import { type Box, type Floorplan, arrange, neighbor } from "../lib/floorplan";
import { format } from "../lib/format";
import { max } from "../lib/math";
import { type GPU, faultName, gpuName, links, workloadName } from "../lib/model";
import { cssValue, textOn, useTheme } from "../lib/theme";
import { navigate, setParams } from "../lib/url";
import { Facts, StateLabel, Tooltip, useWidth } from "./layout";

const directions: Record<string, number[]> = {
  ArrowLeft: [-1, 0],
  ArrowRight: [1, 0],
  ArrowUp: [0, -1],
  ArrowDown: [0, 1],
};

export function HeatMap({ gpus, coloring }: { gpus: GPU[]; coloring: Coloring }) {
  const [frame, canvas] = [useRef<HTMLDivElement>(null), useRef<HTMLCanvasElement>(null)];
  const [width, theme] = [useWidth(frame), useTheme()];
  const plan = useMemo(() => {
    const nameWidth = Math.min(width / 3, 190, 10 + 6.7 * max(gpus.map((g) => g.labels.node?.length ?? 0)));
    return width ? arrange(gpus, width, Math.round(nameWidth)) : { boxes: [], height: 0 };
  }, [gpus, width]);
  useLayoutEffect(() => draw(canvas.current!, plan, width, coloring), [plan, coloring, theme]);

  // The selection names its box, so that it survives a refresh.
  const [selected, select] = useState<Box>();
  const active = selected && plan.boxes.find((b) => b.kind === selected.kind && b.gpu.labels.uuid === uuid(selected));
  const first = () => plan.boxes.find((b) => b.kind === "gpu");
  const boxAt = ({ offsetX: x, offsetY: y }: MouseEvent) =>
    plan.boxes.find((b) => x >= b.x && x <= b.x + b.width + 1 && y >= b.y && y <= b.y + b.height + 1);
  const onKeyDown = (event: KeyboardEvent) => {
    const direction = directions[event.key];
    if (direction && !event.altKey) {
      const next = active ? neighbor(plan.boxes, active, direction) : first()!;
      const y = canvas.current!.getBoundingClientRect().top + next.y;
      scrollBy(0, Math.min(0, y - 100) + Math.max(0, y + 100 - innerHeight));
      select(next);
      event.preventDefault();
    } else if (event.key === "Enter" && active) open(event.shiftKey ? { ...active, kind: "node" } : active);
    else if (event.key === "Escape") select(undefined);
  };
  const origin = active && canvas.current!.getBoundingClientRect();
  return (
    <div class="heatmap" ref={frame}>
      <canvas
        ref={canvas}
        tabIndex={0}
        role="application"
        aria-label="Heat map of GPUs. Arrow keys select a GPU. Enter opens it, and Shift+Enter opens its node."
        style={{ height: `${plan.height}px`, cursor: active ? "pointer" : "" }}
        onPointerMove={(e) => select(boxAt(e))}
        onPointerLeave={() => select(undefined)}
        onFocus={(e) => e.currentTarget.matches(":focus-visible") && select(first())}
        onBlur={() => select(undefined)}
        onClick={(e) => open(boxAt(e))}
        onKeyDown={onKeyDown}
      />
      {active && (
        <div
          class={`highlight ${active.kind}`}
          style={`left:${active.x}px;top:${active.y}px;width:${active.width}px;height:${active.height}px`}
        />
      )}
      <div aria-live="polite">
        {active?.kind === "gpu" && (
          <Tooltip x={origin!.left + active.x + active.width - 8} y={origin!.top + active.y + active.height - 8}>
            <Summary gpu={active.gpu} />
          </Tooltip>
        )}
      </div>
    </div>
  );
}

const uuid = (box: Box) => box.gpu.labels.uuid;

function open(box?: Box) {
  if (!box) return;
  const { labels } = box.gpu;
  if (box.kind === "gpu" || box.kind === "node") navigate(links[box.kind](labels));
  else setParams({ cluster: labels.cluster, rack: box.kind === "rack" ? labels.rack : undefined });
}

function Summary({ gpu }: { gpu: GPU }) {
  const { labels } = gpu;
  return (
    <>
      <b>{gpuName(labels)}</b>
      <div class="muted">{[labels.model, labels.cluster, labels.rack].filter(Boolean).join(" · ")}</div>
      <Facts
        facts={{
          State: <StateLabel state={gpu.state} />,
          Fault: gpu.faults.map((f) => faultName(f.labels)).join(", "),
          Utilization: gpu.utilization !== undefined && format(gpu.utilization, "ratio"),
          Temperature: gpu.temperature !== undefined && format(gpu.temperature, "celsius"),
          Power: gpu.power !== undefined && format(gpu.power, "watts"),
          Workload: gpu.owners.map(workloadName).join(", "),
        }}
      />
    </>
  );
}

function draw(canvas: HTMLCanvasElement, plan: Floorplan, width: number, coloring: Coloring) {
  canvas.width = width * devicePixelRatio;
  canvas.height = plan.height * devicePixelRatio;
  const ctx = canvas.getContext("2d")!;
  ctx.scale(devicePixelRatio, devicePixelRatio);
  ctx.textBaseline = "middle";
  const write = (text: string, box: Box, font: string, color: string) => {
    const centered = box.kind === "gpu";
    ctx.font = `${font} ${cssValue("font")}`;
    // The names of hardware tend to differ at their ends, so a long one loses its start.
    const room = box.width - (centered ? 4 : 0);
    for (let n = text.length - 1, full = text; n > 0 && ctx.measureText(text).width > room; n--) {
      text = centered ? `${full.slice(0, n)}…` : `…${full.slice(-n)}`;
    }
    ctx.fillStyle = color;
    ctx.textAlign = centered ? "center" : "left";
    ctx.fillText(text, box.x + (centered ? box.width / 2 : 0), box.y + box.height / 2 + 0.5);
  };
  for (const box of plan.boxes) {
    const { kind, gpu, x, y, width, height } = box;
    if (kind !== "gpu") {
      const font = { cluster: "600 13px", rack: width < 60 ? "10px" : "600 11px", node: "11px" }[kind];
      write(gpu.labels[kind] ?? "", box, font, cssValue(kind === "cluster" ? "text" : "muted"));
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
    const font = height >= 36 && width >= 64 ? "500 14px" : "11px";
    if (gpu.faults.length && width >= 130 && height >= 17) {
      write(faultName(gpu.faults[0].labels), box, font, color ? textOn(color) : cssValue("muted"));
    } else if (gpu.faults.length) {
      // A fault has a shape as well as a color. In a small cell, it is a ring that stands out among thousands.
      const [cx, cy, r] = [x + width / 2, y + height / 2, Math.min(width, height, 28) / 4];
      ctx.strokeStyle = color ? textOn(color) : cssValue("unknown");
      ctx.lineWidth = 1.5;
      if (height >= 8) ctx.stroke(new Path2D(`M${cx - r} ${cy - r}l${2 * r} ${2 * r}m0 ${-2 * r}l${-2 * r} ${2 * r}`));
    } else if (color && width >= 38 && height >= 17) {
      write(coloring.text(gpu), box, font, textOn(color));
    }
  }
  ctx.strokeStyle = cssValue("unhealthy");
  ctx.lineWidth = 1.5;
  for (const { gpu, kind, x, y, width, height } of plan.boxes) {
    if (kind !== "gpu" || height >= 8 || gpu.state !== "unhealthy") continue;
    ctx.beginPath();
    ctx.arc(x + width / 2, y + height / 2, 8, 0, 2 * Math.PI);
    ctx.stroke();
  }
}
