// Shows the 256 segments in the colours of their owners. A click on one lists its tunnels.

import { byId, colourOf, html, swatch, update } from "./dom.js";
import { counted, traffic } from "./format.js";
import { filterBySegment } from "./tunnels.js";

/** A segment keeps its outline for this long after it has changed owner. */
const MOVED_MS = 10000;

const map = byId("map");
/** @type {import("./types.js").Segment[]} */
let segments = [];
/** @type {Map<number, number>} */
const movedAt = new Map();
/**
 * The segment under the pointer or with the focus.
 * @type {number | null}
 */
let inspected = null;
/** The only cell that the Tab key stops at. The arrow keys reach the others. */
let tabStop = 0;

/** @param {import("./types.js").Snapshot} snapshot */
export function showSegments({ segments: next, status, sample }) {
  for (const { segment, owner } of next) {
    if (segments[segment] && segments[segment].owner !== owner) movedAt.set(segment, sample.at_ms);
  }
  segments = next;
  const down = new Set(status.nodes.filter((node) => node.state === "down").map((node) => node.name));
  const cells = segments.map((it) => {
    const classes = [
      it.owner === null || it.state === "unowned" || down.has(it.owner) ? "lost" : colourOf(it.owner),
      it.ike_sas > 0 && "used",
      sample.at_ms - (movedAt.get(it.segment) ?? 0) < MOVED_MS && "moved",
    ];
    return html("button", {
      class: classes.filter(Boolean).join(" "),
      value: it.segment,
      tabindex: it.segment === tabStop ? 0 : -1,
      "data-owner": it.owner ?? "",
      "aria-label": `Segment ${it.segment}, ${it.owner ?? "no owner"}`,
    });
  });
  update(map, ...cells);
  const owners = status.nodes.filter((node) => node.segments > 0);
  update(byId("map-legend"), ...owners.map((node) => html("span", "", swatch(node.name), node.name)));
  describe();
}

function describe() {
  const it = inspected === null ? undefined : segments[inspected];
  const parts = it && [
    `Segment ${it.segment}: ${it.owner ?? "no owner"}${it.state === "owned" ? "" : ` (${it.state})`}`,
    it.standby && `standby ${it.standby}`,
    counted(it.ike_sas, "tunnel"),
    traffic(it.bytes_per_s),
  ];
  const key = "Solid: has tunnels · Outlined: just moved · Hatched: not served";
  update(byId("map-detail"), parts ? parts.filter(Boolean).join(" · ") : key);
}

/** @param {Event} event */
const segmentOf = ({ target }) => (target instanceof HTMLButtonElement ? Number(target.value) : null);

for (const type of ["pointerover", "focusin", "pointerleave", "focusout"]) {
  map.addEventListener(type, (event) => {
    // The gaps between cells keep the last description.
    inspected = type === "pointerleave" || type === "focusout" ? null : segmentOf(event) ?? inspected;
    describe();
  });
}

map.addEventListener("click", (event) => {
  const segment = segmentOf(event);
  if (segment !== null && segments[segment].ike_sas > 0) filterBySegment(segment);
});

map.addEventListener("keydown", (event) => {
  const columns = getComputedStyle(map).gridTemplateColumns.split(" ").length;
  const step = { ArrowLeft: -1, ArrowRight: 1, ArrowUp: -columns, ArrowDown: columns }[event.key];
  const cell = step && map.children[(segmentOf(event) ?? 0) + step];
  if (!(cell instanceof HTMLButtonElement)) return;
  event.preventDefault();
  tabStop = Number(cell.value);
  cell.focus();
});
