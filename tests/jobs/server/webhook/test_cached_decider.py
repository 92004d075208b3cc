"""The decider and its response cache. A cached response must equal an uncached one."""

import base64
import gc
import json
import weakref
from dataclasses import replace
from datetime import timedelta
from typing import Any

import jsonpatch
import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jobs.config.client_factories import ServedCluster
from jobs.runtime.rule_runners import SequentialRunner
from jobs.server.schemas import RecommendationRequest
from jobs.server.state.assumed_pods import AssumedPods
from jobs.server.webhook import admission_review
from jobs.server.webhook.advisor import Advisor
from jobs.server.webhook.cached_decider import Decider
from pipeline.errors import BadInput
from pipeline.objects import pod_from_mapping
from pipeline.records import PodSelection, Requirement
from rules.recommend import recommend
from rules.request_builder import build_request
from rules.view.labels import label_value
from rules.view.policy_settings import Policy
from rules.view.updates import Changes, apply_changes
from rules.view.view import load_view
from tests.support.metrics import InspectableCounters
from tests.support.scenarios import (
    NOW,
    Scenario,
    critical_action,
    make_workflow,
    node,
    replica,
    running_pod,
    running_replica,
    workflow_pod,
)
from tests.support.scenarios import pod as new_pod
from tests.support.service import FixedState
from tests.support.service import review as reviewed

