"""Pods whose learned terms a policy or a gang scheduler would not accept."""

import json
import math
from datetime import timedelta

import jsonpatch
import pytest
from msgspec.structs import replace

from colocation_advisor.server.state.assumed_pods import AssumedPods
from colocation_advisor.server.state.refusals import PAUSE, RefusalTracker
from colocation_advisor.server.webhook.admission_review import decode_review
from colocation_advisor.server.webhook.advisor import Advisor
from colocation_advisor.server.webhook.decider import Decider
from pipeline.objects import pod_from_mapping
from rules.view.policy_settings import Policy
from testbed.fakes.admission_reviews import encode_json, review
from testbed.fakes.scenarios import (
    NOW,
    Scenario,
    critical_action,
    make_workflow,
    node,
    pod,
    running_pod,
    workflow_pod,
)
from tests.support.scheduler_oracle import PREFERRED, REQUIRED
from tests.support.service import FixedState

POLICY = Policy(mode="prefer", stale_after=timedelta(days=1))
SCENARIO = Scenario(
    [node(f"n{number}", {"gpu": "yes"} if number else {}) for number in range(4)],
    pods=[running_pod("guest/batch", "n1")],
    slowdowns={("guest/hello", "guest/batch"): 0.8},
    workflows=[make_workflow(critical_action("hello", extraResources={"gpu": True}))],
)


class Cluster:
    """Two replicas that take turns, and an API server that creates the pods that it `accepts`."""

    def __init__(self, accepts):
        self.accepts = accepts
        self.now = NOW
        self.count = 0
        self.has_room = True
        self.trackers = [RefusalTracker(POLICY, lambda *_: self.has_room, lambda: self.now) for _ in range(2)]
        advisor = Advisor(FixedState(SCENARIO), POLICY, deadline=math.inf)
        self.deciders = [Decider(advisor, AssumedPods(), tracker) for tracker in self.trackers]

    def admit(self, manifest, *, dry_run=False, namespace="ow"):
        self.count += 1
        self.now += timedelta(seconds=0.6)
        request = decode_review(encode_json(review(manifest, uid=str(self.count), namespace=namespace))).request
        patch = self.deciders[self.count % 2].decide(request, self.now, dry_run=dry_run).patch
        return jsonpatch.apply_patch(manifest, json.loads(patch or "[]"))

    def show(self, admitted):
        for tracker in self.trackers:
            tracker(replace(pod_from_mapping(admitted), uid=str(id(admitted)), created=self.now), True)

    def create(self, attempts, manifest=None):
        """Retry as OpenWhisk does, with a new name each time. Return the pod, or None."""
        for number in range(attempts):
            admitted = self.admit(manifest or pod("guest/hello", name=f"wsk-{number}-hello"))
            if self.has_room and self.accepts(admitted):
                self.show(admitted)
                return admitted
        return None

    def list_paused(self):
        return [list(tracker.list_paused()) for tracker in self.trackers]


def has_terms(admitted):
    return PREFERRED in str(admitted["spec"])


def test_a_pod_that_appears_only_without_the_terms_pauses_its_namespace_for_a_limited_time():
    cluster = Cluster(lambda admitted: not has_terms(admitted))
    assert cluster.create(6)
    assert cluster.list_paused() == [["ow"], ["ow"]]
    assert cluster.create(1) and cluster.create(1)
    assert has_terms(cluster.admit(pod("guest/hello"), namespace="other"))

    strict = workflow_pod("hello", labels={"openwhisk/namespace": "guest"})
    strict["metadata"]["annotations"]["colocation.internal/mode"] = "require"
    affinity = cluster.admit(strict)["spec"]["affinity"]
    assert {kind: list(terms) for kind, terms in affinity.items()} == {
        "nodeAffinity": [REQUIRED],
        "podAntiAffinity": [REQUIRED],
    }
    cluster.now += PAUSE
    assert has_terms(cluster.admit(pod("guest/hello"))) and cluster.list_paused() == [[], []]


@pytest.mark.parametrize("attempts", [2, 4, 5, 30])
def test_a_full_quota_or_dry_runs_cost_no_pod_its_terms(attempts):
    cluster = Cluster(lambda admitted: True)
    cluster.has_room = False
    assert cluster.create(attempts) is None
    cluster.has_room = True
    for _ in range(attempts):
        cluster.admit(pod("guest/hello"), dry_run=True)
    assert all(has_terms(cluster.create(1)) for _ in range(8))


def test_a_pod_that_is_refused_without_the_terms_too_is_no_evidence():
    cluster = Cluster(lambda admitted: False)
    assert cluster.create(20) is None
    cluster.accepts = lambda admitted: True
    cluster.now += timedelta(minutes=16)
    assert has_terms(cluster.create(1)) and cluster.list_paused() == [[], []]


def test_a_late_watch_is_no_evidence():
    cluster = Cluster(lambda admitted: True)
    admitted = [cluster.admit(pod("guest/hello")) for _ in range(8)]
    assert not all(map(has_terms, admitted))
    for admitted_pod in admitted:
        cluster.show(admitted_pod)
    assert cluster.list_paused() == [[], []]


@pytest.mark.parametrize(
    "fields",
    [
        {"labels": {"kueue.x-k8s.io/pod-group-name": "train"}},
        {"labels": {"scheduling.x-k8s.io/pod-group": "train"}},
        {"annotations": {"scheduling.k8s.io/group-name": "train"}},
        {"spec": {"schedulingGroup": {"podGroupName": "train"}}},
    ],
)
def test_the_pods_of_a_gang_get_the_same_declared_terms(fields):
    cluster = Cluster(lambda admitted: True)
    affinities = [cluster.admit(workflow_pod("hello", **fields))["spec"]["affinity"] for _ in range(6)]
    assert affinities == affinities[:1] * 6
    assert list(affinities[0]) == ["nodeAffinity"] and list(affinities[0]["nodeAffinity"]) == [REQUIRED]
