// Arranges GPUs for the heat map: a block for each rack, a row for each node and a cell for each GPU.
import type { Labels } from "./api";
import { groupBy, max } from "./math";
import { type GPU, nodeKey } from "./model";

export interface Box {
  kind: "cluster" | "rack" | "node" | "gpu";
  x: number;
  y: number;
  width: number;
  height: number;
  /** The GPU, or the first of those that the box names. */
  gpu: GPU;
}

export interface Floorplan {
  boxes: Box[];
  height: number;
}

/** Heights of a row. The largest with which the plan fits on about a screen is used. */
const ROW_HEIGHTS = [72, 56, 44, 34, 28, 24, 20, 17, 15, 12, 10, 8, 7, 6, 5];

/** A longer rack, or a cluster without racks, continues in another block. */
const MAX_ROWS = 18;
const [CLUSTER_HEIGHT, RACK_HEIGHT, MIN_NAMED_ROW] = [28, 21, 15];

/** gpus must be sorted by location. nameWidth is the room that a node's name needs. */
export function arrange(gpus: GPU[], width: number, nameWidth: number): Floorplan {
  const by = (items: GPU[], key: (l: Labels) => string) => [...groupBy(items, (g) => key(g.labels)).values()];
  const clusters = by(gpus, (l) => l.cluster).map((cluster) =>
    by(cluster, (l) => l.rack).flatMap((rack) => split(by(rack, nodeKey))),
  );
  const slots = max(gpus.map((g) => g.slot)) + 1;
  const largest = max(clusters.map((blocks) => blocks.length));
  const targetHeight = gpus.length > 1000 ? 720 : 520;
  const rackHeight = gpus.some((g) => g.labels.rack) ? RACK_HEIGHT : 0;

  /** Places the blocks, which is cheap enough to try with each row height. */
  const place = (row: number) => {
    const [name, gap] = row >= MIN_NAMED_ROW ? [nameWidth, 24] : [0, 10];
    const minCell = row >= 20 ? Math.max(row, 42) : row; // Large cells have room for their value.
    const perLine = Math.floor((width + gap) / (name + slots * minCell + gap));
    // The largest cluster fills its lines evenly.
    const lines = Math.ceil(largest / Math.max(1, perLine));
    const columns = lines > 1 ? Math.ceil(largest / lines) : Math.max(1, Math.min(perLine, clusters.flat().length));
    const pitch = Math.min((width + gap) / columns, name + slots * 4 * row + gap);
    const blocks = [];
    let [column, top, bottom] = [0, 0, 0];
    for (const cluster of clusters) {
      for (const [i, nodes] of cluster.entries()) {
        // A cluster shares a line with the previous one only if both fit into it.
        if (column >= columns || (i === 0 && column > 0 && column + cluster.length > columns)) {
          [column, top] = [0, bottom + gap * 0.6];
        }
        if (i === 0 && column === 0 && nodes[0][0].labels.cluster) top += CLUSTER_HEIGHT;
        blocks.push({ nodes, x: Math.round(column++ * pitch), y: Math.round(top), span: i ? 0 : cluster.length });
        bottom = Math.max(bottom, top + rackHeight + nodes.length * row);
      }
      if (cluster.length > columns) column = columns;
    }
    const cell = Math.floor((pitch - gap - name) / slots);
    return { blocks, row, name, cell, pitch, height: Math.ceil(bottom), fits: perLine > 0 && bottom <= targetHeight };
  };
  const plans = ROW_HEIGHTS.map(place);
  const { blocks, row, name, cell, pitch, height } = plans.find((plan) => plan.fits) ?? plans.at(-1)!;

  const boxes: Box[] = [];
  const spacing = row >= 28 ? 4 : row >= 12 ? 2 : 1;
  for (const { nodes, x, y, span } of blocks) {
    const gpu = nodes[0][0];
    if (span && gpu.labels.cluster) {
      const room = Math.min(span * pitch, width - x, 240);
      boxes.push({ kind: "cluster", gpu, x, y: y - CLUSTER_HEIGHT, width: room, height: CLUSTER_HEIGHT - 4 });
    }
    if (gpu.labels.rack) boxes.push({ kind: "rack", gpu, x, y, width: name + slots * cell, height: RACK_HEIGHT - 2 });
    nodes.forEach((node, i) => {
      const line = { y: y + rackHeight + i * row, height: row - spacing };
      if (name) boxes.push({ kind: "node", gpu: node[0], x, width: name - 6, ...line });
      for (const gpu of node)
        boxes.push({ kind: "gpu", gpu, x: x + name + gpu.slot * cell, width: cell - spacing, ...line });
    });
  }
  return { boxes, height };
}

/** Divides rows into blocks of equal length. */
function split<T>(rows: T[]) {
  const count = Math.ceil(rows.length / MAX_ROWS);
  const length = Math.ceil(rows.length / count);
  return Array.from({ length: count }, (_, i) => rows.slice(i * length, (i + 1) * length)).filter((b) => b.length);
}

/** Returns the closest box in a direction, preferring those that are straight ahead. */
export function neighbor(boxes: Box[], from: Box, [dx, dy]: number[]) {
  let [best, bestDistance] = [from, Infinity];
  for (const box of boxes) {
    const [x, y] = [box.x - from.x, box.y - from.y];
    const ahead = x * dx + y * dy;
    const distance = ahead + 50 * Math.abs(x * dy + y * dx);
    if (box.kind === "gpu" && ahead > 0 && distance < bestDistance) [best, bestDistance] = [box, distance];
  }
  return best;
}
