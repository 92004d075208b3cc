"""The safety rules, through which every change of every remedy passes.

A rule returns nothing if the change is safe. It raises `Blocked` if it is not, and the planner tries another remedy.
It raises `Unchecked` if that cannot be known. The plan may then describe the change, but gives no command or patch.
`SAFETY_RULES`, at the end, lists them all.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import numpy as np

from featurestore.records.findings import CpuLimit, OvercommittedNode
from featurestore.records.incidents import ResourceKind
from pipeline.formats import format_cores
from pipeline.objects.cluster_state import ScheduledPod
from pipeline.objects.workloads import is_batch
from pipeline.workload_names import WorkloadName
from remedies.delivery.managers import find_manager
from remedies.model import autoscalers
from remedies.model.cluster import (
    NODE_FILTERS,
    POLICY,
    Cluster,
    create_pod,
    find_feasible_nodes,
    kind_of,
    resolve_percentage,
)
from remedies.model.limit_ranges import find_broken_bound, list_limit_ranges
from remedies.model.patches import read_mapping
from remedies.model.pod_cpu import (
    WHOLE_POD,
    Amounts,
    Qos,
    classify_qos,
    list_containers,
    may_have_exclusive_cores,
    read_amount,
    read_amounts,
    read_settings,
    read_total,
    reads_own_request,
)
from remedies.model.quota_scopes import is_in_scope
from remedies.model.reservations import list_overfull_nodes
from remedies.model.rollout import find_tie_to_node, restart, roll_out, stalls_rollout
from remedies.state import Blocked, PlanState, is_cpu_wait
from remedies.transition import Transition
from rules.framework.advice import Json
from rules.view.workloads import LabelSelector

#: With the value "true" on a workload or its pod template, its owner accepts a lower CPU request.
CONSENT_ANNOTATION: Final = f"{POLICY.label_prefix}/allow-lower-cpu-request"
#: A change must leave a workload at least this share of its nodes.
MIN_SPREAD: Final = 2 / 3
#: Predicted loads within this factor of each other count as equal.
_LOAD_TOLERANCE: Final = 1.1
#: The checks multiply the lengths of a workload's lists, so that longer ones could use up the time of the whole plan.
_MAX_LIST_LENGTH: Final = 200
_BUDGETS: Final = "poddisruptionbudgets"


class Unchecked(Exception):
    """The safety of a change depends on something that is unknown. The message is a clause that says what."""


class UnsafeRestart(Blocked):
    """One of the `_RESTART_RULES` is broken. The message is a clause that says why."""


def check_safety(change: Transition) -> list[str]:
    """Apply all rules, and return what could not be checked. Raises `Blocked` if the change breaks a rule."""
    doubts = []
    for rule in SAFETY_RULES:
        if change.is_proposal and rule in _RESTART_RULES:
            continue
        try:
            rule(change)
        except Blocked as obstacle:
            if rule in _RESTART_RULES:
                raise UnsafeRestart(str(obstacle)) from None
            raise
        except Unchecked as doubt:
            doubts.append(str(doubt))
    return doubts


def check_proposal(change: Transition) -> list[str]:
    """Check a change that the workload's owner will review, and return the risks of its restart.

    The owner decides what the workload may lose, and restarts it with every release. Raises `Blocked` unless the new
    pods are known to be admitted.
    """
    rules = [size_is_bounded, manifest_is_known, policies_are_readable, pods_match_template, limit_ranges_allow]
    if change.cpu or change.request:
        rules += [qos_class_stays, quotas_allow]
    old_request = read_total(change.old_spec, change.resource).request
    if read_total(change.new_spec, change.resource).request > old_request:
        rules += [autoscalers_ignore_request, no_pod_stays_pending]
    try:
        for rule in rules:
            rule(change)
    except Unchecked as doubt:
        raise Blocked(str(doubt)) from None
    risks = []
    for rule in (one_replica_keeps_running, disruption_budgets_hold):
        try:
            rule(change)
        except Blocked as risk:
            risks.append(f"With the patch, {risk}.")
    return risks


def has_consent(state: PlanState, workload: str, annotation: str) -> bool:
    """Return whether a workload's owner accepts a loss for it, by a negative priority or by an annotation."""
    spec = state.next_pod(workload)["spec"]
    priority = spec.get("priority", state.cluster.state.priorities.get(spec.get("priorityClassName"), 0))
    return priority < 0 or is_annotated(state.cluster, workload, annotation)


