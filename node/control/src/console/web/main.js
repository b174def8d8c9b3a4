// Starts the console: polls the node, passes each document to its view, and shows whether the data is current.

import { Unauthorized, get, hasToken, identify, poll, reason, setToken, signOut, takeTokenFromUrl } from "./api.js";
import { showAttempts } from "./attempts.js";
import { addSamples, drawCharts, newestSampleAt } from "./charts.js";
import { refreshConnections } from "./connections.js";
import { byId, colourOf, dot, html, update } from "./dom.js";
import { addEvents, eventCursor } from "./events.js";
import { clock, duration } from "./format.js";
import { showOverview } from "./overview.js";
import "./revisions.js";
import { showRoute } from "./route.js";
import { showSegments } from "./segments.js";
import "./sessions.js";
import { drawLanes, showEvents } from "./timeline.js";
import { refreshTunnels } from "./tunnels.js";
import { showUsage } from "./usage.js";
import "./users.js";

/** After a longer pause in the samples, the page asks the node for those that it missed. */
const SAMPLE_GAP_MS = 10000;

/** @type {import("./types.js").Snapshot | null} */
let snapshot = null;
/** The time of the last snapshot, by the browser's clock. */
let receivedAt = 0;
/** Whether the view of the URL has been shown with the present token. */
let isRouted = false;

const state = () => document.body.dataset.state;

/** @param {"loading" | "live" | "stale" | "locked"} next */
function setState(next) {
  document.body.dataset.state = next;
  byId("console").hidden = next === "locked" || snapshot === null;
  byId("sign-in").hidden = next !== "locked";
  byId("stale").hidden = next !== "stale";
  byId("account").hidden = next === "locked" || !hasToken();
}

async function refreshSnapshot() {
  if (state() === "locked") return;
  try {
    const next = await get("snapshot");
    const caller = await identify();
    update(byId("caller"), caller ? `${caller.name} · ${caller.role}` : "Read-only");
    // Colours follow the order of the members, so all nodes' pages agree.
    next.status.nodes.forEach((node) => colourOf(node.name));
    if (next.sample.at_ms - newestSampleAt() > SAMPLE_GAP_MS) addSamples((await get("history")).samples);
    addSamples([next.sample]);
    [snapshot, receivedAt] = [next, Date.now()];
  } catch (error) {
    return error instanceof Unauthorized ? lock() : showStale(reason(error));
  }
  const wasLive = state() === "live";
  setState("live");
  update(byId("feed"), dot("ok"), `Live from ${snapshot.status.node}`);
  showSegments(snapshot);
  byId("site-down").hidden = !hasSiteDown(snapshot);
  draw();
  if (!isRouted) showRoute();
  isRouted = true;
  if (!wasLive) views.forEach((wake) => wake());
}

/** @param {import("./types.js").Snapshot} snapshot */
const hasSiteDown = ({ health }) => health.some(({ codes }) => codes?.some(({ code }) => code === "tunnel-down"));

/** Draws the views that combine the snapshot, the samples and the events. */
function draw() {
  if (!snapshot) return;
  if (state() === "live") showOverview(snapshot);
  drawCharts();
  drawLanes();
}

/** @param {string} why */
function showStale(why) {
  setState("stale");
  const node = snapshot?.status.node ?? location.host;
  const age = duration((Date.now() - receivedAt) / 1000);
  document.title = "Stale · pontoon";
  update(byId("feed"), dot("critical"), snapshot ? `Stale for ${age}` : "Not connected");
  update(
    byId("stale"),
    html("b", "", snapshot ? `This data is stale: it is from ${clock(receivedAt)}. ` : "No data yet. "),
    `Cannot update from ${node}: ${why}. The page keeps trying, and other nodes may still be serving.`,
  );
}

function lock() {
  setState("locked");
  document.title = "Token required · pontoon";
  update(byId("feed"), "Token required");
  byId("token-error").hidden = !hasToken();
  byId("token").focus();
}

function unlock() {
  isRouted = false;
  if (state() === "locked") setState("loading");
  wakeSnapshot();
}

/**
 * Polls the document of one view while the page is live. A failure is reported in that view alone.
 * @param {number} intervalMs
 * @param {string} noteId
 * @param {(snapshot: import("./types.js").Snapshot) => Promise<void>} refresh
 */
const pollView = (intervalMs, noteId, refresh) =>
  poll(intervalMs, async () => {
    if (state() !== "live" || !snapshot?.status.cluster) return;
    await refresh(snapshot).catch(
      (error) => update(byId(noteId), html("span", "critical", `Not current: ${reason(error)}.`)),
    );
  });

const views = [
  pollView(1000, "events-note", async () => {
    const events = await get("events", { cursor: eventCursor() });
    addEvents(events);
    showEvents(events);
    if (events.events.length) draw();
  }),
  pollView(2000, "tunnels-note", refreshTunnels),
  pollView(5000, "usage-note", async (snapshot) => {
    showUsage(await get("usage"), hasSiteDown(snapshot) ? (await get("connections")).connections : []);
  }),
  pollView(5000, "connections-note", refreshConnections),
  pollView(5000, "attempts-note", async () => showAttempts(await get("attempts"))),
];

takeTokenFromUrl();
const wakeSnapshot = poll(1000, refreshSnapshot);

byId("sign-in").addEventListener("submit", (event) => {
  event.preventDefault();
  const input = /** @type {HTMLInputElement} */ (byId("token"));
  setToken(input.value);
  input.value = "";
  unlock();
});
byId("sign-out").addEventListener("click", signOut);
window.addEventListener("hashchange", () => {
  if (takeTokenFromUrl()) unlock();
  else if (isRouted) showRoute();
  draw();
});
window.addEventListener("resize", draw);
document.addEventListener("changed", () => [wakeSnapshot, ...views].forEach((wake) => wake()));
