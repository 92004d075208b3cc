// The pipeline health section: snapshot age and the state of every source.

import { get } from "./api.js";
import { byId, h, reconcile, setText } from "./dom.js";
import { count, duration, time } from "./format.js";

const MARKS = { ok: "●", stale: "▲", partial: "▲", failed: "✖", timeout: "✖" };
const KINDS = { ok: "good", stale: "fair", partial: "fair" };

const state = (source) => {
  // An old success says nothing about the present.
  const outcome = source.stale && source.outcome === "ok" ? "stale" : source.outcome || "never run";
  const kind = KINDS[outcome] ?? (source.outcome ? "bad" : "none");
  const reason = source.reason && source.reason !== source.outcome ? `: ${source.reason.replaceAll("_", " ")}` : "";
  return h(
    "span",
    { class: `state ${kind}` },
    h("span", { "aria-hidden": "true", class: "mark" }, MARKS[outcome] ?? "○"),
    ` ${outcome}${reason}`,
  );
};

const row = (source) => [
  h(
    "tr",
    {},
    h("th", { scope: "row" }, source.source),
    h("td", {}, state(source)),
    h("td", { class: "number age" }),
    h("td", {}, time(source.last_success)),
    h("td", {}, time(source.watermark)),
    h("td", {}, time(source.last_attempt)),
    h("td", { class: "number" }, count(source.rows_total)),
    h("td", { class: "number" }, count(source.refused)),
    h("td", { class: "number" }, count(source.errors_total)),
    h("td", { class: "of-cluster" }, source.cluster),
  ),
];

function summary(report) {
  const parts = [h("strong", {}, "Snapshot "), h("code", {}, report.snapshot)];
  if (report.created) parts.push(" created ", time(report.created), `, ${duration(report.age_s)} ago`);
  if (report.stale) parts.push(h("strong", { class: "bad" }, ` (stale: only declared requirements apply)`));
  const failing = report.items.filter((item) => item.outcome && item.outcome !== "ok");
  const succeeded = `${report.total - failing.length} of ${report.total} sources succeeded in their latest collection`;
  const failures = failing.map((item) => `${item.source} ${item.outcome}`).join(", ");
  parts.push(`. ${succeeded}${failures ? `; ${failures}` : ""}.`);
  const stale = report.items.filter((item) => item.stale).length;
  if (stale) parts.push(h("strong", { class: "fair" }, ` ${stale} ${stale === 1 ? "has" : "have"} stale data.`));
  return parts;
}

/** Refresh the section and return the cluster names. */
export async function refresh() {
  const report = await get("v1/sources");
  byId("snapshot").replaceChildren(...summary(report));
  document.body.classList.toggle("one-cluster", report.clusters.length < 2);
  const rows = byId("sources");
  // Ages change on every refresh. Update them separately, so that otherwise unchanged rows keep their elements.
  const withoutAge = report.items.map(({ staleness_s: _, ...source }) => source);
  reconcile(rows, withoutAge, (source) => `${source.cluster}/${source.source}`, row);
  rows.querySelectorAll(".age").forEach((cell, index) => setText(cell, duration(report.items[index].staleness_s)));
  return report.clusters;
}
