"""Trials as the webhook applies them: the draw, the patch of each arm, and the recorded enrolments."""

import base64
import copy
import itertools
import json
import shutil
from collections import Counter
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import jsonpatch
import pytest
from msgspec import structs

from colocation_advisor.server.state.assumed_pods import AssumedPods
from colocation_advisor.server.webhook.advisor import Advisor
from colocation_advisor.server.webhook.decider import Decider
from colocation_advisor.server.webhook.handler import AdmissionHandler, AdmissionResult
from featurestore.records.trials import Trial
from featurestore.store.engine.database import Store
from featurestore.store.writes import decision_spool
from jobs.runtime.rule_runners import SequentialRunner
from jobs.trial.assignment import TrialIndex, TrialWatcher
from jobs.trial.trial_store import StoredTrial
from pipeline.errors import CorruptFileError
from pipeline.objects import pod_from_mapping
from rules.view.policy_settings import Mode, Policy
from rules.view.view import load_view
from testbed.fakes.admission_reviews import encode_json, review
from testbed.fakes.scenarios import (
    NOW,
    Scenario,
    critical_action,
    make_workflow,
    node,
    pod,
    replica,
    running_pod,
    running_replica,
    workflow_pod,
)
from tests.support.functions.stores import select
from tests.support.metrics import InspectableCounters
from tests.support.pod_validation import assert_valid_pod
from tests.support.scheduler_oracle import PREFERRED, REQUIRED
from tests.support.service import FixedState

Pod = dict[str, Any]

PREFIX = "colocation.internal"
ARM, ENROLMENT, SIGNATURE = (f"{PREFIX}/trial-{name}" for name in ("arm", "enrolment", "signature"))
NOT_HELD_OUT = {"key": ARM, "operator": "NotIn", "values": ["held-out"]}
WEB, HOG, PLAIN = (f"shop/deployment/{name}" for name in ("web", "hog", "plain"))
#: Shares with which practically every pod is advised, or held out.
SHARES = {"advised": 1e-12, "held-out": 1 - 1e-12}

SCENARIO = Scenario(
    [node(f"n{number}", {"gpu": "yes"} if number else {}) for number in range(4)],
    pods=[running_replica(HOG, "n0"), running_pod("guest/batch", "n1")],
    slowdowns={(WEB, HOG): 0.8, ("guest/hello", "guest/batch"): 0.8, ("guest/hello", "guest/hello"): 0.3},
    selectors={name: {"matchLabels": {"app": name.rpartition("/")[2]}} for name in (WEB, HOG)},
    functions=("guest/hello", "guest/batch", "guest/quiet"),
    workflows=[make_workflow(critical_action("hello", extraResources={"gpu": True}))],
    load={"n0": 0.1, "n1": 0.2, "n2": 0.9},
)
STATE = FixedState(SCENARIO)
UIDS = (f"uid-{number}" for number in itertools.count())


def trial(share: float = 0.2, **fields: Any) -> StoredTrial:
    return StoredTrial(Trial(id="t1", cluster="c1", holdout_share=share, started=NOW, **fields), "secret")


class Webhook:
    """One replica of the webhook."""

    def __init__(
        self, *trials: StoredTrial, mode: Mode = "observe", state: FixedState = STATE, **policy: Any
    ) -> None:
        self.now = NOW
        self.assumed = AssumedPods()
        self.results: list[AdmissionResult] = []
        self.set_trials(*trials)
        policy_settings = Policy(mode=mode, stale_after=timedelta(days=99), **policy)
        advisor = Advisor(state, policy_settings, trials=lambda: self.trials, deadline=60.0)
        self.decider = Decider(advisor, self.assumed)
        self.counters = InspectableCounters()
        self._handler = AdmissionHandler(self.decider.decide, self._record, self.counters, lambda: self.now)

    def set_trials(self, *trials: StoredTrial) -> None:
        self.trials = TrialIndex(trials)

    def _record(self, result: AdmissionResult) -> bool:
        self.results.append(result)
        return True

    def admit(self, manifest: Pod, **changes: Any) -> Pod:
        """Return the pod as the API server would store it. Like the API server, use a new UID for each call."""
        changes = {"uid": next(UIDS), "namespace": manifest["metadata"]["namespace"], **changes}
        response = json.loads(self._handler.respond(encode_json(review(manifest, **changes))))["response"]
        assert not self.counters.errors
        return jsonpatch.apply_patch(manifest, json.loads(base64.b64decode(response.get("patch", "W10="))))

    @property
    def enrolments(self) -> list[Any]:
        return [result.decision.trial for result in self.results if result.decision.trial is not None]


