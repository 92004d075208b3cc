"""A server with several clusters is read only for the one that has the API's nodes."""

import numpy as np
import pytest

from pipeline.collectors.windows.cluster_selection import SeveralClusters
from pipeline.collectors.windows.survey import CPU, ApiHosts, QueryOptions, read_own_cluster, survey_server
from testbed.fakes.fake_prometheus import FakePrometheus

TIMES = np.arange(0.0, 901.0, 60.0)
#: Two nodes in the pool "blue".
HOSTS = ApiHosts(dict.fromkeys(("n1", "n2", "10.0.0.1", "10.0.0.2"), frozenset({"blue"})))


def select(nodes: list[tuple[str, dict[str, str]]], hosts: ApiHosts = HOSTS) -> tuple[str, int]:
    """Run one pod on each node. Return the matchers that were added, and the number of pods that are read."""
    source = FakePrometheus(
        (CPU, {"namespace": "a", "pod": f"p{number}", "container": "c", "instance": node, **labels}, TIMES, TIMES)
        for number, (node, labels) in enumerate(nodes)
    )

    def read(options: QueryOptions) -> tuple[str, int]:
        return options.match, survey_server(source, 0, 900, options, hosts).peak_pods

    return read_own_cluster(read, QueryOptions())


@pytest.mark.parametrize("own_nodes", [("n1", "n2"), ("10.0.0.1:10250", "10.0.0.2:10250")])
@pytest.mark.parametrize(
    ("own", "other", "match"),
    [
        ({"clusterArn": "prod"}, {"clusterArn": "dev"}, 'clusterArn="prod"'),
        ({"site": "west"}, {"site": "east"}, 'site="west"'),
        ({"prometheus": "b"}, {"prometheus": "a"}, 'prometheus="b"'),
        ({}, {"cluster": "dev"}, 'cluster=""'),
    ],
)
def test_selects_the_cluster_with_the_nodes(
    own_nodes: tuple[str, str], own: dict[str, str], other: dict[str, str], match: str
) -> None:
    assert select([*((node, own) for node in own_nodes), ("x1", other)]) == (match, 2)


def test_selects_by_a_second_label_if_two_clusters_have_one_name() -> None:
    west = {"cluster": "prod", "site": "west"}
    nodes = [("n1", west), ("n2", west), ("x1", west | {"site": "east"}), ("y1", west | {"cluster": "dev"})]
    assert select(nodes) == ('cluster="prod",site="west"', 2)


@pytest.mark.parametrize(
    "nodes",
    [
        pytest.param([("n1", {"pool": "blue"}), ("n2", {"pool": "blue"}), ("old", {"pool": "green"})], id="pool"),
        pytest.param([("n1", {"eks_cluster": "blue"}), ("n2", {"eks_cluster": "blue"}), ("old", {})], id="spot"),
        pytest.param([("n1", {"agent": "a"}), ("old", {"agent": "b"}), ("older", {"agent": "c"})], id="per node"),
        pytest.param([("n1", {"rack": "a"}), ("n2", {"rack": "b"}), ("old", {"rack": "b"})], id="own in both"),
    ],
)
def test_deleted_nodes_are_no_other_cluster(nodes: list[tuple[str, dict[str, str]]]) -> None:
    assert select(nodes) == ("", 3)


@pytest.mark.parametrize(("second_node", "hosts"), [("n1", HOSTS), ("x1", ApiHosts())], ids=["equal names", "no API"])
def test_asks_for_a_matcher_if_the_nodes_do_not_decide(second_node: str, hosts: ApiHosts) -> None:
    with pytest.raises(SeveralClusters, match="--match 'clusterArn=\"dev\"'"):
        select([("n1", {"clusterArn": "prod"}), (second_node, {"clusterArn": "dev"})], hosts)