def is_annotated(cluster: Cluster, workload: str, annotation: str) -> bool:
    """Return whether an annotation is "true" on a workload, on its template or, without one, on all its pods."""

    def is_set(manifest: Json) -> bool:
        return read_mapping(manifest, "metadata", "annotations").get(annotation) == "true"

    template = cluster.template(workload)
    if is_set(cluster.controller(workload)) or is_set(template):
        return True
    pods = cluster.pods_of(workload)
    return bool(pods) and not template and all(is_set(pod.manifest) for pod in pods)


def size_is_bounded(change: Transition) -> None:
    """A workload with very long lists is not changed."""
    cluster = change.cluster
    workload = change.workload
    template = cluster.template(workload)
    horizontal = autoscalers.list_horizontal(cluster, workload)
    lengths = {
        "containers": len(list_containers(change.old_spec)),
        "containers in its template": len(list_containers(read_mapping(template, "spec"))),
        "labels": len(read_mapping(cluster.controller(workload), "metadata", "labels")),
        "labels in its template": len(read_mapping(template, "metadata", "labels")),
        "autoscaling metrics": sum(len(autoscaler["spec"].get("metrics") or ()) for autoscaler in horizontal),
    }
    for subject, length in lengths.items():
        if length > _MAX_LIST_LENGTH:
            raise Blocked(f"{workload} has more than {_MAX_LIST_LENGTH} {subject}, too many to check a change")


def cut_needs_consent(change: Transition) -> None:
    """A request is lowered only for a workload with a negative priority or with `CONSENT_ANNOTATION`."""
    if change.added_cores >= 0 or has_consent(change.state, change.workload, CONSENT_ANNOTATION):
        return
    raise Blocked(f"{change.workload} has neither a negative priority nor the annotation {CONSENT_ANNOTATION}")


def cut_breaks_nothing(change: Transition) -> None:
    """Even with consent, a request stays if anything else depends on it."""
    if change.added_cores >= 0:
        return
    cluster = change.cluster
    workload = change.workload
    spec = change.old_spec
    if classify_qos(spec) is Qos.GUARANTEED:
        raise Blocked(f"{workload} is Guaranteed")
    if autoscalers.scales_out(cluster, workload) or change.vertical_autoscaler:
        raise Blocked(f"{workload} is autoscaled")
    fields = spec | read_mapping(cluster.controller(workload), "spec")
    if kind_of(workload) == "CronJob" or "activeDeadlineSeconds" in fields:
        raise Blocked(f"{workload} has a deadline or a next run")
    if reads_own_request(spec):
        raise Blocked(f"{workload} reads its own CPU request")


def weight_needs_waiting(change: Transition) -> None:
    """A request changes only on evidence of waiting for a CPU, or to keep a throttled pod Guaranteed."""
    if not change.added_cores:
        return
    findings = change.state.findings
    workload = change.workload
    if any(each.resource == "disk" for each in change.state.list_caused_by(workload)):
        raise Blocked(f"{workload} loads the disk, which a CPU request does not affect")
    for finding in findings.findings:
        if is_cpu_wait(finding) and workload in (finding.victim, finding.aggressor):
            return
    for cause in findings.other_causes:
        if isinstance(cause, OvercommittedNode) and workload in cause.underrequested:
            return
        if isinstance(cause, CpuLimit) and cause.victim == workload and change.changes_limit:
            return
    raise Blocked(f"nothing shows that {workload} waits for a CPU")


def manifest_is_known(change: Transition) -> None:
    """The other rules need the workload's pods or its template."""
    if change.workload in change.state.function_teams:
        raise Blocked(f"{change.workload} is a function, whose pods have no manifest to change")
    if not change.cluster.is_known:
        raise Unchecked("the Kubernetes API was not read")
    if not change.cluster.has_manifest(change.workload):
        raise Unchecked(f"no manifest of {change.workload} could be read")


