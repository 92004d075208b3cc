"""Generated pods: label values, group labels, affinity around pinned nodes, and merging with the template."""

import re

import kubernetes_validate
import pytest

from rules.hosts import label_keys
from rules.view.labels import is_valid_label_value
from tests.support.requirements.placement_oracle import schedulable_placements, valid_placements
from tests.support.requirements.stream_jobs import constraint_labels, expect_plan, host, hosts, job, manifests

REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("Sink", "Sink"),
        ("Op[3]", "Op-3-d"),
        ("Chan[0].Op", "Chan-0-.Op"),
        ("com::example::Op", "com.example.Op"),
        ("_Op_", "u_Op_u"),
        (".Op", "d.Op"),
        ("Op.", "Op.d"),
        ("two words/é", "two-words--d"),
        ("a" * 64, "a" * 63),
        ("a" * 62 + "[3]", "a" * 62 + "d"),
        ("_" + "a" * 70, "u_" + "a" * 61),
        ("_" * 80, "u" + "_" * 61 + "u"),
    ],
)
def test_names_of_isolated_operators_become_label_values(name, expected):
    assert label_keys.isolation_value(name) == expected
    assert is_valid_label_value(expected)


def test_selector_and_label_of_an_isolated_operator_agree():
    stream_job = job(pes=[
        {"id": 0, "operators": [{"name": "Op[3]", "placement": "hostIsolation"}]},
        {"id": 1, "operators": [{"name": "B"}]},
    ])  # fmt: skip
    alone, other = manifests(expect_plan(stream_job, hosts("n1", "n2")))
    [term] = alone["spec"]["affinity"]["podAntiAffinity"][REQUIRED]
    expression = term["labelSelector"]["matchExpressions"][0]
    assert constraint_labels(other) == {expression["key"]: "Op-3-d"}
    assert expression["values"] == ["Op-3-d"]


def test_isolation_labels_of_two_isolated_pes():
    stream_job = job(pes=[
        {"id": 0, "operators": [{"name": name, "placement": "hostIsolation"} for name in ("A", "B")]},
        {"id": 1, "operators": [{"name": "C", "placement": "hostIsolation"}]},
    ])  # fmt: skip
    both, one = manifests(expect_plan(stream_job, hosts("n1", "n2")))
    assert constraint_labels(both) == {label_keys.isolation_key("C"): "C"}
    assert constraint_labels(one) == {label_keys.isolation_key("A"): "A", label_keys.isolation_key("B"): "B"}
    assert len(both["spec"]["affinity"]["podAntiAffinity"][REQUIRED]) == 2


def test_group_with_a_multi_token_pe_uses_one_group_label():
    stream_job = job('hostColocation("a")', 'hostColocation("a"), hostColocation("b")', 'hostColocation("b")', "")
    *members, alone = manifests(expect_plan(stream_job, hosts("n1")))
    group = label_keys.group_key(("a", "b"))
    assert re.fullmatch(r"[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?", group.partition("/")[2])
    for pod, tokens in zip(members, ("a", "ab", "b"), strict=True):
        [term] = pod["spec"]["affinity"]["podAffinity"][REQUIRED]
        expression, of_job = term["labelSelector"]["matchExpressions"]
        assert expression["key"] == group
        assert constraint_labels(pod) == {group: "a", **{label_keys.colocation_key(token): token for token in tokens}}
        assert of_job == {"key": "streams.ibm.com/job", "operator": "In", "values": ["ex"]}
    assert constraint_labels(alone) == {}


def test_a_group_of_single_tokens_keeps_them():
    pods = manifests(expect_plan(job(*['hostColocation("a")'] * 2), hosts("n1")))
    for pod in pods:
        assert constraint_labels(pod) == {label_keys.colocation_key("a"): "a"}


