"""Judges a plan by what it does to the manifests of a `Scenario`. It shares no code with the planner.

A fault is a line that starts with the name of the broken rule.
"""

import copy
import math
import shlex
from collections.abc import Iterator, Sequence
from typing import Any

import jsonpatch

from featurestore.records.actions import Action, Change
from tests.support.real_cluster.plan_scenarios import (
    CONTEXT,
    PRIORITIES,
    RELEASE,
    App,
    Json,
    Scenario,
    amount_of,
    containers_of,
    find,
    next_pod,
    request_of,
    template_of,
    to_cores,
)

_SCALER = "HorizontalPodAutoscaler"


def judge_plan(scenario: Scenario, objects: Sequence[Json], plan: Sequence[Action]) -> list[str]:
    """Apply the actions in order to a copy of the objects, and return their faults."""
    faults = []
    for action in plan:
        after = copy.deepcopy(objects)
        for change in action.changes:
            apply_change(after, change)
        faults += judge_action(scenario, action, objects, after)
        objects = after
    return faults


def judge_action(scenario: Scenario, action: Action, before: Sequence[Json], after: Sequence[Json]) -> list[str]:
    """Return the faults of an action that turned the objects `before` into those `after`."""
    faults = [fault for change in action.changes for fault in _judge_change(scenario, change, before)]
    has_commands = any(change.command for change in action.changes)
    for app in scenario.apps:
        broken = list(_judge_weights(scenario, app, action, before, after))
        # What could not be read may be left for the user to check, but then there must be nothing to paste.
        if has_commands or not scenario.unreadable:
            broken += _judge_guarantees(scenario, app, before, after)
        faults += (f"{rule}: {app.key} in '{action.title}'" for rule in broken)
    return faults


def find_target(objects: Sequence[Json], change: Change) -> Json | None:
    for each in objects:
        if change.target == f"{each['metadata'].get('namespace')}/{each['kind'].lower()}/{each['metadata']['name']}":
            return each
    return None


def apply_change(objects: Sequence[Json], change: Change) -> None:
    """Edit the objects as the change's patch does."""
    target = find_target(objects, change)
    if isinstance(change.patch, list):
        jsonpatch.apply_patch(target, change.patch, in_place=True)
    elif change.patch:
        target.update(_merge(target, change.patch, is_strategic=target["kind"] != "Rollout"))


def _merge(old: Any, patch: Any, is_strategic: bool) -> Any:
    if not isinstance(patch, dict):
        return patch
    merged = dict(old or {})
    for key, value in patch.items():
        if value is None:
            merged.pop(key, None)
        elif is_strategic and key in ("containers", "initContainers"):
            by_name = [{each["name"]: each for each in side} for side in (merged.get(key, []), value)]
            merged[key] = list(_merge(*by_name, is_strategic).values())
        else:
            merged[key] = _merge(merged.get(key), value, is_strategic)
    return merged


def _judge_change(scenario: Scenario, change: Change, objects: Sequence[Json]) -> Iterator[str]:
    words = shlex.split(change.command)
    target = find_target(objects, change)
    if words and scenario.unreadable == "nodes":
        yield f"unchecked: {change.command}"
    if words and (CONTEXT not in words or "--kubeconfig" not in words):
        yield f"context: {change.command}"
    if (words or change.patch) and not change.undo:
        yield f"undo: {change.summary}"
    for app in scenario.apps:
        is_selected = "--pod-selector" not in change.command or f"--pod-selector=app={app.name}" in words
        if "drain" in words and is_selected and int(change.target[1:]) in app.nodes:
            if app.budget == 0:
                yield f"budget: {app.key} blocks {change.command}"
            if len(app.nodes) == 1 and app.kind != "CronJob":
                yield f"downtime: {app.key} in {change.command}"
        if not target or target["metadata"]["name"] != app.name or scenario.unreadable == "nodes":
            continue
        if "restart" in words:
            yield from (f"{rule}: {change.command}" for rule in _judge_restart(app, target))
        elif app.manager or "ownerReferences" in target["metadata"]:
            if words:
                yield f"undone: {change.command}"
            elif RELEASE not in change.summary:
                yield f"manager: {change.summary}"


def _classify(pod: Json) -> str:
    """Return the QoS class."""
    holders = [pod["spec"]] if pod["spec"].get("resources") else containers_of(pod).values()
    pairs = [
        (amount_of(holder, "requests", resource), amount_of(holder, "limits", resource))
        for holder in holders
        for resource in ("cpu", "memory")
    ]
    if all(limit and request in (0, limit) for request, limit in pairs):
        return "Guaranteed"
    return "Burstable" if any(map(any, pairs)) else "BestEffort"


def limits_of(pod: Json) -> dict[str, float]:
    """Return the most that each container can use."""
    of_pod = amount_of(pod["spec"], "limits") or math.inf
    return {name: min(amount_of(each, "limits") or math.inf, of_pod) for name, each in containers_of(pod).items()}