def policies_are_readable(change: Transition) -> None:
    """Each type of object that could forbid this change must have been listed."""
    needed = set()
    if change.cpu:
        needed |= {"limitranges", "resourcequotas"}
    if change.request:
        needed |= {"limitranges", "resourcequotas", autoscalers.HORIZONTAL}
        if autoscalers.has_vertical_updates(change.cluster, change.workload):
            needed.add(autoscalers.VERTICAL)
    if change.placement:
        needed.add("resourcequotas")
    if change.added_cores:
        needed.add(autoscalers.HORIZONTAL)
    if change.unavailable_pods:
        needed.add(_BUDGETS)
    if change.added_cores < 0 or (change.cpu and autoscalers.has_vertical_updates(change.cluster, change.workload)):
        needed.add(autoscalers.VERTICAL)
    if missing := sorted(needed.intersection(change.cluster.state.unreadable)):
        raise Unchecked(f"{' and '.join(missing)} could not be listed")


def pods_match_template(change: Transition) -> None:
    """If something unknown sets the pods' CPU, it may undo the change, or a restart may undo its work."""
    cluster = change.cluster
    workload = change.workload
    if not change.cpu and autoscalers.has_vertical_updates(cluster, workload):
        return
    declared = read_settings(read_mapping(cluster.template(workload), "spec"))
    running = [read_settings(pod.manifest["spec"]) for pod in cluster.pods_of(workload)]
    for name, cpu in declared.items():
        if autoscalers.find_vertical(cluster, workload, name):
            continue
        expected = (cpu, _add_defaults(change, cpu))
        if any(settings.get(name) not in expected for settings in running):
            raise Unchecked(
                f"the CPU of the pods of {workload} differs from its template, so look for a VerticalPodAutoscaler,"
                " an admission webhook, a resize or an unfinished rollout"
            )


def qos_class_stays(change: Transition) -> None:
    """A pod keeps its QoS class. Only a BestEffort pod, which has nothing to lose, may become Burstable."""
    old = classify_qos(change.old_spec)
    new = classify_qos(change.new_spec)
    if old not in (new, Qos.BEST_EFFORT):
        raise Blocked(f"{change.workload} would change from {old} to {new}")


def exclusive_cores_stay(change: Transition) -> None:
    """A container that may have cores to itself keeps a whole number of them."""
    for name, cpu in change.cpu.items():
        if may_have_exclusive_cores(change.old_spec, name) and cpu.request % 1:
            raise Blocked(f"{change.workload} would lose its exclusive cores")


def scaling_threshold_stays(change: Transition) -> None:
    """A CPU target that is relative to the request is first made absolute, so that must be possible."""
    for autoscaler in autoscalers.list_horizontal(change.cluster, change.workload):
        name = autoscaler["metadata"]["name"]
        manager = find_manager(autoscaler)
        for cores in autoscalers.find_moved_thresholds(autoscaler, change.old_spec, change.new_spec).values():
            if not cores:
                raise Blocked(f"a request would switch on the CPU target of the autoscaler {name}")
            if manager and not manager.takes_patch:
                raise Blocked(
                    f"{manager.name} scales {change.workload} relative to its request; first give it a CPU target"
                    f" of the type AverageValue and the value {format_cores(cores)}"
                )


def vertical_autoscaler_agrees(change: Transition) -> None:
    """A VerticalPodAutoscaler overwrites the template. Only its minimum can be raised, up to its maximum."""
    autoscaler = change.vertical_autoscaler
    if autoscaler is None:
        return
    name = autoscaler["metadata"]["name"]
    problem = f"the VerticalPodAutoscaler {name} sets the CPU of {change.workload}"
    if change.added_cores <= 0 or len(change.cpu) > 1 or WHOLE_POD in change.cpu:
        raise Blocked(f"{problem}; change its minAllowed or controlledResources")
    [(container, cpu)] = change.cpu.items()
    policy = autoscalers.read_container_policy(autoscaler, container)
    if 0 < read_amount(policy.get("maxAllowed")) < cpu.request:
        raise Blocked(f"{problem}, and its maxAllowed is too low")
    if read_amount(policy.get("minAllowed")) > cpu.request:
        raise Blocked(f"{problem}, and its minAllowed is already higher; restart the pods")
    if change.changes_limit and policy.get("controlledValues") == "RequestsOnly":
        raise Blocked(f"{problem}, but would not raise its limit")