def labels(manifest: Pod) -> dict[str, str]:
    return manifest["metadata"]["labels"]


def anti_affinity(manifest: Pod, strength: str = PREFERRED) -> list[dict[str, Any]]:
    terms = manifest["spec"].get("affinity", {}).get("podAntiAffinity", {}).get(strength, [])
    return [term.get("podAffinityTerm", term) for term in terms]


def selected_by(manifest: Pod, strength: str, other_labels: dict[str, str]) -> bool:
    """Return whether a pod's anti-affinity selects a pod with these labels, by the rules of label selectors."""

    def matches(entry: dict[str, Any]) -> bool:
        listed, exists = other_labels.get(entry["key"]) in entry.get("values", ()), entry["key"] in other_labels
        return {"In": listed, "NotIn": not listed, "Exists": exists, "DoesNotExist": not exists}[entry["operator"]]

    selectors = (term["labelSelector"] for term in anti_affinity(manifest, strength))
    return any(
        selector.get("matchLabels", {}).items() <= other_labels.items()
        and all(map(matches, selector.get("matchExpressions", ())))
        for selector in selectors
    )


@pytest.mark.slow
def test_replicas_agree_and_hold_out_the_configured_share() -> None:
    first, second = Webhook(trial()), Webhook(trial())
    pods = [first.admit(replica(WEB), uid=f"u{number}") for number in range(225)]
    arms = [labels(admitted)[ARM] for admitted in pods]
    assert 27 <= arms.count("held-out") <= 63  # 45, within three standard deviations of 6
    assert [labels(second.admit(replica(WEB), uid=f"u{number}"))[ARM] for number in range(40)] == arms[:40]
    assert [(entry.id, entry.arm, entry.holdout_share) for entry in first.enrolments] == [
        (labels(admitted)[ENROLMENT], arm, 0.2) for admitted, arm in zip(pods, arms, strict=True)
    ]
    assert all(
        ("affinity" in admitted["spec"]) == (arm == "advised") for admitted, arm in zip(pods, arms, strict=True)
    )
    assert len(first.assumed.current()) == arms.count("advised")

    other_secret = Webhook(structs.replace(trial(), secret="other"))
    assert [labels(other_secret.admit(replica(WEB), uid=f"u{number}"))[ARM] for number in range(40)] != arms[:40]


def test_advised_victim_gets_the_terms_of_mode_prefer() -> None:
    advised = Webhook(trial(SHARES["advised"])).admit(replica(WEB))
    assert advised["spec"] == Webhook(mode="prefer").admit(replica(WEB))["spec"]
    assert selected_by(advised, PREFERRED, {"app": "hog", ARM: "held-out"})


@pytest.mark.parametrize("mode", ["observe", "prefer", "require"])
def test_held_out_pod_keeps_only_declared_requirements(mode: Mode) -> None:
    webhook = Webhook(trial(SHARES["held-out"]), mode=mode)
    held_out = webhook.admit(workflow_pod("hello", labels={"openwhisk/namespace": "guest"}))
    assert_valid_pod(held_out)
    requirement = {"matchExpressions": [{"key": "gpu", "operator": "In", "values": ["yes"]}]}
    assert held_out["spec"]["affinity"] == {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [requirement]}}}
    assert {ARM, ENROLMENT, f"{PREFIX}/function", f"{PREFIX}/workflow"} <= labels(held_out).keys()
    assert f"{PREFIX}/expected" not in held_out["metadata"]["annotations"]
    document = json.loads(bytes(webhook.results[0].decision.document))
    assert document["cause"] == webhook.results[0].decision.outcome == "held_out"
    del held_out["metadata"]["annotations"][f"{PREFIX}/admitted"]
    assert (
        jsonpatch.apply_patch(workflow_pod("hello", labels={"openwhisk/namespace": "guest"}), document["patch"])
        == held_out
    )


