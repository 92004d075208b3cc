"""Add changes to a `Draft`. Remedies change workloads only through this module, which applies the safety rules.

Every public function that adds a change raises `Blocked` if the change breaks a rule. The functions that return a
`Proposal` describe a change that costs the workload's owner something, and leave the state as it is.
"""

import math
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final, NamedTuple

from msgspec import structs

from featurestore.records.actions import Change, Edit, HelmValues
from featurestore.records.incidents import ResourceKind
from pipeline.formats import format_cores
from pipeline.objects.workloads import is_batch
from pipeline.workload_names import WorkloadName
from remedies.changed_fields import format_amount, list_edits, name_container
from remedies.delivery.commands import (
    describe_patch,
    describe_setting,
    format_json,
    prove_values_command,
    scan_chart_command,
    without_command,
)
from remedies.delivery.helm_values import CPU_TARGET, Setting, guess_values, list_settings, merge_values
from remedies.delivery.managers import Manager, find_release, is_applied_by_kubectl
from remedies.drafts import Draft
from remedies.model import autoscalers
from remedies.model.cluster import POLICY, Cluster, kind_of
from remedies.model.errors import ErrorBoundary
from remedies.model.patches import apply_patch, read_mapping
from remedies.model.pod_cpu import (
    WHOLE_POD,
    Amounts,
    build_cpu_patch,
    list_containers,
    may_have_exclusive_cores,
    read_amount,
    read_amounts,
    read_settings,
    read_total,
)
from remedies.model.reservations import MEMORY, STORAGE, ContainerRequest, format_quantity
from remedies.model.rollout import restart
from remedies.model.schedules import read_job_spec
from remedies.model.scores import PREFERRED
from remedies.safety import check_proposal, check_safety
from remedies.state import Blocked, PlanState, count_nodes, describe_step, join_names
from remedies.transition import Transition
from rules.affinity.pod_terms import MAX_TOTAL_WEIGHT, explain_missing_selector, split_weight, workload_term
from rules.framework.advice import Json
from rules.gitops import wrap_template
from rules.view.workloads import LabelSelector

#: The weights that are tried for each avoided workload before the largest. More than 100 takes several terms.
_LOW_WEIGHTS: Final = (100, 297)
#: The webhook's weight depends on the slowdown. A restart must work with the lowest.
_WEBHOOK_WEIGHT: Final = 1
#: Rounding an autoscaler's target to a whole percentage may move its threshold by this share.
_MAX_ROUNDING: Final = 0.02
#: A JSON string with only the characters of names, labels, quantities and metric names.
_PLAIN_STRING: Final = re.compile(r'"[A-Za-z0-9 _./:@|=,+*()-]*"')
_JSON_STRING: Final = re.compile(r'"(?:[^"\\]|\\.)*"')
#: By the name of an injected container, the pod annotations that set its resources. Istio drops all its defaults as
#: soon as one annotation is present, so its memory is written too.
_INJECTOR_ANNOTATIONS: Final = {
    "istio-proxy": {
        ("requests", "cpu"): "sidecar.istio.io/proxyCPU",
        ("limits", "cpu"): "sidecar.istio.io/proxyCPULimit",
        ("requests", "memory"): "sidecar.istio.io/proxyMemory",
        ("limits", "memory"): "sidecar.istio.io/proxyMemoryLimit",
    },
    "linkerd-proxy": {
        ("requests", "cpu"): "config.linkerd.io/proxy-cpu-request",
        ("limits", "cpu"): "config.linkerd.io/proxy-cpu-limit",
    },
    "daprd": {("requests", "cpu"): "dapr.io/sidecar-cpu-request", ("limits", "cpu"): "dapr.io/sidecar-cpu-limit"},
}


class Proposal(NamedTuple):
    """A change without a command for a workload's owner to review, and what to know before applying it."""

    change: Change
    notes: Sequence[str] = ()
    risks: Sequence[str] = ()


def set_request(draft: Draft, workload: str, cores: float) -> Draft:
    """Change the CPU request of a workload's pods."""
    return set_cpu(draft, workload, distribute_request(draft.state, workload, cores))


