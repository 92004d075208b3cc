// Fetches the content of the current URL, and handles the forms. The server renders all data.

import { drawCharts } from "./charts.js";

const SCOPE = ["namespace", "since", "until"];
const TIMEOUT_MS = 30_000;
const REFRESH_MS = 60_000;
const ROOT = new URL("..", import.meta.url);

const byId = (id) => document.getElementById(id);
const currentPage = () => location.pathname.split("/").at(-1);
let latestLoad = 0;
let loadedQuery = "";
/** The form of the page Placement and its answer. They outlive the content, also while the reader signs in again. */
let draft = null;

/** Request HTML from the server. Returns its `nodes`, or else a `problem` and whether a token would help. */
async function request(path, options = {}) {
  try {
    const signal = AbortSignal.timeout(TIMEOUT_MS);
    const response = await fetch(new URL(`v1/${path}`, ROOT), { ...options, signal });
    const isPage = response.status === 400 && response.headers.get("Content-Type")?.startsWith("text/html"); // A bad range.
    if (!response.ok && !isPage) return await describeFailure(response);
    const { body } = new DOMParser().parseFromString(await response.text(), "text/html");
    body.querySelectorAll(".plan code").forEach(addCopyButton);
    return { nodes: [...body.childNodes] };
  } catch (error) {
    if (error.name === "TimeoutError") return { problem: `The service did not respond within ${TIMEOUT_MS / 1000} s.` };
    return { problem: "Cannot reach the service. Reload the page to try again." };
  }
}

async function describeFailure(response) {
  const { detail = "" } = await response.json().catch(() => ({}));
  if (response.status === 401) {
    if (!response.headers.has("WWW-Authenticate")) return { problem: "The service requires a client certificate." };
    return { problem: detail.includes("session") ? "Your session has expired. Sign in again." : "", needsToken: true };
  }
  return { problem: detail || `The service responded with status ${response.status}.`, needsToken: response.status === 403 };
}

function addCopyButton(code) {
  const button = Object.assign(document.createElement("button"), { textContent: "Copy", ariaLive: "polite" });
  const row = Object.assign(document.createElement("div"), { className: "copyable" });
  code.replaceWith(row);
  row.append(code, button);
  button.addEventListener("click", async () => {
    try {
      await navigator.clipboard.writeText(code.textContent);
      button.textContent = "Copied";
    } catch {
      getSelection().selectAllChildren(code); // Only HTTPS and localhost have a clipboard.
      button.textContent = "Selected";
    }
  });
}

async function load({ isRefresh = false } = {}) {
  const thisLoad = ++latestLoad;
  loadedQuery = location.search;
  const content = byId("content");
  content.ariaBusy = "true";
  const headers = { "Time-Zone": Intl.DateTimeFormat().resolvedOptions().timeZone };
  const { nodes = [], problem = "", needsToken = false } = await request(`pages/${currentPage()}${location.search}`, { headers });
  if (thisLoad !== latestLoad) return;
  const isFirst = !content.hasChildNodes();
  if (isRefresh && !isFirst && !nodes.length && !needsToken) {
    content.ariaBusy = "false";
    showProblem(`${problem} The data below is from the last successful refresh.`);
    return;
  }
  const focused = document.activeElement.id;
  const search = byId("search")?.value;
  content.style.minHeight = `${content.offsetHeight}px`; // Keeps the scroll position until the charts are drawn.
  content.replaceChildren(...nodes);
  if (isRefresh && search && byId("search")) byId("search").value = search;
  restoreDraft();
  const zone = byId("namespaces")?.dataset.zone ?? "UTC";
  byId("zone").textContent = zone;
  drawCharts(content, zone, selectDraggedRange);
  requestAnimationFrame(() => (content.style.minHeight = ""));
  content.ariaBusy = "false";
  showProblem(problem);
  byId("sign-in").hidden = !needsToken;
  byId("sign-out").hidden = nodes.length ? !byId("namespaces")?.dataset.session : !problem;
  document.title = [content.querySelector("h1")?.textContent, "Co-location Advisor"].filter(Boolean).join(" · ");
  byId(needsToken ? "token" : focused)?.focus({ preventScroll: true });
  if (isFirst || !isRefresh) updateNavigation(); // A refresh must not reset a half-entered namespace or range.
  if (isFirst) requestAnimationFrame(revealTarget);
}

const showProblem = (text) => Object.assign(byId("problem"), { textContent: text, hidden: !text });

/** Carry the reader's manifest over to the new form. Its answer holds only for the same cluster and namespace. */
function restoreDraft() {
  const form = byId("recommend");
  if (!form) return;
  if (draft) {
    const { manifest, mode } = draft.form.elements;
    if (manifest.value !== manifest.defaultValue || draft.answer.hasChildNodes()) form.elements.manifest.value = manifest.value;
    form.elements.mode.value = mode.value;
    const hasSameScope = ["cluster", "namespace"].every((name) => form.dataset[name] === draft.form.dataset[name]);
    if (hasSameScope) byId("answer").replaceWith(draft.answer);
  } else if (history.state?.manifest) form.elements.manifest.value = history.state.manifest; // The reader came back.
  draft = { form, answer: byId("answer") };
}

/** Load new data, unless that would undo what the reader is doing. */
function refresh() {
  const inUse = "#sign-in:not([hidden]), #content :is(details[open], [data-chart]:hover), :is(input, select, textarea):focus";
  if (!document.hidden && !document.querySelector(inUse) && getSelection().isCollapsed) load({ isRefresh: true });
}