def test_terms_against_victims_do_not_select_held_out_pods() -> None:
    webhook = Webhook(trial(SHARES["advised"]), mode="require")
    hello = {"openwhisk/namespace": "guest", "openwhisk/action": "hello"}
    strict = webhook.admit(workflow_pod("hello", labels={"openwhisk/namespace": "guest"}))
    for aggressor, strength, victim in (
        (webhook.admit(replica(HOG)), PREFERRED, {"app": "web"}),
        (webhook.admit(pod("guest/batch")), PREFERRED, hello),
        (strict, REQUIRED, hello),
    ):
        assert selected_by(aggressor, strength, victim)
        assert selected_by(aggressor, strength, {**victim, ARM: "advised"})
        assert not selected_by(aggressor, strength, {**victim, ARM: "held-out"})
    assert selected_by(strict, REQUIRED, {**hello, "openwhisk/action": "batch", ARM: "held-out"})


def test_trial_in_another_namespace_changes_only_terms_that_reach_it() -> None:
    elsewhere = trial(namespace="other")
    without = Webhook(mode="prefer").admit(replica(HOG), uid="u")
    assert Webhook(elsewhere, mode="prefer").admit(replica(HOG), uid="u") == without
    crossing = Webhook(elsewhere, mode="prefer", across_namespaces=frozenset({"ow"})).admit(pod("guest/batch"))
    assert ARM not in labels(crossing)
    assert all(NOT_HELD_OUT in term["labelSelector"]["matchExpressions"] for term in anti_affinity(crossing))


@pytest.mark.parametrize(
    "manifest",
    [
        replica(PLAIN),
        pod("guest/quiet"),
        pod("guest/new"),
        pod("guest/hello", labels={f"{PREFIX}/ignore": ""}),
        pod("guest/hello", annotations={f"{PREFIX}/mode": "observe"}),
    ],
    ids=["unknown workload", "no pairs", "no history", "ignored", "opted out"],
)
@pytest.mark.parametrize("mode", ["observe", "prefer"])
def test_pod_without_learned_terms_is_treated_as_without_a_trial(manifest: Pod, mode: Mode) -> None:
    webhook = Webhook(trial(), mode=mode)
    assert webhook.admit(manifest, uid="u") == Webhook(mode=mode).admit(manifest, uid="u")
    assert not webhook.enrolments


@pytest.mark.parametrize(("arm", "later"), [("advised", "held-out"), ("held-out", "advised")])
def test_reinvocation_on_another_replica_keeps_the_arm_after_the_share_changed(arm: str, later: str) -> None:
    admitted = Webhook(trial(SHARES[arm])).admit(pod("guest/hello"))
    admitted["spec"]["containers"].append({"name": "sidecar", "image": "x"})
    other = Webhook(trial(SHARES[later]))
    other.now += timedelta(seconds=30)
    assert other.admit(admitted) == admitted
    tampered = copy.deepcopy(admitted)
    labels(tampered)[ARM] = later
    assert labels(other.admit(tampered)) == labels(admitted)
    assert not other.enrolments


@pytest.mark.parametrize("change", ["later", "name", "namespace", "user", "phase", "edited", "unsigned"])
def test_copy_of_an_advised_pod_gets_a_new_draw(change: str) -> None:
    webhook = Webhook(trial(SHARES["advised"]))
    copied = webhook.admit(pod("guest/hello"))
    assert len(webhook.enrolments) == 1
    metadata, request = copied["metadata"], {"uid": "new"}
    if change in ("name", "namespace"):
        metadata[change] = "other"
    elif change == "later":
        webhook.now += timedelta(seconds=62)
    elif change == "user":
        request["userInfo"] = {"username": "other"}
    elif change == "phase":
        copied["status"] = {"phase": "Pending"}
    elif change == "edited":
        metadata["annotations"][SIGNATURE] = metadata["annotations"][SIGNATURE].replace("uid-", "ü-")
    elif change == "unsigned":
        del metadata["annotations"][SIGNATURE]
    webhook.set_trials(trial(SHARES["held-out"]))
    admitted = webhook.admit(copied, **request)
    assert (labels(admitted)[ARM], labels(admitted)[ENROLMENT]) == ("held-out", "new")
    assert not any(admitted["spec"]["affinity"].values())
    assert (webhook.enrolments[-1].id, webhook.enrolments[-1].arm) == ("new", "held-out")


