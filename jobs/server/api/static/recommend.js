// The form that requests a recommendation for a pasted pod manifest.

import { post } from "./api.js";
import { byId, h, showMessage, table } from "./dom.js";
import { count, sentence } from "./format.js";

const MAX_NODES = 50;
let latestRequest = 0;

const OUTCOMES = {
  patched: "the pod would get the affinity below",
  unchanged: "the pod would not change",
  skipped: "the pod would be skipped",
};

function headline(result) {
  const verdict = result.satisfiable ? "This pod can be placed" : "No node meets this pod's requirements";
  const best = result.satisfiable && result.nodes.length ? `; the best node is ${result.nodes[0].name}` : "";
  const effect = result.mode === "observe" ? "pods are never changed" : OUTCOMES[result.outcome] ?? result.outcome;
  return `${verdict}${best}. In mode ${result.mode}, ${effect}.`;
}

// Truncate to one decimal. Further digits only encode tie-breakers and are not a quantity.
const score = (exact) => (Math.floor(exact * 10 + 1e-9) / 10).toFixed(1);

function nodes(ranked) {
  const rows = ranked
    .slice(0, MAX_NODES)
    .map((item, index) => [String(index + 1), item.name, score(item.score), item.reasons.join("; ")]);
  const caption = ranked.length > MAX_NODES ? `Top ${MAX_NODES} of ${count(ranked.length)} nodes` : "Nodes, best first";
  return rows.length ? table(caption, ["#Rank", "Node", "#Score", "Reasons"], rows) : null;
}

const jsonDetails = (name, value) =>
  h("details", {}, h("summary", {}, name), h("pre", { tabindex: 0 }, JSON.stringify(value, null, 2)));

function renderRecommendation(result) {
  const other = ["hpa", "hosts", "disks"].filter((part) => result[part]);
  return [
    h("h3", {}, result.satisfiable ? "Recommendation" : "Unsatisfiable"),
    h("p", { class: result.satisfiable ? "meaning" : "meaning bad" }, headline(result)),
    h("h4", {}, "Reasons"),
    h(
      "ul",
      { class: "reasons" },
      result.reasons.map((item) => h("li", {}, sentence(item.sentence), " ", h("code", { class: "quiet" }, item.rule))),
    ),
    result.skipped_rules.length ? h("p", { class: "problem" }, `Skipped rules: ${result.skipped_rules.join(", ")}.`) : null,
    nodes(result.nodes),
    jsonDetails("Affinity, as JSON (also valid YAML)", { affinity: result.affinity }),
    result.patch.length ? jsonDetails("JSON Patch", result.patch) : null,
    ...other.map((part) => jsonDetails(part.toUpperCase(), result[part])),
    h("p", { class: "quiet" }, "From snapshot ", h("code", {}, result.snapshot), "."),
  ].filter((item) => item !== null);
}

async function submit(cluster, onError) {
  const requestId = ++latestRequest;
  const pod = byId("pod");
  const showError = (message) => {
    showMessage(byId("pod-problem"), message);
    pod.setAttribute("aria-invalid", String(Boolean(message)));
  };
  showError("");
  try {
    const result = await post("v1/recommendations", pod.value, { cluster, mode: byId("mode").value });
    if (requestId === latestRequest) byId("recommendation").replaceChildren(...renderRecommendation(result));
  } catch (error) {
    if (requestId !== latestRequest) return;
    byId("recommendation").replaceChildren();
    if (error.message) showError(error.message);
    if (error.signIn || !error.message) onError(error);
  }
}

const KINDS = new Map(["Deployment", "StatefulSet", "CronJob", "Job"].map((kind) => [kind.toLowerCase(), kind]));

/** Return the manifest of a pod that belongs to the named workload or function. */
function example(name) {
  const [namespace, ...rest] = (name || "guest/hello").split("/");
  const quote = (value) => JSON.stringify(value);
  const kind = rest.length === 2 ? KINDS.get(rest[0]) : undefined;
  if (kind) {
    return `apiVersion: v1
kind: Pod
metadata:
  name: example
  namespace: ${quote(namespace)}
  ownerReferences:
  - {kind: ${kind}, name: ${quote(rest[1])}, controller: true}
spec:
  containers:
  - {name: app, image: example}
`;
  }
  return `apiVersion: v1
kind: Pod
metadata:
  name: example
  namespace: openwhisk
  labels:
    openwhisk/namespace: ${quote(namespace)}
    openwhisk/action: ${quote(rest.at(-1) ?? namespace)}
spec:
  containers:
  - name: user-action
    image: example
    resources:
      requests: {cpu: 100m, memory: 256Mi}
`;
}

/** Set up the form. `cluster` returns the selected cluster; `strongest` returns a workload name for the example. */
export function start(cluster, strongest, onError) {
  byId("recommend-form").addEventListener("submit", (event) => {
    event.preventDefault();
    submit(cluster(), onError);
  });
  byId("pod").addEventListener("keydown", (event) => {
    if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) byId("recommend-form").requestSubmit();
  });
  byId("example").addEventListener("click", () => {
    byId("pod").value = example(strongest());
    byId("pod").focus();
  });
}
