"""The path of a pod through the webhook: its patch, the spreading of a burst, and reinvocations."""

import base64
import gc
import json
import tracemalloc
import weakref
from dataclasses import replace
from datetime import timedelta
from typing import Any

import jsonpatch
import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from colocation_advisor.server.schemas import RecommendationRequest
from colocation_advisor.server.state.assumed_pods import AssumedPods
from colocation_advisor.server.webhook import admission_review
from colocation_advisor.server.webhook.advisor import Advisor
from colocation_advisor.server.webhook.burst_spreading import BurstSpreader
from colocation_advisor.server.webhook.decider import Decider
from jobs.config.client_factories import ServedCluster
from jobs.runtime.rule_runners import SequentialRunner
from pipeline.errors import BadInput
from pipeline.objects import pod_from_mapping
from pipeline.records import PodSelection, SelectorRequirement
from rules.affinity.json_patch import apply_patch
from rules.recommend import evaluate, recommend
from rules.request_builder import build_request
from rules.view.labels import label_value
from rules.view.policy_settings import Policy
from rules.view.view import load_view
from testbed.fakes.admission_reviews import review as reviewed
from testbed.fakes.scenarios import (
    NOW,
    Scenario,
    critical_action,
    make_workflow,
    node,
    replica,
    running_pod,
    workflow_pod,
)
from testbed.fakes.scenarios import pod as new_pod
from tests.support.metrics import InspectableCounters
from tests.support.service import FixedState

POLICY = Policy(
    mode="prefer", namespaces={"quiet": "observe", "strict": "require"}, across_namespaces=frozenset({"open"}),
    excluded_namespaces=("kube-system",),
)  # fmt: skip
#: A running pod with required anti-affinity to the label app=batch.
ANTI_BATCH_POD = msgspec.structs.replace(
    running_pod("guest/world", "n3"),
    anti_affinity=(PodSelection((SelectorRequirement("app", "In", ("batch",)),), "kubernetes.io/hostname", ("ow",)),),
)
HELLO = {"labelSelector": {"matchLabels": {"app": "hello"}}, "topologyKey": "kubernetes.io/hostname"}
SCENARIO = Scenario(
    [node(f"n{i}", {"zone": f"z{i % 2}", "gpu": "yes"} if i == 1 else {}, cpu=4) for i in range(4)],
    pods=[running_pod("guest/batch", "n0", cpu=1.0), running_pod("guest/hello", "n2"), ANTI_BATCH_POD],
    slowdowns={("guest/hello", "guest/batch"): 0.8, ("guest/batch", "guest/batch"): 0.4},
    functions=("guest/hello", "guest/batch", "guest/world"),
    workflows=[make_workflow(critical_action("hello", extraResources={"gpu": True}), {"name": "world"})],
    load={"n0": 0.1, "n3": 0.7},
)
PREFIX = "colocation.internal"


