"""The exits of a pod."""

from pipeline.collectors.incidents.pod_exits import merge_exits
from pipeline.node_timeline import PodExit, ReportedStatus


def test_an_evicted_container_whose_status_is_unknown_has_not_also_crashed() -> None:
    crash = PodExit("shop/web-0", 100, ReportedStatus.RESTARTED, 1)
    removal = PodExit("shop/web-0", 500, ReportedStatus.RESTARTED, 137)
    eviction = PodExit("shop/web-0", 500, ReportedStatus.EVICTED)
    assert merge_exits([eviction, removal, crash], 15) == [crash, eviction]
