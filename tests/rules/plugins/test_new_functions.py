"""A function without a history is placed by the same rules on every platform."""

import pytest
from msgspec.structs import replace

from rules.view.view import load_view
from testbed.fakes import scenarios
from testbed.fakes.scenarios import Scenario, ranked_names, replica, running_replica

CULPRIT, QUIET = "media/deployment/transcode", "shop/deployment/poll"
LABELS = {"Knative": "serving.knative.dev/service", "OpenFaaS": "faas_function"}


class OpenWhiskInOneNamespace(Scenario):
    def view(self):
        snapshot = self.snapshot()
        return load_view(snapshot, "c1", scenarios.NOW, nodes=self.nodes, pods=self.pods, function_namespaces=("ow",))


def build_scenario(*, has_empty_node=False):
    """One pod of a noisy function runs on `busy`, and five of a neutral one on `crowded`."""
    classes = {CULPRIT: ("noisy", "measured"), QUIET: ("neutral", "predicted")}
    classes["shop/preview"] = ("sensitive", "imported")
    return OpenWhiskInOneNamespace(
        [scenarios.node(name) for name in ("busy", "crowded", *["empty"] * has_empty_node)],
        [running_replica(CULPRIT, "busy"), *(running_replica(QUIET, "crowded", number) for number in range(5))],
        functions=(CULPRIT, QUIET),
        summaries={name: {"interference_class": own, "class_source": by} for name, (own, by) in classes.items()},
        tables={
            "subjects": [
                {"function": f"{name}.f", "workload": name, "is_current": True} for name in (CULPRIT, QUIET)
            ],
            "functions": [
                {"function": name, "node_type": "", "activations": 100 * (name != "shop/preview")} for name in classes
            ],
        },
    )


def describe_pod(platform, name, namespace="shop"):
    if platform == "OpenWhisk":
        return scenarios.pod(f"{namespace}/{name}")
    pod = replica(f"{namespace}/deployment/{name}")
    pod["metadata"]["labels"] |= {LABELS[platform]: name} if platform in LABELS else {}
    return pod


def list_node_terms(advice):
    return advice.affinity["nodeAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"]


@pytest.mark.parametrize("platform", ["OpenWhisk", *LABELS])
def test_new_function_runs_alone_if_it_can(platform):
    advice = build_scenario(has_empty_node=True).advise(describe_pod(platform, "stranger"))
    assert (ranked_names(advice), advice.outcome) == (["empty", "busy", "crowded"], "patched")


@pytest.mark.parametrize("platform", ["OpenWhisk", *LABELS, "Deployment"])
def test_sensitive_function_prefers_a_crowd_to_a_noisy_neighbour(platform):
    advice = build_scenario().advise(describe_pod(platform, "preview"))
    assert ranked_names(advice) == ["crowded", "busy"]
    assert list_node_terms(advice)
    assert "podAntiAffinity" not in advice.affinity


@pytest.mark.parametrize("platform", LABELS)
def test_pod_with_replicas_gets_only_capped_terms(platform):
    advice = build_scenario().advise(describe_pod(platform, "preview"))
    weights = {
        term["preference"]["matchExpressions"][0]["values"][0]: term["weight"] for term in list_node_terms(advice)
    }
    assert weights.keys() == {"no-such-node", "busy"}
    assert weights["busy"] <= 18  # 36 of the scheduler's 200 points
    assert not build_scenario().advise(describe_pod(platform, "preview"), scheduler_packs=True).affinity


def test_running_function_counts_without_any_history():
    scenario = build_scenario(has_empty_node=True)
    pod = running_replica("shop/deployment/other", "empty")
    scenario.nodes.append(scenarios.node("free"))
    scenario.pods.append(replace(pod, labels={**pod.labels, "faas_function": "other"}))
    assert ranked_names(scenario.advise(describe_pod("Knative", "stranger")))[0] == "free"


def test_other_workload_without_history_stays_unchanged():
    assert not build_scenario(has_empty_node=True).advise(describe_pod("Deployment", "stranger")).patch


@pytest.mark.parametrize("platform", [*LABELS, "Deployment"])
def test_pod_cannot_claim_the_profile_of_another_namespace(platform):
    advice = build_scenario().advise(describe_pod(platform, "preview", namespace="other"))
    assert not (advice.function or "").startswith("shop/")
    assert ranked_names(advice)[0] == "busy"
