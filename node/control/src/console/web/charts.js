// Keeps the samples of the last hour, and draws traffic and tunnels as areas that are stacked by node.

import { byId, colourOf, html, svg, swatch, update } from "./dom.js";
import { handovers } from "./events.js";
import { bitRate, clock, count, sum } from "./format.js";

/** @typedef {import("./types.js").Sample} Sample */
/** @typedef {import("./types.js").NodeSample} NodeSample */
/** @typedef {{id: string, value: (node: NodeSample) => number, format: (value: number) => string}} Chart */

const KEPT_MS = 3600000;
/** The time axis covers the samples that exist, but at least this long. */
const SPAN_MIN_MS = 60000;
/** Samples that are further apart are not joined, because nothing is known about the time between them. */
export const GAP_MS = 20000;
/** Room for the labels on the left and below, in pixels. */
export const LEFT = 68;
export const BOTTOM = 20;

/** @type {Chart[]} */
const CHARTS = [
  { id: "traffic", value: (node) => 8 * (node.bytes_per_s ?? 0), format: bitRate },
  { id: "tunnel", value: (node) => node.ike_sas, format: count },
];

/**
 * Oldest first.
 * @type {Sample[]}
 */
let samples = [];
let spanMs = 300000;
/**
 * The pointer's position on the time axis, from 0 to 1.
 * @type {number | null}
 */
let pointer = null;

export const newestSampleAt = () => samples.at(-1)?.at_ms ?? 0;

/** @param {number} ms */
export function setSpan(ms) {
  spanMs = ms;
}

/**
 * Merges samples, of which the last is the newest. Later ones, from a clock that was ahead, are dropped.
 * @param {Sample[]} added
 */
export function addSamples(added) {
  const newest = added.at(-1)?.at_ms;
  if (newest === undefined) return;
  const byTime = new Map([...samples, ...added].map((sample) => [sample.at_ms, sample]));
  samples = [...byTime.values()].filter(({ at_ms }) => newest - KEPT_MS <= at_ms && at_ms <= newest);
  samples.sort((a, b) => a.at_ms - b.at_ms);
}

/**
 * Returns the visible samples, and a time axis with its labels.
 * @param {number} width
 * @param {number} height
 */
export function timeAxis(width, height) {
  const end = newestSampleAt();
  const shown = samples.filter((sample) => sample.at_ms >= end - spanMs);
  const start = Math.min(shown[0]?.at_ms ?? end, end - SPAN_MIN_MS);
  /** @param {number} at */
  const x = (at) => Math.round(10 * (LEFT + ((width - LEFT) * (at - start)) / (end - start))) / 10;
  const step =
    1000 * ([15, 30, 60, 120, 300, 600, 900].find((seconds) => x(start + 1000 * seconds) - LEFT >= 80) ?? 1800);
  const labels = [];
  for (let at = Math.ceil(start / step) * step; x(at) < width - 24; at += step) {
    labels.push(
      svg("text", { x: x(at), y: height - 4, "text-anchor": "middle" }, clock(at).slice(0, step < 60000 ? 8 : 5)),
    );
  }
  const failovers = handovers().filter(({ cause, at }) => cause === "failure" && start <= at && at <= end);
  const marks =
    failovers.map(({ at }) => svg("line", { class: "failover", x1: x(at), x2: x(at), y1: 0, y2: height - BOTTOM }));
  return { shown, start, end, x, labels, marks };
}

export const drawCharts = () => CHARTS.forEach(drawChart);

/** @param {Chart} chart */
function drawChart({ id, value, format }) {
  const box = byId(`${id}-chart`);
  const [width, height] = [box.clientWidth, box.clientHeight];
  if (width <= LEFT) return;
  const { shown, start, end, x, labels, marks } = timeAxis(width, height);
  const names = [
    ...new Set(shown.flatMap(({ nodes }) => nodes.filter((node) => node.segments > 0).map((node) => node.name))),
  ];
  names.sort((a, b) => colourOf(a).localeCompare(colourOf(b)));
  /** @param {Sample} sample @param {string[]} of */
  const total = (sample, of) => sum(sample.nodes.filter((node) => of.includes(node.name)).map(value));

  const step = gridStep(Math.max(...shown.map((sample) => total(sample, names))));
  /** @param {number} amount */
  const y = (amount) => Math.round(10 * (height - BOTTOM - ((height - BOTTOM - 6) * amount) / (3 * step))) / 10;
  const grid = [0, 1, 2, 3].flatMap((line) => [
    svg("line", { class: "grid", x1: LEFT, x2: width, y1: y(line * step), y2: y(line * step) }),
    svg("text", { x: LEFT - 8, y: y(line * step) + 4, "text-anchor": "end" }, line ? format(line * step) : "0"),
  ]);

  const runs = splitAtGaps(shown);
  const layers = names.map((name, index) => {
    /** @param {Sample[]} run @param {number} count */
    const edge = (run, count) => run.map((sample) => `${x(sample.at_ms)} ${y(total(sample, names.slice(0, count)))}`);
    const areas = runs.map((run) => `M${[...edge(run, index + 1), ...edge(run, index).reverse()].join("L")}Z`);
    const edges = runs.map((run) => `M${edge(run, index + 1).join("L")}`);
    return svg(
      "g",
      { class: colourOf(name) },
      svg("path", { class: "area", d: areas.join("") }),
      svg("path", { class: "edge", d: edges.join("") }),
    );
  });

  const at = start + (pointer ?? 1) * (end - start);
  const read = shown.find((sample) => sample.at_ms >= at) ?? shown.at(-1);
  const cursor =
    pointer !== null && read && svg("line", { class: "cursor", x1: x(read.at_ms), x2: x(read.at_ms), y1: 0, y2: y(0) });
  // Lower layers are drawn last, so that a node without load does not hide the edge of the one below.
  const label = `The ${id} chart, stacked by node`;
  update(
    box,
    svg(
      "svg",
      { width, height, role: "img", "aria-label": label },
      ...grid,
      ...layers.reverse(),
      ...labels,
      ...marks,
      cursor,
    ),
  );
  update(
    byId(`${id}-legend`),
    cursor && read && html("time", "", clock(read.at_ms)),
    ...names.map(
      (name) => html("span", "", swatch(name), `${name} `, read && html("b", "", format(total(read, [name])))),
    ),
  );
}

/**
 * Returns a round whole number of which three cover `maximum`.
 * @param {number} maximum
 */
function gridStep(maximum) {
  const least = Math.max(1, maximum / 3);
  const power = 10 ** Math.floor(Math.log10(least));
  return [1, 1.5, 2, 3, 4, 5, 6, 8, 10].map((it) => it * power).find((it) => it >= least && Number.isInteger(it)) ?? least;
}

/** @param {Sample[]} shown */
function splitAtGaps(shown) {
  /** @type {Sample[][]} */
  const runs = [];
  shown.forEach((sample, index) => {
    if (index === 0 || sample.at_ms - shown[index - 1].at_ms > GAP_MS) runs.push([]);
    runs[runs.length - 1].push(sample);
  });
  return runs;
}

for (const { id } of CHARTS) {
  const box = byId(`${id}-chart`);
  box.addEventListener("pointermove", ({ clientX }) => {
    const { left, width } = box.getBoundingClientRect();
    pointer = Math.max(0, (clientX - left - LEFT) / (width - LEFT));
    drawCharts();
  });
  box.addEventListener("pointerleave", () => {
    pointer = null;
    drawCharts();
  });
}
