"""The disks plugin: which affinity terms it adds, and that it never makes a pod unschedulable."""

from dataclasses import replace
from datetime import timedelta

import jsonpatch
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jobs.disks.inputs import inventory_from_objects
from pipeline.disk_records import DiskPod
from pipeline.objects import disks as disk_parsing
from rules.disks.volume_requests import PodVolumes
from rules.recommend import recommend
from rules.view.policy_settings import Policy
from testbed.fakes.scenarios import Scenario, node, pod, ranked_names
from tests.support import scheduler_oracle
from tests.support.pod_validation import assert_valid_pod
from tests.support.requirements.disks import ANNOTATIONS, capacity, claim, storage_classes
from tests.support.scheduler_oracle import PREFERRED, REQUIRED

SIZES = {"A": 5, "B": 50, "C": 5, "D": 60}
WORLD = Scenario([node(name, {"zone": "z1" if name in "AB" else "z2"}) for name in SIZES])


def state(sizes=None, *more):
    """Build the storage classes and one drive per node, with sizes in GiB."""
    capacities = [capacity(f"ac-{name}", "HDD", gib, node=name) for name, gib in (sizes or SIZES).items()]
    return [*storage_classes(), *capacities, *more]


def mounting(*claims, spec=None, **annotations):
    volumes = [{"name": pvc, "persistentVolumeClaim": {"claimName": pvc}} for pvc in claims]
    notes = {ANNOTATIONS[key]: value for key, value in annotations.items()}
    return pod(labels={"app": "web"}, annotations=notes, spec={"volumes": volumes, **(spec or {})})


def advise(manifest, objects, mode="prefer", world=WORLD, **limits):
    policy = replace(Policy(mode=mode), **limits)
    view = world.view()
    read = disk_parsing.parse_disk_object(manifest)
    assert isinstance(read, DiskPod)
    request = world.request(manifest, policy, view).with_input(PodVolumes(read, inventory_from_objects(objects)))
    return recommend(request, view, policy, decision="d1")


def node_terms(answer, strength):
    terms = (answer.affinity.get("nodeAffinity") or {}).get(strength) or []
    return terms["nodeSelectorTerms"] if strength == REQUIRED and terms else terms


def by_name(*nodes):
    return {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": list(nodes)}]}


TEN = claim("data", "hdd", 10, namespace="ow")


def test_nodes_that_fit_are_preferred():
    answer = advise(mounting("data"), state(None, TEN))
    assert node_terms(answer, PREFERRED)[0] == {"weight": 100, "preference": by_name("B", "D")}
    assert node_terms(answer, REQUIRED) == []
    assert sorted(ranked_names(answer)) == ["B", "D"]
    assert "the volumes fit on 2 of 4 nodes" in [reason.sentence for reason in answer.reasons]


def test_require_mode_adds_the_nodes_to_the_pods_own_term():
    own = {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [
        {"matchExpressions": [{"key": "zone", "operator": "Exists"}]}]}}}  # fmt: skip
    manifest = mounting("data", spec={"affinity": own})
    answer = advise(manifest, state(None, TEN), "require")
    patched = jsonpatch.apply_patch(manifest, list(answer.patch))
    assert_valid_pod(patched)
    [term] = node_terms(answer, REQUIRED)
    assert term["matchExpressions"] == [{"key": "zone", "operator": "Exists"}, *by_name("B", "D")["matchExpressions"]]


def test_term_names_the_nodes_even_if_a_zone_happens_to_match():
    answer = advise(mounting("data"), state({"A": 50, "B": 50, "C": 5, "D": 5}, TEN))
    assert node_terms(answer, PREFERRED)[0] == {"weight": 100, "preference": by_name("A", "B")}


@pytest.mark.parametrize("mode", ["prefer", "require"])
def test_no_term_if_all_nodes_fit_or_too_many_would_be_listed(mode):
    everywhere = advise(mounting("data"), state(dict.fromkeys(SIZES, 50), TEN), mode)
    many = advise(mounting("data"), state(None, TEN), mode, max_named_nodes=1)
    for answer in (everywhere, many):
        assert node_terms(answer, REQUIRED) == [] and answer.satisfiable
        assert all(term["weight"] != 100 for term in node_terms(answer, PREFERRED))
    assert sorted(ranked_names(many)) == ["B", "D"], "nodes are filtered even if no term is added"


@pytest.mark.parametrize("mode", ["prefer", "require"])
def test_volumes_that_fit_nowhere_are_explained_without_terms(mode):
    answer = advise(mounting("data"), state(None, claim("data", "hdd", 500, namespace="ow")), mode)
    assert node_terms(answer, REQUIRED) == node_terms(answer, PREFERRED) == []
    assert not answer.satisfiable and answer.disks["status"] == "REJECTED"
    [sentence] = [reason.sentence for reason in answer.reasons if reason.rule == "disks"]
    assert sentence.startswith("the volumes fit on 0 of 4 nodes; No available capacity found on the node A: capacity")