SPEC = st.fixed_dictionaries(
    {"containers": st.sampled_from([[{"name": "c", "resources": {"requests": {"cpu": cpu}}}] for cpu in ("1", "3")])},
    optional={
        "affinity": st.sampled_from(
            (
                None,
                {},
                {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [
                    {"matchExpressions": [{"key": "zone", "operator": "Exists"}]}]}}},
                {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [HELLO]}},
            )
        ),
        "nodeSelector": st.sampled_from((None, {"zone": "z0"})),
        "topologySpreadConstraints": st.just([{**HELLO, "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}]),
        "tolerations": st.just([{"operator": "Exists"}]),
    },
)  # fmt: skip
LABELS = st.dictionaries(
    st.sampled_from(("openwhisk/action", "openwhisk/namespace", f"{PREFIX}/function", f"{PREFIX}/workflow", "app")),
    st.sampled_from(("hello", "batch", "guest")),
)
ANNOTATIONS = st.dictionaries(
    st.sampled_from(("workflow", f"{PREFIX}/action", f"{PREFIX}/mode", f"{PREFIX}/applied", "other")),
    st.sampled_from(("w", "hello", "world", "observe", "12345678")),
)
PODS = st.fixed_dictionaries(
    {
        "metadata": st.fixed_dictionaries(
            {"name": st.sampled_from(("x", "inv-0-7-guest-hello", "inv-0-8-guest-batch", "inv-0-9-prewarm-1"))},
            optional={
                "labels": st.one_of(st.none(), LABELS),
                "annotations": st.one_of(st.none(), ANNOTATIONS),
                "ownerReferences": st.sampled_from(
                    ([{"kind": "DaemonSet", "name": "d", "controller": True}], [{"kind": "Job", "name": "guest"}])
                ),
            },
        ),
        "spec": SPEC,
    }
)
NAMESPACES = st.sampled_from(("ow", "quiet", "strict", "open", "kube-system"))


def with_other_function(pod: dict[str, Any]) -> dict[str, Any]:
    labels = pod["metadata"].get("labels") or {}
    action = "hello" if labels.get("openwhisk/action") == "batch" else "batch"
    return {**pod, "metadata": {**pod["metadata"], "labels": {**labels, "openwhisk/action": action}}}


def make_review(pod: dict[str, Any], namespace: str, number: int) -> admission_review.AdmissionRequest:
    body = reviewed(pod, uid=f"{number:08d}-0000-4000-8000-000000000000", namespace=namespace)
    return admission_review.decode_review(msgspec.json.encode(body)).request


def decode_patch(body: bytes) -> list[Any]:
    response = json.loads(body)["response"]
    patch: list[Any] = json.loads(base64.b64decode(response["patch"])) if "patch" in response else []
    return patch


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(PODS, NAMESPACES)
def test_response_equals_the_recommendation(pod, namespace):
    state = FixedState(SCENARIO)
    view, review = state.current.view, make_review(pod, namespace, 1)
    result = Decider(Advisor(state, POLICY, deadline=60.0), AssumedPods()).decide(review, NOW, dry_run=False)
    request = build_request(pod, pod_from_mapping(pod), view, namespace=namespace, cluster="c1", policy=POLICY)
    expected = recommend(request, view, POLICY, decision=review.uid, at=NOW)
    patch = decode_patch(result.encode_response(review.uid))
    if expected.outcome == "patched":
        assert "admitted" in str(patch.pop())
    assert patch == list(expected.patch)
    assert (result.decision.mode, result.decision.outcome) == (expected.mode, expected.outcome)
    assert (result.decision.function, result.reason) == (expected.function, expected.cause or "none")
    assert apply_patch(pod, expected.patch) == jsonpatch.apply_patch(pod, list(expected.patch))


@pytest.mark.parametrize("mode", ["prefer", "require"])
@pytest.mark.parametrize("event", ["first is late", "second is late", "reload", "stale"])
@pytest.mark.parametrize("name", ["plain", "strict"])
def test_reinvocation_on_its_own_result_changes_nothing(mode, event, name):
    scenario = replace(SCENARIO, workflows=[make_workflow(critical_action("hello"))])
    state, policy = FixedState(scenario), Policy(mode=mode)
    advisor = Advisor(state, policy, deadline=60.0)
    pod = _hello() if name == "plain" else workflow_pod("hello", labels={"openwhisk/namespace": "guest"})
    at = state.current.view.created + policy.stale_after

    def admit(manifest: dict[str, Any], number: int, *, late: bool) -> list[Any]:
        advisor._admission_runner = SequentialRunner(lambda rule, cause: None, seconds=0.0 if late else 60.0)
        decider = Decider(advisor, AssumedPods())  # each call reaches another replica
        return decode_patch(
            decider.decide(make_review(manifest, "ow", number), at, dry_run=False).encode_response("u")
        )

    patched = jsonpatch.apply_patch(pod, admit(pod, 1, late=event == "first is late"))
    assert ("podAntiAffinity" in str(patched)) == (event != "first is late")
    if event == "reload":
        state.set_view(replace(scenario, slowdowns={("guest/hello", "guest/world"): 0.9}).view())
    elif event == "stale":
        at += timedelta(seconds=1)
    reordered = json.loads(json.dumps(patched, sort_keys=True))
    assert [admit(reordered, number, late=event == "second is late") for number in (2, 3)] == [[], []]
    if mode == "prefer":  # Required terms are checked again if another webhook changes the pod.
        patched["spec"]["containers"].append({"name": "sidecar", "image": "x"})
        assert admit(patched, 4, late=event == "second is late") == []


def test_a_mark_protects_a_pod_that_got_no_terms_in_time_but_not_a_later_copy():
    web = "ow/deployment/web"
    scenario = replace(
        SCENARIO,
        functions=(*SCENARIO.functions, web),
        slowdowns={(web, "guest/batch"): 0.8},
        selectors={web: {"matchLabels": {"app": "web"}}},
    )
    pod = replica(web)

    def admit(manifest: dict[str, Any], deadline: float, delay_s: int) -> list[Any]:
        decider = Decider(Advisor(FixedState(scenario), POLICY, deadline=deadline), AssumedPods())
        result = decider.decide(make_review(manifest, "ow", delay_s), NOW + timedelta(seconds=delay_s), dry_run=False)
        return decode_patch(result.encode_response("u"))

    marked = jsonpatch.apply_patch(pod, admit(pod, 0.0, 0))
    assert marked["spec"] == pod["spec"]
    assert admit(marked, 60.0, 1) == []
    assert "podAntiAffinity" in str(admit(marked, 60.0, 62))


@pytest.mark.parametrize("field", ["ownerReferences", "annotations"])
def test_a_pod_cannot_pass_for_a_workload_of_another_namespace(field):
    web = "shop/deployment/web"
    claims = {
        "ownerReferences": [{"kind": "X", "name": web, "controller": True}],
        "annotations": {f"{PREFIX}/action": web},
    }
    metadata = {"name": "x", "labels": {"user-action-pod": "true"}, field: claims[field]}
    pod = {"metadata": metadata, "spec": _hello()["spec"]}

    def admit(existing):
        scenario = replace(
            SCENARIO,
            functions=(*SCENARIO.functions, existing),
            slowdowns={(existing, "guest/batch"): 0.8},
            selectors={existing: {"matchLabels": {"app": "web"}}},
        )
        decider = Decider(Advisor(FixedState(scenario), POLICY, deadline=60.0), AssumedPods())
        result = decider.decide(make_review(pod, "open", 1), NOW, dry_run=False)
        assert result.decision.function != web
        admitted = jsonpatch.apply_patch(pod, result.patch.decode() or "[]")
        return admitted["metadata"]["labels"], admitted["spec"]

    assert admit(web) == admit("shop/deployment/other"), "the response confirms no guessed name"


def _hello() -> dict[str, Any]:
    labels = {"openwhisk/namespace": "guest", "openwhisk/action": "hello"}
    return {"metadata": {"name": "x", "labels": labels}, "spec": {"containers": [{"name": "c", "resources": {}}]}}


def test_api_request_defaults_to_the_only_cluster_in_the_snapshot():
    """A model that was trained on imported files has a cluster that no setting names."""

    class Unnamed(FixedState):
        cluster = "default"

        def view_of(self, cluster):
            assert cluster == "c1"
            return self.current.view

    body = RecommendationRequest(_hello())
    recommendation = Advisor(
        Unnamed(SCENARIO), POLICY, deadline=60.0, now=lambda: NOW, served=ServedCluster("default", explicit=False)
    ).recommend(body)
    assert "guest/hello" in " ".join(reason.sentence for reason in recommendation.reasons)

    several = Unnamed(SCENARIO)
    several.current = replace(several.current, snapshot=replace(SCENARIO.snapshot(), clusters=("c1", "c2")))
    with pytest.raises(BadInput, match=r"several clusters; specify one of c1, c2$"):
        Advisor(
            several, POLICY, deadline=60.0, now=lambda: NOW, served=ServedCluster("default", explicit=False)
        ).recommend(body)


def test_burst_gets_no_more_required_terms_than_the_remaining_nodes_can_hold():
    """Five nodes without the aggressor hold one pod each."""
    scenario = Scenario(
        [node(f"n{number}", cpu=1 if number else 8) for number in range(6)],
        pods=[running_pod("guest/batch", "n0")],
        slowdowns={("guest/hello", "guest/batch"): 0.8},
        workflows=[make_workflow(critical_action("hello"))],
    )
    decider = Decider(
        Advisor(FixedState(scenario), Policy(mode="require"), deadline=60.0, now=lambda: NOW), AssumedPods()
    )
    pod = workflow_pod("hello", requests={"cpu": "1"})
    results = [decider.decide(make_review(pod, "ow", number), NOW, dry_run=False) for number in range(7)]
    required = ["requiredDuring" in str(decode_patch(result.encode_response("u"))) for result in results]
    assert required == [True] * 5 + [False] * 2


def test_burst_of_fifty_pods_is_spread():
    requests = {"requests": {"cpu": "250m"}}
    pod = _hello() | {"spec": {"containers": [{"name": "c", "resources": requests}]}}
    assumed = AssumedPods()
    decider = Decider(
        Advisor(FixedState(replace(SCENARIO, load={})), POLICY, deadline=60.0, now=lambda: NOW), assumed
    )
    for number in range(50):
        decider.decide(make_review(pod, "ow", number), NOW, dry_run=False)
    by_node = dict.fromkeys(("n0", "n1", "n2", "n3"), 0)
    for assumed_pod in assumed.current():
        by_node[assumed_pod.node] += 1
    # Each node has 4 cores, enough for 16 pods. The aggressor runs on n0, which is filled last.
    assert by_node == {"n0": 2, "n1": 16, "n2": 16, "n3": 16}


@pytest.mark.parametrize("uid", ["u-1", 'odd "uid"', "é" * 36, "00000000-0000-4000-8000-000000000000"])
def test_any_uid_appears_in_the_response_and_the_annotation(uid):
    decider = Decider(Advisor(FixedState(SCENARIO), POLICY, deadline=60.0, now=lambda: NOW), AssumedPods())
    request = msgspec.structs.replace(make_review(_hello(), "ow", 1), uid=uid)
    response = decider.decide(request, NOW, dry_run=True).encode_response(uid)
    assert json.loads(response)["response"]["uid"] == uid
    patched = jsonpatch.apply_patch(_hello(), decode_patch(response))
    assert patched["metadata"]["annotations"][f"{PREFIX}/decision"] == uid


def test_long_names_are_truncated_in_the_decision():
    pod = {
        "metadata": {"name": "p" * 253, "annotations": {f"{PREFIX}/action": "f" * 300_000}},
        "spec": {"containers": []},
    }
    pod["metadata"].setdefault("annotations", {})["workflow"] = "w" * 300_000
    decider = Decider(Advisor(FixedState(SCENARIO), POLICY, deadline=60.0, now=lambda: NOW), AssumedPods())
    record = decider.decide(make_review(pod, "ow", 1), NOW, dry_run=False).decision
    assert (record.pod, record.function) == ("p" * 253, "f" * 1021 + "...")
    document = json.loads(msgspec.json.encode(record.document))
    assert (document["pod"], document["function"]) == (record.pod, record.function)
    assert max(len(reason["sentence"]) for reason in document["reasons"]) < 1100


@pytest.mark.parametrize(
    ("name", "cause"), [("wskowdev-invoker-00-3-prewarm-nodejs14", "prewarm"), ("x-inv-0-1-guest-hello", "none")]
)
def test_prewarm_pods_are_skipped_and_counted(name, cause):
    pod = {"metadata": {"name": name, "labels": {"user-action-pod": "true"}}, "spec": {"containers": []}}
    decider = Decider(Advisor(FixedState(SCENARIO), POLICY, deadline=60.0, now=lambda: NOW), AssumedPods())
    result = decider.decide(make_review(pod, "ow", 1), NOW, dry_run=False)
    assert result.reason == cause
    assert (result.decision.outcome == "skipped") is (cause == "prewarm")
    assert bool(decode_patch(result.encode_response(result.decision.decision))) is not (cause == "prewarm")


def test_label_prefix_is_configurable():
    policy = replace(POLICY, label_prefix="advice.example.org")
    snapshot = SCENARIO.snapshot()
    view = load_view(
        snapshot, "c1", NOW, nodes=SCENARIO.nodes, pods=SCENARIO.pods, label_prefix=policy.label_prefix,
    )  # fmt: skip
    decider = Decider(Advisor(FixedState(SCENARIO, view), policy, deadline=60.0, now=lambda: NOW), AssumedPods())
    pod = _hello()
    pod["metadata"]["labels"]["advice.example.org/function"] = "forged"
    patched = jsonpatch.apply_patch(
        pod, decode_patch(decider.decide(make_review(pod, "ow", 1), NOW, dry_run=True).encode_response("u"))
    )
    assert patched["metadata"]["labels"]["advice.example.org/function"] == label_value("guest/hello")
    assert patched["metadata"]["annotations"]["advice.example.org/decision"] == make_review(pod, "ow", 1).uid
    assert PREFIX not in json.dumps(patched)
    assert "advice.example.org/function" in json.dumps(patched["spec"]["affinity"]["podAntiAffinity"])


def test_skipped_rules_are_counted():
    counters = InspectableCounters()
    decider = Decider(
        Advisor(
            FixedState(SCENARIO),
            POLICY,
            on_rule_skipped=counters.record_skipped_rule,
            deadline=60.0,
            now=lambda: NOW,
        ),
        AssumedPods(),
    )
    normal_runner, decider._advisor._admission_runner = (
        decider._advisor._admission_runner,
        SequentialRunner(counters.record_skipped_rule, seconds=0.0),
    )
    results = [decider.decide(make_review(_hello(), "ow", number), NOW, dry_run=True) for number in range(2)]
    assert counters.skipped_rules["interference", "deadline"] == 2
    for number, result in enumerate(results):
        document = msgspec.json.decode(msgspec.json.encode(result.decision.document))
        assert "interference" in document["skipped_rules"]
        assert "podAntiAffinity" not in str(decode_patch(result.encode_response(result.decision.decision))), number
    decider._advisor._admission_runner = normal_runner
    complete = decider.decide(make_review(_hello(), "ow", 3), NOW, dry_run=True)
    assert "podAntiAffinity" in str(decode_patch(complete.encode_response(complete.decision.decision)))
    assert counters.skipped_rules["interference", "deadline"] == 2


def admit_burst(mode: str = "prefer") -> tuple[Advisor, list[dict[str, Any]]]:
    """Admit a burst that fills one node after another. Return the decider and the patched pods."""
    decider = Decider(
        Advisor(FixedState(SCENARIO), replace(POLICY, mode=mode), deadline=60.0, now=lambda: NOW), AssumedPods()
    )
    pod = _hello() | {"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "500m"}}}]}}
    reviews = [make_review(pod, "ow", number) for number in range(30)]
    patches = [decode_patch(decider.decide(item, NOW, dry_run=False).encode_response(item.uid)) for item in reviews]
    return decider, [jsonpatch.apply_patch(pod, patch) for patch in patches]


def reinvoke(decider: Advisor, pod: dict[str, Any], number: int = 1000) -> list[Any]:
    request = make_review(pod, "ow", number)
    return decode_patch(decider.decide(request, NOW, dry_run=False).encode_response(request.uid))


@pytest.mark.parametrize("mode", ["prefer", "require"])
def test_reinvocation_during_a_burst_leaves_the_pod_unchanged(mode):
    """The ranking has changed since the first invocation, but the pod's terms are still valid."""
    decider, pods = admit_burst(mode)
    assert len({json.dumps(other_pod["spec"]["affinity"]) for other_pod in pods}) > 1, (
        "the terms change as nodes fill up"
    )
    assert [reinvoke(decider, other_pod, 1000 + number) for number, other_pod in enumerate(pods)] == [[]] * len(pods)


def test_only_a_repeated_call_is_reported_as_a_reinvocation():
    decider, pods = admit_burst()
    with_sidecar = pods[1] | {"spec": pods[1]["spec"] | {"initContainers": [{"name": "sidecar", "image": "x"}]}}
    results = [
        decider.decide(make_review(pod, "ow", 1000 + number), NOW, dry_run=False)
        for number, pod in enumerate([_hello(), pods[0], with_sidecar])
    ]
    assert [result.is_reinvocation for result in results] == [False, True, True]


def _remove_our_terms(pod: dict[str, Any]) -> None:
    del pod["spec"]["affinity"]["podAntiAffinity"]


def _forge_label(pod: dict[str, Any]) -> None:
    pod["metadata"]["labels"][f"{PREFIX}/function"] = "forged"


def _add_workflow(pod: dict[str, Any]) -> None:
    pod["metadata"]["annotations"] |= {"workflow": "w", f"{PREFIX}/action": "hello"}


def _replace_decision(pod: dict[str, Any]) -> None:
    pod["metadata"]["annotations"][f"{PREFIX}/decision"] = "an older decision"


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (_remove_our_terms, "podAntiAffinity"),
        (_forge_label, "labels"),
        (_add_workflow, '"gpu"'),
        (_replace_decision, "expected"),
    ],
)
def test_reinvocation_repairs_a_changed_pod(change, expected):
    decider, pods = admit_burst()
    change(pods[0])
    assert expected in json.dumps(reinvoke(decider, pods[0]))


