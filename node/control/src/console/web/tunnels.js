// Shows one page of the tunnels. The node searches, sorts and pages them.
//
// A search reads every SA, so in a large cluster only the user starts one, and a poll asks for the visible rows by SPI.

import { actionButton } from "./actions.js";
import { PAGE_LEN, get, reason } from "./api.js";
import { badge, byId, facts, html, onChoice, setChoice, swatch, update } from "./dom.js";
import { NONE, bytes, clock, count, duration, sum } from "./format.js";
import { link } from "./list.js";
import { onRoute, remember } from "./route.js";

/** @typedef {import("./types.js").IkeSa} IkeSa */

/** Up to this many tunnels in the cluster, a poll repeats the search, so that new tunnels appear by themselves. */
const RELIST_MAX = 1000;
const TYPING_PAUSE_MS = 250;

const input = /** @type {HTMLInputElement} */ (byId("search"));
const wanted = { search: "", order: "peer", offset: 0, segment: /** @type {number | null} */ (null) };
/** The listed tunnels, of which those in `gone` have ended since. */
let page = {
  rows: /** @type {IkeSa[]} */ ([]),
  gone: new Set(),
  uncounted: /** @type {string[]} */ ([]),
  matching: 0,
  offset: 0,
  at: 0,
};
/**
 * The local SPIs of the rows that show their details.
 * @type {Set<string>}
 */
const opened = new Set();
let isLarge = false;
/** Counts the requests, so that a late response does not replace a newer one. */
let latest = 0;
let isSearching = false;

/** @param {IkeSa} sa */
const localSpi = (sa) => (sa.initiator === "us" ? sa.spi_i : sa.spi_r);

/** @param {import("./types.js").Snapshot} snapshot */
export async function refreshTunnels({ status }) {
  isLarge = sum(status.nodes.map((node) => node.ike_sas)) > RELIST_MAX;
  if (isSearching) return;
  if (!isLarge || latest === 0) return search();
  if (page.rows.length) {
    const request = ++latest;
    const { sas, uncounted } = await get("tunnels", { spis: page.rows.map(localSpi).join(",") });
    if (request !== latest) return;
    const current = new Map(sas.map((sa) => [localSpi(sa), sa]));
    const gone = new Set(page.rows.map(localSpi).filter((spi) => !current.has(spi)));
    page = { ...page, rows: page.rows.map((sa) => current.get(localSpi(sa)) ?? sa), gone, uncounted };
  }
  show();
}

/** @param {number} segment */
export function filterBySegment(segment) {
  change({ segment });
  byId("tunnels").scrollIntoView();
}

/** @returns {Promise<void>} */
async function search() {
  const [request, { segment, offset, order }] = [++latest, wanted];
  const parameters = {
    search: wanted.search,
    order,
    offset: String(offset),
    ...(segment !== null && { segment: String(segment) }),
  };
  isSearching = true;
  const { sas, matching, uncounted } = await get("tunnels", parameters).finally(
    () => (isSearching &&= request !== latest),
  );
  if (request !== latest) return;
  if (sas.length === 0 && offset > 0) {
    // The list has shrunk to end before this page.
    wanted.offset = Math.max(0, Math.ceil(matching / PAGE_LEN) - 1) * PAGE_LEN;
    return search();
  }
  page = { rows: sas, gone: new Set(), uncounted, matching, offset, at: Date.now() };
  show();
}

/**
 * Searches with changed parameters, by default from the first page.
 * @param {Partial<typeof wanted>} changes
 */
function change(changes) {
  Object.assign(wanted, { offset: 0 }, changes);
  wanted.order = setChoice("order", wanted.order);
  remember("tunnels", {
    search: wanted.search,
    segment: String(wanted.segment ?? ""),
    order: wanted.order === "peer" ? "" : wanted.order,
    offset: String(wanted.offset || ""),
  });
  byId("segment-filter").hidden = wanted.segment === null;
  update(byId("segment-filter"), `Segment ${wanted.segment} ×`);
  return search().catch((error) => {
    page = { ...page, rows: [], at: 0 };
    show();
    update(byId("tunnels-note"), html("span", "critical", `The search failed: ${reason(error)}.`));
  });
}