def distribute_request(state: PlanState, workload: str, cores: float) -> dict[str, Amounts]:
    """Return the setting that gives a pod this request: the pod-level one, or that of its own largest container."""
    spec = state.next_pod(workload)["spec"]
    settings = read_settings(spec)
    in_containers = sum(cpu.request for name, cpu in settings.items() if name != WHOLE_POD)
    if WHOLE_POD in settings:
        name = WHOLE_POD
        request = max(cores, in_containers)
    else:
        template = state.cluster.template(workload) or state.next_pod(workload)
        own_names = [container["name"] for container in template["spec"]["containers"]]
        name = max(filter(settings.__contains__, own_names), key=lambda name: settings[name].request)
        in_others = in_containers - settings[name].request
        request = max(cores - in_others, 0.01)
    request = round(request, 3)
    if may_have_exclusive_cores(spec, name):
        request = math.ceil(request)
    old_request, limit = settings[name]
    if 0 < limit <= request:
        # The same distance keeps a Guaranteed pod Guaranteed, and a Burstable one Burstable.
        limit = round(request + limit - old_request, 3)
    return {name: Amounts(request, limit)}


def set_cpu(draft: Draft, workload: str, settings: Mapping[str, Amounts]) -> Draft:
    """Change requests and limits, which are given by container name or `WHOLE_POD`."""
    transition = Transition(draft.state, workload, cpu=settings)
    return _add(draft, transition, _describe_cpu(transition))


def reserve_bytes(draft: Draft, workload: str, resource: str, amount: float) -> Draft:
    """Raise a pod's request for memory or storage, by adding the difference to its own largest container."""
    state = draft.state
    largest = _find_largest_node(state, resource)
    if amount >= largest:
        raise Blocked(
            f"{workload} would need {format_quantity(amount)}, and the largest known node has"
            f" {format_quantity(largest)} for all its pods"
        )
    spec = state.next_pod(workload)["spec"]
    template = state.cluster.template(workload) or state.next_pod(workload)
    own_names = {container["name"] for container in template["spec"]["containers"]}
    amounts = {each["name"]: read_amounts(each, resource) for each in spec["containers"] if each["name"] in own_names}
    name = max(amounts, key=lambda name: amounts[name].request)
    old, limit = amounts[name]
    new = old + amount - read_total(spec, resource).request
    if spec.get("resources") or 0 < limit < new:
        raise Blocked(
            f"the limits or pod-level resources of {workload} leave no room for a higher {resource} request"
        )
    summary = f"{resource} request of at least {format_quantity(amount)} for the whole pod"
    if state.cluster.has_manifest(workload):
        step = f"{format_amount(resource, old)} → {format_quantity(new)}"
        summary = f"{resource} request {step} for the container {name}"
    return _add(draft, Transition(state, workload, request=ContainerRequest(name, resource, new)), summary)


def raise_memory_limit(draft: Draft, workload: str, container: str, memory: Amounts) -> Draft:
    """Give one container a higher memory limit, and a request that is at least as high as before."""
    return _add(draft, *_change_memory(draft.state, workload, container, memory))


def _change_memory(state: PlanState, workload: str, container: str, memory: Amounts) -> tuple[Transition, str]:
    """Return the transition to a container's new request and limit, and its summary."""
    spec = state.next_pod(workload)["spec"]
    if spec.get("resources"):
        raise Blocked(f"the pod-level resources of {workload} may leave no room for the new limit")
    if memory.limit >= (largest := _find_largest_node(state, MEMORY)):
        raise Blocked(f"the largest known node has only {format_quantity(largest)} for all its pods")
    [old] = [read_amounts(each, MEMORY) for each in list_containers(spec) if each["name"] == container]
    is_regular = any(each["name"] == container for each in spec["containers"])
    group = "containers" if is_regular else "initContainers"
    summary = f"memory limit {format_amount(MEMORY, old.limit)} → {format_quantity(memory.limit)}"
    if memory.request != old.request:
        summary += f" and request {format_amount(MEMORY, old.request)} → {format_quantity(memory.request)}"
    request = ContainerRequest(container, MEMORY, memory.request, memory.limit, group)
    return Transition(state, workload, request=request), f"{summary} for the container {container}"