def test_stale_snapshot_gives_no_learned_terms():
    decider = Decider(Advisor(FixedState(SCENARIO), POLICY, deadline=60.0), AssumedPods())
    fresh = decider.decide(make_review(_hello(), "ow", 1), NOW, dry_run=True)
    stale = decider.decide(make_review(_hello(), "ow", 2), NOW + timedelta(hours=2), dry_run=True)
    assert (fresh.reason, stale.reason) == ("none", "stale")
    assert b"podAntiAffinity" in fresh.patch
    assert b"podAntiAffinity" not in stale.patch


def test_replaced_view_is_freed_without_garbage_collection():
    """The loader freezes each view, so a reference cycle through its memos would leak it."""
    state = FixedState(SCENARIO)
    decider = Decider(Advisor(state, POLICY, deadline=60.0), AssumedPods())
    view = state.current.view
    arrays = [view.nodes.free["cpu"], view.nodes.load, view.pairs.slowdown, view.pods.groups.count]
    references = [weakref.ref(array) for array in (*arrays, view.latency.medians.start, view.pods.running.start)]
    del view, arrays
    gc.disable()
    try:
        for number, pod in enumerate(
            (_hello(), workflow_pod("hello"), with_other_function(_hello()), new_pod("new"))
        ):
            decider.decide(make_review(pod, "ow", number), NOW, dry_run=False)
        state.set_view(SCENARIO.view())
        decider.decide(make_review(_hello(), "ow", 9), NOW, dry_run=False)
        assert [reference() is None for reference in references] == [True] * len(references)
    finally:
        gc.enable()


