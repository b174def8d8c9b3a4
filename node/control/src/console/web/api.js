// Requests documents from the node that serves the page, with the token if there is one.
//
// The token is never a cookie, so the browser adds it to no request of another site.

/** A node that has not responded after this time counts as lost. It waits at most 500 ms for other nodes itself. */
const TIMEOUT_MS = 4000;
/** The limit for a change, and for a search of the users or the sessions. */
const SLOW_TIMEOUT_MS = 90000;
/** The node's `PAGE_LEN`. */
export const PAGE_LEN = 50;
/** Time between polls while the page is not visible. */
const HIDDEN_INTERVAL_MS = 15000;
const TOKEN_KEY = "pontoon-token";

/** The node rejected the request for lack of a valid token. */
export class Unauthorized extends Error {}
class NoResponse extends Error {}

/** @type {string | null} */
let token = null;
try {
  token = sessionStorage.getItem(TOKEN_KEY);
} catch {
  // Storage is blocked, so the token lasts until the page is reloaded.
}

export const hasToken = () => token !== null;

/**
 * The owner of an API token: `null` for any other access, and `undefined` until the node has been asked.
 * @type {import("./types.js").Caller | null | undefined}
 */
let caller;

export const role = () => caller?.role ?? "viewer";

/** Returns the owner of the token. Only the HTTPS listener has the API; a reverse proxy with TLS has none. */
export async function identify() {
  if (caller !== undefined) return caller;
  if (location.protocol !== "https:" || token === null) return (caller = null);
  caller = await request("../v1/whoami", TIMEOUT_MS).catch((error) => {
    if (error instanceof NoResponse) throw error;
    return null;
  });
  return caller;
}

/** Removes the token from this tab, and with a reload also the data. */
export function signOut() {
  try {
    sessionStorage.removeItem(TOKEN_KEY);
  } finally {
    location.reload();
  }
}

/**
 * Keeps the token for this tab.
 * @param {string} value
 */
export function setToken(value) {
  // A header cannot carry other characters, and no valid token has any.
  token = value.trim().replace(/[^!-~]/g, "?");
  caller = undefined;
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
export function get(name, parameters = {}) {
  const query = new URLSearchParams(parameters).toString();
  const isSlow = name === "users" || name === "sessions";
  return request(query ? `api/${name}?${query}` : `api/${name}`, isSlow ? SLOW_TIMEOUT_MS : TIMEOUT_MS);
}

/**
 * Makes a call of the HTTPS API.
 * @template {keyof import("./types.js").Calls} Name
 * @param {Name} name
 * @param {object} fields
 * @returns {Promise<import("./types.js").Calls[Name]>}
 */
export const call = (name, fields) => request(`../v1/${name}`, SLOW_TIMEOUT_MS, fields);

/** @param {string} url @param {number} timeoutMs @param {object} [fields] The body of a POST. */
async function request(url, timeoutMs, fields) {
  const abort = new AbortController();
  const timer = setTimeout(() => abort.abort(), timeoutMs);
  try {
    const response = await fetch(url, {
      ...(fields && { method: "POST", body: JSON.stringify(fields) }),
      headers: {
        ...(token !== null && { Authorization: `Bearer ${token}` }),
        ...(fields && { "Content-Type": "application/json" }),
      },
      signal: abort.signal,
    }).catch(() => Promise.reject(new NoResponse(fields ? "no response, so the outcome is unknown" : "no response")));
    if (response.status === 401) throw new Unauthorized("the token is not valid");
    const body = await response.json().catch(() => null);
    if (response.ok && body !== null) return body;
    throw new Error([body?.what, body?.why].filter(Boolean).join(": ") || `unusable response, status ${response.status}`);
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