def propose_memory(state: PlanState, workload: str, container: str, memory: Amounts) -> Proposal:
    """Propose a container's memory request and limit."""
    return _propose_resources(*_change_memory(state, workload, container, memory))


def propose_cpu(state: PlanState, workload: str, container: str, cpu: Amounts) -> Proposal:
    """Propose a container's CPU request and limit."""
    if state.next_pod(workload)["spec"].get("resources"):
        raise Blocked(f"{workload} has pod-level resources, which the new limit could contradict")
    transition = Transition(state, workload, cpu={container: cpu})
    return _propose_resources(transition, _describe_cpu(transition))


def _propose_resources(transition: Transition, summary: str) -> Proposal:
    risks = check_proposal(transition)
    step = _patch_template(Draft(transition.state), transition, summary, ())
    [change] = step.changes
    return Proposal(without_command(change), step.notes, risks)


def propose_threads(
    state: PlanState, workload: str, container: str, old: Mapping[str, int], threads: int
) -> Proposal:
    """Propose a new number for the variables in `old`. There are no Helm values, which would repeat all others."""
    for each in list_containers(read_mapping(state.cluster.template(workload), "spec")):
        if each["name"] == container and sum(variable["name"] in old for variable in each["env"]) > len(old):
            raise Blocked(f"{workload} sets the variable twice, and a patch would change only one entry")
    variables = [{"name": name, "value": str(threads)} for name in old]
    template_patch = {"spec": {"containers": [{"name": container, "env": variables}]}}
    scope = name_container(state.next_pod(workload)["spec"], container)
    edits = [Edit(workload, name + scope, str(value), str(threads)) for name, value in old.items()]
    return _propose_template(state, workload, template_patch, edits)


def propose_storage(state: PlanState, workload: str, container: str, storage: Amounts) -> Proposal:
    """Propose a container's request and limit for ephemeral storage."""
    request = ContainerRequest(container, STORAGE, storage.request, storage.limit)
    summary = f"{STORAGE} limit {format_quantity(storage.limit)} for the container {container}"
    return _propose_resources(Transition(state, workload, request=request), summary)


def propose_annotations(state: PlanState, workload: str, annotations: Mapping[str, str]) -> Proposal:
    """Propose annotations for a workload's pods, none of which it has yet."""
    edits = [Edit(workload, f"annotation {key}", "none", value) for key, value in annotations.items()]
    return _propose_template(state, workload, {"metadata": {"annotations": dict(annotations)}}, edits)


def propose_probe(
    state: PlanState, workload: str, container: str, old: Mapping[str, int], new: Mapping[str, int]
) -> Proposal:
    """Propose new values for some fields of a container's liveness probe."""
    scope = name_container(state.next_pod(workload)["spec"], container)
    edits = [Edit(workload, f"livenessProbe.{name}{scope}", str(old[name]), str(new[name])) for name in new]
    patch = {"spec": {"containers": [{"name": container, "livenessProbe": dict(new)}]}}
    return _propose_template(state, workload, patch, edits)


def propose_spreading(state: PlanState, workload: str) -> tuple[Proposal, list[Cluster]]:
    """Propose preferred anti-affinity among a workload's own pods. Also return the clusters that may result."""
    placement = _build_anti_affinity(state, workload, [workload], _LOW_WEIGHTS[0])
    transition = Transition(state, workload, placement=placement, avoid=[workload])
    return _propose_resources(transition, "preferred pod anti-affinity among its own pods"), transition.results


def _propose_template(state: PlanState, workload: str, template_patch: Json, edits: list[Edit]) -> Proposal:
    """Propose a patch that changes neither the resources nor the placement of a workload's pods."""
    transition = Transition(state, workload)
    risks = check_proposal(transition)
    holder = state.cluster.find_template_holder(workload)
    change = _describe_proposal(state, holder, _wrap(holder, template_patch), edits)
    return Proposal(change, list(_list_warnings(transition, change)), risks)


