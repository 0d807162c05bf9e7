// Arranges GPUs for the heat map: a block for each rack, a row for each node and a cell for each GPU.
// Blocks flow from left to right in lines, like words. A pitch is the distance between the starts of two neighbors.
import type { Labels } from "./api";
import { groupBy, max } from "./math";
import { type GPU, nodeKey } from "./model";

export interface Box<T> {
  kind: "cluster" | "rack" | "node" | "cell";
  x: number;
  y: number;
  width: number;
  height: number;
  /** What the cell shows, or the first of the items that the box names. */
  item: T;
}

export interface Floorplan<T> {
  boxes: Box<T>[];
  height: number;
}

/** Heights of a row. The largest with which the plan fits on about a screen is used. */
const ROW_HEIGHTS = [72, 56, 44, 34, 28, 24, 20, 17, 15, 12, 10, 8, 7, 6, 5];

/** A longer rack, or a cluster without racks, continues in another block. */
const MAX_ROWS = 18;

/** The heights of headings. Like all sizes here, they are in CSS pixels. */
const CLUSTER_HEIGHT = 28;
const RACK_HEIGHT = 21;

/** The smallest height of a row that shows its node's name. */
const MIN_NAMED_ROW = 15;

function gpuSpacing(rowHeight: number) {
  if (rowHeight >= 28) return 4;
  if (rowHeight >= 12) return 2;
  return 1;
}

function groupSpacing(cellHeight: number) {
  if (cellHeight >= 14) return 5;
  if (cellHeight >= 10) return 3;
  return 1;
}

/** gpus must be sorted by location. nameWidth is the room that a node's name needs. */
export function arrange(gpus: GPU[], width: number, nameWidth: number): Floorplan<GPU> {
  const by = (items: GPU[], key: (l: Labels) => string) => [...groupBy(items, (g) => key(g.labels)).values()];
  // Indexed by cluster, block, node and GPU.
  const clusters = by(gpus, (l) => l.cluster).map((cluster) =>
    by(cluster, (l) => l.rack).flatMap((rack) => split(by(rack, nodeKey))),
  );
  const slots = max(gpus.map((g) => g.slot)) + 1;
  const largest = max(clusters.map((blocks) => blocks.length));
  const targetHeight = gpus.length > 1000 ? 720 : 520;
  const rackHeight = gpus.some((g) => g.labels.rack) ? RACK_HEIGHT : 0;

  /** Places the blocks, which is cheap enough to try with each row height. */
  const place = (row: number) => {
    const showsNames = row >= MIN_NAMED_ROW;
    const name = showsNames ? nameWidth : 0;
    const gap = showsNames ? 24 : 10;
    const minCell = row >= 20 ? Math.max(row, 42) : row; // Large cells have room for their value.
    const perLine = Math.floor((width + gap) / (name + slots * minCell + gap));
    // The largest cluster fills its lines evenly: 10 blocks with room for 8 in a line become 5 + 5, not 8 + 2.
    const lines = Math.ceil(largest / Math.max(1, perLine));
    const columns = lines > 1 ? Math.ceil(largest / lines) : Math.max(1, Math.min(perLine, clusters.flat().length));
    const pitch = Math.min((width + gap) / columns, name + slots * 4 * row + gap);

    const blocks = [];
    let column = 0;
    let top = 0;
    let bottom = 0;
    for (const cluster of clusters) {
      for (const [i, nodes] of cluster.entries()) {
        const startsCluster = i === 0;
        // A cluster shares a line with the previous one only if both fit into it.
        const needsOwnLine = startsCluster && column > 0 && column + cluster.length > columns;
        if (column >= columns || needsOwnLine) {
          column = 0;
          top = bottom + gap * 0.6;
        }
        if (startsCluster && column === 0 && nodes[0][0].labels.cluster) top += CLUSTER_HEIGHT;

        // The first block carries the cluster's heading, which may extend over this many blocks.
        const span = startsCluster ? cluster.length : 0;
        blocks.push({ nodes, x: Math.round(column * pitch), y: Math.round(top), span });
        column++;
        bottom = Math.max(bottom, top + rackHeight + nodes.length * row);
      }
      // A cluster of several lines does not share its last one.
      if (cluster.length > columns) column = columns;
    }
    const cell = Math.floor((pitch - gap - name) / slots);
    return { blocks, row, name, cell, pitch, height: Math.ceil(bottom), fits: perLine > 0 && bottom <= targetHeight };
  };
  const plans = ROW_HEIGHTS.map(place);
  const { blocks, row, name, cell, pitch, height } = plans.find((plan) => plan.fits) ?? plans.at(-1)!;

  const boxes: Box<GPU>[] = [];
  const spacing = gpuSpacing(row);
  for (const { nodes, x, y, span } of blocks) {
    const item = nodes[0][0];
    if (span && item.labels.cluster) {
      const room = Math.min(span * pitch, width - x, 240);
      boxes.push({ kind: "cluster", item, x, y: y - CLUSTER_HEIGHT, width: room, height: CLUSTER_HEIGHT - 4 });
    }
    if (item.labels.rack) boxes.push({ kind: "rack", item, x, y, width: name + slots * cell, height: RACK_HEIGHT - 2 });
    nodes.forEach((node, i) => {
      const line = { y: y + rackHeight + i * row, height: row - spacing };
      if (name) boxes.push({ kind: "node", item: node[0], x, width: name - 6, ...line });
      for (const gpu of node)
        boxes.push({ kind: "cell", item: gpu, x: x + name + gpu.slot * cell, width: cell - spacing, ...line });
    });
  }
  return { boxes, height };
}

