// Lists the revisions of the configuration. The role `admin` can also read their text.

import { call, get, role } from "./api.js";
import { badge, html } from "./dom.js";
import { NONE } from "./format.js";
import { link, listView, time } from "./list.js";

listView("revisions", async ({ revision: wanted }) => {
  const [{ revisions }, mayRead] = [await get("revisions"), role() === "admin"];
  const opened = revisions.find((it) => String(it.revision) === wanted);
  const shown = mayRead && opened && (await call("config_show", { revision: opened.revision }));
  const rows = revisions.flatMap((it, index) => {
    const revision = String(it.revision);
    const row = html(
      "tr",
      it === opened ? "open" : "",
      html("td", "", mayRead ? link("revisions", it === opened ? {} : { revision }, revision) : revision),
      html("td", "", index === 0 && badge("ok", "newest")),
      html("td", "", time(it.applied_at)),
      html("td", "", it.node),
      html("td", "text", [it.rollback_of && `Copy of revision ${it.rollback_of}`, it.comment].filter(Boolean).join(": ") || NONE),
    );
    return shown && it === opened ? [row, html("tr", "open", html("td", { colspan: 5 }, html("pre", "", shown.toml)))] : [row];
  });
  const notes = [
    Boolean(wanted) && !opened && `Revision ${wanted} is not in the history`,
    !mayRead && "The text of a revision needs an API token with the role admin",
  ];
  return { rows, none: "No configuration has been applied", notes };
});
