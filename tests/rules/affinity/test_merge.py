"""Merging terms into a pod preserves the user's terms, gives a valid patch, and is idempotent."""

import json

import jsonpatch
import pytest
import yaml
from hypothesis import assume, given
from hypothesis import strategies as st

from pipeline.objects import pod_from_mapping
from rules.affinity.json_patch import json_patch
from rules.affinity.merge import collect_additions, merge_into_pod
from rules.framework.advice import Expression, PodTerm, PreferredNodeTerm, RequiredNodeTerm
from testbed.fakes.scenarios import Scenario, critical_action, make_workflow, node, workflow_pod
from tests.support import scheduler_oracle
from tests.support.pod_validation import assert_valid_pod
from tests.support.scheduler_oracle import PREFERRED, REQUIRED

PREFIX = "colocation.internal"
SSD = Expression("disktype", "In", ("ssd",))
NVME = Expression("nvme", "Exists")
GPU = Expression("gpu", "In", ("yes",))
HOST = "kubernetes.io/hostname"


def merged(pod, *terms, labels=None, decision="d1"):
    return merge_into_pod(pod, collect_additions(terms, labels or {}), prefix=PREFIX, decision=decision)


def with_required(*terms):
    return {"spec": {"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": list(terms)}}}}}


def required(pod):
    return pod["spec"]["affinity"]["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]


def test_requirement_is_added_to_each_user_term():
    a, b = ({"matchExpressions": [{"key": "zone", "operator": "In", "values": [zone]}]} for zone in "ab")
    ssd = {"key": "disktype", "operator": "In", "values": ["ssd"]}
    result = required(merged(with_required(a, b), RequiredNodeTerm(((SSD,),))))
    assert result == [{"matchExpressions": [*item["matchExpressions"], ssd]} for item in (a, b)]


def test_alternatives_form_a_cross_product():
    pod = with_required({"matchExpressions": [{"key": "zone", "operator": "Exists"}]})
    result = required(merged(pod, RequiredNodeTerm(((SSD,), (NVME,))), RequiredNodeTerm(((GPU,),))))
    keys = [[expression["key"] for expression in term["matchExpressions"]] for term in result]
    assert keys == [["zone", "disktype", "gpu"], ["zone", "nvme", "gpu"]]


def test_match_fields_are_preserved():
    field = {"key": "metadata.name", "operator": "In", "values": ["n1"]}
    [term] = required(merged(with_required({"matchFields": [field]}), RequiredNodeTerm(((SSD,),))))
    assert term["matchFields"] == [field]
    assert [expression["key"] for expression in term["matchExpressions"]] == ["disktype"]


@pytest.mark.parametrize("empty", [{}, {"matchExpressions": []}, {"matchExpressions": None, "matchFields": []}])
def test_empty_term_still_matches_nothing(empty):
    zone = {"matchExpressions": [{"key": "zone", "operator": "Exists"}]}
    terms = required(merged(with_required(empty, zone), RequiredNodeTerm(((SSD,),))))
    ssd = node("n", {"disktype": "ssd"})
    assert not any(scheduler_oracle.term_admits(term, ssd) for term in terms)


def test_advisor_labels_are_overwritten_or_removed():
    labels = {f"{PREFIX}/function": "forged", f"{PREFIX}/workflow": "forged", "app": "mine"}
    pod = {"metadata": {"labels": labels}, "spec": {}}
    result = merged(pod, labels={f"{PREFIX}/function": "hello", f"{PREFIX}/workflow": None})
    assert result["metadata"]["labels"] == {f"{PREFIX}/function": "hello", "app": "mine"}
    assert pod["metadata"]["labels"] is labels and labels[f"{PREFIX}/function"] == "forged"


def test_pod_is_unchanged_without_additions():
    for pod in ({}, {"metadata": None, "spec": None}, {"spec": {"affinity": None}}, {"spec": {"affinity": {}}}):
        assert json_patch(pod, merged(pod, labels={f"{PREFIX}/function": None})) == []


def test_terms_of_an_earlier_decision_are_replaced():
    pod = {"spec": {"affinity": {"nodeAffinity": {PREFERRED: [_preference("own", 9)]}}}}
    first = merged(pod, PreferredNodeTerm(50, (SSD,)), PodTerm(True, (NVME,), HOST, 25))
    second = merged(first, PreferredNodeTerm(70, (GPU,)), decision="d2")
    existing = second["spec"]["affinity"]["nodeAffinity"][PREFERRED]
    assert [term["weight"] for term in existing] == [9, 70]
    assert PREFERRED not in second["spec"]["affinity"].get("podAntiAffinity", {})
    assert second["metadata"]["annotations"][f"{PREFIX}/decision"] == "d2"


def test_terms_appended_by_others_cause_no_patch():
    first = merged({"spec": {}}, PreferredNodeTerm(50, (SSD,)))
    first["spec"]["affinity"]["nodeAffinity"][PREFERRED].append(_preference("other", 1))
    assert json_patch(first, merged(first, PreferredNodeTerm(50, (SSD,)), decision="d2")) == []


def _preference(key, weight):
    return {"weight": weight, "preference": {"matchExpressions": [{"key": key, "operator": "Exists"}]}}


# -- the real files

REQUIREMENT = RequiredNodeTerm(((SSD,),))
PREFERENCE = PreferredNodeTerm(40, (GPU,))
ANTI_AFFINITY = PodTerm(True, (Expression("openwhisk/action", "In", ("batch",)),), HOST, 60)


def merge_twice(pod):
    """Merge, apply the patch as the API server does, and check that a second merge changes nothing."""
    result = merged(pod, REQUIREMENT, PREFERENCE, ANTI_AFFINITY, labels={f"{PREFIX}/function": "f"})
    patched = jsonpatch.apply_patch(pod, json_patch(pod, result))
    assert patched == result
    assert (
        json_patch(
            result,
            merged(result, REQUIREMENT, PREFERENCE, ANTI_AFFINITY, labels={f"{PREFIX}/function": "f"}, decision="d2"),
        )
        == []
    )
    return result


def test_real_three_terms_of_a_control_plane(real):
    affinity = yaml.safe_load((real / "affinity_three_terms_control_plane.yaml").read_text())["affinity"]
    pod = {"metadata": {"name": "p"}, "spec": {"affinity": affinity, "containers": [{"name": "c", "image": "i"}]}}
    result = merge_twice(pod)
    assert_valid_pod(result)
    terms = required(result)
    assert [len(term["matchExpressions"]) for term in terms] == [2, 2, 2]
    user = [term["matchExpressions"][0] for term in affinity["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]]
    assert [term["matchExpressions"][0] for term in terms] == user
    assert all(term["matchExpressions"][1]["key"] == "disktype" for term in terms)


def test_real_required_preferred_and_anti_affinity(real):
    pod = json.loads((real / "pod_aks_coredns_required_and_preferred.json").read_text())
    before = pod["spec"]["affinity"]
    after = merge_twice(pod)["spec"]["affinity"]
    user = before["nodeAffinity"][REQUIRED]["nodeSelectorTerms"][0]["matchExpressions"]
    assert after["nodeAffinity"][REQUIRED]["nodeSelectorTerms"][0]["matchExpressions"][: len(user)] == user
    for kind in ("nodeAffinity", "podAntiAffinity"):
        existing = before[kind][PREFERRED]
        assert after[kind][PREFERRED][: len(existing)] == existing
        assert len(after[kind][PREFERRED]) == len(existing) + 1


def test_real_match_fields(real):
    pod = json.loads((real / "pod_aks_daemonset_matchfields.json").read_text())
    before = required(pod)
    after = required(merge_twice(pod))
    assert [term["matchFields"] for term in after] == [term["matchFields"] for term in before]


def test_real_template_without_metadata(real):
    job = yaml.safe_load((real / "cronjob_no_template_metadata.yaml").read_text())
    template = job["spec"]["jobTemplate"]["spec"]["template"]
    assert "metadata" not in template
    operations = json_patch(template, merge_twice(template), "/spec/jobTemplate/spec/template")
    result = jsonpatch.apply_patch(job, operations)["spec"]["jobTemplate"]["spec"]["template"]
    assert result["metadata"]["labels"] == {f"{PREFIX}/function": "f"}
    assert_valid_pod(result)


@pytest.mark.parametrize(
    ("file", "cause"),
    [
        ("pod_aks_coredns_required_and_preferred.json", "namespace"),
        ("pod_aks_daemonset_matchfields.json", "daemonset"),
        ("pod_static_mirror_etcd.json", "mirror"),
    ],
)
def test_real_pods_that_are_skipped(real, file, cause):
    pod = json.loads((real / file).read_text())
    excluded = ("kube-system",) if cause == "namespace" else ()
    recommendation = Scenario([node("A")]).advise(pod, "require", excluded_namespaces=excluded)
    assert (recommendation.outcome, recommendation.cause, recommendation.patch) == ("skipped", cause, ())
    assert recommendation.affinity == (pod["spec"].get("affinity") or {})
    assert recommendation.reasons


# -- properties

_KEYS, _VALUES = st.sampled_from("abc"), st.sampled_from(("x", "y", "1", "2"))
_EXPRESSION = st.one_of(
    st.builds(
        lambda key, operator, values: {"key": key, "operator": operator, "values": values},
        _KEYS, st.sampled_from(("In", "NotIn")), st.lists(_VALUES, min_size=1, max_size=2, unique=True),
    ),
    st.builds(
        lambda key, operator: {"key": key, "operator": operator}, _KEYS, st.sampled_from(("Exists", "DoesNotExist"))
    ),
    st.builds(
        lambda key, operator, value: {"key": key, "operator": operator, "values": [value]},
        _KEYS, st.sampled_from(("Gt", "Lt")), st.sampled_from(("1", "2")),
    ),
)  # fmt: skip
_FIELD = st.builds(
    lambda operator, name: {"key": "metadata.name", "operator": operator, "values": [name]},
    st.sampled_from(("In", "NotIn")), st.sampled_from(("n0", "n1")),
)  # fmt: skip
_TERM = st.fixed_dictionaries(
    {},
    optional={
        "matchExpressions": st.lists(_EXPRESSION, max_size=3),
        "matchFields": st.lists(_FIELD, max_size=1),
    },
)
_LABELS = st.dictionaries(_KEYS, _VALUES, max_size=3)
_REQUIREMENT = st.lists(
    st.lists(_EXPRESSION, min_size=1, max_size=2).map(
        lambda expressions: tuple(
            Expression(e["key"], e["operator"], tuple(e.get("values", ()))) for e in expressions
        )
    ),
    min_size=1,
    max_size=2,
).map(lambda alternatives: RequiredNodeTerm(tuple(alternatives)))


@given(
    st.lists(_TERM, min_size=1, max_size=3),
    st.lists(_REQUIREMENT, min_size=1, max_size=2),
    st.lists(_LABELS, max_size=4),
)
def test_merged_term_matches_the_intersection(terms, requirements, labels):
    pod = with_required(*terms)
    result = merged(pod, *requirements)
    for number, item in enumerate(labels):
        candidate = node(f"n{number}", item)
        user = scheduler_oracle.admits(pod["spec"]["affinity"], candidate)
        ours = all(
            any(
                all(
                    scheduler_oracle.matches_expression(
                        {"key": e.key, "operator": e.operator, "values": list(e.values)}, candidate.labels
                    )
                    for e in alternative
                )
                for alternative in requirement.alternatives
            )
            for requirement in requirements
        )
        assert scheduler_oracle.admits(result["spec"]["affinity"], candidate) == (user and ours)


_PREFERENCE = st.builds(
    PreferredNodeTerm, st.integers(1, 100), st.builds(lambda key: (Expression(key, "Exists"),), _KEYS)
)
_POD_TERM = st.builds(
    PodTerm,
    st.booleans(),
    st.builds(lambda value: (Expression("a/b~c", "In", (value,)),), _VALUES),
    st.just(HOST),
    st.none() | st.integers(1, 100),
)
_PODS = st.fixed_dictionaries(
    {},
    optional={
        "metadata": st.none()
        | st.fixed_dictionaries(
            {},
            optional={
                "labels": st.none() | st.dictionaries(st.sampled_from(("a/b", "c~d", f"{PREFIX}/function")), _VALUES),
                "annotations": st.none() | st.dictionaries(st.sampled_from(("x/y", "workflow")), _VALUES),
            },
        ),
        "spec": st.fixed_dictionaries(
            {"containers": st.just([])},
            optional={
                "affinity": st.none()
                | st.fixed_dictionaries(
                    {},
                    optional={
                        "nodeAffinity": st.none()
                        | st.fixed_dictionaries(
                            {},
                            optional={
                                REQUIRED: st.builds(
                                    lambda terms: {"nodeSelectorTerms": terms},
                                    st.lists(_TERM, min_size=1, max_size=2),
                                ),
                                PREFERRED: st.lists(st.builds(_preference, _KEYS, st.integers(1, 100)), max_size=2),
                            },
                        )
                    },
                )
            },
        ),
    },
)


@pytest.mark.slow
@given(_PODS, st.lists(_REQUIREMENT | _PREFERENCE | _POD_TERM, max_size=4), st.none() | _VALUES)
def test_patch_applies_cleanly_and_a_second_patch_is_empty(pod, terms, function):
    labels = {f"{PREFIX}/function": function}
    before = json.dumps(pod)
    result = merged(pod, *terms, labels=labels)
    assert json.dumps(pod) == before
    assert jsonpatch.apply_patch(pod, json_patch(pod, result)) == result
    assert json_patch(result, merged(result, *terms, labels=labels, decision="d2")) == []


_JSON = st.recursive(
    st.none() | st.booleans() | st.integers(0, 2) | st.sampled_from(("", "x", "~", "/")),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from(("a", "~", "/", "~1", "")), inner),
    max_leaves=8,
)


@pytest.mark.slow
@given(_JSON, _JSON)
def test_json_patch_transforms_any_document(before, other):
    assume(isinstance(before, dict) == isinstance(other, dict))
    result = jsonpatch.apply_patch({"d": before}, json_patch({"d": before}, {"d": other}))
    assert json.dumps(result, sort_keys=True) == json.dumps({"d": other}, sort_keys=True)
    assert json_patch(before, before) == []


def test_keys_are_escaped_and_parents_created():
    assert json_patch({}, {"metadata": {"labels": {"a/b~c": "1"}}}) == [
        {"op": "add", "path": "/metadata", "value": {"labels": {"a/b~c": "1"}}}
    ]
    [operation] = json_patch({"labels": {}}, {"labels": {"a/b~c": "1"}})
    assert operation == {"op": "add", "path": "/labels/a~1b~0c", "value": "1"}


def test_recommendation_is_idempotent():
    scenario = Scenario(
        [node("A", {"disktype": "ssd"}), node("B", {"disktype": "ssd"})],
        slowdowns={("hello", "batch"): 0.4},
        workflows=[
            make_workflow(
                critical_action("hello", extraResources={"diskType": "ssd"}), {"name": "b"}, together="should"
            )
        ],
        load={"A": 0.2, "B": 0.8},
    )
    manifest = workflow_pod("hello")
    patched = jsonpatch.apply_patch(manifest, list(scenario.advise(manifest).patch))
    assert pod_from_mapping(patched).annotations[f"{PREFIX}/decision"] == "d1"
    again = scenario.advise(patched)
    assert (again.patch, again.outcome) == ((), "unchanged")
