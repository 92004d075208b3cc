"""Answers from the desk: prepared once for many pods, each the same as one that is worked out for its pod alone."""

import base64
import json
from dataclasses import replace
from typing import Any

import jsonpatch
import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jobs.config.wiring import ServedCluster
from jobs.runtime.deadlines import SequentialRunner
from jobs.server.bodies import RecommendationRequest
from jobs.server.state.assumed_pods import AssumedPods
from jobs.server.webhook import review
from jobs.server.webhook.advisor import Advisor
from jobs.server.webhook.decider import Decider
from pipeline.errors import BadInput
from pipeline.objects import pod_from_mapping
from pipeline.records import PodSelection, Requirement
from rules.recommend import recommend
from rules.request_builder import build_request
from rules.view.labels import label_value
from rules.view.policy import Policy
from rules.view.updates import Changes, apply_changes
from rules.view.view import load_view
from tests.support.metrics import InspectableCounters
from tests.support.scenarios import NOW, Scenario, critical_action, make_workflow, node, running_pod
from tests.support.service import FixedState
from tests.support.service import review as reviewed

POLICY = Policy(
    mode="prefer", namespaces={"quiet": "observe", "strict": "require"}, across_namespaces=frozenset({"open"}),
    excluded_namespaces=("kube-system",),
)  # fmt: skip
#: Whose pod that runs will have no pod with the label app: batch beside it.
SHUNNING = msgspec.structs.replace(
    running_pod("guest/world", "n3"),
    anti_affinity=(PodSelection((Requirement("app", "In", ("batch",)),), "kubernetes.io/hostname", ("ow",)),),
)
HELLO = {"labelSelector": {"matchLabels": {"app": "hello"}}, "topologyKey": "kubernetes.io/hostname"}
WORLD = Scenario(
    [node(f"n{each}", {"zone": f"z{each % 2}", "gpu": "yes"} if each == 1 else {}, cpu=4) for each in range(4)],
    pods=[running_pod("guest/batch", "n0", cpu=1.0), running_pod("guest/hello", "n2"), SHUNNING],
    slowdowns={("guest/hello", "guest/batch"): 0.8, ("guest/batch", "guest/batch"): 0.4},
    functions=("guest/hello", "guest/batch", "guest/world"),
    workflows=[make_workflow(critical_action("hello", extraResources={"gpu": True}), {"name": "world"})],
    load={"n0": 0.1, "n3": 0.7},
)
OWN = "colocation.internal"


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
    st.sampled_from(("openwhisk/action", "openwhisk/namespace", f"{OWN}/function", f"{OWN}/workflow", "app")),
    st.sampled_from(("hello", "batch", "guest")),
)
ANNOTATIONS = st.dictionaries(
    st.sampled_from(("workflow", f"{OWN}/action", f"{OWN}/mode", f"{OWN}/applied", "other")),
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
    """Reviews of pods that are often alike, or but for their function, None where the view changes."""
    some = draw(st.lists(st.tuples(PODS, NAMESPACES), min_size=1, max_size=4))
    others = [(of_another_function(pod), namespace) for pod, namespace in some]
    return draw(st.lists(st.sampled_from([*some, *others, None]), min_size=2, max_size=25))


def of_another_function(pod: dict[str, Any]) -> dict[str, Any]:
    labels = pod["metadata"].get("labels") or {}
    action = "hello" if labels.get("openwhisk/action") == "batch" else "batch"
    return {**pod, "metadata": {**pod["metadata"], "labels": {**labels, "openwhisk/action": action}}}


def asked(pod: dict[str, Any], namespace: str, number: int) -> review.AdmissionRequest:
    body = reviewed(pod, uid=f"{number:08d}-0000-4000-8000-000000000000", namespace=namespace)
    return review.decode_review(msgspec.json.encode(body)).request


def given_patch(answer: bytes) -> list[Any]:
    response = json.loads(answer)["response"]
    patch: list[Any] = json.loads(base64.b64decode(response["patch"])) if "patch" in response else []
    return patch


@settings(max_examples=150, deadline=None)
@given(histories())
def test_each_pod_gets_the_answer_that_is_worked_out_for_it_alone(steps):
    state = FixedState(WORLD)
    desk = Decider(Advisor(state, POLICY, deadline=60.0, now=lambda: NOW), AssumedPods())
    for number, step in enumerate(steps):
        if step is None:
            came = (running_pod("guest/hello", f"n{number % 4}", number, cpu=1.0),)
            state.set_view(apply_changes(state.current.view, NOW, Changes(added=came)))
            continue
        pod, namespace = step
        request = asked(pod, namespace, number)
        decided = desk.decide(request, NOW, dry_run=True)
        view = state.current.view
        expected = recommend(
            build_request(pod, pod_from_mapping(pod), view, namespace=namespace, cluster="c1", policy=POLICY), view, POLICY,
            decision=request.uid, at=NOW,
        )  # fmt: skip
        patch = given_patch(decided.encode_response(request.uid))
        assert jsonpatch.apply_patch(pod, patch) == jsonpatch.apply_patch(pod, list(expected.patch))
        assert (decided.decision.mode, decided.decision.outcome) == (expected.mode, expected.outcome)
        assert decided.decision.function == expected.function
        assert decided.reason == (expected.cause or "none")
        document = msgspec.json.decode(msgspec.json.encode(decided.to_record().document))
        assert document == msgspec.json.decode(msgspec.json.encode(expected))


def _hello() -> dict[str, Any]:
    labels = {"openwhisk/namespace": "guest", "openwhisk/action": "hello"}
    return {"metadata": {"name": "x", "labels": labels}, "spec": {"containers": [{"name": "c", "resources": {}}]}}


@pytest.mark.parametrize(
    "field", ["affinity", "tolerations", "nodeSelector", "nodeName", "topologySpreadConstraints"]
)
def test_null_and_not_there_are_not_alike(field):
    """A patch replaces what is null and adds what is missing: one prepared for the other would not apply."""
    desk = Decider(Advisor(FixedState(WORLD), POLICY, now=lambda: NOW), AssumedPods())
    bare, null = _hello(), _hello()
    null["spec"][field] = None
    results = [
        jsonpatch.apply_patch(
            each, given_patch(desk.decide(asked(each, "ow", number), NOW, dry_run=True).encode_response("u"))
        )
        for number, each in enumerate((null, bare, null, bare))
    ]
    assert all(each["spec"]["affinity"] == results[0]["spec"]["affinity"] for each in results)


def test_a_person_is_answered_of_the_only_cluster_that_is_known():
    """Where no setting names the one that is served: a history from files is learned without any."""

    class Unnamed(FixedState):
        cluster = "default"

        def view_of(self, cluster):
            assert cluster == "c1"
            return self.current.view

    asked_for = RecommendationRequest(_hello())
    told = Advisor(
        Unnamed(WORLD), POLICY, now=lambda: NOW, served=ServedCluster("default", explicit=False)
    ).recommend(asked_for)
    assert "guest/hello" in " ".join(reason.sentence for reason in told.reasons)

    several = Unnamed(WORLD)
    several.current = replace(several.current, snapshot=replace(WORLD.snapshot(), clusters=("c1", "c2")))
    with pytest.raises(BadInput, match=r"several clusters; specify one of c1, c2$"):
        Advisor(several, POLICY, now=lambda: NOW, served=ServedCluster("default", explicit=False)).recommend(
            asked_for
        )


def test_a_burst_of_fifty_pods_does_not_all_go_to_one_node():
    requests = {"requests": {"cpu": "250m"}}
    pod = _hello() | {"spec": {"containers": [{"name": "c", "resources": requests}]}}
    book = AssumedPods()
    desk = Decider(Advisor(FixedState(replace(WORLD, load={})), POLICY, now=lambda: NOW), book)
    for number in range(50):
        desk.decide(asked(pod, "ow", number), NOW, dry_run=False)
    by_node = dict.fromkeys(("n0", "n1", "n2", "n3"), 0)
    for reservation in book.current():
        by_node[reservation.node] += 1
    # 4 cores each: 16 pods of a quarter of a core fit on a node; n0 disturbs and comes last.
    assert by_node == {"n0": 2, "n1": 16, "n2": 16, "n3": 16}


@pytest.mark.parametrize("uid", ["u-1", 'odd "uid"', "é" * 36, "00000000-0000-4000-8000-000000000000"])
def test_whatever_the_uid_is_the_answer_and_the_annotation_bear_it(uid):
    desk = Decider(Advisor(FixedState(WORLD), POLICY, now=lambda: NOW), AssumedPods())
    request = msgspec.structs.replace(asked(_hello(), "ow", 1), uid=uid)
    answer = desk.decide(request, NOW, dry_run=True).encode_response(uid)
    assert json.loads(answer)["response"]["uid"] == uid
    patched = jsonpatch.apply_patch(_hello(), given_patch(answer))
    assert patched["metadata"]["annotations"][f"{OWN}/decision"] == uid


@pytest.mark.parametrize("again", [False, True])
def test_names_of_any_length_are_kept_up_to_what_they_may_have(again):
    pod = {
        "metadata": {"name": "p" * 300_000, "labels": {"openwhisk/action": "f" * 300_000}},
        "spec": {"containers": []},
    }
    if again:  # decided by itself then
        pod["metadata"]["annotations"] = {f"{OWN}/decision": "another"}
    pod["metadata"].setdefault("annotations", {})["workflow"] = "w" * 300_000
    desk = Decider(Advisor(FixedState(WORLD), POLICY, now=lambda: NOW), AssumedPods())
    kept = desk.decide(asked(pod, "ow", 1), NOW, dry_run=False).to_record()
    assert (kept.pod, kept.function) == ("p" * 250 + "...", "f" * 1021 + "...")
    told = json.loads(msgspec.json.encode(kept.document))
    assert (told["pod"], told["function"]) == (kept.pod, kept.function)
    assert max(len(reason["sentence"]) for reason in told["reasons"]) < 1100


@pytest.mark.parametrize(
    ("name", "cause"), [("wskowdev-invoker-00-3-prewarm-nodejs14", "prewarm"), ("x-inv-0-1-guest-hello", "none")]
)
def test_pods_started_ahead_of_any_function_get_no_patch_and_are_counted(name, cause):
    pod = {"metadata": {"name": name, "labels": {"user-action-pod": "true"}}, "spec": {"containers": []}}
    desk = Decider(Advisor(FixedState(WORLD), POLICY, now=lambda: NOW), AssumedPods())
    decided = desk.decide(asked(pod, "ow", 1), NOW, dry_run=False)
    assert decided.reason == cause
    assert (decided.decision.outcome == "left_alone") is (cause == "prewarm")
    assert bool(given_patch(decided.encode_response(decided.decision.decision))) is not (cause == "prewarm")


def test_the_prefix_of_own_labels_and_annotations_is_configurable():
    policy = replace(POLICY, label_prefix="advice.example.org")
    snapshot = WORLD.snapshot()
    view = load_view(
        snapshot, "c1", NOW, nodes=WORLD.nodes, pods=WORLD.pods, label_prefix=policy.label_prefix,
    )  # fmt: skip
    desk = Decider(Advisor(FixedState(WORLD, view), policy, now=lambda: NOW), AssumedPods())
    pod = _hello()
    pod["metadata"]["labels"]["advice.example.org/function"] = "forged"
    patched = jsonpatch.apply_patch(
        pod, given_patch(desk.decide(asked(pod, "ow", 1), NOW, dry_run=True).encode_response("u"))
    )
    assert patched["metadata"]["labels"]["advice.example.org/function"] == label_value("guest/hello")
    assert patched["metadata"]["annotations"]["advice.example.org/decision"] == asked(pod, "ow", 1).uid
    assert OWN not in json.dumps(patched)
    assert "advice.example.org/function" in json.dumps(patched["spec"]["affinity"]["podAntiAffinity"])


def test_an_answer_without_all_rules_is_for_its_pod_alone_and_counted():
    tally = InspectableCounters()
    desk = Decider(
        Advisor(
            FixedState(WORLD),
            POLICY,
            on_rule_skipped=tally.record_skipped_rule,
            deadline=60.0,
            now=lambda: NOW,
        ),
        AssumedPods(),
    )
    patient, desk._advisor._admission_runner = (
        desk._advisor._admission_runner,
        SequentialRunner(tally.record_skipped_rule, seconds=0.0),
    )
    hurried = [desk.decide(asked(_hello(), "ow", number), NOW, dry_run=True) for number in range(2)]
    assert tally.left_out["interference", "deadline"] == 2
    for number, decided in enumerate(hurried):
        document = msgspec.json.decode(msgspec.json.encode(decided.to_record().document))
        assert "interference" in document["left_out"]
        assert "podAntiAffinity" not in str(given_patch(decided.encode_response(decided.decision.decision))), number
    desk._advisor._admission_runner = patient
    whole = desk.decide(asked(_hello(), "ow", 3), NOW, dry_run=True)
    assert "podAntiAffinity" in str(given_patch(whole.encode_response(whole.decision.decision)))
    assert tally.left_out["interference", "deadline"] == 2


def burst(mode: str = "prefer") -> tuple[Advisor, list[dict[str, Any]]]:
    """A desk, and pods as they were after their first review, of a burst that fills node after node."""
    desk = Decider(Advisor(FixedState(WORLD), replace(POLICY, mode=mode), now=lambda: NOW), AssumedPods())
    pod = _hello() | {"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "500m"}}}]}}
    reviews = [asked(pod, "ow", number) for number in range(30)]
    answers = [given_patch(desk.decide(each, NOW, dry_run=False).encode_response(each.uid)) for each in reviews]
    return desk, [jsonpatch.apply_patch(pod, patch) for patch in answers]


def again(desk: Advisor, pod: dict[str, Any], number: int = 1000) -> list[Any]:
    request = asked(pod, "ow", number)
    return given_patch(desk.decide(request, NOW, dry_run=False).encode_response(request.uid))


@pytest.mark.parametrize("mode", ["prefer", "require"])
def test_asked_once_more_in_a_burst_a_pod_stays_as_it_is(mode):
    """By then other nodes are the best for it; what it was given still holds."""
    desk, pods = burst(mode)
    assert len({json.dumps(each["spec"]["affinity"]) for each in pods}) > 1, "answers change as nodes fill"
    assert [again(desk, each, 1000 + number) for number, each in enumerate(pods)] == [[]] * len(pods)


def _without_our_terms(pod: dict[str, Any]) -> None:
    del pod["spec"]["affinity"]["podAntiAffinity"]


def _forged(pod: dict[str, Any]) -> None:
    pod["metadata"]["labels"][f"{OWN}/function"] = "forged"


def _of_a_workflow(pod: dict[str, Any]) -> None:
    pod["metadata"]["annotations"] |= {"workflow": "w", f"{OWN}/action": "hello"}


def _copied(pod: dict[str, Any]) -> None:
    pod["metadata"]["annotations"][f"{OWN}/decision"] = "of another time"


@pytest.mark.parametrize(
    ("change", "shows"),
    [
        (_without_our_terms, "podAntiAffinity"),
        (_forged, "labels"),
        (_of_a_workflow, '"gpu"'),
        (_copied, "expected"),
    ],
)
def test_asked_once_more_a_pod_that_others_changed_is_put_right(change, shows):
    desk, pods = burst()
    change(pods[-1])
    assert shows in json.dumps(again(desk, pods[-1]))


@pytest.mark.parametrize("first", ["labels", "annotations"])
def test_a_label_and_an_annotation_of_one_name_are_two_things(first: str) -> None:
    """Some pod's rule looks at the label, so that it counts; as an annotation it states a mode."""
    key = f"{OWN}/mode"
    averse = msgspec.structs.replace(
        running_pod("guest/world", "n3"),
        anti_affinity=(PodSelection((Requirement(key, "In", ("x",)),), "kubernetes.io/hostname", ("ow",)),),
    )
    world = Scenario([node("n0"), node("n3")], pods=[averse], functions=("guest/hello", "guest/world"))
    desk = Decider(Advisor(FixedState(world), Policy(mode="observe")), AssumedPods())
    found = {}
    for place in (first, *({"labels", "annotations"} - {first})):
        metadata: dict[str, Any] = {"name": "p", "labels": {"app": "x"}, "annotations": {"note": "x"}}
        metadata[place][key] = "prefer"
        pod = {"metadata": metadata, "spec": {"containers": [{"name": "c"}]}}
        request = review.decode_review(
            msgspec.json.encode(reviewed(pod, uid=f"{place:-<36}", namespace="ow"))
        ).request
        found[place] = desk.decide(request, NOW, dry_run=True).decision.mode
    assert found == {"labels": "observe", "annotations": "prefer"}
