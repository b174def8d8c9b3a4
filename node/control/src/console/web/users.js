// Lists the managed users. The node searches and pages them.

import { actionButton } from "./actions.js";
import { get } from "./api.js";
import { badge, html } from "./dom.js";
import { NONE, count } from "./format.js";
import { link, listView, time } from "./list.js";

listView("users", async ({ search = "", after = "" }) => {
  const { users, next } = await get("users", { search, after });
  return { rows: users.map(userRow), none: search || after ? "No user matches" : "No managed users", notes: [], next };
});

/** @param {import("./types.js").User} user */
const userRow = (user) =>
  html(
    "tr",
    "",
    html("td", "", link("sessions", { peer: user.name }, user.name)),
    html("td", "", badge(user.state === "active" ? "ok" : "warning", user.state)),
    html("td", "", user.groups.join(", ") || NONE),
    html("td", "", user.addresses.join(", ") || NONE),
    html("td", "number", user.tunnels ? link("tunnels", { search: user.name }, count(user.tunnels)) : "0"),
    html("td", "", time(user.last_login_at)),
    html("td", "", time(user.expires_at)),
    html("td", "number", actionButton(user.state === "disabled" ? "enable" : "disable", user.name)),
  );
