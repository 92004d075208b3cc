"""Judge the plan for a random cluster only by what happens on a real control plane.

A *fault* is a pod that stays Pending, is preempted or is unavailable. It is *harm* unless a plain restart of the same
workloads has the same fault. An action is *helpful* if the pods end up apart, or run with the planned request. If it
is not, simple remedies that do not use the planner are tried, to learn whether the cluster has a safe one.
"""

import random
import uuid
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from colocation_advisor.scanner.connection import read_cluster
from colocation_advisor.scanner.options import ScanSettings
from featurestore.records.actions import Action
from featurestore.records.finding_parts import Severity
from featurestore.records.findings import Findings, NoisyNeighbour
from tests.support.functions.history import BEGIN
from tests.support.real_cluster.plan_scenarios import (
    CONTEXT,
    HOSTNAME,
    PRIORITIES,
    App,
    Json,
    Scenario,
    nodes_of,
    pods_of,
    request_of,
    simulate_windows,
    template_of,
    web,
    worker,
)
from tests.support.real_cluster.plan_stage import Stage
from tests.support.services.assessments import complete_findings

_QUOTAS = [
    None,
    {"hard": {"cpu": "8"}},
    {"hard": {"pods": "0", "cpu": "0"}, "scopes": ["CrossNamespacePodAffinity"]},
    {"hard": {"pods": "0", "cpu": "0"}, "scopes": ["Terminating"]},
]


class Verdict(NamedTuple):
    seed: int
    kind: str
    has_changes: bool
    is_helpful: bool
    faults: set[str]
    harm: set[str]
    missed_remedy: str


def _vary(rng: random.Random, app: App, sizes: Sequence[int]) -> App:
    kind = rng.choice(["Deployment", "Deployment", "StatefulSet"])
    nodes = tuple(range(rng.choice(sizes)))
    has_claim = (kind == "StatefulSet" or len(nodes) == 1) and rng.random() < 0.7
    return replace(
        app,
        kind=kind,
        nodes=nodes,
        priority=rng.choice(["", *PRIORITIES]),
        claim="data" if has_claim else "",
        is_pinned=rng.random() < 0.25,
        selects_pool=rng.random() < 0.4,
    )


