// Entry point. Each section fetches its data, and refreshes periodically while the page is visible.

import { token } from "./api.js";
import * as recommend from "./recommend.js";
import * as decisions from "./decisions.js";
import { byId, h, showMessage, debounce } from "./dom.js";
import * as evidence from "./evidence.js";
import * as findings from "./findings.js";
import { timeZoneNote } from "./format.js";
import * as health from "./health.js";
import * as heatmap from "./heatmap.js";
import * as nodes from "./nodes.js";
import * as regions from "./regions.js";
import * as trials from "./trials.js";

const REFRESH_INTERVAL_MS = 15_000;
let refreshing = false;
let refreshQueued = false;

const cluster = () => byId("cluster").value;

/** Show an error message, and the sign-in form if a token is required. */
function showError(error) {
  if (error.signIn) {
    byId("main").hidden = true;
    if (byId("sign-in").hidden) {
      byId("sign-in").hidden = false;
      byId("token").focus();
    }
  } else if (!(error instanceof Error) || !error.message) {
    error = new Error("Something went wrong on this page.");
  }
  showMessage(byId("problem"), error.message);
}

function updateClusters(clusters) {
  const choice = byId("cluster");
  const current = [...choice.options].map((item) => item.value);
  if (JSON.stringify(current) !== JSON.stringify(clusters)) {
    const before = choice.value;
    choice.replaceChildren(...clusters.map((name) => h("option", { value: name }, name)));
    if (clusters.includes(before)) choice.value = before;
  }
  byId("cluster-choice").hidden = clusters.length < 2;
}

const explain = (victim, aggressor, cell) => evidence.show(cluster(), victim, aggressor, cell).catch(showError);

const SECTIONS = {
  findings: () => findings.refresh(cluster()),
  trials: () => trials.refresh(cluster()),
  nodes: () => nodes.refresh(cluster()),
  pairs: () => heatmap.refresh(cluster(), explain),
  decisions: () => decisions.refresh(cluster()),
  regions: () => regions.refresh(cluster()),
};

/** Refresh all sections. A call during a refresh queues one more refresh. */
async function refresh() {
  refreshQueued = refreshing;
  if (refreshing) return;
  refreshing = true;
  try {
    updateClusters(await health.refresh());
    byId("sign-in").hidden = true;
    byId("main").hidden = false;
    byId("forget").hidden = !token.get();
    const results = await Promise.allSettled(Object.values(SECTIONS).map((section) => section()));
    const failure = results.find((item) => item.status === "rejected");
    if (failure) throw failure.reason;
    showMessage(byId("problem"), "");
  } catch (error) {
    showError(error);
  } finally {
    refreshing = false;
    if (refreshQueued) refresh();
  }
}

/** Return a listener that refreshes one section. */
const refreshSection = (section) => () => SECTIONS[section]().then(() => showMessage(byId("problem"), ""), showError);

function listen() {
  byId("refresh").addEventListener("click", refresh);
  byId("cluster").addEventListener("change", () => {
    evidence.close();
    findings.resetLimit();
    nodes.resetLimit();
    refresh();
  });
  byId("findings-more").addEventListener("click", () => {
    findings.raiseLimit();
    refreshSection("findings")();
  });
  byId("nodes-search").addEventListener("input", nodes.resetLimit);
  byId("nodes-search").addEventListener("input", debounce(refreshSection("nodes")));
  byId("nodes-more").addEventListener("click", () => {
    nodes.raiseLimit();
    refreshSection("nodes")();
  });
  byId("pairs-search").addEventListener("input", debounce(refreshSection("pairs")));
  byId("pairs-size").addEventListener("change", refreshSection("pairs"));
  byId("decisions-search").addEventListener("input", debounce(decisions.filter));
  byId("decisions-more").addEventListener("click", decisions.more);
  for (const id of ["decisions-mode", "decisions-outcome"]) {
    byId(id).addEventListener("change", refreshSection("decisions"));
  }
  byId("sign-in").addEventListener("submit", (event) => {
    event.preventDefault();
    token.set(byId("token").value.trim());
    byId("token").value = "";
    refresh();
  });
  byId("forget").addEventListener("click", () => {
    token.forget();
    byId("forget").hidden = true;
    refresh();
  });
  document.addEventListener("visibilitychange", () => {
    if (!document.hidden && byId("repeat").checked) refresh();
  });
  setInterval(() => {
    if (!document.hidden && byId("repeat").checked && byId("sign-in").hidden) refresh();
  }, REFRESH_INTERVAL_MS);
}

byId("zone").textContent = timeZoneNote();
evidence.start();
recommend.start(cluster, () => heatmap.strongest, showError);
listen();
refresh();
