// The table of recent decisions. Reasons are loaded when a row is expanded.

import { get } from "./api.js";
import { byId, h, latestOnly, reconcile, setText } from "./dom.js";
import { NONE, count, milliseconds, percent, sentence, time } from "./format.js";

const LIMIT = 200;
const INITIAL_ROWS = 20;
const MAX_NODES = 5;
const getLatest = latestOnly(get);
const expanded = new Set();
const documents = new Map();
let visibleRows = INITIAL_ROWS;
let fetched = { total: 0, items: [] };

/** Format the model's estimate of the pod's harm on its node, and on an average node on which it could have run. */
function harm(item) {
  return Number.isFinite(item.harm) ? `${percent(item.harm)} / ${percent(item.baseline_harm)}` : NONE;
}

function reasons(document) {
  const entries = document?.reasons ?? [];
  const nodes = document?.nodes ?? [];
  return [
    entries.length
      ? h(
          "ul",
          {},
          entries.map((item) => h("li", {}, sentence(item.sentence), " ", h("code", { class: "quiet" }, item.rule))),
        )
      : h("p", { class: "quiet" }, "No reasons were recorded."),
    nodes.length
      ? h(
          "div",
          {},
          h("p", {}, `Top nodes, of ${count(nodes.length)} ranked:`),
          h(
            "ol",
            {},
            nodes
              .slice(0, MAX_NODES)
              .map((item) =>
                h("li", {}, item.name, h("span", { class: "quiet" }, ` ${(item.reasons ?? []).join("; ")}`)),
              ),
          ),
        )
      : null,
  ].filter((item) => item !== null);
}

async function loadDetails(row, decision) {
  const cell = row.firstElementChild;
  if (!documents.has(decision)) {
    cell.replaceChildren(h("p", { class: "quiet" }, "Loading."));
    try {
      documents.set(decision, (await get(`v1/decisions/${encodeURIComponent(decision)}`)).document);
    } catch (error) {
      cell.replaceChildren(h("p", { class: "problem", role: "alert" }, error.message || "Sign in to continue."));
      return;
    }
  }
  cell.replaceChildren(...reasons(documents.get(decision)));
}

function rows(item) {
  const name = `${item.namespace}/${item.pod || "(not named yet)"}`;
  const id = `why-${item.decision}`;
  const details = h("tr", { class: "details", id, hidden: !expanded.has(item.decision) }, h("td", { colspan: 10 }));
  const toggle = h(
    "button",
    {
      type: "button",
      "aria-expanded": expanded.has(item.decision),
      "aria-controls": id,
      "aria-label": `Reasons for ${name}`,
      "data-focus": item.decision,
      on: {
        click: () => {
          details.hidden = !details.hidden;
          toggle.setAttribute("aria-expanded", String(!details.hidden));
          if (details.hidden) expanded.delete(item.decision);
          else {
            expanded.add(item.decision);
            loadDetails(details, item.decision);
          }
        },
      },
    },
    "Reasons",
  );
  if (expanded.has(item.decision)) loadDetails(details, item.decision);
  const outcome = item.satisfiable ? item.outcome : `${item.outcome}, unsatisfiable`;
  return [
    h(
      "tr",
      {},
      h("td", {}, time(item.at)),
      h("th", { scope: "row" }, name),
      h("td", {}, item.function || h("span", { class: "quiet" }, "unknown")),
      h("td", {}, item.mode),
      h("td", {}, outcome),
      h("td", {}, item.node ?? "–"),
      h("td", { class: "number" }, harm(item)),
      h("td", { class: "number" }, milliseconds(item.p50_ms)),
      h("td", { class: "number" }, milliseconds(item.usual_ms)),
      h("td", {}, toggle),
    ),
    details,
  ];
}

/** Show the fetched decisions that match the filter. */
export function filter() {
  const search = byId("decisions-search").value.trim().toLowerCase();
  const matches = (item) =>
    [item.namespace, item.pod, item.function, item.node].some((item) => (item ?? "").toLowerCase().includes(search));
  const shown = search ? fetched.items.filter(matches) : fetched.items;
  const fetchedCount = fetched.items.length;
  const page = shown.slice(0, visibleRows);
  const matching = search ? ` matching “${search}” among the last ${count(fetchedCount)}` : "";
  const complete = page.length === shown.length;
  const amount = complete ? count(shown.length) : `The newest ${count(page.length)} of ${count(shown.length)}`;
  setText(byId("decisions-count"), `${amount} ${shown.length === 1 ? "decision" : "decisions"}${matching}.`);
  byId("decisions-more").hidden = complete;
  reconcile(byId("decision-rows"), page, (item) => item.decision, rows);
}

export function more() {
  visibleRows = LIMIT;
  filter();
}

/** Show the newest decisions of `cluster`. */
export async function refresh(cluster) {
  const query = { cluster, limit: LIMIT, mode: byId("decisions-mode").value, outcome: byId("decisions-outcome").value };
  const page = await getLatest("v1/decisions", query);
  if (!page) return;
  fetched = page;
  filter();
}
