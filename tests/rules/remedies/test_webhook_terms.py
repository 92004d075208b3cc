"""The choice of the culprits that the webhook avoids, on nodes with 16 CPUs where any load hurts.

The log latency of each service is twice the square of the load.
"""

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

import pyarrow as pa
import pytest

from diagnosis.facts.cluster_load import read_cluster_load
from diagnosis.problems.published import encode_plan
from featurestore.records.findings import Findings, NoisyNeighbour
from featurestore.records.load_curves import LoadCurve, TermChoice
from pipeline.records import Period
from rules.remedies.plan import build_state
from rules.remedies.webhook_terms import choose_terms
from tests.support.plan_clusters import HOSTNAME, build_cluster, container, workload
from tests.support.scenarios import Scenario, node, replica, running_replica

WEB = "shop/deployment/web"
API = "shop/deployment/api"
HOG = "batch/deployment/hog"
START = datetime(2026, 1, 1, tzinfo=UTC)
CURVE = LoadCurve((0.0, 2.0), 0.0)


class Pods(NamedTuple):
    nodes: Sequence[str]
    request: float
    usage: float
    is_service: bool = True
    is_pinned: bool = False


def choose(n_nodes: int, workloads: Mapping[str, Pods], culprits: Sequence[str], **fields: object) -> TermChoice:
    """Return the choice for pods that ran throughout, with a finding of web against each culprit."""
    rows = [
        {"time": START + timedelta(minutes=5 * step), "seconds": 300.0, "workload": name, "pod": f"{name}-{number}"}
        | {"node": place, "cpu_cores": pods.usage, "cpu_request_cores": pods.request, "node_cpu_cores": 16.0}
        | {"latency_sum_s": 1.0 if pods.is_service else None}
        for step in range(3)
        for name, pods in workloads.items()
        for number, place in enumerate(pods.nodes)
    ]
    curves = {name: CURVE for name, pods in workloads.items() if pods.is_service}
    load = read_cluster_load(pa.Table.from_pylist(rows), Period(START, START + timedelta(hours=1)), curves)
    objects = []
    for name, pods in workloads.items():
        spec = {"nodeSelector": {HOSTNAME: pods.nodes[0]}} if pods.is_pinned else {}
        objects.append(workload(name, pods.nodes, container(request=str(pods.request)), **spec))
    cluster = build_cluster({f"n{number}": "16" for number in range(n_nodes)}, *objects)
    fields = {"resource": "cpu", "slowdown": 0.8} | fields
    pairs = [NoisyNeighbour(victim=WEB, aggressor=name, **fields) for name in culprits]
    return choose_terms(build_state(Findings(findings=pairs), cluster), load)


@pytest.mark.parametrize("n_nodes", [2, 10])
@pytest.mark.parametrize("hog", ["shop/deployment/hog", HOG])
@pytest.mark.parametrize("hog_request", [0.1, 12.0])
def test_new_pods_of_a_victim_avoid_a_lasting_hog_if_a_node_is_free(n_nodes, hog, hog_request):
    workloads = {WEB: Pods(["n0"], 1.0, 1.0), hog: Pods(["n0"], hog_request, 12.0, is_service=False)}
    findings = Findings(term_choice=choose(n_nodes, workloads, [hog]))
    scenario = Scenario(
        [node(f"n{number}", cpu=16) for number in range(n_nodes)],
        pods=[running_replica(hog, "n0")],
        slowdowns={(WEB, hog): {"slowdown": 0.8, "signal": "latency"}},
        selectors={name: {"matchLabels": {"app": name[-3:]}} for name in (WEB, hog)},
        tables={
            "window_pairs": [{"victim": WEB, "aggressor": hog, "resource": "cpu"}],
            "workload_assessments": [{"workload": WEB, "load_curve": [0.0, 2.0], "cpu_inflation": 0.0}],
            "plans": [{"document": encode_plan(findings)}],
        },
    )
    result = scenario.advise(replica(WEB), mode="prefer", across_namespaces=frozenset("*"))
    first, *_ = result.affinity["podAntiAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"]
    assert first["podAffinityTerm"]["labelSelector"] == {"matchLabels": {"app": "hog"}}
    assert first["podAffinityTerm"].get("namespaces", ["shop"]) == [hog.split("/")[0]]
    assert result.nodes[-1].name == "n0"


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, TermChoice()),
        ({"resource": "disk", "slowdown": 0.5}, TermChoice(withheld_pairs=[(WEB, HOG)])),
        ({"resource": "disk", "slowdown": 3.0}, TermChoice()),
        ({"resource": "disk", "slowdown": 0.5, "disruptions": 2}, TermChoice()),
    ],
    ids=["load", "small slowdown through a disk", "large slowdown through a disk", "errors"],
)
def test_a_term_that_sends_a_victim_to_a_fuller_node_must_be_worth_it(fields, expected):
    """The scheduler puts web next to the 2 cores of the hog. A term would put it next to the 10 cores of api.

    That raises web's latency from exp(2 * (2 / 16) ** 2) = 1.03 to 2.18, and that of api by 0.13.
    """
    workloads = {
        WEB: Pods(["n0"], 4.0, 4.0),
        HOG: Pods(["n0"], 2.0, 2.0, is_service=False, is_pinned=True),
        API: Pods(["n1"], 10.0, 10.0, is_pinned=True),
    }
    assert choose(2, workloads, [HOG], **fields) == expected


def test_only_the_culprit_whose_request_hides_its_load_is_avoided():
    """Each culprit has a term of the same weight, but web is far better off next to 2 cores than next to 12."""
    small = "batch/deployment/small"
    workloads = {
        WEB: Pods(["n0"], 1.0, 1.0),
        HOG: Pods(["n0"], 1.0, 12.0, is_service=False),
        small: Pods(["n1"], 2.0, 2.0, is_service=False),
    }
    assert choose(2, workloads, [small, HOG]) == TermChoice([HOG])
