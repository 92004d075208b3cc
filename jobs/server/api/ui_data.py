"""The routes of the page, and of what it shows beside the tables of `jobs.server.api.tables`.

The strongest victims by the strongest aggressors: a bounded part of all pairs; a pure function of a snapshot.

Nodes by how busy they are, with the functions that have pods on them; a pure function of a snapshot.

Health of the pipeline as a document: the sources, and the snapshot that answers are given from. Pure.
"""

from collections import defaultdict
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from typing import Any, Final

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.snapshot import NEVER, Snapshot
from jobs.runtime.status import SourceHealth
from jobs.server.api import tables
from jobs.server.api.tables import TABLE_SPECS, Page
from jobs.server.operation import Operation
from pipeline.errors import BadInput


class Source(msgspec.Struct, frozen=True):
    """How one source fares; *staleness_s* is the age of what is known from it, in seconds; None for never."""

    source: str
    outcome: str
    reason: str
    last_success: datetime | None
    last_attempt: datetime | None
    watermark: datetime | None
    staleness_s: float | None
    refused: int
    rows_total: int
    errors_total: int
    cluster: str


class Sources(msgspec.Struct, frozen=True):
    """The snapshot that answers are given from, its age, and every source; *stale* beyond *stale_after_s* seconds.

    No *created* and no age: there is a snapshot that cannot be read. *models* is the promoted model by cluster.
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
    """The strongest of a cluster, each in falling order of its strongest slowdown; *cells* are their pairs.

    The totals count all victims and aggressors that match.
    """

    snapshot: str
    cluster: str
    victims: list[str]
    aggressors: list[str]
    victims_total: int
    aggressors_total: int
    cells: list[dict[str, Any]]


_CLUSTER: Final = {"cluster": "only of this cluster"}

PAGE: Final = (
    Operation("GET", "/", "page", "The page for people", media="text/html", open=True),
    Operation(
        "GET",
        "/page/{file}",
        "page_file",
        "What the page is made of: its style sheet and modules",
        media="*/*",
        open=True,
        problems=(404,),
    ),
    Operation("GET", "/v1/sources", "sources", "Health of the sources, and age of the snapshot", answer=Sources),
    Operation(
        "GET",
        "/v1/loads",
        "loads",
        "Nodes, the busiest first: shares of CPU and memory in use, and the functions that have pods there",
        answer=Page,
        parameters={
            **_CLUSTER,
            "search": "only nodes whose name, or the name of a function there, contains this",
            "limit": "rows at most",
            "offset": "rows to leave out",
        },
    ),
    Operation(
        "GET",
        "/v1/heat-map",
        "heat_map",
        "The strongest victims by the strongest aggressors of a cluster",
        answer=HeatMap,
        parameters={
            "cluster": "needed where there are several",
            "search": "only pairs in which a function's name contains this",
            "size": "victims, and aggressors, at most",
        },
    ),
    Operation(
        "GET",
        "/v1/evidence",
        "evidence",
        "Why a pair is told as it is: evidence, what was held constant, placebo, and what is missing to know more",
        answer=Page,
        parameters={
            "victim": "needed",
            "aggressor": "needed",
            **_CLUSTER,
            "node_type": "only of this node type, where one is told apart",
        },
        problems=(503,),
    ),
    Operation(
        "GET",
        "/v1/decisions/{decision}",
        "decision",
        "One decision: the whole recommendation with its reasons, and what became of it",
        answer=dict[str, Any],
        problems=(404, 503),
    ),
)


#: What is told of a pair's slowdown, and not only that nothing is known.
_ESTIMATED_STATUSES: Final = pa.array(["observed", "predicted", "shared_cause"])


def build_heat_map(snapshot: Snapshot, cluster: str | None, search: str, size: int) -> HeatMap:
    """Return at most *size* victims and aggressors, the strongest told slowdown first, with the pairs among them.

    Pairs are told over all node types. Raises `BadInput` where *cluster* is not said and there are several.
    """
    cluster = _resolve_cluster(snapshot, cluster)
    table = snapshot["pairs"].select(list(TABLE_SPECS["interference"].columns))
    plain = [
        pa.field(each.name, each.type.value_type if _is_dictionary(each) else each.type) for each in table.schema
    ]
    table = table.filter(pc.equal(table["cluster"].cast(pa.string()), cluster)).cast(pa.schema(plain))
    table = table.filter(pc.equal(pc.fill_null(table["node_type"], ""), ""))
    if search:
        either = (pc.match_substring(table[role], search, ignore_case=True) for role in ("victim", "aggressor"))
        table = table.filter(pc.or_(*either))
    told = pc.and_(
        pc.is_in(table["status"], value_set=_ESTIMATED_STATUSES), pc.fill_null(pc.is_finite(table["slowdown"]), False)
    )
    table = table.append_column("strength", pc.if_else(told, table["slowdown"], None))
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
        tables.json_rows(table.filter(shown).drop_columns(["strength"])),
    )


def _is_dictionary(field: pa.Field) -> bool:
    return bool(pa.types.is_dictionary(field.type))


def _resolve_cluster(snapshot: Snapshot, cluster: str | None) -> str:
    known = snapshot.clusters
    if cluster is None and len(known) > 1:
        raise BadInput(f"cluster: say which of {', '.join(known)}")
    return cluster or (known[0] if known else "")


def _rank_functions(table: pa.Table, role: str) -> pa.Array:
    """Return the functions in this *role*, the strongest first; those of which nothing is told come last."""
    best = table.group_by(role).aggregate([("strength", "max")])
    order = [("strength_max", "descending"), (role, "ascending")]
    return best.take(pc.sort_indices(best, order))[role].combine_chunks()


_NODE_COLUMNS: Final = (
    *("node", "node_type", "ready", "schedulable", "cpu_cores", "cpu_used_cores"),
    *("memory_bytes", "memory_used_bytes", "used_at", "cluster"),
)
#: Functions that a node tells of.
MAX_FUNCTIONS_PER_NODE: Final = 50


def list_node_loads(
    snapshot: Snapshot, cluster: str | None, search: str, limit: int, offset: int
) -> tuple[int, list[Any]]:
    """Return how many nodes match, and the rows of a page of them.

    A row has the node's facts, *cpu_ratio* and *memory_ratio* in use (None where not measured), *pods_now*,
    *functions_total* and *functions*: name, pods, and *running*, the mean number of activations at once; those with
    pods first, the most active before others.
    """
    nodes, pods, busy = (_filter_cluster(snapshot[name], cluster) for name in ("nodes", "placements", "busyness"))
    nodes = nodes.select(list(_NODE_COLUMNS))
    if search:
        nodes = nodes.filter(
            pc.or_(_contains(nodes["node"], search), _hosts_matching_function(nodes, pods, busy, search))
        )
    for name, used, of in (("cpu_ratio", "cpu_used_cores", "cpu_cores"),
                           ("memory_ratio", "memory_used_bytes", "memory_bytes")):  # fmt: skip
        ratio = pc.divide(nodes[used], pc.if_else(pc.greater(nodes[of], 0.0), nodes[of], None))
        nodes = nodes.append_column(name, ratio)
    nodes = nodes.append_column("load", pc.max_element_wise(nodes["cpu_ratio"], nodes["memory_ratio"]))
    # Nodes without a measurement come last: Arrow sorts nulls there, whichever way.
    order = pc.sort_indices(nodes.select(["load", "node"]), [("load", "descending"), ("node", "ascending")])
    page = nodes.take(order.slice(offset, limit)).drop_columns(["load"])
    there = _functions_by_node(page, pods, busy)
    rows = page.to_pylist()
    for row in rows:
        number, functions = there[row["cluster"], row["node"]]
        functions.sort(key=lambda each: (each["pods"] == 0, -each["running"], -each["pods"], each["function"]))
        row |= {
            "pods_now": number,
            "functions_total": len(functions),
            "functions": functions[:MAX_FUNCTIONS_PER_NODE],
        }
    return nodes.num_rows, rows


def _filter_cluster(table: pa.Table, cluster: str | None) -> pa.Table:
    return table if cluster is None else table.filter(pc.equal(table["cluster"].cast(pa.string()), cluster))


def _contains(column: pa.ChunkedArray, search: str) -> pa.ChunkedArray:
    found = pc.match_substring(column.cast(pa.string()), search, ignore_case=True)
    return pc.fill_null(found, False)


def _hosts_matching_function(nodes: pa.Table, pods: pa.Table, busy: pa.Table, search: str) -> pa.ChunkedArray:
    """Say of each node whether a function that is searched for is on it."""
    named = [table.filter(_contains(table["function"], search)).select(["cluster", "node"]) for table in (pods, busy)]
    keys = pa.chunked_array([_node_keys(table) for table in named], pa.string())
    return pc.is_in(_node_keys(nodes), value_set=pc.drop_null(keys.combine_chunks()))


def _node_keys(table: pa.Table) -> pa.Array:
    """Return cluster and node as one text; a node's name holds no slash."""
    key = pc.binary_join_element_wise(table["cluster"].cast(pa.string()), table["node"].cast(pa.string()), "/")
    return key.combine_chunks() if isinstance(key, pa.ChunkedArray) else key