def propose_parallelism(state: PlanState, workload: str, pods: int) -> Proposal:
    """Propose the parallelism of a Job or a CronJob. Its pods stay as they are, so no safety rule applies."""
    patch: Json = {"spec": {"parallelism": pods}}
    if kind_of(workload) == "CronJob":
        patch = {"spec": {"jobTemplate": patch}}
    old = read_job_spec(state.cluster, workload)["parallelism"]
    return Proposal(_describe_proposal(state, workload, patch, [Edit(workload, "parallelism", str(old), str(pods))]))


def propose_one_run(state: PlanState, workload: str) -> Proposal:
    """Propose that a CronJob starts no run while another one lasts."""
    if not state.cluster.controller(workload):
        raise Blocked(f"the manifest of {workload} is not known")
    edit = Edit(workload, "concurrencyPolicy", "Allow", "Forbid")
    return Proposal(_describe_proposal(state, workload, {"spec": {edit.field: edit.new}}, [edit]))


def _describe_proposal(state: PlanState, target: str, patch: Json, edits: list[Edit]) -> Change:
    summary = ", ".join(f"{edit.field} {edit.old} → {edit.new}" for edit in edits)
    change = describe_patch(state.cluster, target, state.cluster.controller(target), patch, summary)
    _reject_expressions(target, change.patch)
    return structs.replace(without_command(change), edits=edits)


def _find_largest_node(state: PlanState, resource: str) -> float:
    """Return the most memory or storage of a node that the API lists or, without the API, that an incident shows."""
    kind = ResourceKind.MEMORY if resource == MEMORY else ResourceKind.DISK_SPACE
    listed = [node.allocatable.get(resource) for node in state.cluster.state.nodes]
    measured = [
        each.worst.usable_memory or each.worst.capacity
        for each in state.findings.findings
        if each.worst and each.kind is kind
    ]
    return max(filter(None, listed or measured), default=math.inf)


def set_placement(draft: Draft, workload: str, placement: Json, avoid: Collection[str], summary: str) -> Draft:
    """Patch the scheduling constraints of a workload's pods, so that they leave the workloads in `avoid`."""
    transition = Transition(draft.state, workload, placement=placement, avoid=avoid)
    return _add(draft, transition, summary)


def join_pool(draft: Draft, workload: str, placement: Json, summary: str) -> Draft:
    """Patch the scheduling constraints of a workload's pods, so that they move to the pool for batch work."""
    return _add(draft, Transition(draft.state, workload, placement=placement, is_pooling=True), summary)


def keep_apart(draft: Draft, workload: str, others: Collection[str]) -> Draft:
    """Add preferred anti-affinity against `others`, with the lowest weight that separates them."""
    _require_own(draft.state, (workload, *others))  # Any other obstacle would describe the foreign workload.
    if kind_of(workload) == "DaemonSet":
        raise Blocked(f"{workload} is a DaemonSet, whose pods are bound to their nodes")
    cluster = draft.state.cluster
    if list(others) == [workload] and cluster.is_spread(workload):
        raise Blocked(f"the replicas of {workload} are already spread over the nodes")
    for name in others:
        if cluster.runs_everywhere(name):
            raise Blocked(f"{name} is a DaemonSet, which runs on every node")
        if name != workload and draft.state.spreads_over_all_nodes(name):
            raise Blocked(f"the pods of {name} run on every node when it is busy")
    summary = f"preferred pod anti-affinity against {join_names(sorted(others))}"
    if not draft.state.cluster.is_known:
        return set_placement(draft, workload, {}, others, summary)
    for weight in _LOW_WEIGHTS:
        placement = _build_anti_affinity(draft.state, workload, others, weight)
        with suppress(Blocked):
            return set_placement(draft, workload, placement, others, summary)
    placement = _build_anti_affinity(draft.state, workload, others, MAX_TOTAL_WEIGHT)
    return set_placement(draft, workload, placement, others, summary)


