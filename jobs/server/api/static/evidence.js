// The panel that explains the estimate for one pair.

import { get } from "./api.js";
import { byId, h, table } from "./dom.js";
import { count, interval, milliseconds, percent, sentence, time } from "./format.js";

let restoreFocus = null;
let pendingRequest = null;

const fact = (name, ...value) => h("div", {}, h("dt", {}, name), h("dd", {}, ...value));
const paragraph = (name, content) => (content ? h("p", {}, h("strong", {}, `${name}: `), sentence(content)) : null);

function section(heading, items) {
  if (!items?.length) return null;
  return h("div", {}, h("h4", {}, heading), h("ul", {}, items.map((item) => h("li", {}, sentence(item)))));
}

function estimate(fit) {
  if (fit.slowdown === null) return null;
  const beyond = fit.beyond_chance;
  const chance = beyond === null ? "" : `, ${beyond ? "" : "not "}significant after testing all pairs`;
  return fact("Estimate from this pair", `${percent(fit.slowdown, true)}, standard error ${percent(fit.error)}${chance}`);
}

function figures(explanation) {
  const evidence = explanation.evidence;
  const total = evidence.runs ? ` of ${count(evidence.runs)}` : "";
  return h(
    "dl",
    {},
    fact("Verdict", explanation.verdict),
    fact("Status", explanation.status.replace("_", " ")),
    fact("Slowdown", percent(explanation.slowdown, true)),
    fact("90% interval", interval(explanation.low, explanation.high)),
    fact("Probability", explanation.probability === null ? "–" : explanation.probability.toFixed(2)),
    explanation.windows ? null : fact("Effective overlaps", count(evidence.effective_overlaps)),
    fact(explanation.windows ? "Shared windows" : "Overlapping activations", `${count(evidence.activations)}${total}`),
    evidence.alone === null ? null : fact("Activations that ran alone", count(evidence.alone)),
    estimate(explanation.estimate),
    explanation.period_start ? fact("Data from", time(explanation.period_start)) : null,
    explanation.period_end ? fact("Data until", time(explanation.period_end)) : null,
  );
}

function nodeTable(explanation) {
  const rows = explanation.evidence.nodes.map((item) => [item.node, count(item.runs), time(item.from), time(item.to)]);
  const headers = ["Node", "#Activations", "From", "To"];
  return rows.length ? table("Overlapping activations by node", headers, rows.slice(0, 20)) : null;
}

function formatEntries(pairs, format) {
  return Object.entries(pairs)
    .map(([name, value]) => `${name || "any node"} ${format(value)}`)
    .join(", ");
}

function reversePair(row) {
  if (!row) return null;
  const pair = `${row.victim} with ${row.aggressor}: ${row.verdict}`;
  if (row.probability === null) return pair;
  const probability = `probability ${row.probability.toFixed(2)}`;
  return `${pair}, slowdown ${percent(row.slowdown, true)} (${interval(row.low, row.high)}), ${probability}`;
}

const CLASSES = ["cpu", "memory", "network", "disk"];

/** Describe the resource usage of a function or another workload across all node types. */
function profile(name, rows) {
  const [row] = rows;
  if (!row) return h("li", {}, `${name}: no profile`);
  const classes = CLASSES.map((item) => `${item} ${row[item] || "unknown"}`).join(", ");
  const time = (row.p50_ms ?? null) === null ? "" : `; median duration ${milliseconds(row.p50_ms)}`;
  const dominant = row.dominant ? `; dominant: ${row.dominant}` : "";
  return h("li", {}, `${name}: ${classes}${dominant}${time} (${row.workload ? "measured" : row.source || "unknown"}).`);
}

async function readProfile(cluster, name, signal) {
  const functions = await get("v1/functions", { function: name, cluster }, signal);
  return functions.items.length ? functions : get("v1/workloads", { workload: name, cluster }, signal);
}

async function profiles(cluster, names, signal) {
  const unique = [...new Set(names)];
  const response = await Promise.all(unique.map((name) => readProfile(cluster, name, signal)));
  const rows = unique.map((name, index) => profile(name, response[index].items));
  return h("div", {}, h("h4", {}, "Resource usage"), h("ul", {}, rows));
}

function renderExplanation(explanation) {
  return [
    explanation.summary ? h("p", { class: "meaning" }, sentence(`Summary: ${explanation.summary}`)) : null,
    h("p", { class: "meaning" }, sentence(explanation.meaning)),
    figures(explanation),
    section("Evidence", explanation.windows?.observations),
    section("What to do", explanation.advice),
    nodeTable(explanation),
    paragraph("Placebo test", explanation.placebo?.meaning),
    paragraph("Naive estimate", explanation.naive?.meaning),
    paragraph("Covariates and their effect on duration", formatEntries(explanation.covariates, (value) => percent(value))),
    paragraph("Baseline duration by node type", formatEntries(explanation.baseline_ms, milliseconds)),
    paragraph("Reverse direction", reversePair(explanation.other_direction)),
    section("How to improve this estimate", explanation.missing),
    explanation.model?.model ? h("p", { class: "quiet" }, "Model ", h("code", {}, explanation.model.model), ".") : null,
  ].filter((item) => item !== null);
}

/** Show the evidence of a pair; closing the panel returns the focus to `cell`. */
export async function show(cluster, victim, aggressor, cell) {
  pendingRequest?.abort();
  pendingRequest = new AbortController();
  const current = pendingRequest;
  restoreFocus = () => (cell.isConnected ? cell : document.querySelector("#map [tabindex='0']"))?.focus();
  byId("evidence-head").textContent = `${victim} with ${aggressor}`;
  byId("evidence-body").replaceChildren(h("p", { class: "quiet" }, "Loading."));
  byId("evidence").hidden = false;
  byId("evidence-head").focus();
  try {
    const [response, usage] = await Promise.all([
      get("v1/evidence", { victim, aggressor, cluster }, current.signal),
      profiles(cluster, [victim, aggressor], current.signal),
    ]);
    byId("evidence-body").replaceChildren(...response.items.flatMap(renderExplanation), usage);
  } catch (error) {
    if (current.signal.aborted) return;
    byId("evidence-body").replaceChildren(h("p", { class: "problem" }, error.message || "Sign in to continue."));
    throw error;
  }
}

export function close() {
  if (byId("evidence").hidden) return;
  pendingRequest?.abort();
  byId("evidence").hidden = true;
  restoreFocus?.();
}

export function start() {
  byId("evidence-close").addEventListener("click", close);
  byId("evidence").addEventListener("keydown", (event) => {
    if (event.key === "Escape") close();
  });
}
