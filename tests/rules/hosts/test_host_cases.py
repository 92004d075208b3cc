"""The numbered worked cases of host constraints."""

import hashlib

import pytest

from rules.hosts import label_keys
from tests.support.requirements.stream_jobs import (
    APART,
    SINK,
    TOGETHER,
    constraint_labels,
    expect_conflicts,
    expect_plan,
    host,
    hosts,
    job,
    manifests,
    term,
)

CO, EX = "streams.ibm.com/hostcolocation.", "streams.ibm.com/hostexlocation."
ISO = f"streams.ibm.com/hostisolation.{SINK}"
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
ONLY_NAME = {"labels", "name", "namespace"}


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("together", "9034FF9E2B8F00B47A44DFAF3C2A37176C101E2A"),
        ("apart", "B76ADE163D874CC5BC0F408D70CFC165667EEC5F"),
        ("Sink", "E53E8D5300C878019A997D4CFB7201C7ED2EE003"),
        ("Main.Sink", "5F7DB60B0DFDA9BAD7BEF917494FB7532A44F339"),
        ("Comp.Sink", "3044D1EDD53EBA616F473C573E95FC158D717913"),
        ("Chan[0].Op", "FE45B89677567E5DA3EE4567F701C0608960A606"),
        ("g2", "077564FB04323D23B1F76DA35A5C35B419711FA4"),
        ("two words", "6BBD56A66FF1072A75F30DF793911CACCAEF32C8"),
    ],
)
def test_case_1_keys_and_hashes(value, expected):
    assert label_keys.digest(value) == expected


def test_case_1_key_name_lengths():
    lengths = [
        len(key("x").partition("/")[2])
        for key in (label_keys.colocation_key, label_keys.exlocation_key, label_keys.isolation_key)
    ]
    assert lengths == [55, 55, 54]


def test_case_2_host_colocation_one_pe():
    [pod] = manifests(expect_plan(job('hostColocation("together")'), hosts("n1")))
    assert constraint_labels(pod) == {CO + TOGETHER: "together"}
    assert pod["spec"]["affinity"] == {"podAffinity": {REQUIRED: [term(CO + TOGETHER, "together")]}}
    assert "nodeName" not in pod["spec"]


def test_case_2_in_scope_token():
    [pod] = manifests(expect_plan(job('hostColocation("together")', scope="token"), hosts("n1")))
    assert pod["spec"]["affinity"] == {"podAffinity": {REQUIRED: [term(CO + TOGETHER, "together", None)]}}


def test_case_3_host_exlocation_two_pes():
    pods = manifests(expect_plan(job(*['hostExlocation("apart")'] * 2), hosts("n1", "n2")))
    for pod in pods:
        assert constraint_labels(pod) == {EX + APART: "apart"}
        assert pod["spec"]["affinity"] == {"podAntiAffinity": {REQUIRED: [term(EX + APART, "apart")]}}


def test_case_4_host_isolation_on_sink():
    spl = """
        stream<uint64 num> Source = Beacon() { }
        stream<uint64 num> Work = Functor(Source) { }
        () as Sink = Custom(Work) { config placement: hostIsolation; }
    """
    # On two nodes, Source and Work could occupy both, so they would be steered.
    source, work, sink = manifests(expect_plan(job(pes=None, spl=spl), hosts("n1", "n2", "n3")))
    for pod in (source, work):
        assert constraint_labels(pod) == {ISO: "Sink"}
        assert "affinity" not in pod["spec"]
    assert constraint_labels(sink) == {}
    assert sink["spec"]["affinity"] == {"podAntiAffinity": {REQUIRED: [term(ISO, "Sink")]}}


@pytest.mark.parametrize("value", ["two words", "x-", "a/b", "é", "a" * 64])
def test_case_7_invalid_label_values(value):
    [conflict] = expect_conflicts(job(f'hostColocation("{value}")'), hosts("n1"))
    assert (conflict.conflict, conflict.operators, conflict.tokens) == ("illegal-token", ("A",), (value,))
    assert "A" in conflict.message
    assert "hostColocation" in conflict.message
    assert value in conflict.message


def test_case_7_the_empty_string_is_a_legal_label_value():
    empty = hashlib.sha1(b"").hexdigest().upper()
    [pod] = manifests(expect_plan(job('hostColocation("")'), hosts("n1")))
    assert constraint_labels(pod) == {CO + empty: ""}


ADDRESSED = [host("node-a", None, "10.4.40.82"), host("node-b", None, "10.4.40.83", "node-b")]


def test_case_8_an_address_is_resolved():
    [pod] = manifests(expect_plan(job('host("10.4.40.83")'), ADDRESSED))
    assert pod["spec"]["nodeName"] == "node-b"
    assert constraint_labels(pod) == {}
    assert "affinity" not in pod["spec"]


@pytest.mark.parametrize("text", ["10.4.40.99", "10.4.40.256", "010.4.40.83", "1.2.3.4/24", "fe80::1%eth0"])
def test_case_8_unknown_and_malformed_addresses(text):
    [conflict] = expect_conflicts(job(f'host("{text}")'), ADDRESSED)
    assert (conflict.conflict, conflict.pes) == ("no-such-node", (0,))