def replace_pods(
    draft: Draft, workload: str, evicted_from: str = "", *, is_pooling: bool = False, avoid: Collection[str] = ()
) -> Draft:
    """Play the eviction of a workload's pods from a cordoned node, or else a restart. The caller adds the command.

    The new pods get the webhook's anti-affinity against the workloads in `avoid`, which they must then leave.
    """
    placement = _build_anti_affinity(draft.state, workload, avoid, _WEBHOOK_WEIGHT) if avoid else {}
    transition = Transition(
        draft.state, workload, placement=placement, avoid=avoid, evicted_from=evicted_from, is_pooling=is_pooling
    )
    for doubt in check_safety(transition):
        raise Blocked(doubt)
    state = replace(draft.state, cluster=transition.results[0])
    return replace(
        draft, state=state, restarts=(*draft.restarts, workload), transitions=(*draft.transitions, transition)
    )


def require_order(draft: Draft) -> Draft:
    """Withhold each command that follows a manual change, because pasting it would skip that change."""
    changes: list[Change] = []
    for change in draft.changes:
        if change.command and changes and not changes[-1].command:
            verb = "apply its patch" if change.patch else "do this"
            summary = f"{change.summary}; {verb} only after the step before"
            changes.append(structs.replace(without_command(change), summary=summary))
        else:
            changes.append(change)
    return replace(draft, changes=tuple(changes))


def _require_own(state: PlanState, workloads: Collection[str]) -> None:
    if any(map(state.is_foreign, workloads)):
        raise Blocked("that involves another namespace, so it is up to the platform team")


def _add(draft: Draft, transition: Transition, summary: str) -> Draft:
    """Check a transition, and append the changes that make it."""
    workload = transition.workload
    _require_own(draft.state, (workload, *transition.avoid))
    if draft.is_proposal:
        transition = replace(transition, is_proposal=True)
    doubts = check_safety(transition)
    step = Draft(replace(draft.state, cluster=transition.results[0]))
    step, cpu_targets = _keep_scaling_thresholds(step, transition)
    if autoscaler := transition.vertical_autoscaler:
        step = _raise_vertical_minimum(step, transition, autoscaler)
    else:
        step = _patch_template(step, transition, summary, cpu_targets)
    changes = require_order(step).changes
    if doubts:
        changes = tuple(
            Change(each.target, each.summary, manager=each.manager, edits=each.edits) for each in step.changes
        )
    notes = [f"No command is given, because {doubt}." for doubt in doubts]
    notes += step.notes
    restarts = draft.restarts
    if not is_batch(workload):
        restarts += (workload,)
    return Draft(
        state=step.state,
        changes=draft.changes + changes,
        restarts=restarts,
        notes=(*draft.notes, *notes),
        is_checked=draft.is_checked and not doubts,
        added_cores={**draft.added_cores, workload: transition.added_cores},
        transitions=(*draft.transitions, transition),
    )


def _reject_expressions(target: str, content: object) -> None:
    """Copy no text of a tenant that Helm or Flux could evaluate, because it could read Secrets with their rights.

    Rejecting braces is not enough: Helm can join two texts, and YAML can decode an escape sequence.
    """
    if not all(map(_PLAIN_STRING.fullmatch, _JSON_STRING.findall(format_json(content)))):
        problem = "text with special characters, which could be a template expression"
        raise Blocked(f"the change of {target} would repeat {problem}")


def _append(step: Draft, change: Change, cluster: Cluster) -> Draft:
    _reject_expressions(change.target, change.patch)
    state = replace(step.state, cluster=cluster)
    return replace(step, state=state, changes=(*step.changes, change))


def _patch_autoscaler(
    step: Draft, plural: str, autoscaler: Json, patch: Json, summary: str, fields: Sequence[tuple[str, str, str]]
) -> Draft:
    """Append a change that sets some `fields`, each with its name, its old value and its new value."""
    cluster = step.state.cluster
    metadata = autoscaler["metadata"]
    target = WorkloadName(metadata["namespace"], plural.removesuffix("s"), metadata["name"])
    change = describe_patch(cluster, str(target), autoscaler, patch, summary)
    change = structs.replace(change, edits=[Edit(change.target, *field) for field in fields])
    patched = apply_patch(autoscaler, patch)
    return _append(step, change, cluster.with_policy(plural, patched))


