// The interference heat map: a grid with one tab stop and arrow-key navigation.

import { get } from "./api.js";
import { byId, h, latestOnly, setText } from "./dom.js";
import { count, interval, percent } from "./format.js";

const STEPS = [0.05, 0.2, 0.5, 1];
const getLatest = latestOnly(get);
let drawn = "";
let buttons = [];
let names = [[], []];
let current = [0, 0];

const hasEstimate = (cell) => cell && cell.status !== "unknown" && cell.slowdown !== null;

function shade(cell) {
  return hasEstimate(cell) ? `b${STEPS.filter((step) => cell.slowdown >= step).length}` : "none";
}

/** Show one decimal only below 10%, where it matters. */
function formatPercent(percents) {
  return percents < 10 ? percents.toFixed(1).replace(/\.0$/, "") : String(Math.round(percents));
}

function cellText(cell) {
  if (!cell) return "";
  if (!hasEstimate(cell)) return "?";
  const number = formatPercent(100 * cell.slowdown);
  if (cell.status === "predicted") return `(${number})`;
  return ["shared_cause", "related"].includes(cell.status) ? `~${number}` : number;
}

function cellLabel(victim, aggressor, cell) {
  const pair = `${victim} with ${aggressor}`;
  if (!cell) return `${pair}: no data`;
  if (!hasEstimate(cell)) return `${pair}: unknown, ${count(cell.effective_overlaps)} effective overlaps`;
  const status = cell.status.replace("_", " ");
  const range = interval(cell.low, cell.high);
  return `${pair}: slowdown ${percent(cell.slowdown, true)}, 90% interval ${range}, ${status}, verdict ${cell.verdict}`;
}

function focus(row, column) {
  const [before, target] = [buttons[current[0]]?.[current[1]], buttons[row]?.[column]];
  if (!target) return;
  if (before) before.tabIndex = -1;
  target.tabIndex = 0;
  current = [row, column];
  target.focus();
}

function onKeyDown(event) {
  const place = event.target.dataset?.place?.split(",").map(Number);
  if (!place) return;
  const [row, column] = place;
  const [last, end] = [buttons.length - 1, buttons[0].length - 1];
  const toCorner = event.ctrlKey || event.metaKey;
  const to = {
    ArrowUp: [Math.max(0, row - 1), column],
    ArrowDown: [Math.min(last, row + 1), column],
    ArrowLeft: [row, Math.max(0, column - 1)],
    ArrowRight: [row, Math.min(end, column + 1)],
    PageUp: [Math.max(0, row - 5), column],
    PageDown: [Math.min(last, row + 5), column],
    Home: [toCorner ? 0 : row, 0],
    End: [toCorner ? last : row, end],
  }[event.key];
  if (!to) return;
  event.preventDefault();
  focus(...to);
}

function grid(map, onSelect) {
  const cells = new Map(map.cells.map((cell) => [`${cell.victim}\n${cell.aggressor}`, cell]));
  buttons = map.victims.map((victim, row) =>
    map.aggressors.map((aggressor, column) => {
      const cell = cells.get(`${victim}\n${aggressor}`);
      return h(
        "button",
        {
          type: "button",
          class: `cell ${shade(cell)}`,
          tabindex: -1,
          "aria-label": cellLabel(victim, aggressor, cell),
          title: cellLabel(victim, aggressor, cell),
          "data-place": `${row},${column}`,
          on: {
            click: (event) => {
              focus(row, column);
              onSelect(victim, aggressor, event.currentTarget);
            },
          },
        },
        cellText(cell),
      );
    }),
  );
  const head = h(
    "tr",
    {},
    h("td", { class: "corner" }, h("span", {}, "victim"), h("span", {}, "aggressor")),
    map.aggressors.map((name) => h("th", { scope: "col", title: name }, h("span", {}, name))),
  );
  const rows = map.victims.map((name, row) =>
    h(
      "tr",
      {},
      h("th", { scope: "row", title: name }, h("span", {}, name)),
      buttons[row].map((button) => h("td", { role: "gridcell" }, button)),
    ),
  );
  return h(
    "table",
    {
      role: "grid",
      class: "heat",
      "aria-labelledby": "interference-head",
      "aria-describedby": "map-help",
      on: { keydown: onKeyDown },
    },
    h("thead", {}, head),
    h("tbody", {}, rows),
  );
}

function summary(map, search) {
  if (!map.victims.length) {
    return search ? `No pair contains a workload matching “${search}”.` : "No pairs have been estimated yet.";
  }
  const part = (names, total, role) =>
    names.length < total
      ? `the ${count(names.length)} strongest of ${count(total)} ${role}s`
      : `${count(total)} ${role}${total === 1 ? "" : "s"}`;
  const matching = search ? `, from pairs matching “${search}”` : "";
  const victims = part(map.victims, map.victims_total, "victim");
  return `Rows: ${victims}. Columns: ${part(map.aggressors, map.aggressors_total, "aggressor")}${matching}.`;
}

/** Name of the displayed victim with the largest slowdown. */
export let strongest = "";

/** Draw the map of `cluster`. `onSelect` receives the victim, aggressor and cell that the user selects. */
export async function refresh(cluster, onSelect) {
  const search = byId("pairs-search").value.trim();
  const map = await getLatest("v1/heat-map", { cluster, search, size: byId("pairs-size").value });
  if (!map) return;
  setText(byId("pairs-count"), summary(map, search));
  strongest = search ? strongest : (map.victims[0] ?? "");
  const serialized = JSON.stringify([map.victims, map.aggressors, map.cells]);
  if (serialized === drawn) return;
  const container = byId("map");
  const hadFocus = container.contains(document.activeElement);
  const pair = [names[0][current[0]], names[1][current[1]]];
  drawn = serialized;
  names = [map.victims, map.aggressors];
  current = names.map((item, axis) => Math.max(0, item.indexOf(pair[axis])));
  if (!map.victims.length) {
    buttons = [];
    container.replaceChildren();
    return;
  }
  container.replaceChildren(grid(map, onSelect));
  if (hadFocus) focus(...current);
  else buttons[current[0]][current[1]].tabIndex = 0;
}