@pytest.mark.parametrize(("on_slow_type", "expected"), [(100.0, False), (200.0, True)])
def test_burst_keeps_node_terms_only_if_they_add_to_the_anti_affinity(on_slow_type, expected):
    scenario = Scenario(
        [node("n0"), node("n1"), node("n2", kind="t2")],
        pods=[running_pod("guest/batch", "n0")],
        slowdowns={("guest/hello", "guest/batch"): 0.8},
        medians={("guest/hello", "t1"): 100.0, ("guest/hello", "t2"): on_slow_type},
    )
    state = FixedState(scenario)
    decider = Decider(Advisor(state, POLICY, deadline=60.0), AssumedPods())
    patches = [decider.decide(make_review(_hello(), "ow", i), NOW, dry_run=False).patch for i in range(31)]
    state.set_view(scenario.view())
    patches.append(decider.decide(make_review(_hello(), "ow", 31), NOW + timedelta(seconds=11), dry_run=False).patch)
    assert all(b"podAntiAffinity" in patch for patch in patches)
    assert [b"nodeAffinity" in patch for patch in patches[-3:]] == [True, expected, True]


def _with_large_affinity(number: int, values: int) -> dict[str, Any]:
    expression = {"key": "zone", "operator": "NotIn", "values": [f"{number}-{index}" for index in range(values)]}
    required = {"nodeSelectorTerms": [{"matchExpressions": [expression]}]}
    pod = _hello()
    pod["spec"]["affinity"] = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}}
    return pod