def _fields(pod):
    [term] = pod["spec"]["affinity"]["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]
    return term["matchFields"]


def test_pinned_node_attracts_its_group_and_repels_separated_pods():
    stream_job = job(
        'host("n1"), hostColocation("t"), hostExlocation("x")',
        'hostColocation("t")',
        'hostExlocation("x")',
        "hostIsolation",
    )
    named, colocated, apart, alone = manifests(expect_plan(stream_job, hosts("n1", "n2", "n3")))
    assert named["spec"]["nodeName"] == "n1"
    assert "nodeAffinity" not in named["spec"]["affinity"]
    assert _fields(colocated) == [{"key": "metadata.name", "operator": "In", "values": ["n1"]}]
    for pod in (apart, alone):
        assert _fields(pod) == [{"key": "metadata.name", "operator": "NotIn", "values": ["n1"]}]


def test_pool_member_avoids_the_pinned_node_of_an_exlocated_pod():
    stream_job = job('host("n1"), hostExlocation("x")', 'host(P), hostExlocation("x")', hostPools={"P": ["n1", "n2"]})
    nodes = hosts("n1", "n2")
    pods = manifests(expect_plan(stream_job, nodes))
    assert schedulable_placements(pods, nodes) == {("n1", "n2")} == set(valid_placements(stream_job, nodes, {}))


def test_literal_pool_has_one_term_per_node():
    stream_job = job("host(P)", hostPools={"P": ["n2", "10.0.0.1"]})
    [pod] = manifests(expect_plan(stream_job, [host("n1", None, "10.0.0.1"), *hosts("n2", "n3")]))
    terms = pod["spec"]["affinity"]["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]
    assert terms == [
        {"matchFields": [{"key": "metadata.name", "operator": "In", "values": [name]}]} for name in ("n2", "n1")
    ]


def test_template_fields_are_preserved():
    zone = {"key": "zone", "operator": "In", "values": ["a"]}
    user_term = {"labelSelector": {"matchLabels": {"app": "db"}}, "topologyKey": "zone"}
    template = {
        "metadata": {"name": "mine", "labels": {"app": "mine", "x": "y"}, "annotations": {"note": "kept"}},
        "spec": {
            "containers": [{"name": "pe", "image": "example", "resources": {"requests": {"cpu": "1"}}}],
            "tolerations": [{"key": "gpu", "operator": "Exists"}],
            "affinity": {
                "nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [{"matchExpressions": [zone]}]}},
                "podAntiAffinity": {REQUIRED: [user_term]},
            },
        },
    }
    stream_job = job(
        'host(P), hostExlocation("apart")', template=template, hostPools={"P": "createPool({size=1u}, Sys.Exclusive)"}
    )
    [pod] = manifests(expect_plan(stream_job, [host("n0"), host("n1", {"zone": "a"})]))
    kubernetes_validate.validate(pod, "1.37", strict=True)
    assert pod["metadata"]["name"] == "mine"
    assert pod["metadata"]["annotations"] == {"note": "kept"}
    assert pod["metadata"]["labels"].items() >= {"app": "mine", "x": "y", "streams.ibm.com/pe": "ex-0"}.items()
    assert pod["spec"]["tolerations"][0] == {"key": "gpu", "operator": "Exists"}
    assert len(pod["spec"]["tolerations"]) == 2
    [term] = pod["spec"]["affinity"]["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]
    assert term["matchExpressions"][0] == zone
    assert len(term["matchExpressions"]) == 2, "added to the user's term"
    assert pod["spec"]["affinity"]["podAntiAffinity"][REQUIRED][0] == user_term
    assert len(pod["spec"]["affinity"]["podAntiAffinity"][REQUIRED]) == 2


def test_user_terms_are_combined_with_every_node_of_a_literal_pool():
    expressions = [{"key": "zone", "operator": "In", "values": [zone]} for zone in ("a", "b")]
    terms = [{"matchExpressions": [expression]} for expression in expressions]
    template = {"spec": {"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": terms}}}}}
    stream_job = job("host(P)", template=template, hostPools={"P": ["n1", "n2"]})
    [pod] = manifests(expect_plan(stream_job, [host("n1", {"zone": "a"}), host("n2", {"zone": "b"})]))
    assert pod["spec"]["affinity"]["nodeAffinity"][REQUIRED]["nodeSelectorTerms"] == [
        {
            "matchExpressions": [expression],
            "matchFields": [{"key": "metadata.name", "operator": "In", "values": [name]}],
        }
        for expression in expressions
        for name in ("n1", "n2")
    ]


def test_most_constrained_pods_are_created_first():
    stream_job = job("", 'hostExlocation("x")', "hostIsolation", 'host("n1")', "host(P)", hostPools={"P": ["n2"]})
    assert expect_plan(stream_job, hosts("n1", "n2", "n3", "n4")).creation_order == [3, 2, 4, 1, 0]


def test_names_of_pods():
    assert label_keys.pod_name("ex", 0) == "ex-0"
    assert label_keys.pod_name("My_Job", "Pe.1") == "my-job-pe.1"
