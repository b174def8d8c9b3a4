// Lists each connection as up, down or idle, with those that are down first.

import { PAGE_LEN, get } from "./api.js";
import { badge, html } from "./dom.js";
import { NONE, count, counted } from "./format.js";
import { link, listView, missingNote, time } from "./list.js";

const SEVERITIES = { up: "ok", down: "critical", idle: "plain" };

export const refreshConnections = listView("connections", async ({ search = "", after }) => {
  const { connections, unanswered } = await get("connections");
  const matching = connections.filter((it) => it.name.toLowerCase().includes(search.toLowerCase()));
  matching.sort((a, b) => Number(b.state === "down") - Number(a.state === "down"));
  const start = Math.max(0, Number(after) || 0);
  return {
    rows: matching.slice(start, start + PAGE_LEN).map(connectionRow),
    none: connections.length ? "No connection matches" : "No connections are configured",
    notes: [counted(matching.length, "connection"), missingNote(unanswered)],
    next: start + PAGE_LEN < matching.length ? String(start + PAGE_LEN) : null,
  };
});

/** @param {import("./types.js").ConnectionStatus} connection */
const connectionRow = ({ name, state, since, since_exact: isExact, ike_sas: tunnels, last_error: error }) =>
  html(
    "tr",
    { "data-state": state },
    html("td", "", name),
    html("td", "", badge(SEVERITIES[state], state)),
    html("td", "", time(since, isExact)),
    html("td", "number", tunnels ? link("tunnels", { search: name }, count(tunnels)) : "0"),
    html("td", "text", error ? error.why : NONE, error && html("div", "muted", time(error.at))),
  );