@pytest.mark.parametrize("mode", ["observe", "prefer"])
def test_labels_set_by_a_user_do_not_count(mode: Mode) -> None:
    webhook = Webhook(trial(SHARES["advised"]), mode=mode)
    for claimed in ("held-out", "advised"):
        forged = {ARM: claimed, ENROLMENT: "mine"}
        admitted = webhook.admit(pod("guest/hello", labels=forged), uid=claimed)
        assert (labels(admitted)[ARM], labels(admitted)[ENROLMENT]) == ("advised", claimed)
        for not_enrolled in (pod(labels=forged), pod("guest/hello", labels=forged, spec={"nodeName": "n0"})):
            assert forged.keys().isdisjoint(labels(webhook.admit(not_enrolled)))
    assert len(webhook.enrolments) == 2


@pytest.mark.slow
def test_switchback_draws_one_arm_per_period_and_keeps_earlier_periods() -> None:
    def arms(stored: StoredTrial) -> list[tuple[str, float]]:
        webhook = Webhook(stored)
        for minute in range(0, 40 * 60, 30):
            webhook.now = NOW + timedelta(minutes=minute)
            webhook.admit(replica(WEB))
        drawn = [(entry.arm, entry.holdout_share) for entry in webhook.enrolments]
        assert drawn[::2] == drawn[1::2]
        return drawn[::2]

    original = arms(trial(0.5, design="switchback", period_s=3600.0))
    assert min(Counter(original).values()) >= 11  # 20, within three standard deviations
    changed = structs.replace(
        trial(SHARES["advised"], design="switchback", period_s=3600.0), earlier_shares=((0.5, 25),)
    )
    assert arms(changed) == original[:25] + 15 * [("advised", SHARES["advised"])]


def test_halted_scope_gets_only_declared_requirements_and_reports_mode_observe() -> None:
    webhook = Webhook(trial(state="halted", namespace="ow"), trial(SHARES["advised"]), mode="require")
    manifest = workflow_pod(
        "hello", labels={"openwhisk/namespace": "guest"}, annotations={f"{PREFIX}/mode": "require"}
    )
    admitted = webhook.admit(manifest)
    assert list(admitted["spec"]["affinity"]) == ["nodeAffinity"]
    assert list(admitted["spec"]["affinity"]["nodeAffinity"]) == [REQUIRED]
    assert ARM not in labels(admitted)
    assert (webhook.results[0].decision.mode, webhook.results[0].reason) == ("observe", "halted")
    assert labels(webhook.admit(replica(WEB)))[ARM] == "advised"
    assert Webhook(trial(state="halted")).admit(pod("guest/hello")) == pod("guest/hello")


def test_halt_of_the_cluster_also_covers_a_namespace_with_a_running_trial() -> None:
    webhook = Webhook(trial(state="halted"), trial(SHARES["advised"], namespace="shop"), mode="prefer")
    assert "affinity" not in webhook.admit(replica(WEB))["spec"]
    assert not webhook.enrolments


def test_control_store_that_is_damaged_at_startup_does_not_lift_a_halt(tmp_path: Path) -> None:
    path = tmp_path / "control.sqlite"
    path.write_bytes(b"not a database" * 100)
    watcher, webhook = TrialWatcher(path), Webhook(mode="prefer")
    with pytest.raises(CorruptFileError):
        watcher.refresh()
    webhook.trials = watcher.current
    admitted = webhook.admit(workflow_pod("hello", labels={"openwhisk/namespace": "guest"}))
    assert {kind: list(terms) for kind, terms in admitted["spec"]["affinity"].items()} == {"nodeAffinity": [REQUIRED]}

    path.unlink()
    watcher.refresh()
    webhook.trials = watcher.current
    assert anti_affinity(webhook.admit(replica(WEB)))


def test_stopped_trial_leaves_its_namespace_to_the_trial_of_the_cluster() -> None:
    stopped = trial(SHARES["advised"], state="stopped", namespace="shop")
    assert Webhook(stopped).admit(replica(WEB)) == replica(WEB)
    assert labels(Webhook(stopped, trial(SHARES["held-out"])).admit(replica(WEB)))[ARM] == "held-out"


