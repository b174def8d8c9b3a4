// Shows the verdict, the key figures, the health codes with their remedies, and the nodes.

import { actionButton } from "./actions.js";
import { badge, byId, dot, html, swatch, update, withCode } from "./dom.js";
import { handovers } from "./events.js";
import { NONE, capitalized, count, counted, duration, milliseconds, sum, traffic } from "./format.js";

/** @typedef {import("./types.js").Snapshot} Snapshot */

const SEVERITIES = ["critical", "warning", "info"];
const VERDICTS = { ok: "Healthy", warning: "Needs attention", critical: "Service is impaired" };
/** @type {Record<string, string>} */
const STATE_SEVERITIES = { up: "ok", down: "critical", suspect: "warning", lagging: "warning" };

/** @param {Snapshot} snapshot */
export function showOverview(snapshot) {
  const { status } = snapshot;
  const severity = overallSeverity(snapshot);
  document.title = `${VERDICTS[severity]} · ${status.cluster ?? status.node} · pontoon`;
  update(byId("cluster"), status.cluster);
  update(
    byId("verdict"),
    html("h1", "", dot(severity), VERDICTS[severity]),
    html("p", "", capitalized(snapshot.headline)),
  );
  update(byId("figures"), ...figures(snapshot));
  update(byId("health"), ...healthRows(snapshot));
  const rows = status.nodes.map((node) => nodeRow(node, snapshot));
  update(
    byId("node-rows"),
    ...(rows.length ? rows : [html("tr", "", html("td", { class: "empty", colspan: 6 }, "No members"))]),
  );
  const revision = status.config_revision ? `Configuration revision ${status.config_revision}` : "Not configured";
  update(byId("nodes-note"), [...status.service_addresses, revision].join(" · "));
}

/**
 * The codes follow a failure only at the next health check, so the nodes' states count too.
 * @param {Snapshot} snapshot
 */
function overallSeverity({ status, health }) {
  const raised = new Set(health.flatMap((node) => node.codes ?? []).map((code) => code.severity));
  if (raised.has("critical") || (status.quorum.voters > 0 && !status.quorum.has_quorum)) return "critical";
  return raised.has("warning") || !status.leader || status.nodes.some((node) => node.state === "down") ? "warning" : "ok";
}

/** @param {Snapshot} snapshot */
function figures({ status, sample }) {
  /** @param {string} name @param {string} value @param {string} note */
  const figure = (name, value, note) =>
    html("div", "", html("dt", "", name), html("dd", "value", value), html("dd", "muted", note));
  const up = status.nodes.filter((node) => node.state !== "down").length;
  const failover = handovers().filter((handover) => handover.cause === "failure").at(-1);
  const ago = failover && duration((sample.at_ms - failover.at) / 1000);
  return [
    figure("Nodes up", `${up} of ${status.nodes.length}`, status.leader ? `Leader ${status.leader}` : "No leader"),
    figure(
      "Tunnels",
      count(sum(status.nodes.map((node) => node.ike_sas))),
      counted(sum(status.nodes.map((node) => node.child_sas)), "Child SA"),
    ),
    figure("Traffic", traffic(sum(sample.nodes.map((node) => node.bytes_per_s ?? 0))), "In and out"),
    failover
      ? figure("Last failover", milliseconds(failover.tookMs), `${failover.from}, ${ago} ago`)
      : figure("Last failover", NONE, "None on record"),
  ];
}

/**
 * Returns one row for each code, whichever nodes have raised it.
 * @param {Snapshot} snapshot
 */
function healthRows({ health, status }) {
  const raised = health.flatMap(({ node, codes }) => (codes ?? []).map((code) => ({ node, ...code })));
  raised.sort(
    (a, b) => SEVERITIES.indexOf(a.severity) - SEVERITIES.indexOf(b.severity) || a.code.localeCompare(b.code),
  );
  const rows = [...new Set(raised.map((it) => it.code))].map((code) => {
    const same = raised.filter((it) => it.code === code);
    const agree = same.every((it) => it.text === same[0].text);
    const groups = agree ? [same] : same.map((it) => [it]);
    const lines = groups.map((group) => healthLine(group[0].text, group.map((it) => it.node)));
    return healthRow(same[0].severity, code, lines, same[0].fix);
  });
  const up = new Set(status.nodes.filter((node) => node.state !== "down").map((node) => node.name));
  const unknown = health.filter(({ node, codes }) => codes === null && up.has(node)).map(({ node }) => node);
  if (unknown.length) {
    const line = healthLine("no health report: the node is starting, busy, or runs an older release", unknown);
    rows.push(healthRow("plain", "unknown", [line], "run `pontoon status` on that node"));
  }
  return rows;
}

/** @param {string} text @param {string[]} nodes */
const healthLine = (text, nodes) =>
  html("p", "", html("span", "", text), html("span", "source", `reported by ${nodes.join(", ")}`));

/** @param {string} severity @param {string} code @param {Node[]} lines @param {string} fix */
const healthRow = (severity, code, lines, fix) =>
  html(
    "li",
    `is-${severity}`,
    html("span", { title: severity }, badge(severity, code)),
    html("div", "", ...lines),
    html("p", "muted", "Remedy: ", ...withCode(fix)),
  );

/** @param {import("./types.js").NodeStatus} node @param {Snapshot} snapshot */
function nodeRow(node, { status, members, sample }) {
  const member = members.find((it) => it.name === node.name);
  const state = node.state === "up" && member?.replicating === false ? "lagging" : node.state;
  const canServe = !node.witness && state !== "down" && state !== "joining";
  const action = canServe && actionButton(state.startsWith("drain") ? "undrain" : "drain", node.name);
  /** @param {string} text */
  const load = (text) => html("td", "number", node.witness ? NONE : text);
  return html(
    "tr",
    { "data-node": node.name },
    html(
      "td",
      "",
      swatch(node.name),
      html("b", "", node.name),
      node.name === status.leader && badge("info", "Leader"),
      node.witness && badge("plain", "Witness"),
      member?.vote === "learner" && badge("plain", "Learner"),
      html("div", "address optional", [member?.address, member?.version].filter(Boolean).join(" · ")),
    ),
    html("td", "state", dot(STATE_SEVERITIES[state] ?? "plain"), capitalized(state), action),
    load(count(node.segments)),
    load(count(node.ike_sas)),
    load(traffic(sample.nodes.find((it) => it.name === node.name)?.bytes_per_s)),
    html("td", "number optional muted", node.applied === null ? NONE : count(node.applied)),
  );
}
