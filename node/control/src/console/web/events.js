// Keeps the events of all nodes as sentences. The page retains those of a node that has died.

import { capitalized, counted, milliseconds } from "./format.js";

/** @typedef {import("./types.js").NodeEvent} NodeEvent */
/** @typedef {{at: number, from: string | null, to: string, cause: string, segments: number, tookMs: number}} Handover */
/** @typedef {{severity: string, text: string, detail?: string}} Wording */
/** @typedef {Wording & {at: number, key: string, sources: Set<string>, handover?: Handover}} Entry */

/** Entries kept in each list. There are two, so that the events of many tunnels do not displace a failover. */
const KEPT = 200;
/** Nodes that report the same thing within this time share an entry. So do the steps of one planned move. */
const MERGE_MS = 3000;
/** @type {Record<string, string>} */
const CAUSES = { join: "first assignment", actor: "an actor failed", manual: "moved by an administrator" };

/**
 * Oldest first.
 * @type {{cluster: Entry[], tunnels: Entry[]}}
 */
export const entries = { cluster: [], tunnels: [] };
let cursor = "";

export const eventCursor = () => cursor;

/** Returns the changes of owner, oldest first. */
export const handovers = () => entries.cluster.flatMap((entry) => entry.handover ?? []);

/** @param {import("./types.js").Events} document */
export function addEvents(document) {
  cursor = document.cursor;
  for (const event of document.events) {
    if (event.kind === "ike") entries.tunnels.push(toEntry(event));
    else merge(toEntry(event), event.source);
  }
  for (const { node, missed } of document.gaps.filter((gap) => gap.missed > 0)) {
    const at = Date.parse(document.events.find((event) => event.source === node)?.at ?? "") || Date.now();
    const text = `${counted(missed, "event")} of ${node} were displaced before the page could read them`;
    entries.tunnels.push({ at, key: text, sources: new Set([node]), severity: "warning", text });
  }
  for (const list of Object.values(entries)) {
    list.sort((a, b) => a.at - b.at);
    list.splice(0, list.length - KEPT);
  }
}

/** @param {Entry} entry @param {string} source */
function merge(entry, source) {
  const near = entries.cluster.filter((it) => it.key === entry.key && Math.abs(it.at - entry.at) < MERGE_MS);
  const same = near.find((it) => it.handover || !it.sources.has(source));
  if (!same) return void entries.cluster.push(entry);
  same.sources.add(source);
  if (same.handover && entry.handover) {
    same.handover.segments += entry.handover.segments;
    same.text = handoverText(same.handover);
  }
}

/** @param {NodeEvent} event @returns {Entry} */
function toEntry(event) {
  const common = { at: Date.parse(event.at), sources: new Set([event.source]) };
  if (event.kind !== "handover") {
    const words = wording(event);
    return { ...common, ...words, key: words.text };
  }
  const [detect, commit, resume] = [event.detect_ms, event.commit_ms, event.resume_ms].map(Number);
  const [from, to, cause] = [event.from === null ? null : String(event.from), String(event.to), String(event.cause)];
  const handover = {
    at: common.at,
    from,
    to,
    cause,
    segments: Number(event.segments),
    tookMs: detect + commit + resume,
  };
  const phases = `detect ${Math.round(detect)} + commit ${Math.round(commit)} + resume ${Math.round(resume)}`;
  const words = cause === "failure" ? { severity: "critical", detail: phases } : {
    severity: "info",
    detail: CAUSES[cause] ?? cause,
  };
  return { ...common, ...words, text: handoverText(handover), key: `${from} ${to} ${cause}`, handover };
}

/** @param {Handover} handover */
function handoverText({ from, to, cause, segments, tookMs }) {
  const moved = counted(segments, "segment");
  if (cause === "failure") return `Failover: ${to} took over ${moved} from ${from} in ${milliseconds(tookMs)}`;
  return from === null || from === to ? `${to} began to serve ${moved}` : `${moved} moved from ${from} to ${to}`;
}

/** @param {NodeEvent} event @returns {Wording} */
function wording(event) {
  /** @param {string} severity @param {string} text @param {...unknown} details */
  const say = (severity, text, ...details) => ({ severity, text, detail: details.filter(Boolean).join(" · ") });
  const { source, at, kind, what, ...fields } = event;
  const { node, why, peer_id: peer, connection } = fields;
  switch (`${kind} ${what}`) {
    case "raft leader": return say("info", `${fields.leader} is the leader`, `term ${fields.term}`);
    case "raft no-leader": return say("warning", "No leader is known", `term ${fields.term}`);
    case "raft started": return say("plain", `${node} started`);
    case "raft member-up": return say("ok", `${node} is up`);
    case "raft member-down": return say("critical", `${node} is down`);
    case "raft member-added": return say("info", `${node} joined the cluster`);
    case "raft member-removed": return say("info", `${node} was removed from the cluster`);
    case "raft initialized": return say("info", `The cluster ${fields.cluster} was created`);
    case "config applied":
      return say("info", `Configuration revision ${fields.revision} was applied`, node, fields.comment);
    case "health raised": return say(String(fields.severity), `Raised ${fields.code}`, fields.text);
    case "health cleared": return say("ok", `Cleared ${fields.code}`);
    case "balance exchanged":
      return say("info", `Segment ${fields.segment} moved from ${fields.from} to ${fields.to} to balance the load`);
    case "ike up": return say("ok", `${peer} connected`, connection, fields.peer_address);
    case "ike down": return say("plain", `${peer} disconnected`, connection, why);
    case "ike refused": return say("warning", `${peer ?? fields.peer_address} was refused`, why);
    case "ike start-failed": return say("warning", `Cannot establish ${connection}`, why, fields.notify);
    case "ike rekeyed": return say("plain", `${peer} has a new IKE SA`, connection);
    case "ike moved": return say("plain", `${peer} moved to ${fields.new_address}`, `from ${fields.old_address}`);
    case "ike child-up": return say("plain", `Child SA ${fields.name} of ${peer} is up`, fields.suite);
    case "ike child-rekeyed": return say("plain", `Child SA ${fields.name} of ${peer} was rekeyed`);
    case "ike child-down": return say("plain", `Child SA ${fields.name} of ${peer} is down`, why);
    default: {
      const present = Object.entries(fields).filter(([, value]) => value !== null);
      const details = present.map(([name, value]) => `${name} ${value}`);
      return say(what.endsWith("failed") ? "warning" : "plain", `${capitalized(kind)}: ${what}`, ...details);
    }
  }
}