def test_enrolment_is_stored_once(tmp_path: Path) -> None:
    webhook = Webhook(trial(SHARES["held-out"]))
    webhook.admit(webhook.admit(replica(WEB), uid="first"))
    spool = decision_spool.Spool(tmp_path / "spool")
    spool.append(result.decision for result in webhook.results)
    spool.close()
    shutil.copytree(tmp_path / "spool", tmp_path / "again")
    store = Store(tmp_path / "store.duckdb")
    assert [decision_spool.flush_spool(store, tmp_path / name).rows for name in ("spool", "again")] == [2, 0]
    assert store.read(lambda con: con.execute("FROM trial_enrolments").fetchall()) == [
        ("t1", "first", NOW, "c1", "shop", WEB, "held-out", SHARES["held-out"], None)
    ]


def test_repeated_request_keeps_its_arm_and_is_enrolled_once(tmp_path: Path) -> None:
    webhook, store = Webhook(trial(SHARES["held-out"])), Store(tmp_path / "store.duckdb")
    admitted = webhook.admit(replica(WEB), uid="same")
    webhook.set_trials(trial(SHARES["advised"]))
    webhook.now += timedelta(seconds=1)
    for manifest in (replica(WEB), admitted):
        assert labels(webhook.admit(manifest, uid="same")) == labels(admitted)
    for results in (webhook.results, webhook.results[1:2]):
        spool = decision_spool.Spool(tmp_path / "spool")
        spool.append(result.decision for result in results)
        spool.close()
        decision_spool.flush_spool(store, tmp_path / "spool")
        assert select(store, 'SELECT enrolment, "at", arm FROM trial_enrolments') == [("same", NOW, "held-out")]


def test_enrolment_labels_do_not_split_pod_groups() -> None:
    webhook = Webhook(trial(SHARES["advised"]))
    records = (pod_from_mapping(webhook.admit(replica(WEB))) for _ in range(5))
    pods = [structs.replace(record, name=f"p{n}", uid=f"p{n}", node="n0") for n, record in enumerate(records)]
    scenario = replace(SCENARIO, pods=pods)
    for view in (scenario.view(), load_view(scenario.snapshot(), "c1", NOW)):
        assert [group.get(ARM) for group in view.pods.groups.index.labels] == ["advised"]


@pytest.mark.parametrize("share", SHARES.values())
@pytest.mark.parametrize("name", ["guest/hello", "guest/quiet"], ids=["eligible", "not eligible"])
def test_rules_run_once_per_pod(share: float, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    calls, original = [], SequentialRunner.__call__
    monkeypatch.setattr(SequentialRunner, "__call__", lambda *args: calls.append(args) or original(*args))
    Webhook(trial(share)).admit(pod(name))
    assert len(calls) == 1


@pytest.mark.parametrize("mode", ["observe", "prefer"])
def test_dry_runs_and_gated_pods_get_no_arm(mode: Mode) -> None:
    gated = pod("guest/hello", spec={"schedulingGates": [{"name": "example.org/wait"}]})
    for manifest, dry_run in ((pod("guest/hello"), True), (gated, False)):
        webhooks = [Webhook(trial(share), mode=mode) for share in SHARES.values()]
        first, second = (webhook.admit(manifest, uid="u", dryRun=dry_run) for webhook in webhooks)
        assert first == second
        assert ARM not in labels(first)
        assert not any(webhook.enrolments for webhook in webhooks)


@pytest.mark.parametrize("arm", SHARES)
def test_only_the_advised_pod_of_a_service_prefers_the_least_loaded_node(arm: str) -> None:
    used = {"n0": 7.0, "n1": 1.0}
    tables = {
        "workload_cpu": [{"workload": WEB, "cpu_cores": 1.0, "windows": 288}],
        "node_cpu": [
            {"node": name, "workload": "", "pods": 0, "cpu_cores": used[name], "measured_at": NOW} for name in used
        ],
    }
    webhook = Webhook(trial(SHARES[arm]), state=FixedState(Scenario(list(map(node, used)), tables=tables)))
    admitted = webhook.admit(replica(WEB))
    assert (labels(admitted)[ARM], len(webhook.enrolments)) == (arm, 1)
    assert ("nodeAffinity" in admitted["spec"].get("affinity", {})) == (arm == "advised")