def _keep_scaling_thresholds(step: Draft, transition: Transition) -> tuple[Draft, list[Setting]]:
    """Make CPU targets absolute. Those in the workload's Helm release stay percentages, which are also returned."""
    release = find_release(transition.cluster.controller(transition.workload))
    settings = []
    for autoscaler in autoscalers.list_horizontal(transition.cluster, transition.workload):
        thresholds = autoscalers.find_moved_thresholds(autoscaler, transition.old_spec, transition.new_spec)
        targets: dict[int, Json] = {}
        phrases = []
        fields = []
        for position, cores in thresholds.items():
            old_target = f"{autoscalers.read_utilization(autoscaler['spec']['metrics'][position])} %"
            if release and release == find_release(autoscaler) and not transition.vertical_autoscaler:
                setting = _convert_cpu_target(transition, autoscaler, position, cores)
                settings.append(setting)
                targets[position] = {"type": "Utilization", "averageUtilization": setting.patch}
                phrases.append(f"{setting.patch} % in the same upgrade as the request")
                fields.append(("CPU target", old_target, f"{setting.patch} %"))
            else:
                targets[position] = {"type": "AverageValue", "averageValue": format_cores(cores)}
                phrases.append(f"AverageValue {format_cores(cores)} instead of a utilisation")
                fields.append(("CPU target", old_target, format_cores(cores)))
        if targets:
            summary = f"CPU target {join_names(phrases)}, so that it scales as before"
            patch = autoscalers.replace_targets(autoscaler, targets)
            step = _patch_autoscaler(step, autoscalers.HORIZONTAL, autoscaler, patch, summary, fields)
    if settings:
        note = f"The autoscaler of {transition.workload} may add pods until all have the new request."
        step = replace(step, notes=(note,))
    return step, settings


def _convert_cpu_target(transition: Transition, autoscaler: Json, position: int, cores: float) -> Setting:
    metadata = autoscaler["metadata"]
    metric = autoscaler["spec"]["metrics"][position]
    exact = autoscalers.convert_threshold(metric, transition.new_spec, cores)
    percent = round(exact)
    if not math.isclose(percent, exact, rel_tol=_MAX_ROUNDING):
        raise Blocked(f"no whole percentage would keep the threshold of the autoscaler {metadata['name']}")
    target = WorkloadName(metadata["namespace"], "horizontalpodautoscaler", metadata["name"])
    container = read_mapping(metric, "containerResource").get("container", "")
    return Setting(str(target), CPU_TARGET, percent, autoscalers.read_utilization(metric), container)


def _raise_vertical_minimum(step: Draft, transition: Transition, autoscaler: Json) -> Draft:
    [(container, cpu)] = transition.cpu.items()
    patch = autoscalers.raise_minimum(autoscaler, container, cpu.request)
    summary = f"minAllowed CPU {format_cores(cpu.request)} for the container {container}"
    old = read_amount(autoscalers.read_container_policy(autoscaler, container).get("minAllowed"))
    field = (f"minAllowed CPU of {container}", format_amount("cpu", old), format_cores(cpu.request))
    step = _patch_autoscaler(step, autoscalers.VERTICAL, autoscaler, patch, summary, [field])
    note = f"A VerticalPodAutoscaler sets the request of {transition.workload}. Pods get it as they are replaced."
    return replace(step, notes=(note,))


