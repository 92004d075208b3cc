"""What pods get: sanitised names, one label for groups of several tokens, guards of named nodes, the template."""

import re

import kubernetes_validate
import pytest

from rules.hosts import labels
from rules.view.labels import is_valid_label_value
from tests.support.placement_oracle import schedulable_placements, valid_placements
from tests.support.stream_jobs import constraint_labels, expect_plan, host, hosts, job, manifests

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
    assert labels.isolation_value(name) == expected
    assert is_valid_label_value(expected)


def test_selector_and_label_of_an_isolated_operator_agree():
    given = job(pes=[
        {"id": 0, "operators": [{"name": "Op[3]", "placement": "hostIsolation"}]},
        {"id": 1, "operators": [{"name": "B"}]},
    ])  # fmt: skip
    alone, other = manifests(expect_plan(given, hosts("n1", "n2")))
    [term] = alone["spec"]["affinity"]["podAntiAffinity"][REQUIRED]
    expression = term["labelSelector"]["matchExpressions"][0]
    assert constraint_labels(other) == {expression["key"]: "Op-3-d"}
    assert expression["values"] == ["Op-3-d"]


def test_two_isolated_operators_of_one_pe_and_an_isolated_pe_beside_it():
    given = job(pes=[
        {"id": 0, "operators": [{"name": name, "placement": "hostIsolation"} for name in ("A", "B")]},
        {"id": 1, "operators": [{"name": "C", "placement": "hostIsolation"}]},
    ])  # fmt: skip
    both, one = manifests(expect_plan(given, hosts("n1", "n2")))
    assert constraint_labels(both) == {labels.isolation_key("C"): "C"}
    assert constraint_labels(one) == {labels.isolation_key("A"): "A", labels.isolation_key("B"): "B"}
    assert len(both["spec"]["affinity"]["podAntiAffinity"][REQUIRED]) == 2


def test_a_group_in_which_a_pe_has_two_tokens_gets_one_label_and_its_term_alone():
    given = job('hostColocation("a")', 'hostColocation("a"), hostColocation("b")', 'hostColocation("b")', "")
    *members, alone = manifests(expect_plan(given, hosts("n1")))
    group = labels.group_key(("a", "b"))
    assert re.fullmatch(r"[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?", group.partition("/")[2])
    for pod, tokens in zip(members, ("a", "ab", "b"), strict=True):
        [term] = pod["spec"]["affinity"]["podAffinity"][REQUIRED]
        expression, of_job = term["labelSelector"]["matchExpressions"]
        assert expression["key"] == group
        assert constraint_labels(pod) == {group: "a", **{labels.colocation_key(token): token for token in tokens}}
        assert of_job == {"key": "streams.ibm.com/job", "operator": "In", "values": ["ex"]}
    assert constraint_labels(alone) == {}


def test_a_group_of_single_tokens_keeps_them():
    pods = manifests(expect_plan(job(*['hostColocation("a")'] * 2), hosts("n1")))
    for pod in pods:
        assert constraint_labels(pod) == {labels.colocation_key("a"): "a"}