def _functions_by_node(
    page: pa.Table, pods: pa.Table, busy: pa.Table
) -> dict[tuple[str, str], tuple[int, list[Any]]]:
    """Return, by cluster and node of *page*, the number of its pods and its functions."""
    wanted = _node_keys(page)
    number: dict[tuple[str, str], int] = defaultdict(int)
    found: dict[tuple[str, str], dict[str, dict[str, Any]]] = defaultdict(dict)
    by = ["cluster", "node", "function"]

    def entry(row: dict[str, Any]) -> dict[str, Any]:
        functions = found[row["cluster"], row["node"]]
        return functions.setdefault(row["function"], {"function": row["function"], "pods": 0, "running": 0.0})

    for row in _filter_nodes(pods, wanted).group_by(by).aggregate([([], "count_all")]).to_pylist():
        number[row["cluster"], row["node"]] += row["count_all"]
        if row["function"]:
            entry(row)["pods"] = row["count_all"]
    for row in _filter_nodes(busy, wanted).group_by(by).aggregate([("running", "sum")]).to_pylist():
        if row["function"]:
            entry(row)["running"] = row["running_sum"] or 0.0
    return defaultdict(lambda: (0, []), {key: (number[key], list(found[key].values())) for key in {*number, *found}})


def _filter_nodes(table: pa.Table, wanted: pa.Array) -> pa.Table:
    return table.filter(pc.fill_null(pc.is_in(_node_keys(table), value_set=wanted), False))


