// Builds and updates elements. A string always becomes a text node, so no text of a peer is ever parsed as markup.

/** @typedef {Node | string | false | null | undefined} Child */
/** @typedef {Record<string, string | number>} Attributes */

/** The number of node colours in `theme.css`. */
const COLOURS = 8;

/** @param {string} id */
export function byId(id) {
  const element = document.getElementById(id);
  if (!element) throw new Error(`the page has no element ${id}`);
  return element;
}

/**
 * Creates an HTML element.
 * @param {string} tag
 * @param {string | Attributes} attributes The attributes, or only the class.
 * @param {...Child} children
 */
export const html = (tag, attributes, ...children) => fill(document.createElement(tag), attributes, children);

/**
 * Creates an SVG element.
 * @param {string} tag
 * @param {Attributes} attributes
 * @param {...Child} children
 */
export const svg = (tag, attributes, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

/**
 * @template {Element} E
 * @param {E} element
 * @param {string | Attributes} attributes
 * @param {Child[]} children
 */
function fill(element, attributes, children) {
  const entries = Object.entries(typeof attributes === "string" ? { class: attributes } : attributes);
  for (const [name, value] of entries) if (value !== "") setAttribute(element, name, String(value));
  element.append(...toNodes(children));
  return element;
}

/** @param {Element} element @param {string} name @param {string} value */
function setAttribute(element, name, value) {
  // The Content-Security-Policy forbids the attribute, but allows the object model.
  if (name === "style" && element instanceof HTMLElement) element.style.cssText = value;
  else element.setAttribute(name, value);
}

/** @param {Child[]} children @returns {Node[]} */
const toNodes = (children) =>
  children.flatMap((child) => (!child ? [] : typeof child === "string" ? [document.createTextNode(child)] : [child]));

/**
 * Gives `parent` these children by changing only what differs, so that focus, selection and scrolling survive a poll.
 * @param {Element} parent
 * @param {...Child} children
 */
export function update(parent, ...children) {
  const wanted = toNodes(children);
  wanted.forEach((next, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.append(next);
    else if (old.isEqualNode(next)) return;
    else if (old instanceof Element && next instanceof Element && old.tagName === next.tagName) {
      for (const name of old.getAttributeNames()) if (!next.hasAttribute(name)) old.removeAttribute(name);
      for (const { name, value } of next.attributes) if (old.getAttribute(name) !== value) setAttribute(
        old,
        name,
        value,
      );
      update(old, ...next.childNodes);
    } else old.replaceWith(next);
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild?.remove();
}

/**
 * Reports clicks on the buttons of a group.
 * @param {string} id
 * @param {(value: string) => void} choose
 */
export function onChoice(id, choose) {
  for (const button of byId(id).querySelectorAll("button")) button.addEventListener("click", () => choose(button.value));
}

/**
 * Marks the button of a group that has this value, or else the first. Returns the marked value.
 * @param {string} id
 * @param {string} value
 */
export function setChoice(id, value) {
  const buttons = [...byId(id).querySelectorAll("button")];
  const chosen = buttons.find((button) => button.value === value) ?? buttons[0];
  for (const button of buttons) button.setAttribute("aria-pressed", String(button === chosen));
  return chosen.value;
}

/** @type {Map<string, number>} */
const colours = new Map();

/**
 * Returns the class with a node's colour, which stays the same while the page is open.
 * @param {string} node
 */
export function colourOf(node) {
  if (!colours.has(node)) colours.set(node, colours.size % COLOURS);
  return `node-${colours.get(node)}`;
}

/** @param {string} node */
export const swatch = (node) => html("i", `swatch ${colourOf(node)}`);

/** @param {string} severity One of ok, info, warning, critical and plain. */
export const dot = (severity) => html("i", `dot is-${severity}`);

/** @param {string} severity @param {string} text */
export const badge = (severity, text) => html("span", `badge is-${severity}`, text);

/**
 * Renders the parts between backticks as code.
 * @param {string} text
 */
export const withCode = (text) => text.split("`").map((part, index) => (index % 2 ? html("code", "", part) : part));

/**
 * Renders names and values, without the absent ones.
 * @param {[string, Child][]} pairs
 */
export const facts = (pairs) =>
  html(
    "dl",
    "facts",
    ...pairs.flatMap(([name, value]) => (value ? [html("dt", "", name), html("dd", "", value)] : [])),
  );
