"""Routes that return a cluster's findings: as data, and as the HTML with which the web UI opens."""

from collections.abc import Callable, Collection, Mapping
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

import msgspec
from litestar import Router, get

from featurestore.findings.published import read_findings, read_plots
from featurestore.findings.records import Findings
from featurestore.snapshot import Snapshot
from jobs.config.client_factories import require_known_cluster
from jobs.report.html import MAX_ROWS, Plots, render_fragment
from jobs.runtime.filter_validation import parse_count
from jobs.runtime.litestar_setup import HttpRequest, read_query, with_query
from jobs.server.api.ui_data import MAX_DATA_DELAY, resolve_cluster

_DEFAULT_LIMIT: Final = 5
_CLUSTER_PARAMETER: Final = {"cluster": "Required if there are several clusters"}


class ClusterFindings(Findings, frozen=True, kw_only=True):
    """The findings of one cluster. `stale` says that the data behind them should have been replaced by now."""

    snapshot: str
    cluster: str
    stale: bool


class FindingsView(msgspec.Struct, frozen=True):
    """The findings as HTML. `total` counts all noisy neighbours, and `age_s` is the age of the newest data."""

    snapshot: str
    total: int
    stale: bool
    age_s: float | None
    html: str


class _Entry(NamedTuple):
    """The findings of one snapshot and cluster, with the HTML that has been rendered so far, by limit."""

    snapshot: Snapshot
    findings: Findings
    plots: Plots
    html: dict[int, str]


def create_router(
    get_snapshot: Callable[[], Snapshot], configured_clusters: Collection[str], learn_interval: timedelta
) -> Router:
    """Create the routes ``/v1/findings`` and ``/v1/findings-view``.

    Args:
        get_snapshot: Returns the current snapshot.
        configured_clusters: Clusters that are valid even if the snapshot has no data for them.
        learn_interval: Longest time between two updates of the model. This determines when findings are stale.
    """
    # Every open UI polls for the same findings, and building them reads the whole pair table.
    cache: dict[str, _Entry] = {}

    def load(query: Mapping[str, str]) -> tuple[str, _Entry]:
        snapshot = get_snapshot()
        name = query.get("cluster")
        if name is not None:
            require_known_cluster(name, configured_clusters, snapshot.clusters)
        cluster = resolve_cluster(snapshot, name)
        entry = cache.get(cluster)
        if entry is None or entry.snapshot is not snapshot:
            for other in [key for key, cached in list(cache.items()) if cached.snapshot is not snapshot]:
                cache.pop(other, None)  # Releases the old snapshot's memory.
            entry = _Entry(snapshot, read_findings(snapshot, cluster), read_plots(snapshot, cluster), {})
            cache[cluster] = entry
        return cluster, entry

    def age_s(findings: Findings) -> float | None:
        return None if findings.until is None else max(0.0, (datetime.now(UTC) - findings.until).total_seconds())

    def is_stale(findings: Findings) -> bool:
        return (age_s(findings) or 0.0) > (learn_interval + MAX_DATA_DELAY).total_seconds()

    @get(
        "/v1/findings",
        operation_id="findings",
        summary="List the noisy neighbours by the latency that they cost, with a plan and what could not be assessed",
        sync_to_thread=True,
    )
    def get_findings(request: HttpRequest) -> ClusterFindings:
        cluster, entry = load(read_query(request))
        fields = msgspec.structs.asdict(entry.findings)
        return ClusterFindings(
            snapshot=entry.snapshot.version, cluster=cluster, stale=is_stale(entry.findings), **fields
        )

    @get(
        "/v1/findings-view",
        operation_id="findings_view",
        summary="Get the findings and their plots as HTML for the web UI",
        sync_to_thread=True,
    )
    def get_view(request: HttpRequest) -> FindingsView:
        query = read_query(request)
        limit = parse_count(query, "limit", _DEFAULT_LIMIT, MAX_ROWS)
        _, (snapshot, findings, plots, rendered) = load(query)
        if (html := rendered.get(limit)) is None:
            html = render_fragment(findings, plots, limit)
            rendered.clear()
            rendered[limit] = html
        return FindingsView(snapshot.version, len(findings.findings), is_stale(findings), age_s(findings), html)

    view_parameters = {**_CLUSTER_PARAMETER, "limit": "Maximum number of noisy neighbours"}
    return Router(
        "/", route_handlers=[with_query(get_findings, _CLUSTER_PARAMETER), with_query(get_view, view_parameters)]
    )
