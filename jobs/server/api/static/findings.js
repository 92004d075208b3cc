// The findings and their plots. The server renders them with the same code as the report of `colocate scan`.

import { get } from "./api.js";
import { byId, latestOnly, showMessage } from "./dom.js";
import { duration } from "./format.js";

const PAGE_SIZE = 5;
const MAX_FINDINGS = 200;
const getLatest = latestOnly(get);
let limit = PAGE_SIZE;
let drawn = "";

/** Show the most costly findings of `cluster`. */
export async function refresh(cluster) {
  const view = await getLatest("v1/findings-view", { cluster, limit });
  if (!view) return;
  const stale = `Stale: the newest data behind these findings is ${duration(view.age_s)} old.`;
  showMessage(byId("findings-stale"), view.stale ? stale : "");
  byId("findings-more").hidden = limit >= Math.min(view.total, MAX_FINDINGS);
  if (view.html === drawn) return;
  drawn = view.html;
  const body = byId("findings-body");
  const open = [...body.querySelectorAll("details[open]")].map((details) => details.className);
  // The server escapes all names. In addition, the page's security policy blocks inline scripts and styles.
  body.replaceChildren(...new DOMParser().parseFromString(view.html, "text/html").body.children);
  for (const details of body.querySelectorAll("details")) details.open = open.includes(details.className);
}

export const resetLimit = () => {
  limit = PAGE_SIZE;
};
export const raiseLimit = () => {
  limit = Math.min(MAX_FINDINGS, 4 * limit);
};
