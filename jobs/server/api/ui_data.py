"""Pure functions that compute the web UI's data from a snapshot: source health, node loads and the heat map."""

from collections.abc import Iterable, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, Final

import msgspec
import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.arrow_conversion import decode_dictionaries, to_frame, to_records
from featurestore.snapshot import NEVER, Snapshot
from featurestore.verdicts import PairStatus
from jobs.report.tables import TABLE_SPECS
from jobs.runtime.status_files import SourceHealth
from jobs.server.api.tables import json_rows
from pipeline.errors import BadInput

#: Data is stale once its next collection or training run is overdue by this much.
MAX_DATA_DELAY: Final = timedelta(hours=1)


class Source(msgspec.Struct, frozen=True):
    """Health of one data source.

    `staleness_s` is the age of its newest data in seconds, or null without data. `stale` says that newer data is
    overdue, whatever the outcome of the last collection.
    """

    source: str
    outcome: str
    reason: str
    last_success: datetime | None
    last_attempt: datetime | None
    watermark: datetime | None
    staleness_s: float | None
    stale: bool
    refused: int
    rows_total: int
    errors_total: int
    cluster: str


class Sources(msgspec.Struct, frozen=True):
    """The current snapshot and the health of all sources.

    `created` and `age_s` are null if the snapshot is unreadable. `models` maps each cluster to its active model.
    """

    snapshot: str
    created: datetime | None
    age_s: float | None
    stale: bool
    stale_after_s: float
    clusters: tuple[str, ...]
    models: dict[str, str]
    total: int
    items: list[Source]


class HeatMap(msgspec.Struct, frozen=True):
    """The victims and aggressors with the largest slowdowns, in descending order, and the pairs among them.

    The totals also count the matching victims and aggressors that were cut off.
    """

    snapshot: str
    cluster: str
    victims: list[str]
    aggressors: list[str]
    victims_total: int
    aggressors_total: int
    cells: list[dict[str, Any]]


#: Statuses of pairs that have a usable slowdown estimate.
_ESTIMATED_STATUSES: Final = (PairStatus.OBSERVED, PairStatus.PREDICTED, PairStatus.SHARED_CAUSE)


def build_heat_map(snapshot: Snapshot, cluster: str | None, search: str, size: int) -> HeatMap:
    """Build the web UI's matrix of slowdowns, with at most `size` victims (rows) and aggressors (columns).

    It uses the estimates that are pooled over all node types.

    Raises:
        BadInput: If `cluster` is None and the snapshot has several clusters.
    """
    cluster = resolve_cluster(snapshot, cluster)
    table = _filter_cluster(snapshot["pairs"], cluster).select(list(TABLE_SPECS["interference"].columns))
    pairs = to_frame(table.select(["victim", "aggressor", "node_type", "status", "slowdown"]))
    pairs = pairs[pairs["node_type"].fillna("").eq("")]
    if search:
        pairs = pairs[_contains(pairs["victim"], search) | _contains(pairs["aggressor"], search)]
    strength = pairs["slowdown"].where(pairs["status"].isin(_ESTIMATED_STATUSES) & np.isfinite(pairs["slowdown"]))
    victims, aggressors = (
        strength.groupby(pairs[role]).max().sort_values(ascending=False, kind="stable").index.tolist()
        for role in ("victim", "aggressor")
    )
    shown = pairs.index[pairs["victim"].isin(victims[:size]) & pairs["aggressor"].isin(aggressors[:size])]
    cells = json_rows(decode_dictionaries(table.take(shown.to_numpy())))
    return HeatMap(snapshot.version, cluster, victims[:size], aggressors[:size], len(victims), len(aggressors), cells)


def resolve_cluster(snapshot: Snapshot, cluster: str | None) -> str:
    """Return the named cluster or else the only one. Raise `BadInput` if there are several and none is named."""
    clusters = snapshot.clusters
    if cluster is None and len(clusters) > 1:
        raise BadInput(f"cluster: parameter is required; choose one of {', '.join(clusters)}")
    return cluster or (clusters[0] if clusters else "")


_NODE_COLUMNS: Final = (
    *("node", "node_type", "ready", "schedulable", "cpu_cores", "cpu_used_cores"),
    *("memory_bytes", "memory_used_bytes", "used_at", "cluster"),
)
MAX_FUNCTIONS_PER_NODE: Final = 50


