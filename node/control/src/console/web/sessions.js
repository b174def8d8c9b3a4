// Lists the open and past sessions, latest start first. The nodes search and page them.

import { get } from "./api.js";
import { badge, html } from "./dom.js";
import { NONE, bytes, dateTime, duration } from "./format.js";
import { link, listView, missingNote, time } from "./list.js";

listView("sessions", async ({ peer = "", address = "", since = "", until = "", after = "" }) => {
  const query = { peer, address, since: unixMs(since), until: unixMs(until), after };
  const { sessions, gaps, unanswered, copying, next } = await get("sessions", query);
  const periods = gaps.map(({ from, to }) => `${from ? `from ${dateTime(from)} to` : "before"} ${dateTime(to)}`);
  const notes = [
    missingNote(unanswered),
    copying.length > 0 && `The history is still being copied to ${copying.join(", ")}`,
    gaps.length > 0 && `Sessions may be missing ${periods.join(", and ")}`,
  ];
  return { rows: sessions.map(sessionRow), none: next ? "No match on this page" : "No session matches", notes, next };
});

/** @param {string} text */
function unixMs(text) {
  if (text && Number.isNaN(Date.parse(text))) throw new Error(`"${text}" is not a time`);
  return text && String(Math.max(0, Date.parse(text)));
}

/** @param {import("./types.js").Session} session */
function sessionRow(session) {
  /** @param {number | null} value */
  const total = (value) => html("td", "number", value === null ? NONE : `${session.bytes_exact ? "" : "≥ "}${bytes(value)}`);
  const outer = [...session.outer_addresses, ...(session.outer_addresses_omitted ? ["and more"] : [])];
  return html(
    "tr",
    "",
    html("td", "", link("sessions", { peer: session.peer_id }, session.peer_id), html("div", "muted", session.connection)),
    html("td", "", ...outer.map((address) => html("div", "", address))),
    html("td", "", ...session.inner_addresses.map((address) => html("div", "", link("sessions", { address }, address)))),
    html("td", "", time(session.start, session.start_exact)),
    html("td", "", session.end ? time(session.end, session.end_exact) : badge("ok", "open"), html("div", "muted", session.reason)),
    html("td", "number", duration(session.duration_s)),
    total(session.bytes_in),
    total(session.bytes_out),
  );
}