POLICY = Policy(
    mode="prefer", namespaces={"quiet": "observe", "strict": "require"}, across_namespaces=frozenset({"open"}),
    excluded_namespaces=("kube-system",),
)  # fmt: skip
#: A running pod with required anti-affinity to the label app=batch.
ANTI_BATCH_POD = msgspec.structs.replace(
    running_pod("guest/world", "n3"),
    anti_affinity=(PodSelection((Requirement("app", "In", ("batch",)),), "kubernetes.io/hostname", ("ow",)),),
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


@st.composite
def histories(draw: st.DrawFn) -> list[tuple[dict[str, Any], str] | None]:
    """Generate reviews of pods that are often equal or differ only in their function. None is a view change."""
    pods = draw(st.lists(st.tuples(PODS, NAMESPACES), min_size=1, max_size=4))
    others = [(with_other_function(pod), namespace) for pod, namespace in pods]
    return draw(st.lists(st.sampled_from([*pods, *others, None]), min_size=2, max_size=25))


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


@settings(max_examples=150, deadline=None)
@given(histories())
def test_cached_response_equals_uncached_response(steps):
    state = FixedState(SCENARIO)
    decider = Decider(Advisor(state, POLICY, deadline=60.0, now=lambda: NOW), AssumedPods())
    for number, step in enumerate(steps):
        if step is None:
            came = (running_pod("guest/hello", f"n{number % 4}", number, cpu=1.0),)
            state.set_view(apply_changes(state.current.view, NOW, Changes(added=came)))
            continue
        pod, namespace = step
        request = make_review(pod, namespace, number)
        result = decider.decide(request, NOW, dry_run=True)
        view = state.current.view
        expected = recommend(
            build_request(pod, pod_from_mapping(pod), view, namespace=namespace, cluster="c1", policy=POLICY),
            view,
            POLICY,
            decision=request.uid,
            at=NOW,
        )
        patch = decode_patch(result.encode_response(request.uid))
        assert jsonpatch.apply_patch(pod, patch) == jsonpatch.apply_patch(pod, list(expected.patch))
        assert (result.decision.mode, result.decision.outcome) == (expected.mode, expected.outcome)
        assert result.decision.function == expected.function
        assert result.reason == (expected.cause or "none")
        document = msgspec.json.decode(msgspec.json.encode(result.to_record().document))
        assert document == msgspec.json.decode(msgspec.json.encode(expected))


def _hello() -> dict[str, Any]:
    labels = {"openwhisk/namespace": "guest", "openwhisk/action": "hello"}
    return {"metadata": {"name": "x", "labels": labels}, "spec": {"containers": [{"name": "c", "resources": {}}]}}


@pytest.mark.parametrize(
    "field", ["affinity", "tolerations", "nodeSelector", "nodeName", "topologySpreadConstraints"]
)
def test_null_and_absent_fields_have_different_cache_keys(field):
    """A patch replaces a null field and adds an absent one, so they cannot share a response."""
    decider = Decider(Advisor(FixedState(SCENARIO), POLICY, now=lambda: NOW), AssumedPods())
    bare, null = _hello(), _hello()
    null["spec"][field] = None
    results = [
        jsonpatch.apply_patch(
            item,
            decode_patch(decider.decide(make_review(item, "ow", number), NOW, dry_run=True).encode_response("u")),
        )
        for number, item in enumerate((null, bare, null, bare))
    ]
    assert all(result["spec"]["affinity"] == results[0]["spec"]["affinity"] for result in results)


def test_api_request_defaults_to_the_only_cluster_in_the_snapshot():
    """A model that was trained on imported files has a cluster that no setting names."""

    class Unnamed(FixedState):
        cluster = "default"

        def view_of(self, cluster):
            assert cluster == "c1"
            return self.current.view

    body = RecommendationRequest(_hello())
    recommendation = Advisor(
        Unnamed(SCENARIO), POLICY, now=lambda: NOW, served=ServedCluster("default", explicit=False)
    ).recommend(body)
    assert "guest/hello" in " ".join(reason.sentence for reason in recommendation.reasons)

    several = Unnamed(SCENARIO)
    several.current = replace(several.current, snapshot=replace(SCENARIO.snapshot(), clusters=("c1", "c2")))
    with pytest.raises(BadInput, match=r"several clusters; specify one of c1, c2$"):
        Advisor(several, POLICY, now=lambda: NOW, served=ServedCluster("default", explicit=False)).recommend(body)


def test_pods_that_differ_in_a_scheduling_constraint_or_a_workload_do_not_share_a_response():
    web, hog = "shop/deployment/web", "shop/deployment/hog"
    scenario = Scenario(
        [node("n0"), node("n1")],
        pods=[running_pod("guest/batch", "n0"), running_replica(hog, "n0")],
        slowdowns={("guest/hello", "guest/batch"): 0.8, ("guest/hello", hog): 0.3, (web, hog): 0.8},
        workflows=[make_workflow(critical_action("hello"))],
        selectors={hog: {"matchLabels": {"app": "hog"}}},
    )
    policy, state = Policy(mode="require"), FixedState(scenario)
    decider = Decider(Advisor(state, policy, deadline=60.0, now=lambda: NOW), AssumedPods())
    port = {"name": "c", "ports": [{"containerPort": 80}]}
    specs = [
        {},
        {"containers": [port]},
        {"containers": [port], "hostNetwork": True},
        {"containers": [{"name": "c", "ports": [{"containerPort": 80, "hostPort": 80}]}]},
        {"volumes": [{"name": "v", "emptyDir": {}}]},
        {"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]},
        {"resourceClaims": [{"name": "d"}]},
        {"schedulerName": "other"},
        {"schedulingGates": [{"name": "g"}]},
        {"runtimeClassName": "vm"},
    ]
    relabelled = replica(web)
    relabelled["metadata"]["labels"]["track"] = "canary"
    pods = [
        *(workflow_pod("hello", spec=spec) for spec in specs),
        *(new_pod("guest/hello", namespace=namespace) for namespace in ("shop", "ow")),
        *(replica(name) for name in (web, hog, "other/deployment/web")),
        relabelled,
    ]
    for number, pod in enumerate(pods):
        review = make_review(pod, pod["metadata"]["namespace"], number)
        patch = decode_patch(decider.decide(review, NOW, dry_run=True).encode_response(review.uid))
        expected = recommend(scenario.request(pod, policy), state.current.view, policy, decision=review.uid)
        assert patch == list(expected.patch), pod


def test_burst_gets_no_more_required_terms_than_the_remaining_nodes_can_hold():
    """Five nodes without the aggressor hold one pod each."""
    scenario = Scenario(
        [node(f"n{number}", cpu=1 if number else 8) for number in range(6)],
        pods=[running_pod("guest/batch", "n0")],
        slowdowns={("guest/hello", "guest/batch"): 0.8},
        workflows=[make_workflow(critical_action("hello"))],
    )
    decider = Decider(Advisor(FixedState(scenario), Policy(mode="require"), now=lambda: NOW), AssumedPods())
    pod = workflow_pod("hello", requests={"cpu": "1"})
    results = [decider.decide(make_review(pod, "ow", number), NOW, dry_run=False) for number in range(7)]
    required = ["requiredDuring" in str(decode_patch(result.encode_response("u"))) for result in results]
    assert required == [True] * 5 + [False] * 2


def test_burst_of_fifty_pods_is_spread():
    requests = {"requests": {"cpu": "250m"}}
    pod = _hello() | {"spec": {"containers": [{"name": "c", "resources": requests}]}}
    assumed = AssumedPods()
    decider = Decider(Advisor(FixedState(replace(SCENARIO, load={})), POLICY, now=lambda: NOW), assumed)
    for number in range(50):
        decider.decide(make_review(pod, "ow", number), NOW, dry_run=False)
    by_node = dict.fromkeys(("n0", "n1", "n2", "n3"), 0)
    for assumed_pod in assumed.current():
        by_node[assumed_pod.node] += 1
    # Each node has 4 cores, enough for 16 pods. The aggressor runs on n0, which is filled last.
    assert by_node == {"n0": 2, "n1": 16, "n2": 16, "n3": 16}


@pytest.mark.parametrize("uid", ["u-1", 'odd "uid"', "é" * 36, "00000000-0000-4000-8000-000000000000"])
def test_any_uid_appears_in_the_response_and_the_annotation(uid):
    decider = Decider(Advisor(FixedState(SCENARIO), POLICY, now=lambda: NOW), AssumedPods())
    request = msgspec.structs.replace(make_review(_hello(), "ow", 1), uid=uid)
    response = decider.decide(request, NOW, dry_run=True).encode_response(uid)
    assert json.loads(response)["response"]["uid"] == uid
    patched = jsonpatch.apply_patch(_hello(), decode_patch(response))
    assert patched["metadata"]["annotations"][f"{PREFIX}/decision"] == uid


@pytest.mark.parametrize("has_decision", [False, True])
def test_long_names_are_truncated_in_the_decision(has_decision):
    pod = {
        "metadata": {"name": "p" * 300_000, "labels": {"openwhisk/action": "f" * 300_000}},
        "spec": {"containers": []},
    }
    if has_decision:  # Such a pod bypasses the cache.
        pod["metadata"]["annotations"] = {f"{PREFIX}/decision": "another"}
    pod["metadata"].setdefault("annotations", {})["workflow"] = "w" * 300_000
    decider = Decider(Advisor(FixedState(SCENARIO), POLICY, now=lambda: NOW), AssumedPods())
    record = decider.decide(make_review(pod, "ow", 1), NOW, dry_run=False).to_record()
    assert (record.pod, record.function) == ("p" * 250 + "...", "f" * 1021 + "...")
    document = json.loads(msgspec.json.encode(record.document))
    assert (document["pod"], document["function"]) == (record.pod, record.function)
    assert max(len(reason["sentence"]) for reason in document["reasons"]) < 1100


@pytest.mark.parametrize(
    ("name", "cause"), [("wskowdev-invoker-00-3-prewarm-nodejs14", "prewarm"), ("x-inv-0-1-guest-hello", "none")]
)
def test_prewarm_pods_are_skipped_and_counted(name, cause):
    pod = {"metadata": {"name": name, "labels": {"user-action-pod": "true"}}, "spec": {"containers": []}}
    decider = Decider(Advisor(FixedState(SCENARIO), POLICY, now=lambda: NOW), AssumedPods())
    result = decider.decide(make_review(pod, "ow", 1), NOW, dry_run=False)
    assert result.reason == cause
    assert (result.decision.outcome == "left_alone") is (cause == "prewarm")
    assert bool(decode_patch(result.encode_response(result.decision.decision))) is not (cause == "prewarm")


def test_label_prefix_is_configurable():
    policy = replace(POLICY, label_prefix="advice.example.org")
    snapshot = SCENARIO.snapshot()
    view = load_view(
        snapshot, "c1", NOW, nodes=SCENARIO.nodes, pods=SCENARIO.pods, label_prefix=policy.label_prefix,
    )  # fmt: skip
    decider = Decider(Advisor(FixedState(SCENARIO, view), policy, now=lambda: NOW), AssumedPods())
    pod = _hello()
    pod["metadata"]["labels"]["advice.example.org/function"] = "forged"
    patched = jsonpatch.apply_patch(
        pod, decode_patch(decider.decide(make_review(pod, "ow", 1), NOW, dry_run=True).encode_response("u"))
    )
    assert patched["metadata"]["labels"]["advice.example.org/function"] == label_value("guest/hello")
    assert patched["metadata"]["annotations"]["advice.example.org/decision"] == make_review(pod, "ow", 1).uid
    assert PREFIX not in json.dumps(patched)
    assert "advice.example.org/function" in json.dumps(patched["spec"]["affinity"]["podAntiAffinity"])


def test_response_with_skipped_rules_is_counted_and_not_cached():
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
    assert counters.left_out["interference", "deadline"] == 2
    for number, result in enumerate(results):
        document = msgspec.json.decode(msgspec.json.encode(result.to_record().document))
        assert "interference" in document["left_out"]
        assert "podAntiAffinity" not in str(decode_patch(result.encode_response(result.decision.decision))), number
    decider._advisor._admission_runner = normal_runner
    complete = decider.decide(make_review(_hello(), "ow", 3), NOW, dry_run=True)
    assert "podAntiAffinity" in str(decode_patch(complete.encode_response(complete.decision.decision)))
    assert counters.left_out["interference", "deadline"] == 2


def admit_burst(mode: str = "prefer") -> tuple[Advisor, list[dict[str, Any]]]:
    """Admit a burst that fills one node after another. Return the decider and the patched pods."""
    decider = Decider(Advisor(FixedState(SCENARIO), replace(POLICY, mode=mode), now=lambda: NOW), AssumedPods())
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
    change(pods[-1])
    assert expected in json.dumps(reinvoke(decider, pods[-1]))


@pytest.mark.parametrize("first", ["labels", "annotations"])
def test_label_and_annotation_with_one_name_have_different_cache_keys(first: str) -> None:
    """The label is in the key because a running pod's term reads it. The annotation sets the mode."""
    key = f"{PREFIX}/mode"
    anti_affine = msgspec.structs.replace(
        running_pod("guest/world", "n3"),
        anti_affinity=(PodSelection((Requirement(key, "In", ("x",)),), "kubernetes.io/hostname", ("ow",)),),
    )
    scenario = Scenario([node("n0"), node("n3")], pods=[anti_affine], functions=("guest/hello", "guest/world"))
    decider = Decider(Advisor(FixedState(scenario), Policy(mode="observe")), AssumedPods())
    modes = {}
    for place in (first, *({"labels", "annotations"} - {first})):
        metadata: dict[str, Any] = {"name": "p", "labels": {"app": "x"}, "annotations": {"note": "x"}}
        metadata[place][key] = "prefer"
        pod = {"metadata": metadata, "spec": {"containers": [{"name": "c"}]}}
        request = admission_review.decode_review(
            msgspec.json.encode(reviewed(pod, uid=f"{place:-<36}", namespace="ow"))
        ).request
        modes[place] = decider.decide(request, NOW, dry_run=True).decision.mode
    assert modes == {"labels": "observe", "annotations": "prefer"}


def test_equal_pods_share_a_response_until_the_view_changes():
    state = FixedState(SCENARIO)
    decider = Decider(Advisor(state, POLICY, deadline=60.0), AssumedPods())
    first, second = (decider.decide(make_review(_hello(), "ow", number), NOW, dry_run=True) for number in range(2))
    assert first.cached is second.cached is not None
    state.set_view(SCENARIO.view())
    assert decider.decide(make_review(_hello(), "ow", 2), NOW, dry_run=True).cached is not first.cached


def test_cached_response_is_not_served_once_the_snapshot_is_stale():
    decider = Decider(Advisor(FixedState(SCENARIO), POLICY, deadline=60.0), AssumedPods())
    fresh = decider.decide(make_review(_hello(), "ow", 1), NOW, dry_run=True)
    stale = decider.decide(make_review(_hello(), "ow", 2), NOW + timedelta(hours=2), dry_run=True)
    assert (fresh.reason, stale.reason) == ("none", "stale")
    assert b"podAntiAffinity" in fresh.patch
    assert b"podAntiAffinity" not in stale.patch


def test_cache_is_bounded(monkeypatch):
    monkeypatch.setattr("jobs.server.webhook.response_cache._MAX_RESPONSES", 3)
    decider = Decider(Advisor(FixedState(SCENARIO), POLICY, deadline=60.0), AssumedPods())
    for number in range(10):
        pod = _hello()
        pod["metadata"]["labels"]["openwhisk/action"] = f"f{number}"
        decider.decide(make_review(pod, "ow", number), NOW, dry_run=True)
        assert 1 <= len(decider.cache) <= 3


@pytest.mark.parametrize("rendered", [False, True])
def test_replaced_view_is_freed_without_garbage_collection(rendered):
    """The loader freezes each view, so a reference cycle through its memos or its cache would leak it."""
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
            result = decider.decide(make_review(pod, "ow", number), NOW, dry_run=False)
            if rendered:
                result.to_record()
        del result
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