def test_case_8_addresses_are_compared_by_value():
    nodes = [host("node-a"), host("node-b", None, "192.0.2.1", "2001:db8:0:0:0:0:0:1")]
    [pod] = manifests(expect_plan(job('host("2001:db8::1")'), nodes))
    assert pod["spec"]["nodeName"] == "node-b"


def test_case_9_a_name_is_the_node_name():
    [pod] = manifests(expect_plan(job('host("foo.watson.ibm.com")'), hosts("n1", "foo.watson.ibm.com")))
    assert pod["spec"]["nodeName"] == "foo.watson.ibm.com"
    [conflict] = expect_conflicts(job('host("foo.watson.ibm.com")'), hosts("n1", "foo"))
    assert conflict.conflict == "no-such-node"


def test_case_10_a_tagged_pool():
    pools = {"MyPool": 'createPool({tags=["source"]}, Sys.Shared)'}
    nodes = [host("n1"), host("n2", {"streams.ibm.com/hostpool": "source"})]
    [pod] = manifests(expect_plan(job("host(MyPool)", hostPools=pools), nodes))
    wanted = [{"matchExpressions": [{"key": "streams.ibm.com/hostpool", "operator": "In", "values": ["source"]}]}]
    assert pod["spec"]["affinity"] == {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": wanted}}}
    assert constraint_labels(pod) == {}


def test_case_10_the_default_pool_gives_no_affinity():
    [pod] = manifests(expect_plan(job("host($default)"), hosts("n1")))
    assert "affinity" not in pod["spec"]


def test_case_10_two_tags_mean_both():
    pools = {"MyPool": 'createPool({tags=["ib","blue"]}, Sys.Shared)'}
    both = {"streams.ibm.com/hostpool.ib": "", "streams.ibm.com/hostpool.blue": ""}
    nodes = [host("n1", {"streams.ibm.com/hostpool.ib": ""}), host("n2", both)]
    [pod] = manifests(expect_plan(job("host(MyPool)", hostPools=pools), nodes))
    [node_term] = pod["spec"]["affinity"]["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]
    assert node_term == {
        "matchExpressions": [
            {"key": "streams.ibm.com/hostpool.ib", "operator": "Exists"},
            {"key": "streams.ibm.com/hostpool.blue", "operator": "Exists"},
        ]
    }
    [conflict] = expect_conflicts(job("host(MyPool)", hostPools=pools), nodes[:1])
    assert conflict.conflict == "no-such-node"


def test_case_12_combined():
    placement = 'host("node-b"), hostColocation("together"), hostColocation("g2"), hostExlocation("apart")'
    [pod] = manifests(expect_plan(job(placement), hosts("node-a", "node-b")))
    g2 = "077564FB04323D23B1F76DA35A5C35B419711FA4"
    assert pod["spec"]["nodeName"] == "node-b"
    assert constraint_labels(pod) == {CO + TOGETHER: "together", CO + g2: "g2", EX + APART: "apart"}
    assert pod["spec"]["affinity"] == {
        "podAffinity": {REQUIRED: [term(CO + TOGETHER, "together"), term(CO + g2, "g2")]},
        "podAntiAffinity": {REQUIRED: [term(EX + APART, "apart")]},
    }


def test_case_13a_colocated_and_exlocated():
    both = 'hostColocation("t"), hostExlocation("x")'
    [conflict] = expect_conflicts(job(both, both), hosts("n1", "n2"))
    assert (conflict.conflict, conflict.pes, conflict.operators) == ("colocated-and-exlocated", (0, 1), ("A", "B"))
    assert set(conflict.tokens) == {"t", "x"}


def test_case_13c_two_hosts_for_one_group():
    stream_job = job('host("node-a"), hostColocation("t")', 'host("node-b"), hostColocation("t")')
    [conflict] = expect_conflicts(stream_job, hosts("node-a", "node-b"))
    assert (conflict.conflict, conflict.pes, conflict.tokens) == ("several-hosts", (0, 1), ("t",))


def test_case_13e_isolation_against_colocation():
    [conflict] = expect_conflicts(job('hostIsolation, hostColocation("t")', 'hostColocation("t")'), hosts("n1", "n2"))
    assert (conflict.conflict, conflict.pes, conflict.tokens) == ("isolation-and-colocation", (0, 1), ("t",))


def _one_pe(*placements, **fields):
    operators = [{"name": f"Op{at}", "placement": placement} for at, placement in enumerate(placements)]
    return job(pes=[{"id": 0, "operators": operators}], **fields)


@pytest.mark.parametrize("named", [('host("node-a")', 'host("node-b")'), ("host(P[0])", "host(P[1])")])
def test_case_13g_two_hosts_for_one_pe(named):
    stream_job = _one_pe(*named, hostPools={"P": "createPool({size=2u}, Sys.Shared)"})
    [conflict] = expect_conflicts(stream_job, hosts("node-a", "node-b"))
    assert (conflict.conflict, conflict.pes, conflict.operators) == ("several-hosts", (0,), ("Op0", "Op1"))


def test_case_13_same_host_twice_is_no_conflict():
    [pod] = manifests(expect_plan(_one_pe('host("node-a")', 'host("node-a")'), hosts("node-a", "node-b")))
    assert pod["spec"]["nodeName"] == "node-a"


def test_case_13_isolation_with_an_unshared_token_is_no_conflict():
    pods = manifests(expect_plan(job('hostIsolation, hostColocation("t")', ""), hosts("n1", "n2")))
    assert len(pods) == 2