def autoscalers_ignore_request(change: Transition) -> None:
    """A request for memory or storage changes only if no autoscaler sets it or scales by it."""
    if change.request is None:
        return
    container = change.request.container
    resource = change.request.resource
    if autoscalers.find_vertical(change.cluster, change.workload, container, resource):
        raise Blocked(f"a VerticalPodAutoscaler sets the {resource} of {change.workload}; raise its minAllowed")
    for autoscaler in autoscalers.list_horizontal(change.cluster, change.workload):
        if autoscalers.scales_by_utilization(autoscaler, resource):
            raise Blocked(f"{change.workload} scales relative to its {resource} request")


def one_replica_keeps_running(change: Transition) -> None:
    """No workload loses all its pods at once. Unlike a rollout, an eviction does not wait for others to be ready."""
    pods = change.cluster.pods_of(change.workload)
    if node := change.evicted_from:
        pods = [pod for pod in pods if pod.record.node == node or not _is_unready(pod.manifest)]
    if 0 < len(pods) <= change.unavailable_pods:
        raise Blocked(f"{change.workload} would have no running replica while it restarts")


def disruption_budgets_hold(change: Transition) -> None:
    """A rollout ignores budgets, so it must stay within them. An eviction waits, so it needs room for one pod."""
    budgets = list(_list_budgets(change))
    if change.evicted_from and len(budgets) > 1:
        raise Blocked(f"{change.workload} has several disruption budgets, so its pods cannot be evicted")
    for name, allowed in budgets:
        if change.evicted_from and not allowed:
            raise Blocked(f"the disruption budget {name} allows no eviction of {change.workload}")
        if not change.evicted_from and change.unavailable_pods > allowed:
            raise Blocked(
                f"a rollout stops {change.unavailable_pods} of the pods of {change.workload} at once, but the"
                f" disruption budget {name} allows {allowed}; lower maxUnavailable in its update strategy"
            )


def eviction_loses_nothing(change: Transition) -> None:
    """An evicted pod must have a successor, and no work or data that exists only on its node."""
    for pod in change.cluster.pods_of(change.workload):
        if pod.record.node != change.evicted_from:
            continue
        if is_batch(change.workload):
            raise Blocked(f"{change.workload} would lose its work")
        if any("emptyDir" in volume for volume in pod.manifest["spec"].get("volumes") or ()):
            raise Blocked(f"{change.workload} would lose the data in its emptyDir volume")


def limit_ranges_allow(change: Transition) -> None:
    """The API server must accept the new values."""
    if not change.cpu and not change.request:
        return
    resource = change.resource
    containers = [cpu for name, cpu in change.cpu.items() if name != WHOLE_POD]
    if change.request:
        changed = [each for each in list_containers(change.new_spec) if each["name"] == change.request.container]
        containers = [read_amounts(container, resource) for container in changed]
    values = {"Container": containers, "Pod": [read_total(change.new_spec, resource)]}
    for name, bounds in list_limit_ranges(change.cluster, change.workload):
        for request, limit in values.get(bounds["type"], ()):
            limit = limit or read_amount(bounds.get("default"), resource) or request
            if request > limit or find_broken_bound(bounds, resource, request, limit):
                raise Blocked(f"the LimitRange {name} forbids the new value for {change.workload}")