function show() {
  const { rows, matching, offset, uncounted, at } = page;
  const none = at === 0 ? "No result" : wanted.search || wanted.segment !== null ? "No tunnel matches" : "No tunnels";
  update(
    byId("tunnel-rows"),
    ...(rows.length ? rows.flatMap(tunnelRows) : [html("tr", "", html("td", { class: "empty", colspan: 8 }, none))]),
  );
  update(byId("tunnel-count"), at > 0 && count(matching));
  const notes = [
    rows.length > 0 && `${count(offset + 1)}–${count(offset + rows.length)} of ${count(matching)}`,
    isLarge && at > 0 && `Listed at ${clock(at)}; the rows are live`,
    uncounted.length > 0 && `No counters from ${uncounted.join(", ")}`,
  ];
  update(byId("tunnels-note"), notes.filter(Boolean).join(" · "));
  byId("relist").hidden = !isLarge;
  byId("previous").toggleAttribute("disabled", offset === 0);
  byId("next").toggleAttribute("disabled", offset + PAGE_LEN >= matching);
}

/**
 * Returns a tunnel's row, followed by its details if they are open.
 * @param {IkeSa} sa
 */
function tunnelRows(sa) {
  const spi = localSpi(sa);
  const [isOpen, isGone] = [opened.has(spi), page.gone.has(spi)];
  const isCounted = sa.owner !== null && !page.uncounted.includes(sa.owner);
  /** @param {"bytes_in" | "bytes_out"} key */
  const total = (key) => (isCounted ? bytes(sum(sa.children.map((child) => child[key]))) : NONE);
  const state =
    isGone ? "closed or rekeyed" : sa.state !== "established" ? sa.state : sa.children.length === 0 && "no Child SA";
  const row = html(
    "tr",
    { "data-spi": spi, class: isOpen ? "open" : isGone ? "gone" : "" },
    html(
      "td",
      "",
      html("button", { "aria-expanded": String(isOpen) }, sa.peer_id),
      state && badge(isGone ? "plain" : "warning", state),
    ),
    html("td", "optional", sa.connection),
    html("td", "optional", sa.peer_address),
    html("td", "", sa.inner_addresses.join(", ") || NONE),
    html("td", "owner", sa.owner && swatch(sa.owner), sa.owner ?? NONE),
    html("td", "number optional", total("bytes_in")),
    html("td", "number optional", total("bytes_out")),
    html("td", "number optional muted", duration(sa.age_s)),
  );
  if (!isOpen) return [row];
  const rekey = sa.rekey_in_s === null ? "" : ` · rekey in ${duration(sa.rekey_in_s)}`;
  const details = facts([
    ["Peer", `${sa.peer_address} · connection ${sa.connection} · segment ${sa.segment}`],
    ["Traffic", `${total("bytes_in")} in · ${total("bytes_out")} out`],
    ["IKE SA", `${sa.spi_i} ${sa.spi_r} · ${sa.suite} · age ${duration(sa.age_s)}${rekey}`],
    ...sa.children.map((child) => {
      const selectors = `${child.local_ts.join(", ")} ↔ ${child.remote_ts.join(", ")}`;
      const text =
        `${child.name} · ${selectors} · in ${child.spi_in}, out ${child.spi_out} · ${child.suite} · ${child.state}`;
      return /** @type {[string, string]} */ (["Child SA", text]);
    }),
  ]);
  const close = !isGone && actionButton("close", spi, `of ${sa.peer_id} from ${sa.peer_address}`);
  const controls = html("p", "controls", close, link("sessions", { peer: sa.peer_id }, "Sessions of this peer"));
  return [row, html("tr", "details", html("td", { colspan: 8 }, details, controls))];
}

onRoute("tunnels", async ({ search = "", order = "", segment, offset }) => {
  input.value = search;
  await change({ search, order, segment: segment ? Number(segment) : null, offset: Number(offset ?? 0) });
  // The page was too short to scroll there without the rows.
  byId("tunnels").scrollIntoView();
});

let typing = 0;
window.addEventListener("hashchange", () => clearTimeout(typing));
input.addEventListener("input", () => {
  clearTimeout(typing);
  typing = window.setTimeout(() => change({ search: input.value }), TYPING_PAUSE_MS);
});
onChoice("order", (order) => change({ order }));
byId("segment-filter").addEventListener("click", () => change({ segment: null }));
byId("relist").addEventListener("click", () => change({ offset: page.offset }));
byId("previous").addEventListener("click", () => change({ offset: Math.max(0, page.offset - PAGE_LEN) }));
byId("next").addEventListener("click", () => change({ offset: page.offset + PAGE_LEN }));
byId("tunnel-rows").addEventListener("click", ({ target }) => {
  const spi = target instanceof Element && target.closest("tr")?.dataset.spi;
  // A click that ends a selection of text toggles nothing.
  if (!spi || getSelection()?.isCollapsed === false) return;
  if (!opened.delete(spi)) opened.add(spi);
  show();
});
