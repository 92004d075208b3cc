"""Run the product on one day of a world with its Kubernetes objects, and turn its advice into a `Change`."""

import json
import re
import time
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa

from benchmarks.gain.world import DAY, NODES, ZONES, Change, Run, World
from colocation_advisor._training import CLUSTER, train_model
from diagnosis.problems.published import read_evidence
from featurestore.records import actions as action_records
from featurestore.records.actions import Action, ActionKind
from featurestore.records.findings import Findings
from featurestore.records.hourly_loss import RETENTION
from featurestore.snapshot import Snapshot
from jobs.assessment import AssessmentOptions, assess
from pipeline.importers.frames import convert_windows
from pipeline.objects.cluster_state import ClusterState
from pipeline.records import Batch, KubeContext, Taint
from remedies.options.placement.batch_pool import TAINT
from remedies.options.placement.dedicate_nodes import build_placement
from rules.affinity.node_terms import HOSTNAME
from rules.affinity.pod_terms import split_weight
from testbed.fakes import plan_clusters

PREFERRED: Final = "preferredDuringSchedulingIgnoredDuringExecution"
_CONSENT: Final = {"annotations": {"colocation.internal/allow-batch-pool": "true"}}


class Model(NamedTuple):
    """The windows of one day, and what the product has learned from them."""

    windows: pa.Table
    snapshot: Snapshot


def train(run: Run) -> Model:
    """Import the last day of a run, and train on it."""
    windows, _ = convert_windows(run.world.record_windows(run, np.arange(run.end - DAY, run.end)))
    with train_model([Batch("windows", rows=windows)], windows["time"]) as (_, snapshot):
        return Model(windows, snapshot)


def make_plan(run: Run, model: Model, *, has_consent: bool, for_teams: bool = False) -> tuple[Findings, float]:
    """Return the findings with their whole plan, and the CPU seconds that the plan took."""
    state = _read_state(run, has_consent=has_consent)
    starts = []
    options = AssessmentOptions(
        read_state=lambda: state, for_teams=for_teams, save_states=lambda _: starts.append(time.process_time())
    )
    findings = assess(read_evidence(model.snapshot, CLUSTER, RETENTION), model.windows, options)
    return findings, time.process_time() - starts[0]


def _name_nodes(run: Run) -> list[str]:
    return [f"node-{number}" for number in run.world.machine[: len(run.cores), run.end - 1]]


def _find_taint(run: Run, node: int) -> Taint | None:
    if node in run.change.tainted:
        namespace, _, name = run.world.names[run.change.tainted[node][0]].split("/")
        return Taint(TAINT.key, "NoSchedule", f"{namespace}.{name}")
    return TAINT if node in run.change.pool else None


def _describe_placement(run: Run, number: int) -> dict[str, Any]:
    """Return the scheduling rules that the run's change has given to a workload."""
    spec: dict[str, Any] = {}
    for node in run.change.prefers.get(number, ()):
        spec = build_placement(spec, _find_taint(run, node) or TAINT)
    terms = []
    for other in np.flatnonzero(run.change.avoids.get(number, ())):
        namespace, _, app = run.world.names[other].split("/")
        term = {"labelSelector": {"matchLabels": {"app": app}}, "namespaces": [namespace], "topologyKey": HOSTNAME}
        weights = split_weight(int(run.change.avoids[number][other]))
        terms += [{"weight": weight, "podAffinityTerm": term} for weight in weights]
    if terms:
        spec.setdefault("affinity", {})["podAntiAffinity"] = {PREFERRED: terms}
    return spec


def describe_workload(run: Run, number: int, nodes: Sequence[str]) -> list[dict[str, Any]]:
    """Return a workload's controller, and a pod on each of the nodes."""
    workload = run.world.with_agents[number]
    fields = {"ports": [{"containerPort": 80}]} if workload.role == "service" else {}
    limit = f"{run.limit[number] * 1000:.0f}m" if np.isfinite(run.limit[number]) else None
    container = plan_clusters.container("app", f"{run.request[number] * 1000:.0f}m", limit, **fields)
    return plan_clusters.workload(workload.name, nodes, container, **_describe_placement(run, number))


