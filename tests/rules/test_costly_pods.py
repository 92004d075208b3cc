"""One pod's scheduling rules cause a limited amount of work."""

import pytest

from pipeline.errors import BadInput
from pipeline.objects import pod_from_mapping
from rules.request_builder import build_request
from rules.view.policy_settings import Policy
from tests.support.plan_clusters import HOG, build_cluster, workload


def avoid(count: int) -> dict:
    terms = [{"labelSelector": {}, "topologyKey": f"key-{number}"} for number in range(count)]
    return {
        "podAntiAffinity": {
            "requiredDuringSchedulingIgnoredDuringExecution": terms,
            "preferredDuringSchedulingIgnoredDuringExecution": [
                {"weight": 1, "podAffinityTerm": each} for each in terms
            ],
        }
    }


@pytest.mark.parametrize(("count", "kept"), [(1000, 1000), (1001, 0)])
def test_a_running_pod_stays_known_without_its_excessive_rules(count: int, kept: int) -> None:
    [pod] = build_cluster({"n1": "4"}, workload(HOG, ["n1"], affinity=avoid(count))).pods_of(HOG)
    assert (len(pod.record.anti_affinity), len(pod.preferences)) == (kept, kept)


def test_a_new_pod_with_excessive_rules_gets_no_advice() -> None:
    pod = {"spec": {"containers": [{"name": "app"}], "affinity": avoid(200)}}
    view = build_cluster({"n1": "4"}).view
    with pytest.raises(BadInput, match=r"spec\.affinity: more than 1000"):
        build_request(pod, pod_from_mapping(pod), view, namespace="shop", cluster=view.cluster, policy=Policy())