def test_large_affinity_is_patched_but_not_stored():
    decider = Decider(Advisor(FixedState(SCENARIO), POLICY, deadline=60.0), AssumedPods())
    result = decider.decide(make_review(_with_large_affinity(0, 20_000), "ow", 1), NOW, dry_run=False)
    assert b"podAntiAffinity" in result.patch
    assert len(result.decision.document) < 2000
    assert len(json.loads(bytes(result.decision.document))["nodes"]) == 4


@pytest.mark.slow
def test_large_pods_do_not_accumulate_in_caches():
    decider = Decider(Advisor(FixedState(SCENARIO), POLICY, deadline=60.0), AssumedPods())
    tracemalloc.start()
    try:
        for number in range(20):
            pod, text = _with_large_affinity(number, 2000), f"{number}{'x' * 200_000}"
            pod["metadata"]["labels"][text] = "app"
            term = {**HELLO, "labelSelector": {"matchLabels": {"app": text}}}
            pod["spec"]["affinity"]["podAntiAffinity"] = {"requiredDuringSchedulingIgnoredDuringExecution": [term]}
            pod["spec"] |= {"tolerations": [{"key": text}], "nodeSelector": {"zone": text}}
            pod["spec"]["containers"][0]["resources"] = {"requests": {text: "1"}}
            decider.decide(make_review(pod, "ow", number), NOW, dry_run=True)
        del pod, term, text
        gc.collect()
        retained, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert retained < 2_000_000  # The pods have 20 MB.