def quotas_allow(change: Transition) -> None:
    """The quota must cover the rollout, and an autoscaler's maximum if it does so today."""
    cluster = change.cluster
    resource = change.resource
    old = read_total(change.old_spec, resource)
    new = read_total(change.new_spec, resource)
    for quota in cluster.list_policies("resourcequotas", change.workload):
        name = quota["metadata"]["name"]
        if not is_in_scope(quota, change.new_spec):
            continue
        if not is_in_scope(quota, change.old_spec):
            raise Blocked(f"the ResourceQuota {name} would begin to restrict the pods of {change.workload}")
        # The quota's own status would miss the earlier changes of the plan.
        pods = [pod.record for pod in _list_namespace_pods(change) if is_in_scope(quota, pod.manifest["spec"])]
        requested = sum(pod.requests.get(resource, 0.0) for pod in pods)
        limited = sum(pod.limits.get(resource, 0.0) for pod in pods)
        hard = read_mapping(quota, "spec", "hard")
        for key, used, before, after in (
            (resource, requested, old.request, new.request),
            (f"requests.{resource}", requested, old.request, new.request),
            (f"limits.{resource}", limited, old.limit, new.limit),
            ("pods", len(pods), 1, 1),
            ("count/pods", len(pods), 1, 1),
        ):
            if key in hard and not _fits_quota(change, read_amount(hard, key) - used, before, after):
                room = "room" if key.endswith("pods") else key
                raise Blocked(f"the ResourceQuota {name} has too little {room} left for {change.workload}")


def pods_can_move(change: Transition) -> None:
    """Pods are sent to other nodes only if the model of the scheduler covers their constraints."""
    if change.cpu:
        return
    if tie := find_tie_to_node(change.cluster, change.workload, change.old_pod):
        raise Blocked(f"{change.workload} has {tie}, so its next nodes cannot be predicted")


def no_pod_stays_pending(change: Transition) -> None:
    """The new pods must fit in every variant of the rollout."""
    if not change.results:
        raise Blocked(f"the nodes have no room for the new pods of {change.workload}")


def workloads_end_apart(change: Transition) -> None:
    """A separation must work in every variant of the rollout."""
    for result in change.results:
        for other in change.avoid:
            for node in result.find_shared_nodes(change.workload, [other]):
                pair = f"replicas of {other}" if other == change.workload else f"{change.workload} and {other}"
                raise Blocked(f"{pair} would still run together on {node}")


def separations_last(change: Transition) -> None:
    """A restart must not bring back together what an earlier action or the owner has separated."""
    cluster = change.cluster
    workload = change.workload
    for rival in _list_rivals(change):
        if cluster.find_shared_nodes(workload, [rival]):
            continue
        will_meet = any(result.find_shared_nodes(workload, [rival]) for result in change.results)
        if will_meet and cluster.is_kept_apart(workload, rival, counts_pool=False):
            raise Blocked(f"{workload} would run next to {change.state.describe(rival)} again")


def replicas_stay_spread(change: Transition) -> None:
    """The replicas keep all their zones, and most of their nodes."""
    workload = change.workload
    if is_batch(workload) or change.evicted_from or change.is_pooling or not change.cluster.pods_of(workload):
        return
    lost = _find_lost_spread(change, [change.cluster])
    if lost and not change.placement:  # A plain restart can cost some spread too, which is not a request's fault.
        lost = _find_lost_spread(change, [change.cluster, *roll_out(change.cluster, workload, change.old_pod)])
    if lost:
        raise Blocked(f"the replicas of {workload} would be spread over too few {lost}")


def aggressor_gains_no_cpu(change: Transition) -> None:
    """A noisy neighbour gets more weight only if that relieves all its full nodes, and never just a higher limit."""
    if not change.cpu or change.added_cores < 0:
        return
    slowdowns = [each for each in change.state.list_caused_by(change.workload) if each.kind is ResourceKind.COMPUTE]
    if change.changes_limit:  # A service that only adds its share to a busy cluster must not stay throttled for it.
        slowdowns = [each for each in slowdowns if not each.is_in_crowd]
    if all(finding.victim == change.workload for finding in slowdowns):
        return
    today = change.cluster
    if not today.pods_of(change.workload):
        today = restart(today, change.workload) or today
    # If the victims wait despite idle CPUs, more weight for the aggressor only makes them wait longer.
    had_room = change.leaves_idle_cpus(today)
    has_room = all(map(change.leaves_idle_cpus, change.results))
    if not change.added_cores or had_room or not has_room:
        raise Blocked(f"{change.workload} is a noisy neighbour, and more CPU for it would make its victims slower")


