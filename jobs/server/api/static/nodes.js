// The table of nodes, with their load and functions.

import { get } from "./api.js";
import { byId, h, latestOnly, reconcile, setText } from "./dom.js";
import { bytes, cores, count, percent, time } from "./format.js";

const PAGE_SIZE = 50;
const MAX_ROWS = 1000;
const VISIBLE_FUNCTIONS = 8;
const getLatest = latestOnly(get);
let limit = PAGE_SIZE;

function bar(ratio) {
  const filled = h("span", { class: ratio >= 0.9 ? "full" : ratio >= 0.7 ? "high" : "" });
  filled.style.width = `${Math.min(100, Math.max(0, 100 * ratio))}%`;
  return h("span", { class: "bar", "aria-hidden": "true" }, filled);
}

function usage(ratio, used, total) {
  if (ratio === null) return h("span", { class: "quiet" }, "not measured");
  const amounts = h("span", { class: "quiet" }, `${used} of ${total}`);
  return [bar(ratio), h("span", { class: "share" }, percent(ratio)), amounts];
}

function state(node) {
  const [kind, mark, label] = !node.ready
    ? ["bad", "✖", "not ready"]
    : node.schedulable
      ? ["good", "●", "ready"]
      : ["fair", "▲", "cordoned"];
  return h("span", { class: `state ${kind}` }, h("span", { "aria-hidden": "true", class: "mark" }, mark), ` ${label}`);
}

const chip = (item) =>
  h(
    "li",
    {},
    h("span", { class: "name" }, item.function),
    h("span", { class: "quiet" }, ` ${count(item.pods)}; ${item.running >= 0.005 ? item.running.toFixed(2) : "0"}`),
  );

/** List the first few functions that have pods on the node, and collapse the others. */
function functions(node) {
  if (!node.functions.length) return h("span", { class: "quiet" }, "none");
  const withPods = node.functions.filter((item) => item.pods).slice(0, VISIBLE_FUNCTIONS);
  const rest = node.functions.slice(withPods.length);
  const visible = h("ul", { class: "chips" }, withPods.map(chip));
  if (!rest.length) return visible;
  const omitted = node.functions_total - node.functions.length;
  const more = h("ul", { class: "chips" }, rest.map(chip), omitted ? h("li", {}, `and ${count(omitted)} more`) : null);
  const number = count(node.functions_total - withPods.length);
  const name = withPods.length ? `${number} more` : `${number} without pods`;
  const summary = h("summary", { "data-focus": node.node, "aria-label": `${name} functions on ${node.node}` }, name);
  return [withPods.length ? visible : null, h("details", {}, summary, more)];
}

const row = (node) => [
  h(
    "tr",
    {},
    h("th", { scope: "row" }, node.node),
    h("td", {}, state(node)),
    h("td", { class: "use" }, usage(node.cpu_ratio, cores(node.cpu_used_cores), `${cores(node.cpu_cores)} cores`)),
    h("td", { class: "use" }, usage(node.memory_ratio, bytes(node.memory_used_bytes), bytes(node.memory_bytes))),
    h("td", { class: "number" }, count(node.pods_now)),
    h("td", {}, functions(node)),
    h("td", {}, time(node.used_at)),
    h("td", {}, h("code", {}, node.node_type || "–")),
  ),
];

/** Show the busiest nodes of `cluster` that match the search. */
export async function refresh(cluster) {
  const search = byId("nodes-search").value.trim();
  const page = await getLatest("v1/loads", { cluster, search, limit });
  if (!page) return;
  const matching = search ? ` matching “${search}”` : "";
  const shown = page.items.length;
  setText(
    byId("nodes-count"),
    shown < page.total
      ? `The ${count(shown)} busiest of ${count(page.total)} nodes${matching}.`
      : `${count(page.total)} ${page.total === 1 ? "node" : "nodes"}${matching}, busiest first.`,
  );
  byId("nodes-more").hidden = shown >= page.total || limit >= MAX_ROWS;
  reconcile(byId("node-rows"), page.items, (node) => node.node, row);
}

export const resetLimit = () => {
  limit = PAGE_SIZE;
};
export const raiseLimit = () => {
  limit = Math.min(MAX_ROWS, 2 * limit);
};
