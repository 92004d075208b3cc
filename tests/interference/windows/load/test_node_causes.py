"""Slow nodes, overcommitted nodes and slow replicas."""

import numpy as np
import pandas as pd
import pytest

from featurestore.records.causes import Cause
from interference.windows.load import node_causes
from interference.windows.load.node_causes import estimate_pod_sd
from interference.windows.panel.signals import read_latency
from tests.support.window_model import activity_of, pod, service, to_panel

INCIDENT = np.repeat([0.0, 1, 0], [4, 3, 5])


def compare(*pods):
    panel = to_panel(*pods)
    signals = [read_latency(panel, code) for code in range(len(panel.workloads))]
    return panel, node_causes.compare_with_peers(panel, list(filter(None, signals)))


def test_slowness_is_relative_to_the_other_replicas_or_else_to_the_median():
    _, peers = compare(service("web", "a", [1, 1, 2]), service("web", "b", [0.5, 0.5]), service("web", "c", [0.25]))
    assert peers["slowness"].tolist() == pytest.approx([0.5, 0.5, 1.25, 0, -0.5, -0.25], abs=1e-6)
    assert peers["has_peers"].tolist() == [True, True, False, True, True, True]


@pytest.mark.parametrize(("workloads", "share"), [(8, 1.0), (4, 0.5), (2, 0.0)])
def test_crowding_needs_many_workloads_and_a_busy_node(workloads, share):
    cores = np.array([2, 6]) / workloads
    panel = to_panel(*(pod(str(number), "a", cpu_cores=cores, node_cpu_cores=8.0) for number in range(workloads)))
    terms = node_causes.measure_crowding(panel, activity_of(panel))[0]
    assert terms == pytest.approx(share * np.array([[0, 0, 0], [1 / 4, 1 / 12, 0]]))


@pytest.mark.parametrize(
    ("services", "other_pod", "explained", "is_slow"),
    [
        ({"x/a": 0.3, "y/b": 0.5}, {}, 0.2, True),
        ({"x/a": 0.3, "y/b": 0.5}, {}, 0.4, False),
        ({"x/a": 0.1, "y/b": 0.5}, {}, 0, False),
        ({"x/a": 0.3, "x/b": 0.3, "y/c": 0.02}, {}, 0, True),
        ({"x/a": 0.0, "x/b": 0.0, "x/c": 0.0, "y/d": 0.3, "z/e": 0.5}, {}, 0, False),
        ({"x/a": 0.3}, {"cpu_cores": 2 + 0.1 * INCIDENT}, 0, False),
        ({"x/a": 0.3}, {"cpu_cores": 2 + 0.4 * INCIDENT}, 0, True),
        ({"x/a": 0.3}, {"node_steal_ratio": 0.06 * INCIDENT}, 0, True),
        ({"x/a": 0.3, "y/b": 0.5}, {"cpu_cores": 4 * INCIDENT, "node_cpu_cores": 8.0}, 0, False),
        ({"x/a": 0.3, "y/b": 0.5}, {"cpu_cores": 4 * INCIDENT, "node_cpu_cores": 16.0}, 0, True),
    ],
)
def test_a_slow_node_needs_a_second_witness(services, other_pod, explained, is_slow):
    pods = [service(name, "a", 0 * INCIDENT, cpu_cores=1.0) for name in services]
    panel = to_panel(*pods, pod("zz", "a", **other_pod))
    unexplained = {
        code: (panel.rows_of(code), 1 + services[name] * INCIDENT, explained * INCIDENT)
        for code, name in enumerate(sorted(services))
    }
    assert node_causes.find_slow_periods(panel, activity_of(panel), unexplained)[0] == pytest.approx(
        0.3 * INCIDENT * is_slow
    )


def test_overcommitted_periods_are_joined_and_priced():
    panel = to_panel(
        *(service("web", node, 0 * INCIDENT, node_steal_ratio=0.2) for node in "ab"),
        pod("job", "a", cpu_cores=INCIDENT),
    )
    slowness = np.full(24, 0.1)
    slowness[[2, 4, 8, 15, 16]] = np.log(1.25)
    periods = node_causes.find_overcommitted_periods(panel, [(panel.rows_of(1), slowness)])
    [row] = node_causes.describe_periods(panel, Cause.OVERCOMMITTED_NODE, periods)
    assert (row["node"], row["victims"], row["periods"]) == ("a", ["web"], [(600, 1500), (2400, 2700)])
    assert (row["slowdown"], row["undisturbed_s"]) == pytest.approx((0.25, 3 * 8))
    assert row["detail"].startswith("20 %")


def test_slow_replicas_are_grouped_by_what_explains_them():
    usual = [service(name, node, [0] * 8, node_type="new") for name in ("api", "web") for node in "hijklmn"]
    slow = [service(name, "a", [0.4] * 8, node_type="new") for name in ("api", "web")]
    old = [service("web", node, [0.4] * 8, node_type="old") for node in "bc"]
    borderline = {"d": [0.2] * 8, "e": [0.4] * 5 + [0] * 3, "f": [0.4] * 2}
    others = [service("web", node, values, node_type="new") for node, values in borderline.items()]
    others += [
        pod(name, "a", cpu_cores=cores)
        for name, cores in {"h1": [1] * 8, "h2": [2] * 8, "idle": [0] * 8, "job": [1] * 4}.items()
    ]
    panel, peers = compare(*usual, *slow, *old, *others)
    api, *by_type, web = node_causes.describe_slow_replicas(panel, activity_of(panel), peers)
    assert api["detail"] == "1 more of the node's services is slow too; unlike most replicas, it runs next to h2, h1"
    assert [(each["node"], each["detail"]) for each in by_type] == [(node, "the node type is old") for node in "bc"]
    assert (web["node"], web["periods"], web["slowdown"]) == ("a", [(0, 2400)], pytest.approx(np.expm1(0.4)))


@pytest.mark.parametrize(("spread", "count", "expected"), [(0.0, 8, 0.12 / 2**0.5), (0.0, 99, 0.06), (0.5, 8, 0.12)])
def test_the_spread_between_pods_is_estimated_within_bounds(spread, count, expected):
    peers = pd.DataFrame({"workload": 0, "node": range(count), "has_peers": True, "slowness": -spread})
    assert estimate_pod_sd(peers) == pytest.approx(expected)
