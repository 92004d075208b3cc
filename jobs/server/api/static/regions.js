// The table of consistent regions. The section is hidden if there are none.

import { get } from "./api.js";
import { byId, h, latestOnly, reconcile, setText } from "./dom.js";
import { count, milliseconds, time } from "./format.js";

const MAX_ROWS = 200;
const getLatest = latestOnly(get);

function state(region) {
  const [kind, mark] = region.healthy ? ["good", "●"] : ["bad", "✖"];
  const health = region.healthy ? "healthy" : "unhealthy";
  return h(
    "span",
    { class: `state ${kind}` },
    h("span", { "aria-hidden": "true", class: "mark" }, mark),
    ` ${region.state}, ${health}`,
  );
}

const row = (region) => [
  h(
    "tr",
    {},
    h("th", { scope: "row" }, region.stream_job),
    h("td", { class: "number" }, count(region.region)),
    h("td", {}, state(region)),
    h("td", {}, region.namespace),
    h("td", {}, region.trigger),
    h("td", { class: "number" }, count(region.last_completed_seq_id)),
    h("td", { class: "number" }, milliseconds(region.average_drain_ms)),
    h("td", { class: "number" }, milliseconds(region.average_reset_ms)),
    h("td", {}, `${count(region.reset_attempts)} of ${count(region.max_reset_attempts)}`),
    h("td", {}, time(region.last_consistent_at)),
    h("td", {}, time(region.last_reset_at)),
  ),
];

/** Show the regions of `cluster`. */
export async function refresh(cluster) {
  const page = await getLatest("v1/regions", { cluster, limit: MAX_ROWS });
  if (!page) return;
  for (const id of ["regions", "to-regions"]) byId(id).hidden = !page.total;
  const shown = page.items.length;
  setText(
    byId("regions-count"),
    shown < page.total
      ? `The first ${count(shown)} of ${count(page.total)} regions.`
      : `${count(page.total)} ${page.total === 1 ? "region" : "regions"}.`,
  );
  const key = (region) => `${region.namespace}/${region.stream_job}/${region.region}`;
  reconcile(byId("region-rows"), page.items, key, row);
}