def build_sources_report(
    snapshot: Snapshot, health: Iterable[SourceHealth], stale_after: timedelta, now: datetime
) -> Sources:
    """Return the document at *now*; a snapshot older than *stale_after* answers stated needs alone."""
    items = [
        Source(
            source=one.source,
            outcome=one.outcome,
            reason=one.reason,
            last_success=_to_datetime(one.last_success),
            last_attempt=_to_datetime(one.last_attempt),
            watermark=_to_datetime(one.watermark),
            staleness_s=_staleness(one, now),
            refused=one.refused,
            rows_total=one.rows_total,
            errors_total=one.errors_total,
            cluster=one.cluster,
        )
        for one in health
    ]
    age, known = max(timedelta(0), now - snapshot.created), snapshot.created != NEVER
    return Sources(
        snapshot=snapshot.version,
        created=snapshot.created.astimezone(UTC) if known else None,
        age_s=age.total_seconds() if known else None,
        stale=age > stale_after,
        stale_after_s=stale_after.total_seconds(),
        clusters=snapshot.clusters,
        models=dict(snapshot.models),
        total=len(items),
        items=items,
    )


def _staleness(one: SourceHealth, now: datetime) -> float | None:
    """A source that lists what there is keeps no watermark: it is as old as its last success."""
    known = one.watermark if one.watermark is not None else one.last_success
    return None if known is None else max(0.0, now.timestamp() - known)


def _to_datetime(seconds: float | None) -> datetime | None:
    return None if seconds is None else datetime.fromtimestamp(seconds, UTC)
