"""Read series in memory with the product's reader of incidents."""

from collections.abc import Iterable, Sequence
from types import SimpleNamespace
from typing import Any

import msgspec

from pipeline.collectors import placements
from pipeline.collectors.incidents.cluster_series import ClusterSeries
from pipeline.collectors.incidents.node_details import NodeDetailReader
from pipeline.collectors.incidents.overview import read_overview
from pipeline.collectors.windows.counters import Grid
from pipeline.collectors.windows.latency import LatencyReader
from pipeline.collectors.windows.pod_history import KnownCluster
from pipeline.collectors.windows.survey import QueryOptions, survey_server
from pipeline.collectors.workloads import ClusterObjects, read_objects
from pipeline.node_timeline import NodeTimeline
from testbed.fakes.fake_prometheus import FakePrometheus
from testbed.sketches.incident_nodes import RawSeries


def list_pods(pods: Sequence[dict[str, Any]]) -> ClusterObjects:
    """Return what a scan reads from an API that has only these pods."""
    items = tuple(msgspec.Raw(msgspec.json.encode(pod)) for pod in pods)

    def list_objects(path: str, *_: Any, **__: Any) -> Any:
        return SimpleNamespace(items=items if path == placements.PATH else ())

    return read_objects(list_objects)


def read_timelines(
    series: Iterable[RawSeries], grid: Grid, match: str = "", known: KnownCluster | None = None
) -> list[NodeTimeline]:
    """Return every node's timeline in full detail."""
    source = FakePrometheus(series)
    options = QueryOptions(match=match)
    survey = survey_server(source, grid.start, grid.end, options)
    cluster = ClusterSeries(source, grid, survey, options, known or KnownCluster())
    pods = {location.pod for locations in cluster.locations.values() for location in locations}
    latency = LatencyReader(source, grid, options, cluster.history, pods)
    latency.read(survey.latency, {}, with_slow_requests=False)
    overview = read_overview(cluster)
    reader = NodeDetailReader(cluster, overview, latency.sources)
    return [reader.read(node, slice(0, len(grid))) for node in sorted(overview.timelines)]