def _fields(pod):
    [term] = pod["spec"]["affinity"]["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]
    return term["matchFields"]


def test_who_shares_a_group_with_a_named_node_goes_there_and_who_must_be_apart_stays_away():
    given = job(
        'host("n1"), hostColocation("t"), hostExlocation("x")',
        'hostColocation("t")',
        'hostExlocation("x")',
        "hostIsolation",
    )
    named, beside, apart, alone = manifests(expect_plan(given, hosts("n1", "n2", "n3")))
    assert named["spec"]["nodeName"] == "n1"
    assert "nodeAffinity" not in named["spec"]["affinity"]
    assert _fields(beside) == [{"key": "metadata.name", "operator": "In", "values": ["n1"]}]
    for pod in (apart, alone):
        assert _fields(pod) == [{"key": "metadata.name", "operator": "NotIn", "values": ["n1"]}]


def test_who_may_go_to_a_named_node_by_its_pool_stays_away_too():
    given = job('host("n1"), hostExlocation("x")', 'host(P), hostExlocation("x")', hostPools={"P": ["n1", "n2"]})
    there = hosts("n1", "n2")
    pods = manifests(expect_plan(given, there))
    assert schedulable_placements(pods, there) == {("n1", "n2")} == set(valid_placements(given, there, {}))


def test_a_literal_pool_is_one_term_a_name():
    given = job("host(P)", hostPools={"P": ["n2", "10.0.0.1"]})
    [pod] = manifests(expect_plan(given, [host("n1", None, "10.0.0.1"), *hosts("n2", "n3")]))
    terms = pod["spec"]["affinity"]["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]
    assert terms == [
        {"matchFields": [{"key": "metadata.name", "operator": "In", "values": [name]}]} for name in ("n2", "n1")
    ]


def test_the_template_keeps_what_it_says_itself():
    zone = {"key": "zone", "operator": "In", "values": ["a"]}
    mine = {"labelSelector": {"matchLabels": {"app": "db"}}, "topologyKey": "zone"}
    template = {
        "metadata": {"name": "mine", "labels": {"app": "mine", "x": "y"}, "annotations": {"note": "kept"}},
        "spec": {
            "containers": [{"name": "pe", "image": "example", "resources": {"requests": {"cpu": "1"}}}],
            "tolerations": [{"key": "gpu", "operator": "Exists"}],
            "affinity": {
                "nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [{"matchExpressions": [zone]}]}},
                "podAntiAffinity": {REQUIRED: [mine]},
            },
        },
    }
    given = job(
        'host(P), hostExlocation("apart")', template=template, hostPools={"P": "createPool({size=1u}, Sys.Exclusive)"}
    )
    [pod] = manifests(expect_plan(given, [host("n0"), host("n1", {"zone": "a"})]))
    kubernetes_validate.validate(pod, "1.37", strict=True)
    assert pod["metadata"]["name"] == "mine"
    assert pod["metadata"]["annotations"] == {"note": "kept"}
    assert pod["metadata"]["labels"].items() >= {"app": "mine", "x": "y", "streams.ibm.com/pe": "ex-0"}.items()
    assert pod["spec"]["tolerations"][0] == {"key": "gpu", "operator": "Exists"}
    assert len(pod["spec"]["tolerations"]) == 2
    [term] = pod["spec"]["affinity"]["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]
    assert term["matchExpressions"][0] == zone
    assert len(term["matchExpressions"]) == 2, "ours beside the user's, in the same term"
    assert pod["spec"]["affinity"]["podAntiAffinity"][REQUIRED][0] == mine
    assert len(pod["spec"]["affinity"]["podAntiAffinity"][REQUIRED]) == 2


def test_every_alternative_of_the_user_meets_every_name_of_a_literal_pool():
    expressions = [{"key": "zone", "operator": "In", "values": [zone]} for zone in ("a", "b")]
    terms = [{"matchExpressions": [each]} for each in expressions]
    template = {"spec": {"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": terms}}}}}
    given = job("host(P)", template=template, hostPools={"P": ["n1", "n2"]})
    [pod] = manifests(expect_plan(given, [host("n1", {"zone": "a"}), host("n2", {"zone": "b"})]))
    assert pod["spec"]["affinity"]["nodeAffinity"][REQUIRED]["nodeSelectorTerms"] == [
        {"matchExpressions": [each], "matchFields": [{"key": "metadata.name", "operator": "In", "values": [name]}]}
        for each in expressions
        for name in ("n1", "n2")
    ]


def test_pods_that_have_the_fewest_nodes_to_go_to_come_first():
    given = job("", 'hostExlocation("x")', "hostIsolation", 'host("n1")', "host(P)", hostPools={"P": ["n2"]})
    assert expect_plan(given, hosts("n1", "n2", "n3", "n4")).creation_order == [3, 2, 4, 1, 0]


def test_names_of_pods():
    assert labels.pod_name("ex", 0) == "ex-0"
    assert labels.pod_name("My_Job", "Pe.1") == "my-job-pe.1"