def _patch_template(step: Draft, transition: Transition, summary: str, cpu_targets: Sequence[Setting]) -> Draft:
    """Put the change into the pod template, and that of an injected container into its annotations."""
    cluster = step.state.cluster
    workload = transition.workload
    template = cluster.template(workload)
    edits = list_edits(transition, summary)
    if not cluster.has_manifest(workload):
        change = Change(workload, summary, pod_resources=_list_new_totals(transition), edits=edits)
        return _append(step, change, cluster)

    workload = cluster.find_template_holder(workload)
    injected = _list_injected(transition, template)
    own = {name: cpu for name, cpu in transition.cpu.items() if name not in injected}
    template_patch = build_cpu_patch(transition.old_spec, own)
    template_patch["spec"] |= transition.placement
    if transition.request and not injected:
        template_patch["spec"] |= transition.request.to_patch()
    for name, container in injected.items():
        annotation = _INJECTOR_ANNOTATIONS.get(name, {}).get(("limits", transition.resource))
        # The JSON patch for the containers of a Rollout cannot also carry annotations.
        if not annotation or (own and kind_of(workload) == "Rollout"):
            injector = Manager(f"the settings of the webhook that injects {name}")
            change = describe_setting(workload, summary, injector)
            return _append(step, structs.replace(change, edits=edits), cluster)
        template_patch = apply_patch(template_patch, {"metadata": {"annotations": _annotate(container)}})
        summary += f"; {name} is injected, and follows the annotation {annotation}"

    controller: Json = {}
    patch = _wrap(workload, template_patch)
    if template:
        controller = cluster.controller(workload)
        cluster = cluster.with_controller(workload, apply_patch(controller, patch))
    change = describe_patch(cluster, workload, controller, patch, summary)
    change = structs.replace(change, pod_resources=_list_new_totals(transition), edits=edits)
    if transition.placement and change.patch is None:
        _reject_expressions(workload, transition.placement)
        change = structs.replace(change, summary=f"{change.summary}: {format_json(transition.placement)}")
    step = replace(step, notes=(*step.notes, *_list_warnings(transition, change)))
    step = _append(step, change, cluster)
    if release := find_release(controller):
        settings = [*list_settings(workload, template_patch, template), *cpu_targets]
        _reject_expressions(workload, settings)  # Values also repeat the unchanged parts of a field.
        return _add_helm_values(step, release, settings)
    return step


def _wrap(workload: str, template_patch: Json) -> Json:
    """Turn a patch for a pod template into one for its workload."""
    return {"spec": wrap_template({"kind": kind_of(workload), "metadata": {}}, template_patch)["spec"]}


def _list_new_totals(transition: Transition) -> dict[str, float]:
    totals = {}
    for resource in ("cpu", "memory"):
        old = read_total(transition.old_spec, resource)
        new = read_total(transition.new_spec, resource)
        if new.request != old.request:
            totals[f"{resource}_request"] = new.request
        if new.limit != old.limit:
            totals[f"{resource}_limit"] = new.limit
    return totals


def _add_helm_values(step: Draft, release: str, settings: Sequence[Setting]) -> Draft:
    """Add values to the last change."""
    *earlier, change = step.changes
    state = step.state
    if chart := state.charts.get(release) or state.charts.get(WorkloadName.parse(release).name):
        planned = state.helm_values.get(release, {})
        values = chart.find_values(release, settings, planned)
        helm = HelmValues(release, values, is_proven=True)
        state = replace(state, helm_values={**state.helm_values, release: merge_values(planned, values)})
    elif WorkloadName.parse(release).namespace != WorkloadName.parse(change.target).namespace:
        return step  # Any workload can claim to belong to another team's release. Only its chart can confirm that.
    else:
        values = guess_values(settings, state.cluster.template(change.target), change.target)
        if state.team:
            command = prove_values_command(release, settings)
        else:
            command = scan_chart_command(state.cluster, release)
        helm = HelmValues(release, values, check_command=command)
    return replace(step, state=state, changes=(*earlier, structs.replace(change, helm=helm)))


def _list_injected(transition: Transition, template: Json) -> dict[str, Json]:
    """Return the new version of each changed container that the template lacks, by name."""
    if not template:
        return {}
    declared = {container["name"] for container in list_containers(template["spec"])}
    changed = {transition.request.container} if transition.request else set(transition.cpu)
    injected = changed - declared
    return {each["name"]: each for each in list_containers(transition.new_spec) if each["name"] in injected}


