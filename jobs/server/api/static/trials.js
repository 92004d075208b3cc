// The trials, and a notice at the top of the page for each halted one. The server renders the trials with the same
// code as the report of `colocate trial status --html`.

import { get } from "./api.js";
import { byId, h, latestOnly, reconcile } from "./dom.js";

const getLatest = latestOnly(get);
let drawn = "";

const notice = (halt) => [
  h("p", { class: "problem" }, h("strong", {}, "Trial halted. "), `${halt.message} `, h("code", {}, halt.command)),
];

/** Show the trials of `cluster`. */
export async function refresh(cluster) {
  const view = await getLatest("v1/trials-view", { cluster });
  if (!view) return;
  reconcile(byId("halts"), view.halts, (halt) => halt.command, notice);
  if (view.html === drawn) return;
  drawn = view.html;
  // The server escapes all names. In addition, the page's security policy blocks inline scripts and styles.
  byId("trials-body").replaceChildren(...new DOMParser().parseFromString(view.html, "text/html").body.children);
}
