// Shows how full each address pool is, and the tunnels and traffic of each connection.

import { byId, html, update } from "./dom.js";
import { bytes, count, counted } from "./format.js";

/** The fullest pools and the busiest connections are listed. A note counts the others. */
const POOLS_MAX = 8;
const CONNECTIONS_MAX = 8;
/** From this share on, a pool's bar has the colour of a warning. */
const NEARLY_FULL = 0.9;

/** @param {import("./types.js").Pool} pool */
const share = (pool) => (pool.size ? pool.leased / pool.size : 1);

/** @param {import("./types.js").Usage} usage */
export function showUsage({ pools, connections, missing_nodes: missing }) {
  const fullest = [...pools].sort((a, b) => share(b) - share(a)).slice(0, POOLS_MAX);
  update(
    byId("pool-rows"),
    ...(pools.length ? fullest.map(poolRow) : [html("li", "empty", "No pools are configured")]),
  );
  const busiest = [...connections].sort((a, b) => b.ike_sas - a.ike_sas).slice(0, CONNECTIONS_MAX);
  const rows = busiest.map((it) =>
    html(
      "tr",
      "",
      html("td", "", it.name),
      ...[count(it.ike_sas), bytes(it.bytes_in), bytes(it.bytes_out)].map((text) => html("td", "number", text)),
    ),
  );
  update(byId("connection-rows"), ...rows);
  const notes = [
    pools.length > fullest.length && `${counted(pools.length - fullest.length, "emptier pool")} not shown.`,
    connections.length > busiest.length &&
      `${counted(connections.length - busiest.length, "quieter connection")} not shown.`,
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
