// The parts that the pages with one table share: a search form, paging, and the report of a failure.

import { reason } from "./api.js";
import { byId, html, update } from "./dom.js";
import { NONE, dateTime } from "./format.js";
import { href, onRoute, route } from "./route.js";

/** @typedef {import("./route.js").Parameters} Parameters */
/** @typedef {{rows: Node[], none: string, notes: (string | false)[], next?: string | null}} Listing */

const ZONE = Intl.DateTimeFormat().resolvedOptions().timeZone;

/**
 * Fills the page `view` whenever the URL leads to it. The parameter `after` is the `next` of the previous listing.
 * @param {string} view
 * @param {(parameters: Parameters) => Promise<Listing>} load
 * @returns {() => Promise<void>} A function that loads the page again, if it is shown.
 */
export function listView(view, load) {
  const [page, body] = [byId(view), byId(`${view}-rows`)];
  const inputs = [...page.querySelectorAll("input")];
  /** @param {string} text @param {string} tone */
  const message = (text, tone = "") =>
    html("tr", "", html("td", { class: "empty", colspan: page.querySelectorAll("th").length }, html("span", tone, text)));
  /** Counts the requests, so that a late response does not replace a newer one. */
  let latest = 0;

  async function refresh() {
    const [request, { view: shown, parameters }] = [++latest, route()];
    if (shown !== view) return;
    /** @type {Listing} */
    const { rows, none, notes, next } = await load(parameters).catch((error) => (
      { rows: [message(`Cannot load the list: ${reason(error)}.`, "critical")], none: "", notes: [] }
    ));
    if (request !== latest) return;
    update(body, ...(rows.length ? rows : [message(none)]));
    /** @param {string} text @param {string} after */
    const turn = (text, after) => html("a", { href: href(view, { ...parameters, after }) }, text);
    update(
      byId(`${view}-note`),
      html("span", "muted", [...notes, `Times are in ${ZONE}`].filter(Boolean).join(" · ")),
      html("span", "controls", parameters.after && turn("First page", ""), next && turn("Next page", next)),
    );
  }

  onRoute(view, (parameters) => {
    for (const input of inputs) setValue(input, parameters[input.name] ?? "");
    update(body, message("Loading"));
    refresh();
  });
  page.querySelector("form")?.addEventListener("submit", (event) => {
    event.preventDefault();
    const target = href(view, Object.fromEntries(inputs.map((input) => [input.name, valueOf(input)])));
    if (target === location.hash) refresh();
    else location.hash = target;
  });
  document.addEventListener("changed", refresh);
  return refresh;
}

/**
 * A URL has its times in UTC, so that it selects the same period in every time zone.
 * @param {HTMLInputElement} input
 */
const valueOf = ({ type, value }) => (type === "datetime-local" && value ? new Date(value).toISOString() : value.trim());

/** @param {HTMLInputElement} input @param {string} value */
function setValue(input, value) {
  if (input.type !== "datetime-local") input.value = value;
  else input.value = Number.isNaN(Date.parse(value)) ? "" : dateTime(value).slice(0, -":00".length);
}

/**
 * Renders a time of a document, which may be absent or an upper bound.
 * @param {string | null} at
 */
export const time = (at, isExact = true) =>
  at ? html("span", "", html("time", "", dateTime(at)), !isExact && html("span", "muted", " or earlier")) : NONE;

/** @param {string} view @param {Parameters} parameters @param {string} text */
export const link = (view, parameters, text) => html("a", { href: href(view, parameters) }, text);

/** @param {{node: string}[]} nodes */
export const missingNote = (nodes) => nodes.length > 0 && `No data from ${nodes.map((it) => it.node).join(", ")}`;
