// Requests documents from the node that serves the page, with the token if there is one.

/** A node that has not responded after this time counts as lost. It waits at most 500 ms for other nodes itself. */
const TIMEOUT_MS = 4000;
/** Time between polls while the page is not visible. */
const HIDDEN_INTERVAL_MS = 15000;
const TOKEN_KEY = "pontoon-token";

/** The node rejected the request for lack of a valid token. */
export class Unauthorized extends Error {}

/** @type {string | null} */
let token = null;
try {
  token = sessionStorage.getItem(TOKEN_KEY);
} catch {
  // Storage is blocked, so the token lasts until the page is reloaded.
}

export const hasToken = () => token !== null;

/**
 * Keeps the token for this tab.
 * @param {string} value
 */
export function setToken(value) {
  // A header cannot carry other characters, and no valid token has any.
  token = value.trim().replace(/[^!-~]/g, "?");
  try {
    sessionStorage.setItem(TOKEN_KEY, token);
  } catch {
    // As above.
  }
}

/** Takes the token from the URL, and removes it from the address bar. Returns whether there was one. */
export function takeTokenFromUrl() {
  const prefix = "#token=";
  if (!location.hash.startsWith(prefix)) return false;
  setToken(location.hash.slice(prefix.length));
  history.replaceState(null, "", location.pathname);
  return true;
}

/**
 * @template {keyof import("./types.js").Documents} Name
 * @param {Name} name
 * @param {Record<string, string>} parameters
 * @returns {Promise<import("./types.js").Documents[Name]>}
 */
export async function get(name, parameters = {}) {
  const query = new URLSearchParams(parameters).toString();
  const abort = new AbortController();
  const timer = setTimeout(() => abort.abort(), TIMEOUT_MS);
  try {
    const response = await fetch(query ? `api/${name}?${query}` : `api/${name}`, {
      headers: token === null ? {} : { Authorization: `Bearer ${token}` },
      signal: abort.signal,
    }).catch(() => Promise.reject(new Error("no response")));
    if (response.status === 401) throw new Unauthorized("the token is not valid");
    const body = await response.json().catch(() => null);
    if (!response.ok || body === null) throw new Error(body?.what ?? `unusable response, status ${response.status}`);
    return body;
  } finally {
    clearTimeout(timer);
  }
}

/** @param {unknown} error */
export const reason = (error) => (error instanceof Error ? error.message : String(error));

/**
 * Runs `step` repeatedly, never twice at once, with a pause after each run.
 * @param {number} intervalMs
 * @param {() => Promise<void>} step
 * @returns {() => void} A function that ends the current pause.
 */
export function poll(intervalMs, step) {
  let wake = () => {};
  document.addEventListener("visibilitychange", () => document.hidden || wake());
  (async () => {
    for (;;) {
      await step().catch((error) => console.error(error));
      await new Promise((resolve) => {
        wake = () => resolve(undefined);
        setTimeout(resolve, document.hidden ? HIDDEN_INTERVAL_MS : intervalMs);
      });
    }
  })();
  return () => wake();
}
