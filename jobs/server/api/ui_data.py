"""Pure functions that compute the web UI's data from a snapshot: source health, node loads and the heat map."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, Final

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.arrow_conversion import decode_dictionaries
from featurestore.snapshot import NEVER, Snapshot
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
_ESTIMATED_STATUSES: Final = pa.array(["observed", "predicted", "shared_cause"])


def build_heat_map(snapshot: Snapshot, cluster: str | None, search: str, size: int) -> HeatMap:
    """Build the web UI's matrix of slowdowns, with at most `size` victims (rows) and aggressors (columns).

    It uses the estimates that are pooled over all node types.

    Raises:
        BadInput: If `cluster` is None and the snapshot has several clusters.
    """
    cluster = resolve_cluster(snapshot, cluster)
    table = snapshot["pairs"].select(list(TABLE_SPECS["interference"].columns))
    table = decode_dictionaries(table.filter(pc.equal(table["cluster"].cast(pa.string()), cluster)))
    table = table.filter(pc.equal(pc.fill_null(table["node_type"], ""), ""))
    if search:
        matches = (pc.match_substring(table[role], search, ignore_case=True) for role in ("victim", "aggressor"))
        table = table.filter(pc.or_(*matches))
    estimated = pc.and_(
        pc.is_in(table["status"], value_set=_ESTIMATED_STATUSES), pc.fill_null(pc.is_finite(table["slowdown"]), False)
    )
    table = table.append_column("strength", pc.if_else(estimated, table["slowdown"], None))
    victims, aggressors = _rank_functions(table, "victim"), _rank_functions(table, "aggressor")
    rows, columns = victims.slice(0, size), aggressors.slice(0, size)
    shown = pc.and_(pc.is_in(table["victim"], value_set=rows), pc.is_in(table["aggressor"], value_set=columns))
    return HeatMap(
        snapshot.version,
        cluster,
        rows.to_pylist(),
        columns.to_pylist(),
        len(victims),
        len(aggressors),
        json_rows(table.filter(shown).drop_columns(["strength"])),
    )


def resolve_cluster(snapshot: Snapshot, cluster: str | None) -> str:
    """Return the named cluster or else the only one. Raise `BadInput` if there are several and none is named."""
    clusters = snapshot.clusters
    if cluster is None and len(clusters) > 1:
        raise BadInput(f"cluster: parameter is required; choose one of {', '.join(clusters)}")
    return cluster or (clusters[0] if clusters else "")


def _rank_functions(table: pa.Table, role: str) -> pa.Array:
    """Sort the victims or aggressors by their largest slowdown. Those without an estimate come last."""
    best = table.group_by(role).aggregate([("strength", "max")])
    order = [("strength_max", "descending"), (role, "ascending")]
    return best.take(pc.sort_indices(best, order))[role].combine_chunks()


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
    nodes, pods, busy = (_filter_cluster(snapshot[name], cluster) for name in ("nodes", "placements", "concurrency"))
    nodes = nodes.select(list(_NODE_COLUMNS))
    if search:
        nodes = nodes.filter(
            pc.or_(_contains(nodes["node"], search), _hosts_matching_function(nodes, pods, busy, search))
        )
    for name, used, capacity in (("cpu_ratio", "cpu_used_cores", "cpu_cores"),
                           ("memory_ratio", "memory_used_bytes", "memory_bytes")):  # fmt: skip
        ratio = pc.divide(nodes[used], pc.if_else(pc.greater(nodes[capacity], 0.0), nodes[capacity], None))
        nodes = nodes.append_column(name, ratio)
    nodes = nodes.append_column("load", pc.max_element_wise(nodes["cpu_ratio"], nodes["memory_ratio"]))
    # Arrow sorts nulls last in both directions, so unmeasured nodes come last.
    order = pc.sort_indices(nodes.select(["load", "node"]), [("load", "descending"), ("node", "ascending")])
    page = nodes.take(order.slice(offset, limit)).drop_columns(["load"])
    by_node = _functions_by_node(page, pods, busy)
    rows = page.to_pylist()
    for row in rows:
        pod_count, functions = by_node[row["cluster"], row["node"]]
        functions.sort(key=lambda entry: (entry["pods"] == 0, -entry["running"], -entry["pods"], entry["function"]))
        row |= {
            "pods_now": pod_count,
            "functions_total": len(functions),
            "functions": functions[:MAX_FUNCTIONS_PER_NODE],
        }
    return nodes.num_rows, rows


def _filter_cluster(table: pa.Table, cluster: str | None) -> pa.Table:
    return table if cluster is None else table.filter(pc.equal(table["cluster"].cast(pa.string()), cluster))


def _contains(column: pa.ChunkedArray, search: str) -> pa.ChunkedArray:
    matches = pc.match_substring(column.cast(pa.string()), search, ignore_case=True)
    return pc.fill_null(matches, False)


def _hosts_matching_function(nodes: pa.Table, pods: pa.Table, busy: pa.Table, search: str) -> pa.ChunkedArray:
    """Return for each node whether it runs an OpenWhisk function whose name contains the search text."""
    matching = [
        table.filter(_contains(table["function"], search)).select(["cluster", "node"]) for table in (pods, busy)
    ]
    keys = pa.chunked_array([_node_keys(table) for table in matching], pa.string())
    return pc.is_in(_node_keys(nodes), value_set=pc.drop_null(keys.combine_chunks()))


def _node_keys(table: pa.Table) -> pa.Array:
    """Return the string ``cluster/node`` for each row, as a key that identifies a node across clusters."""
    key = pc.binary_join_element_wise(table["cluster"].cast(pa.string()), table["node"].cast(pa.string()), "/")
    return key.combine_chunks() if isinstance(key, pa.ChunkedArray) else key


def _functions_by_node(
    page: pa.Table, pods: pa.Table, busy: pa.Table
) -> dict[tuple[str, str], tuple[int, list[Any]]]:
    """Return the pod count and the running OpenWhisk functions of each node on one page of the UI's node list."""
    wanted = _node_keys(page)
    pod_counts: dict[tuple[str, str], int] = defaultdict(int)
    entries: dict[tuple[str, str], dict[str, dict[str, Any]]] = defaultdict(dict)
    keys = ["cluster", "node", "function"]

    def entry(row: dict[str, Any]) -> dict[str, Any]:
        functions = entries[row["cluster"], row["node"]]
        return functions.setdefault(row["function"], {"function": row["function"], "pods": 0, "running": 0.0})

    for row in _filter_nodes(pods, wanted).group_by(keys).aggregate([([], "count_all")]).to_pylist():
        pod_counts[row["cluster"], row["node"]] += row["count_all"]
        if row["function"]:
            entry(row)["pods"] = row["count_all"]
    for row in _filter_nodes(busy, wanted).group_by(keys).aggregate([("running", "sum")]).to_pylist():
        if row["function"]:
            entry(row)["running"] = row["running_sum"] or 0.0
    return defaultdict(
        lambda: (0, []), {key: (pod_counts[key], list(entries[key].values())) for key in {*pod_counts, *entries}}
    )


def _filter_nodes(table: pa.Table, wanted: pa.Array) -> pa.Table:
    return table.filter(pc.fill_null(pc.is_in(_node_keys(table), value_set=wanted), False))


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
    age, is_readable = max(timedelta(0), now - snapshot.created), snapshot.created != NEVER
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
