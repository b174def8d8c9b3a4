// Keeps the current view and its parameters in the URL's fragment, as `#view?name=value`, so that it can be shared.

/** @typedef {Record<string, string>} Parameters */

/** @type {Map<string, (parameters: Parameters) => void>} */
const handlers = new Map();
const links = [...document.querySelectorAll("nav a")];

/** Returns the view that the URL names, or else the overview. */
export function route() {
  const [name, ...query] = location.hash.slice(1).split("?");
  const isKnown = links.some((link) => link.getAttribute("href") === `#${name}`);
  return { view: isKnown ? name : "overview", parameters: Object.fromEntries(new URLSearchParams(query.join("?"))) };
}

/**
 * Returns the fragment of a view, without the empty parameters.
 * @param {string} view
 * @param {Parameters} parameters
 */
export function href(view, parameters) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value)).toString();
  return query ? `#${view}?${query}` : `#${view}`;
}

/**
 * Calls `handler` whenever the URL leads to `view`.
 * @param {string} view
 * @param {(parameters: Parameters) => void} handler
 */
export const onRoute = (view, handler) => void handlers.set(view, handler);

/**
 * Puts into the URL what a view already shows.
 * @param {string} view
 * @param {Parameters} parameters
 */
export function remember(view, parameters) {
  history.replaceState(null, "", href(view, parameters));
  markLink(view);
}

/** Shows the view of the URL. A view is a page, or a section of the first page. */
export function showRoute() {
  const { view, parameters } = route();
  const section = document.getElementById(view);
  for (const page of document.querySelectorAll(".page")) page.toggleAttribute("hidden", !page.contains(section));
  markLink(view);
  handlers.get(view)?.(parameters);
  section?.scrollIntoView();
}

/** @param {string} view */
function markLink(view) {
  for (const link of links) link.setAttribute("aria-current", String(link.getAttribute("href") === `#${view}`));
}