function updateNavigation() {
  const query = new URLSearchParams(location.search);
  const { selected, pages: allowed } = byId("namespaces")?.dataset ?? {};
  if (selected) query.set("namespace", selected);
  if (byId("cluster")) query.set("cluster", byId("cluster").value);
  for (const name of SCOPE) byId(name).value = query.get(name) ?? "";
  for (const picker of document.querySelectorAll("[data-sets]")) {
    const at = new Date(byId("namespaces")?.dataset[picker.id] ?? byId(picker.dataset.sets).value);
    picker.valueAsNumber = 60_000 * (Math.floor(at / 60_000) - at.getTimezoneOffset());
  }
  const isPreset = !query.get("until") && [...byId("range").options].some(({ value }) => value === byId("since").value);
  byId("range").value = isPreset ? byId("since").value : "custom";
  const scope = new URLSearchParams([...query].filter(([name]) => ["cluster", ...SCOPE].includes(name)));
  for (const link of document.querySelectorAll("nav a")) {
    const pages = [link.pathname.split("/").at(-1), ...(link.dataset.children ?? "").split(" ")];
    link.ariaCurrent = pages.includes(currentPage()) ? "page" : null;
    link.search = scope;
    link.hidden = Boolean(allowed) && !allowed.split(" ").includes(pages[0]);
  }
}

function revealTarget() {
  const target = byId(location.hash.slice(1));
  if (target?.matches("details")) target.open = true;
  target?.scrollIntoView();
}

/** Show another selection of this page's rows, and keep the scroll position. */
function reloadWith(url) {
  history.replaceState(history.state, "", url);
  load();
}

const applyFilters = (form) => reloadWith(withParameters(new FormData(form)));

/** Show another namespace or range. The browser's Back button returns to this one. */
function selectScope(parameters) {
  history.pushState(null, "", withParameters(parameters));
  return load();
}

/** The answer about a range is at the top of a workload's page, far above most of its charts. */
async function selectDraggedRange(since, until) {
  await selectScope(Object.entries({ since, until }));
  requestAnimationFrame(() => byId("why")?.scrollIntoView());
}

function withParameters(parameters) {
  const url = new URL(location);
  url.searchParams.delete("offset");
  if (byId("cluster")) url.searchParams.set("cluster", byId("cluster").value);
  for (const [name, value] of parameters) {
    if (value.trim()) url.searchParams.set(name, value.trim());
    else url.searchParams.delete(name);
  }
  return url;
}

async function recommend(form) {
  const query = new URLSearchParams({ cluster: form.dataset.cluster, mode: byId("mode").value });
  if (form.dataset.namespace) query.set("namespace", form.dataset.namespace);
  const answer = document.createElement("div");
  byId("answer").replaceChildren(answer);
  const { nodes, problem, needsToken } = await request(`pages/recommendations?${query}`, { method: "POST", body: byId("manifest").value });
  if (nodes) answer.append(...nodes);
  else if (needsToken) load();
  else Object.assign(answer, { textContent: problem, className: "problem", role: "alert" });
}

async function signIn(form) {
  const headers = { Authorization: `Bearer ${byId("token").value.trim()}` };
  form.reset();
  const { nodes, problem, needsToken } = await request("session", { method: "POST", headers });
  if (nodes) load();
  else showProblem(needsToken ? "The service rejected this token." : problem);
}

document.addEventListener("submit", (event) => {
  event.preventDefault();
  const handle = { "sign-in": signIn, recommend, scope: (form) => selectScope(new FormData(form)) }[event.target.id] ?? applyFilters;
  handle(event.target);
});
document.addEventListener("change", ({ target }) => {
  // The URL holds UTC, so that a link means the same time to a reader in another zone.
  if (target.dataset.sets) byId(target.dataset.sets).value = new Date(target.value).toJSON()?.replace(".000", "") ?? "";
  if (target.id === "range" && target.value !== "custom") selectScope(Object.entries({ since: target.value, until: "" }));
  if (target.id === "cluster" && byId("recommend")) selectScope([]);
  else if (target.id === "cluster") {
    updateNavigation();
    document.querySelector("nav [aria-current]").click();
  }
});
document.addEventListener("input", ({ target }) => {
  if (!target.closest("#recommend")) return;
  byId("answer").replaceChildren(); // It was the answer to another question.
  history.replaceState({ manifest: byId("manifest").value }, "");
});
document.addEventListener("click", (event) => {
  if (!event.target.matches("a.in-place") || event.ctrlKey || event.metaKey) return;
  event.preventDefault();
  reloadWith(event.target.href);
});
byId("sign-out").addEventListener("click", async () => {
  const { nodes, problem } = await request("session", { method: "DELETE" });
  if (!nodes) return showProblem(`The sign-out failed, so you may still be signed in. ${problem}`);
  draft = null;
  history.replaceState(null, "");
  load();
});
addEventListener("popstate", () => location.search !== loadedQuery && load());
addEventListener("hashchange", revealTarget);

if (location.pathname === ROOT.pathname) {
  document.querySelector("link[rel=icon]").href = new URL("page/icon.svg", ROOT);
  history.replaceState(null, "", `ui/overview${location.search}`);
}
byId("scope").hidden = currentPage() === "api";
load();
setInterval(refresh, REFRESH_MS);