/** The width and height of a group's cell, and the height of its name above it. */
const GROUP_SIZES = [
  [160, 40, 20],
  [110, 28, 18],
  [80, 20, 16],
  [60, 16, 14],
  [44, 14, 14],
  [40, 16, 0],
  [30, 14, 0],
  [22, 12, 0],
  [14, 10, 0],
  [10, 7, 0],
  [7, 7, 0],
  [5, 5, 0],
];

/** Gives each cluster a block with a cell for each of its groups, which must be sorted by location. */
export function arrangeGroups<T extends { labels: Labels }>(groups: T[], width: number): Floorplan<T> {
  const clusters = [...groupBy(groups, (g) => g.labels.cluster).values()];
  const heading = groups.some((g) => g.labels.cluster) ? CLUSTER_HEIGHT : 0;
  const gap = 16;

  /** Places the blocks, each narrow enough that `across` of them fit side by side. */
  const place = ([cellWidth, cellHeight, name]: number[], across: number) => {
    const spacing = groupSpacing(cellHeight);
    const room = Math.floor((width + gap) / across) - gap;
    const columns = Math.max(1, Math.floor((room + spacing) / (cellWidth + spacing)));
    const pitch = { x: Math.floor((room + spacing) / columns), y: name + cellHeight + spacing };
    let x = 0;
    let y = 0;
    let bottom = 0;
    const blocks = clusters.map((items) => {
      const span = Math.min(room, Math.max(160, items.length * pitch.x));
      if (x + span > width) {
        x = 0;
        y = bottom + gap / 2;
      }
      const block = { items, x, y, span };
      x += span + gap;
      bottom = Math.max(bottom, y + heading + Math.ceil(items.length / columns) * pitch.y);
      return block;
    });
    return { blocks, columns, pitch, name, cell: { width: pitch.x - spacing, height: cellHeight }, height: bottom };
  };

  // Find the shortest plan for each cell size, and take the largest size that fits on about a screen.
  const choices = [1, 2, 3, 4, 5, 6, 7, 8].filter((across) => across === 1 || width / across >= 176);
  const plans = GROUP_SIZES.map((size) => choices.map((n) => place(size, n)).sort((a, b) => a.height - b.height)[0]);
  const { blocks, columns, pitch, name, cell, height } = plans.find((plan) => plan.height <= 800) ?? plans.at(-1)!;

  const boxes: Box<T>[] = [];
  for (const { items, x: left, y: top, span } of blocks) {
    if (items[0].labels.cluster) {
      boxes.push({ kind: "cluster", item: items[0], x: left, y: top, width: Math.min(span, 240), height: heading - 4 });
    }
    items.forEach((item, i) => {
      const x = left + (i % columns) * pitch.x;
      const y = top + heading + Math.floor(i / columns) * pitch.y;
      if (name) boxes.push({ kind: "rack", item, x, y, width: cell.width, height: name - 1 });
      boxes.push({ kind: "cell", item, x, y: y + name, ...cell });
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
export function neighbor<T>(boxes: Box<T>[], from: Box<T>, [dx, dy]: number[]) {
  let best = from;
  let bestDistance = Infinity;
  for (const box of boxes) {
    const x = box.x - from.x;
    const y = box.y - from.y;
    const ahead = x * dx + y * dy;
    const sideways = Math.abs(x * dy + y * dx);
    const distance = ahead + 50 * sideways;
    if (box.kind === "cell" && ahead > 0 && distance < bestDistance) {
      best = box;
      bestDistance = distance;
    }
  }
  return best;
}