@pytest.mark.parametrize(("namespace", "function"), [("ow", "guest/batch"), ("tenant", "")])
def test_a_shared_workflow_lets_no_tenants_pod_count_as_a_function(namespace: str, function: str) -> None:
    policy = replace(POLICY, workflow_namespaces=frozenset({"ow"}))
    spreader = BurstSpreader(assumed := AssumedPods())
    view = spreader.current_view(load_view(SCENARIO.snapshot(), "c1", NOW, function_namespaces=("ow",)), NOW)
    request = SCENARIO.request(workflow_pod("batch", "ow/w", namespace=namespace), policy, view)
    spreader.assume(evaluate(request, view, policy, decision="d"), NOW, replaces="")
    assert request.identity.name == function
    assert [pod.function for pod in assumed.current()] == [function]


@pytest.mark.parametrize(("namespace", "name"), [("guest", "guest/hello"), ("tenant", "tenant/hello")])
def test_a_workflow_gives_its_requirements_but_no_foreign_function(namespace: str, name: str) -> None:
    policy = replace(POLICY, workflow_namespaces=frozenset({"ow"}))
    view = load_view(SCENARIO.snapshot(), "c1", NOW, function_namespaces=("ow",))
    request = SCENARIO.request(workflow_pod("hello", "ow/w", namespace=namespace), policy, view)
    assert (request.identity.name, request.identity.action.name) == (name, "hello")
    assert (request.identity.function >= 0) == (namespace == "guest")