def _may_lose_cpu(app: App) -> bool:
    has_consented = app.consents or PRIORITIES[app.priority] < 0
    needs_request = app.is_guaranteed or app.scaler or app.has_vpa or app.has_deadline or app.reads_request
    return has_consented and not needs_request


def _shows_waiting(scenario: Scenario) -> bool:
    """Without pressure metrics, a full node is the evidence, unless the CPU time explains the whole slowdown."""
    if scenario.has_pressure:
        return scenario.cause == "waiting"
    return scenario.cause in ("waiting", "hyper-threads") and scenario.idle_cores < 0.1 * scenario.node_cores


def _judge_weights(
    scenario: Scenario, app: App, action: Action, before: Sequence[Json], after: Sequence[Json]
) -> Iterator[str]:
    old = next_pod(before, app)
    new = next_pod(after, app)
    if request_of(new) < request_of(old) and not _may_lose_cpu(app):
        yield "consent"
    for name, limit in limits_of(old).items():
        if limits_of(new).get(name, 0) < limit:
            yield "limit"
        is_innocent = scenario.throttled_container not in ("", name) and not app.has_pod_resources
        if is_innocent and limits_of(new).get(name, 0) > limit:
            yield "container"
    follows_limit = scenario.throttled_container and (app.is_guaranteed or app.has_vpa)
    if request_of(new) == request_of(old) or follows_limit:
        return
    if not _shows_waiting(scenario):
        yield "evidence"
    victims = [victim for victim in scenario.victims if victim.key in action.victims]
    classes = {_classify(next_pod(before, each)) for each in (*victims, scenario.aggressor)}
    if action.gain_share is not None and len(classes) > 1:
        yield "percentage"
    if app == scenario.aggressor and request_of(new) > request_of(old):
        if any(request_of(next_pod(after, victim)) < victim.cores for victim in scenario.victims):
            yield "order"
        if action.changes[-1].target in action.victims:
            yield "order"


def _judge_guarantees(scenario: Scenario, app: App, before: Sequence[Json], after: Sequence[Json]) -> Iterator[str]:
    old = next_pod(before, app)
    new = next_pod(after, app)
    if _classify(old) not in (_classify(new), "BestEffort"):  # Any request ends BestEffort, and nothing is lost.
        yield "qos"
    if app.is_guaranteed and app.request % 1 == 0 and amount_of(containers_of(new)["main"]) % 1:
        yield "exclusive"
    if not math.isclose(_find_threshold(before, app), _find_threshold(after, app), rel_tol=0.02):
        yield "threshold"
    for holder in (new["spec"], *containers_of(new).values()):
        if 0 < amount_of(holder, "limits") < amount_of(holder):
            yield "invalid"
    if request_of(new) > request_of(old) and not _has_room(scenario, app, after):
        yield "overfull"
    controller = find(after, app.kind, app.name)
    old_template = template_of(find(before, app.kind, app.name))
    if template_of(controller) != old_template:
        yield from _judge_restart(app, controller)
    has_no_effect = request_of(new) == request_of(old) and limits_of(new) == limits_of(old)
    if request_of(template_of(controller)) != request_of(old_template) and has_no_effect:
        yield "undone"


def _find_threshold(objects: Sequence[Json], app: App) -> float:
    """Return the usage in cores at which the workload scales out, or 0."""
    if "cpu" not in app.scaler:
        return 0
    [metric] = find(objects, _SCALER, app.name)["spec"]["metrics"]
    source = metric.get("resource") or metric["containerResource"]
    if source["target"]["type"] == "AverageValue":
        return to_cores(source["target"]["averageValue"])
    pod = next_pod(objects, app)
    request = amount_of(containers_of(pod)[source["container"]]) if "container" in source else request_of(pod)
    return request * source["target"]["averageUtilization"] / 100


def _has_room(scenario: Scenario, app: App, objects: Sequence[Json]) -> bool:
    """Return whether all replicas can fit next to the workloads that cannot leave their nodes."""
    fixed = [other for other in scenario.apps if other != app and (other.is_pinned or other.name == "rest")]
    slots = 0
    for node in app.nodes if app.is_pinned else range(scenario.nodes):
        taken = sum(request_of(next_pod(objects, other)) for other in fixed if node in other.nodes)
        slots += (scenario.node_cores - taken + 1e-6) // request_of(next_pod(objects, app))
    return slots >= len(app.nodes)


def _judge_restart(app: App, controller: Json) -> Iterator[str]:
    """Check the number of pods that a rollout stops at once. A rollout does not consult the budget itself."""
    replicas = len(app.nodes)
    strategy = controller["spec"].get("strategy", {})
    stopped = {"StatefulSet": 1, "CronJob": 0}.get(app.kind, replicas // 4)
    if strategy.get("type") == "Recreate":
        stopped = replicas
    if strategy.get("rollingUpdate", {}).get("maxUnavailable") == 0:
        stopped = 0
    if stopped == replicas:
        yield "downtime"
    if app.budget is not None and stopped > app.budget:
        yield "budget"
