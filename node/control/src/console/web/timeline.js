// Shows the timeline: a lane for each node with its outages and handovers, above the list of events.

import { BOTTOM, GAP_MS, LEFT, drawCharts, setSpan, timeAxis } from "./charts.js";
import { byId, colourOf, dot, html, onChoice, setChoice, svg, update } from "./dom.js";
import { entries } from "./events.js";
import { moment } from "./format.js";
import { onRoute, remember } from "./route.js";

/** The distance between lanes and the height of a lane's bar, in pixels. */
const PITCH = 20;
const BAR = 12;
/** The number of characters of a name that fit beside its lane. */
const NAME_LEN_MAX = 10;

/** @type {keyof typeof entries} */
let kind = "cluster";
let minutes = "5";

export function drawLanes() {
  const box = byId("lanes");
  const width = box.clientWidth;
  if (width <= LEFT) return;
  const names = [...new Set(timeAxis(width, 0).shown.flatMap(({ nodes }) => nodes.map((node) => node.name)))];
  const height = names.length * PITCH + BOTTOM;
  const { shown, start, end, x, labels, marks } = timeAxis(width, height);
  const lanes = names.map((name, index) => {
    const [middle, y] = [(index + 0.5) * PITCH, (index + 0.5) * PITCH - BAR / 2];
    const bars = periods(shown, name).flatMap(({ state, from, to }) => [
      svg("rect", { class: state, x: x(from), y, width: Math.max(1, x(to) - x(from)), height: BAR }),
      state === "down" && x(to) - x(from) > 44 &&
        svg("text", { class: "down-label", x: x(from) + 9, y: middle + 3.5 }, "down"),
    ]);
    const arrivals = entries.cluster.filter(({ handover, at }) => handover?.to === name && start <= at && at <= end);
    const diamonds = arrivals.map(({ at, severity, text }) =>
      svg(
        "path",
        { class: severity === "critical" ? "mark is-critical" : "mark", d: `M${x(at)} ${middle - 7}l7 7l-7 7l-7 -7z` },
        svg("title", {}, `${moment(at)} ${text}`),
      ),
    );
    const label = name.length > NAME_LEN_MAX ? `…${name.slice(1 - NAME_LEN_MAX)}` : name;
    return svg(
      "g",
      { class: colourOf(name), "data-node": name },
      svg("text", { x: 0, y: middle + 4 }, label, svg("title", {}, name)),
      svg("rect", { class: "track", x: LEFT, y, width: width - LEFT, height: BAR }),
      ...bars,
      ...diamonds,
    );
  });
  const label = "Outages and handovers of each node";
  update(box, svg("svg", { width, height, role: "img", "aria-label": label }, ...marks, ...lanes, ...labels));
}

/**
 * Returns the periods in which a node was serving, idle or down.
 * @param {import("./types.js").Sample[]} samples
 * @param {string} name
 */
function periods(samples, name) {
  /** @type {{state: string, from: number, to: number}[]} */
  const found = [];
  for (const { at_ms: at, nodes } of samples) {
    const node = nodes.find((it) => it.name === name);
    if (!node) continue;
    const state = !node.up ? "down" : node.segments > 0 ? "serving" : "idle";
    const last = found.at(-1);
    const continues = last !== undefined && at - last.to <= GAP_MS;
    if (continues) last.to = at;
    if (!continues || last.state !== state) found.push({ state, from: at, to: at });
  }
  return found;
}

/** @param {import("./types.js").Events} document */
export function showEvents({ events, gaps, unanswered }) {
  if (events.length || gaps.length || !byId("event-rows").firstChild) listEvents();
  update(
    byId("events-note"),
    unanswered.length > 0 && `No events from ${unanswered.map((it) => it.node).join(", ")} at present.`,
  );
}

function listEvents() {
  const rows = entries[kind].map(({ at, severity, text, detail, sources }) =>
    html(
      "li",
      { class: `is-${severity}`, title: `Reported by ${[...sources].join(", ")}` },
      html("time", "", moment(at)),
      dot(severity),
      html("p", "", text, detail && html("span", "muted", detail)),
    ),
  );
  update(byId("event-rows"), ...(rows.length ? rows.reverse() : [html("li", "empty", "No events")]));
}

/** @param {import("./route.js").Parameters} changes */
function change(changes) {
  kind = setChoice("event-kind", changes.kind ?? kind) === "tunnels" ? "tunnels" : "cluster";
  minutes = setChoice("span", changes.minutes ?? minutes);
  remember("timeline", { kind, minutes });
  setSpan(Number(minutes) * 60000);
  listEvents();
  drawCharts();
  drawLanes();
}

onRoute("timeline", change);
onChoice("event-kind", (kind) => change({ kind }));
onChoice("span", (minutes) => change({ minutes }));