def list_node_loads(
    snapshot: Snapshot, cluster: str | None, search: str, limit: int, offset: int
) -> tuple[int, list[Any]]:
    """Return the number of matching nodes and one page of them, busiest first.

    Besides the node's columns, each row has ``cpu_ratio`` and ``memory_ratio`` (None if not measured), ``pods_now``,
    ``functions_total`` and ``functions``. Each function entry has a name, a pod count and ``running``, its mean
    number of concurrent activations. Functions with pods come first, then the most active ones.
    """
    keys = ["cluster", "node"]
    nodes, pods, busy = (
        to_frame(_filter_cluster(snapshot[name], cluster).select(list(columns)))
        for name, columns in (
            ("nodes", _NODE_COLUMNS),
            ("placements", (*keys, "function")),
            ("concurrency", (*keys, "function", "running")),
        )
    )
    functions = pd.concat([pods.assign(pods=1), busy.assign(pods=0)]).dropna(subset="function")
    functions = functions[functions["function"].ne("")]
    if search:
        hosts = pd.MultiIndex.from_frame(functions.loc[_contains(functions["function"], search), keys])
        nodes = nodes[_contains(nodes["node"], search) | pd.MultiIndex.from_frame(nodes[keys]).isin(hosts)]
    ratios = {
        "cpu_ratio": nodes["cpu_used_cores"] / nodes["cpu_cores"].where(nodes["cpu_cores"] > 0),
        "memory_ratio": nodes["memory_used_bytes"] / nodes["memory_bytes"].where(nodes["memory_bytes"] > 0),
    }
    nodes = nodes.assign(**ratios, load=pd.DataFrame(ratios).max(axis=1)).sort_values(
        ["load", "node"], ascending=[False, True]
    )
    page = nodes.iloc[offset : offset + limit].drop(columns="load")

    functions = functions.merge(page[keys]).groupby([*keys, "function"], as_index=False)[["pods", "running"]].sum()
    functions = functions.assign(has_pods=functions["pods"] > 0).sort_values(
        ["has_pods", "running", "pods", "function"], ascending=[False, False, False, True]
    )
    by_node = {key: group[["function", "pods", "running"]] for key, group in functions.groupby(keys)}
    pod_counts = pods.merge(page[keys]).groupby(keys).size().to_dict()
    rows = to_records(page)
    for row in rows:
        entries = by_node.get(key := (row["cluster"], row["node"]), pd.DataFrame())
        row["pods_now"] = pod_counts.get(key, 0)
        row["functions_total"] = len(entries)
        row["functions"] = entries.head(MAX_FUNCTIONS_PER_NODE).to_dict("records")
    return len(nodes), rows


def _filter_cluster(table: pa.Table, cluster: str | None) -> pa.Table:
    return table if cluster is None else table.filter(pc.equal(table["cluster"].cast(pa.string()), cluster))


def _contains(names: "pd.Series[str]", search: str) -> "pd.Series[bool]":
    return names.str.contains(search, case=False, regex=False, na=False)


def build_sources_report(
    snapshot: Snapshot,
    health: Iterable[SourceHealth],
    stale_after: timedelta,
    now: datetime,
    intervals: Mapping[str, timedelta],
) -> Sources:
    """Describe the snapshot and the health of each source at the time `now`.

    A source is stale if its data is older than its collection interval in `intervals` plus `MAX_DATA_DELAY`.
    """
    items = [
        Source(
            source=entry.source,
            outcome=entry.outcome,
            reason=entry.reason,
            last_success=_to_datetime(entry.last_success),
            last_attempt=_to_datetime(entry.last_attempt),
            watermark=_to_datetime(entry.watermark),
            staleness_s=(age_s := _staleness(entry, now)),
            stale=(age_s or 0.0) > (intervals.get(entry.source, timedelta(0)) + MAX_DATA_DELAY).total_seconds(),
            refused=entry.refused,
            rows_total=entry.rows_total,
            errors_total=entry.errors_total,
            cluster=entry.cluster,
        )
        for entry in health
    ]
    age = max(timedelta(0), now - snapshot.created)
    is_readable = snapshot.created != NEVER
    return Sources(
        snapshot=snapshot.version,
        created=snapshot.created.astimezone(UTC) if is_readable else None,
        age_s=age.total_seconds() if is_readable else None,
        stale=age > stale_after,
        stale_after_s=stale_after.total_seconds(),
        clusters=snapshot.clusters,
        models=dict(snapshot.models),
        total=len(items),
        items=items,
    )


def _staleness(entry: SourceHealth, now: datetime) -> float | None:
    """Return the age in seconds of a data source's newest data, or else of its last successful collection."""
    updated_at = entry.watermark if entry.watermark is not None else entry.last_success
    return None if updated_at is None else max(0.0, now.timestamp() - updated_at)


def _to_datetime(seconds: float | None) -> datetime | None:
    return None if seconds is None else datetime.fromtimestamp(seconds, UTC)
