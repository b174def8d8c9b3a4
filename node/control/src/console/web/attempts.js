// Shows the refused connection attempts of the whole cluster, each with its cause and the change that would fix it.

import { badge, byId, facts, html, update, withCode } from "./dom.js";
import { count, counted, moment } from "./format.js";

/** @param {import("./types.js").Attempts} document */
export function showAttempts({ attempts, omitted, unrecorded, missing_nodes: missing }) {
  update(byId("attempt-count"), count(attempts.length + omitted));
  update(
    byId("attempt-rows"),
    ...(attempts.length ? attempts.map(attemptRow) : [html("li", "empty", "No recent attempt was refused")]),
  );
  const notes = [
    omitted > 0 && `${counted(omitted, "older attempt")} not shown; \`pontoon diagnose PEER\` finds those of one peer.`,
    unrecorded > 0 && `${counted(unrecorded, "packet")} from unverified addresses only counted.`,
    missing.length > 0 && `The attempts at ${missing.map((it) => it.node).join(", ")} are missing.`,
  ];
  update(byId("attempts-note"), ...withCode(notes.filter(Boolean).join(" ")));
}

/** @param {import("./types.js").Attempt} attempt */
function attemptRow(attempt) {
  const origin = [
    attempt.peer_id && attempt.peer_address,
    attempt.connection,
    !attempt.verified && "unverified address",
  ];
  const when = [attempt.count > 1 && `${count(attempt.count)} times`, attempt.node, moment(Date.parse(attempt.at))];
  return html(
    "li",
    "",
    html(
      "p",
      "",
      html("b", "", attempt.peer_id ?? attempt.peer_address),
      html("span", "muted", origin.filter(Boolean).join(" · ")),
      html("span", "muted when", when.filter(Boolean).join(" · ")),
    ),
    html("p", "", attempt.cause && badge("warning", attempt.cause), attempt.why),
    facts([
      ["Offered", attempt.offered],
      ["Accepted", attempt.accepted],
      ["Remedy", attempt.fix && html("span", "", ...withCode(attempt.fix))],
    ]),
  );
}