def no_node_gets_overfull(change: Transition) -> None:
    """Pods are not moved to where they would lack more CPU than they do today."""
    if change.cpu or change.is_pooling:
        return
    tolerated = max(_find_peak_load(change, change.cluster), 1.0)
    for result in change.results:
        if _find_peak_load(change, result) > _LOAD_TOLERANCE * tolerated:
            raise Blocked(f"the new nodes of {change.workload} would have too little CPU for its usage")


def no_node_runs_out_of_memory(change: Transition) -> None:
    """Neither side of a shortage of memory, nor a pool, sends pods to a further node that cannot hold the peaks."""
    peaks = change.state.memory_peaks if change.is_pooling else change.state.list_relevant_peaks(change.workload)
    if not peaks:
        return
    usable = change.state.usable_memory
    today = list_overfull_nodes(change.cluster, change.workload, peaks, usable)
    for result in change.results:
        for node in sorted(list_overfull_nodes(result, change.workload, peaks, usable) - today):
            raise Blocked(f"{change.workload} could move to {node}, whose memory cannot hold the peaks of its pods")


def room_remains_to_scale_out(change: Transition) -> None:
    """If the nodes can hold an autoscaler's maximum today, they still can, for the workload and for its rivals."""
    if change.added_cores <= 0:
        return
    for workload in (change.workload, *_list_rivals(change)):
        further_pods = autoscalers.count_max_replicas(change.cluster, workload) - change.state.count_pods(workload)
        if further_pods <= 0 or _count_free_slots(change.cluster, workload) < further_pods:
            continue
        if any(_count_free_slots(result, workload) < further_pods for result in change.results):
            raise Blocked(
                f"the nodes would have no room left for the most replicas of {change.state.describe(workload)}"
            )


def room_remains_to_roll_out(change: Transition) -> None:
    """The other side, whose owner does not see the change, keeps room for the additional pod of a rollout."""
    if change.added_cores <= 0:
        return
    for workload in _list_rivals(change):
        if any(stalls_rollout(change.cluster, result, workload) for result in change.results):
            raise Blocked(
                f"the nodes would have no room left for the next rollout of {change.state.describe(workload)}"
            )


def room_remains_for_runs(change: Transition) -> None:
    """A batch aggressor, which may not be running now, keeps most of its nodes."""
    if change.added_cores <= 0:
        return
    for finding in change.state.findings.findings:
        batch = finding.aggressor
        if not finding.contention or not is_batch(batch):
            continue
        request = change.state.request_of(batch)
        nodes = finding.contention.nodes
        needed = MIN_SPREAD * _count_nodes_with_room(change.cluster, batch, request, nodes)
        if any(_count_nodes_with_room(result, batch, request, nodes) < needed for result in change.results):
            raise Blocked(f"the nodes would have no room left for the runs of {change.state.describe(batch)}")


#: The first rule that blocks a change gives the reason. Those that play the rollout are slower, and come last.
SAFETY_RULES: Sequence[Callable[[Transition], None]] = (
    size_is_bounded,
    cut_needs_consent,
    cut_breaks_nothing,
    weight_needs_waiting,
    manifest_is_known,
    policies_are_readable,
    pods_match_template,
    qos_class_stays,
    exclusive_cores_stay,
    scaling_threshold_stays,
    vertical_autoscaler_agrees,
    autoscalers_ignore_request,
    disruption_budgets_hold,
    one_replica_keeps_running,
    eviction_loses_nothing,
    limit_ranges_allow,
    quotas_allow,
    pods_can_move,
    no_pod_stays_pending,
    workloads_end_apart,
    separations_last,
    replicas_stay_spread,
    aggressor_gains_no_cpu,
    no_node_gets_overfull,
    no_node_runs_out_of_memory,
    room_remains_to_scale_out,
    room_remains_to_roll_out,
    room_remains_for_runs,
)
#: These judge the replacement of the pods, and not their new values.
_RESTART_RULES: Final = (disruption_budgets_hold, one_replica_keeps_running, pods_can_move)


def _is_unready(pod: Json) -> bool:
    conditions = read_mapping(pod, "status").get("conditions") or ()
    return any(each["type"] == "Ready" and each["status"] != "True" for each in conditions)