def _annotate(container: Json) -> dict[str, str]:
    annotations = {}
    for (field, resource), key in _INJECTOR_ANNOTATIONS[container["name"]].items():
        if quantity := read_mapping(container, "resources", field).get(resource):
            annotations[key] = str(quantity)
    return annotations


def _list_warnings(transition: Transition, change: Change) -> Iterator[str]:
    """Yield what may keep a new template from taking effect, and the spread that it costs."""
    workload = transition.workload
    controller = transition.cluster.controller(workload)
    spec = read_mapping(controller, "spec")
    strategy = read_mapping(spec, "updateStrategy")
    if strategy.get("type") == "OnDelete":
        yield f"{workload} has the update strategy OnDelete, so delete its pods one by one."
    if spec.get("paused") or read_mapping(strategy, "rollingUpdate").get("partition"):
        yield f"The rollout of {workload} is paused or has a partition, so old pods remain until you continue it."
    annotations = read_mapping(controller, "metadata", "annotations")
    if change.command and "kubectl.kubernetes.io/last-applied-configuration" in annotations:
        yield "Make the same change in your manifests, or the next kubectl apply may revert it."
    if change.command and is_applied_by_kubectl(controller):
        yield "Make the same change in your manifests, or the next kubectl apply --server-side reports a conflict."
    if volumes := transition.lost_volumes:
        yield f"The pods of {workload} lose the data in their emptyDir volumes: {join_names(volumes)}."
    if not transition.placement:
        return
    before, _ = transition.cluster.count_spread(workload)
    after, _ = transition.results[0].count_spread(workload)
    if after < before:
        yield f"The replicas of {workload} will run on {count_nodes(after)} instead of {before}."
    if returning := _list_returning(transition):
        yield f"The next rollout of {join_names(returning)} may bring them together again, for lack of spare room."


def _list_returning(transition: Transition) -> list[str]:
    """Return the separated workloads whose next rollout would start a pod on a node of the other side."""
    if not transition.avoid:
        return []
    sides: dict[str, Collection[str]] = {name: [transition.workload] for name in transition.avoid}
    sides[transition.workload] = transition.avoid
    returning = []
    for name, others in sides.items():
        with ErrorBoundary():  # An absurd strategy of the other side must not block this change.
            later = restart(transition.results[0], name, others)
            if later and later.find_shared_nodes(name, others):
                returning.append(name)
    return returning


def _describe_cpu(transition: Transition) -> str:
    old_settings = read_settings(transition.old_spec)
    parts = []
    for name, new in transition.cpu.items():
        old = old_settings[name]
        steps = []
        if new.request != old.request:
            steps.append(f"request {describe_step(old.request, new.request)}")
        if new.limit != old.limit:
            steps.append(f"limit {format_amount('cpu', old.limit)} → {format_cores(new.limit)}")
        subject = f"the container {name}"
        if name == WHOLE_POD or not transition.cluster.has_manifest(transition.workload):
            subject = "the whole pod"
        parts.append(f"CPU {' and '.join(steps)} for {subject}")
    return ", ".join(parts)


def _build_anti_affinity(state: PlanState, workload: str, others: Collection[str], total_weight: int) -> Json:
    """Append terms to the workload's own. None is added among its replicas, which could outweigh the others."""
    namespace = WorkloadName.parse(workload).namespace
    anti_affinity = read_mapping(state.next_pod(workload), "spec", "affinity", "podAntiAffinity")
    terms = list(anti_affinity.get(PREFERRED) or ())
    for other in sorted(others):
        selector = LabelSelector.parse(state.cluster.state.selectors.get(other))
        if selector is None:
            raise Blocked(explain_missing_selector(other))
        if not all(selector.matches(pod.record.labels) for pod in state.cluster.pods_of(other)):
            raise Blocked(f"the selector of {other} does not match all of its pods, so a rule would miss them")
        for weight in split_weight(total_weight):
            term = workload_term(other, selector, namespace, weight, POLICY).encoded.json
            if term not in terms:
                terms.append(term)
    return {"affinity": {"podAntiAffinity": {PREFERRED: terms}}}