def test_term_is_only_preferred_if_the_pod_cannot_run_on_those_nodes():
    manifest = mounting("data", spec={"nodeSelector": {"kubernetes.io/hostname": "A"}})
    answer = advise(manifest, state(None, TEN), "require")
    assert node_terms(answer, REQUIRED) == [] and "too_few" in {reason.rule for reason in answer.reasons}
    assert node_terms(answer, PREFERRED)[0] == {"weight": 100, "preference": by_name("B", "D")}


def test_nodes_with_fewer_violations_get_an_extra_preference():
    """On B both volumes share one drive. On D, which has two small drives, they cannot."""
    two = [claim("one", "hddlvg", 10, namespace="ow"), claim("two", "hddlvg", 10, namespace="ow")]
    capacities = [capacity("ac-b", "HDDLVG", 50, node="B")]
    capacities += [capacity(f"ac-d{i}", "HDDLVG", 12, node="D") for i in (1, 2)]
    answer = advise(mounting("one", "two", TYPES="pod-bound-preferred"), [*storage_classes(), *capacities, *two])
    terms = node_terms(answer, PREFERRED)
    assert {"weight": 100, "preference": by_name("B", "D")} in terms
    assert {"weight": 50, "preference": by_name("B")} in terms
    assert answer.disks["violated"] == {"D": ("pod-bound",)}


def test_invalid_annotations_affect_only_this_plugin():
    answer = advise(mounting("data", TYPES="pod-bond"), state(None, TEN))
    assert answer.disks == {"error": next(reason.sentence for reason in answer.reasons if reason.rule == "disks")}
    assert "pod-bond" in answer.disks["error"]
    assert replace(answer, reasons=(), disks=None) == replace(
        WORLD.advise(mounting("data", TYPES="pod-bond")), reasons=()
    )


def test_unknown_claims_are_named():
    answer = advise(mounting("later"), state())
    assert [reason.sentence for reason in answer.reasons if reason.rule == "disks"] == [
        "cannot plan disks yet; waiting for claim ow/later"
    ]
    assert node_terms(answer, PREFERRED) == [] and answer.satisfiable


def test_volumes_of_other_drivers_change_nothing():
    manifest = mounting("data")
    other = claim("data", "other", 10, namespace="ow")
    answer = advise(manifest, state(None, other))
    assert answer == WORLD.advise(manifest)


@pytest.mark.slow
@settings(max_examples=25, deadline=None)
@given(
    st.lists(st.sampled_from([5, 50]), min_size=4, max_size=4),
    st.lists(st.booleans(), min_size=4, max_size=4),
    st.sampled_from(["prefer", "require"]),
    st.sampled_from([{}, {"nodeSelector": {"zone": "z2"}}, {"nodeSelector": {"kubernetes.io/hostname": "A"}}]),
    st.sampled_from([1, 50]),
)
def test_a_pod_that_could_be_scheduled_with_its_volumes_still_can(sizes, ready, mode, spec, named):
    """A 10 GiB claim fits on 50 GiB drives but not on 5 GiB ones, which gives an independent expectation."""
    world = Scenario(
        [replace_ready(node_entry, is_ready) for node_entry, is_ready in zip(WORLD.nodes, ready, strict=True)]
    )
    manifest = mounting("data", spec=spec)
    answer = advise(manifest, state(dict(zip(SIZES, sizes, strict=True)), TEN), mode, world, max_named_nodes=named)
    patched = jsonpatch.apply_patch(manifest, list(answer.patch))
    room = {name for name, gib in zip(SIZES, sizes, strict=True) if gib == 50}

    def open_to(candidate, nodes):
        return {
            node_entry.name
            for node_entry in nodes
            if node_entry.ready and scheduler_oracle.may_run(candidate, node_entry, world.nodes, world.pods)
        }

    before, after = open_to(manifest, world.nodes), open_to(patched, world.nodes)
    assert after & room == before & room, "no node that fits the volumes is excluded"
    assert bool(after) == bool(before)
    if mode == "prefer":
        assert after == before
    assert {node_entry.name for node_entry in answer.nodes} <= after


def replace_ready(record, ready):
    return node(record.name, dict(record.labels), ready=ready)


@pytest.mark.parametrize("mode", ["prefer", "require"])
def test_stale_snapshot_drops_preferred_terms_and_keeps_required_ones(mode):
    """The disk inventory does not come from the snapshot, so in require mode its term remains."""
    own = {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [
        {"matchExpressions": [{"key": "zone", "operator": "Exists"}]}]}}}  # fmt: skip
    answer = advise(
        mounting("data", spec={"affinity": own}), state(None, TEN), mode, stale_after=timedelta(seconds=-1)
    )
    assert answer.reasons and any(reason.rule == "stale" for reason in answer.reasons)
    assert node_terms(answer, PREFERRED) == []
    [term] = node_terms(answer, REQUIRED)
    exists = {"key": "zone", "operator": "Exists"}
    assert term["matchExpressions"] == [exists, *(by_name("B", "D")["matchExpressions"] if mode == "require" else [])]