def _find_lost_spread(change: Transition, references: Sequence[Cluster]) -> str:
    """Return "nodes" or "zones" if a change leaves too few of those, compared with all the references, or else ""."""
    nodes, zones = np.min([each.count_spread(change.workload) for each in references], axis=0)
    for result in change.results:
        new_nodes, new_zones = result.count_spread(change.workload)
        if new_nodes < MIN_SPREAD * nodes:
            return "nodes"
        if new_zones < zones:
            return "zones"
    return ""


def _list_rivals(change: Transition) -> list[str]:
    """Return the workload's aggressors and victims."""
    pairs = [{each.victim, each.aggressor} for each in change.state.findings.findings]
    names = {name for pair in pairs if change.workload in pair for name in pair}
    return sorted(names - {change.workload})


def _add_defaults(change: Transition, cpu: Amounts) -> Amounts:
    request, limit = cpu
    for _, bounds in list_limit_ranges(change.cluster, change.workload):
        limit = limit or read_amount(bounds.get("default"))
        request = request or read_amount(bounds.get("defaultRequest"))
    return Amounts(request or limit, limit)


def _list_namespace_pods(change: Transition) -> list[ScheduledPod]:
    namespace = WorkloadName.parse(change.workload).namespace
    groups = change.cluster.state.pods.values()
    return [pod for group in groups for pod in group if pod.record.namespace == namespace]


def _list_budgets(change: Transition) -> Iterator[tuple[str, int]]:
    """Yield the name of each disruption budget that covers the workload, and the disruptions that it allows."""
    own_pods = change.cluster.pods_of(change.workload)
    for budget in change.cluster.list_policies(_BUDGETS, change.workload):
        spec = read_mapping(budget, "spec")
        # An empty selector matches all pods, and a missing one none.
        selector = LabelSelector.parse(spec.get("selector")) or LabelSelector()
        if spec.get("selector") is None or not any(selector.matches(pod.record.labels) for pod in own_pods):
            continue
        covered = sum(selector.matches(pod.record.labels) for pod in _list_namespace_pods(change))
        if "maxUnavailable" in spec:
            allowed = math.ceil(resolve_percentage(spec["maxUnavailable"], covered))
        else:
            required = resolve_percentage(spec.get("minAvailable", 0), covered)
            allowed = covered - math.ceil(required)
        status = read_mapping(budget, "status")
        if status.get("observedGeneration") or status.get("expectedPods"):
            allowed = min(allowed, status.get("disruptionsAllowed", 0))
        yield budget["metadata"]["name"], max(allowed, 0)


def _fits_quota(change: Transition, free: float, before: float, after: float) -> bool:
    """Return whether the `free` quota is enough if each pod counts `after` cores instead of `before`."""
    pods = len(change.cluster.pods_of(change.workload))
    available = free + pods * before + 1e-9
    needed = pods * max(before, after)
    # If the quota rejects an additional pod, the controller backs off, and leaves the service short of a replica.
    if change.cluster.read_strategy(change.workload).surge or not change.unavailable_pods:
        needed += after
    most = autoscalers.count_max_replicas(change.cluster, change.workload)
    if most * before <= available:
        needed = max(needed, most * after)
    return needed <= available


def _find_peak_load(change: Transition, cluster: Cluster) -> float:
    loads = change.predict_loads(cluster)
    return max((demand / capacity for demand, capacity in loads), default=0.0)


def _count_free_slots(cluster: Cluster, workload: str) -> int:
    """Return how many more pods of a workload the unrequested CPU can hold."""
    pod = cluster.next_pod(workload)
    if pod is None:
        return 0
    is_allowed = find_feasible_nodes(cluster.view, create_pod(workload, pod), NODE_FILTERS)
    free = cluster.view.nodes.free["cpu"][is_allowed]
    request = max(read_total(pod["spec"]).request, 0.001)
    slots = np.floor(free / request + 1e-9)
    return int(slots.clip(min=0).sum())


def _count_nodes_with_room(cluster: Cluster, workload: str, request: float, names: Sequence[str]) -> int:
    nodes = cluster.view.nodes
    occupied = cluster.nodes_of(workload)
    existing = nodes.index.keys() & names
    return sum(name in occupied or nodes.free["cpu"][nodes.index[name]] >= request for name in existing)