def _read_state(run: Run, *, has_consent: bool) -> ClusterState:
    world = run.world
    names = {number: name for number, name in enumerate(_name_nodes(run)) if number not in run.change.removed}
    zones = {name: f"zone-{number % ZONES}" for number, name in names.items()}
    sizes = {name: f"{run.cores[number]:.0f}" for number, name in names.items()}
    objects = plan_clusters.build_nodes(sizes, zones, max_pods=world.max_pods)
    for number, manifest in zip(names, objects, strict=True):
        if taint := _find_taint(run, number):
            manifest["metadata"]["labels"][taint.key] = taint.value
            manifest["spec"] = {"taints": [msgspec.structs.asdict(taint)]}
    for number, workload in enumerate(world.with_agents):
        nodes = [names[node] for node in run.node[world.owner == number] if node >= 0]
        described = describe_workload(run, number, list(names.values()) if workload.role == "agent" else nodes)
        if has_consent and workload.role in ("batch", "worker"):
            described = plan_clusters.edited(described, _CONSENT)
        objects += described
    return plan_clusters.read_state(objects, KubeContext("sim"))


def read_terms(world: World, affinity: dict[str, Any]) -> Iterator[tuple[int, int, str]]:
    """Yield the avoided workload, the weight and the topology of each preferred term."""
    apps = [name.split("/")[2] for name in world.names]
    for entry in (affinity.get("podAntiAffinity") or {}).get(PREFERRED) or ():
        term = entry["podAffinityTerm"]
        app = term["labelSelector"]["matchLabels"]["app"]
        if app in apps:
            yield apps.index(app), entry["weight"], term["topologyKey"]


def translate(world: World, actions: Iterable[Action]) -> Change:
    """Apply the changes of some actions. DaemonSets stay as they are.

    Raises:
        ValueError: For an unknown kind of change, so that it is not scored as no action.
    """
    change = Change()
    names = _name_nodes(world.history)
    for action in actions:
        own_nodes: list[int] = []
        for step in action.changes:
            named = [names.index(name) for name in re.findall(r"node-\d+", f"{step.target} {step.summary}")]
            if step.summary.startswith("add "):
                new_nodes = _add_nodes(world, change, step.summary, named)
                own_nodes += new_nodes if "taint" in step.summary else []
            elif step.summary.startswith("shrink "):
                change.removed += named
            elif step.summary.startswith("ask "):
                continue
            elif action.kind is ActionKind.DRAIN_NODE:
                change.drained += named
            elif "toleration" in step.summary:
                number = world.names.index(step.target)
                change.prefers[number] = change.prefers.get(number, []) + own_nodes
                if action.kind is ActionKind.DEDICATE_NODES:
                    change.tainted |= {node: [number] for node in own_nodes}
            elif "/daemonset/" not in step.target:
                _edit_workload(world, change, step)
        if action.kind is ActionKind.BATCH_POOL:
            change.pool += own_nodes
    return change


def _add_nodes(world: World, change: Change, summary: str, examples: list[int]) -> list[int]:
    count = int(summary.split()[1])
    sizes = [float(size) for size in re.findall(r"of (\d+) CPUs", summary)] or world.cores[examples].tolist()
    first = NODES + len(change.nodes)
    change.nodes += np.resize(sizes, count).tolist()
    return list(range(first, first + count))


def _edit_workload(world: World, change: Change, step: action_records.Change) -> None:
    number = world.names.index(step.target)
    text = json.dumps(step.patch) + step.summary
    if step.pod_resources:
        for key, values in (("cpu_request", change.requests), ("cpu_limit", change.limits)):
            if key in step.pod_resources:
                values[number] = step.pod_resources[key] or np.inf
    elif "podAntiAffinity" in text:
        affinity, _ = json.JSONDecoder().raw_decode(text.split('"affinity":')[1].lstrip())
        change.avoids[number] = np.zeros(len(world.names))
        for other, weight, _ in read_terms(world, affinity):
            change.avoids[number][other] += weight
    else:
        raise ValueError(f"the scorer cannot apply {step}")
