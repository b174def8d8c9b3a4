// Shows how full each address pool is, and the tunnels and traffic of each connection.

import { badge, byId, html, update } from "./dom.js";
import { bytes, count, counted } from "./format.js";
import { link } from "./list.js";

/** The fullest pools are listed, and the connections that are down or busiest. A note counts the others. */
const POOLS_MAX = 8;
const CONNECTIONS_MAX = 8;
/** From this share on, a pool's bar has the colour of a warning. */
const NEARLY_FULL = 0.9;

/** @param {import("./types.js").Pool} pool */
const share = (pool) => (pool.size ? pool.leased / pool.size : 1);

/** @param {import("./types.js").Usage} usage @param {import("./types.js").ConnectionStatus[]} states */
export function showUsage({ pools, connections, missing_nodes: missing }, states) {
  const fullest = [...pools].sort((a, b) => share(b) - share(a)).slice(0, POOLS_MAX);
  update(
    byId("pool-rows"),
    ...(pools.length ? fullest.map(poolRow) : [html("li", "empty", "No pools are configured")]),
  );
  const down = new Set(states.filter((it) => it.state === "down").map((it) => it.name));
  const busiest = [...connections]
    .sort((a, b) => Number(down.has(b.name)) - Number(down.has(a.name)) || b.ike_sas - a.ike_sas)
    .slice(0, CONNECTIONS_MAX);
  const rows = busiest.map((it) =>
    html(
      "tr",
      "",
      html("td", "", link("connections", { search: it.name }, it.name), down.has(it.name) && badge("critical", "down")),
      ...[count(it.ike_sas), bytes(it.bytes_in), bytes(it.bytes_out)].map((text) => html("td", "number", text)),
    ),
  );
  update(byId("connection-rows"), ...rows);
  const notes = [
    pools.length > fullest.length && `${counted(pools.length - fullest.length, "emptier pool")} not shown.`,
    connections.length > busiest.length &&
      `${counted(connections.length - busiest.length, "more connection")} not shown.`,
    missing.length > 0 && `The bytes counted by ${missing.join(", ")} are missing.`,
  ];
  update(byId("usage-note"), notes.filter(Boolean).join(" "));
}

/** @param {import("./types.js").Pool} pool */
function poolRow(pool) {
  const severity = share(pool) >= 1 ? "critical" : share(pool) >= NEARLY_FULL ? "warning" : "info";
  const size = pool.size > 2 ** 32 ? "over 4 billion" : count(pool.size);
  return html(
    "li",
    `is-${severity}`,
    html("span", "", html("b", "", pool.name), html("span", "muted", pool.family === "ipv6" ? " IPv6" : " IPv4")),
    html("span", "number muted", `${count(pool.leased)} of ${size} · ${Math.floor(100 * share(pool))} %`),
    html("div", "meter", html("i", { style: `width: ${pool.leased ? Math.max(0.5, 100 * share(pool)) : 0}%` })),
  );
}