class GeneratedCluster:
    """A cluster with random priorities, volumes, zones, pools, quotas and free room."""

    def __init__(self, stage: Stage, seed: int) -> None:
        rng = random.Random(seed)
        self._stage = stage
        self._seed = seed
        self._before: list[Json] = []
        self._scenario = Scenario(
            _vary(rng, web(), [1, 2, 2, 4, 6]),
            _vary(rng, worker(), [1, 2, 2, 6]),
            rng.choice(["waiting", "waiting", "caches"]),
            zones=rng.choice([1, 2, 3]),
            rest_share=rng.choice([2, 2, 9.4]) / 16,
            has_karpenter=True,
        )
        without_surge = {"hard": {"pods": str(len(self._scenario.victim.nodes))}}
        self._quota = rng.choice([*_QUOTAS, without_surge])

    def judge_plan(self) -> Verdict:
        self._set_up()
        action = self._make_plan()
        for change in action.changes:
            self._stage.follow(change)
        patches = {change.target: template_of(change.patch) for change in action.changes if change.patch}
        faults = self._find_faults(patches)
        is_helpful = "pending" not in faults and self._has_helped(patches)
        harm = faults and faults - self._restart(patches)
        missed = "" if is_helpful else self._find_safe_remedy()
        return Verdict(self._seed, action.kind.value, bool(action.changes), is_helpful, faults, harm, missed)

    def _set_up(self) -> None:
        """Start from the same state each time. Claims outlive their pods, so they get new names."""
        for role in ("victim", "aggressor"):
            app = getattr(self._scenario, role)
            if app.claim:
                self._scenario = replace(self._scenario, **{role: replace(app, claim=f"d{uuid.uuid4().hex[:8]}")})
        self._stage.set_up(self._scenario)
        if self._quota:
            self._stage.add_quota(self._quota)
        self._before = self._stage.read()

    def _make_plan(self) -> Action:
        names = {"victim": self._scenario.victim.key, "aggressor": self._scenario.aggressor.key}
        loss = {
            "slowdown": 0.6,
            "affected_share": 1 / 3,
            "latency_cost_s_per_day": 1000.0,
            "severity": Severity.WARNING,
        }
        findings = Findings(findings=[NoisyNeighbour(rank=1, resource="cpu", **names, **loss)])
        cluster = read_cluster(ScanSettings(kubeconfig=self._stage.kubeconfig, context=CONTEXT), BEGIN)
        windows = simulate_windows(self._scenario, self._before)
        [action] = complete_findings(findings, windows, cluster.read_state, lambda *_: {}).plan
        return action

    def _find_faults(self, patches: dict[str, Json]) -> set[str]:
        """Wait for the rollouts. A rolling update of these sizes may stop one pod, unless it is the only one."""
        faults = set() if self._stage.finishes_rollouts() else {"pending"}
        if self._stage.has_exceeded_quota():  # Such a rollout stalls in some runs, and finishes in others.
            faults.add("pending")
        remaining = {item["metadata"]["uid"] for item in self._stage.read()}
        for app in self._scenario.apps:
            if self._stage.fewest_ready[app] < max(len(app.nodes) - 1, 1):
                faults.add(f"{app.name} unavailable")
            original = {pod["metadata"]["uid"] for pod in pods_of(self._before, app)}
            if app.key not in patches and not original <= remaining:
                faults.add(f"{app.name} preempted")
        return faults

    def _has_helped(self, patches: dict[str, Json]) -> bool:
        objects = self._stage.read()
        scenario = self._scenario
        if set(nodes_of(objects, scenario.victim)).isdisjoint(nodes_of(objects, scenario.aggressor)):
            return True
        planned = {key: {request_of(patch)} for key, patch in patches.items() if "containers" in patch["spec"]}
        running = {
            app.key: set(map(request_of, pods_of(objects, app))) for app in scenario.apps if app.key in planned
        }
        return scenario.cause == "waiting" and bool(planned) and running == planned

    def _restart(self, patches: dict[str, Json]) -> set[str]:
        self._set_up()
        for app in self._scenario.apps:
            if app.key in patches:
                self._stage.patch_template(app, {"metadata": {"annotations": {"restartedAt": "now"}}})
        return self._find_faults(patches)

    def _find_safe_remedy(self) -> str:
        for name, app, prepare in self._list_simple_remedies():
            self._set_up()
            patches = {app.key: {"spec": prepare()}}
            self._stage.patch_template(app, patches[app.key])
            if not self._find_faults(patches) and self._has_helped(patches):
                return f"{name} for {app.name}"
        return ""

    def _list_simple_remedies(self) -> Iterator[tuple[str, App, Callable[[], Json]]]:
        victim = self._scenario.victim
        aggressor = self._scenario.aggressor
        if self._scenario.cause == "waiting":
            container = {"name": "main", "resources": {"requests": {"cpu": "1500m"}}}
            yield "a higher request", victim, lambda: {"containers": [container]}
        for app, other in ((victim, aggressor), (aggressor, victim)):
            yield "anti-affinity", app, partial(_avoid, other)
            yield "new nodes", app, partial(self._add_pool, app)

    def _add_pool(self, app: App) -> Json:
        zones = ", ".join(f"1 in z{node % self._scenario.zones}" for node in app.nodes)
        self._stage.add_nodes(f"add {len(app.nodes)} nodes like n0, label own=a and taint own=a:NoSchedule; {zones}")
        tolerations = [{"key": "own", "operator": "Exists"}]
        return {"nodeSelector": {"$patch": "replace", "own": "a"}, "tolerations": tolerations}


def _avoid(other: App) -> Json:
    selector = {"matchLabels": {"app": other.name}}
    term = {"topologyKey": HOSTNAME, "namespaces": [other.namespace], "labelSelector": selector}
    return {"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}}
