"""Turns one change to a workload into a patch and a command, after checking that the cluster will accept it."""

import json
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import product
from typing import Final, NamedTuple

from featurestore.finding_records import Change
from featurestore.findings.ranking import format_cores
from pipeline.errors import BadInput
from pipeline.objects import pod_from_mapping
from pipeline.objects.quantity import parse_amount
from pipeline.objects.workloads import is_batch, is_valid_owner
from rules.affinity.pod_terms import MAX_TOTAL_WEIGHT, explain_missing_selector, split_weight, workload_term
from rules.framework.advice import Json
from rules.gitops import wrap_template
from rules.remedies.rollout import PREFERRED, Cluster, find_tie_to_node, kind_of
from rules.view.policy_settings import Policy
from rules.view.workloads import LabelSelector

_API_VERSIONS: Final = {"CronJob": "batch/v1", **dict.fromkeys(("Deployment", "StatefulSet", "DaemonSet"), "apps/v1")}
#: The weights that are tried for each avoided workload. More than 100 takes several terms.
_WEIGHTS: Final = (100, 297, MAX_TOTAL_WEIGHT)
#: A change must leave the replicas on at least this share of their nodes.
_MIN_SPREAD: Final = 2 / 3

#: CPU in cores, by ``requests`` and ``limits``.
Cpu = dict[str, float]


class Blocked(Exception):
    """A change would be rejected or would not work. The message is a clause that says why."""


class Edit(NamedTuple):
    """Changes, the cluster after them if it is known, the workloads that restart, and warnings."""

    cluster: Cluster | None
    changes: tuple[Change, ...] = ()
    restarts: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()

    def then(self, other: "Edit") -> "Edit":
        """Append an edit that was made on the result of this one."""
        return Edit(
            other.cluster, self.changes + other.changes, self.restarts + other.restarts, self.notes + other.notes
        )


def read_cpu(cluster: Cluster, workload: str) -> dict[str, Cpu]:
    """Return the CPU of the containers in a workload's template by name, with the largest request first."""
    own = {container["name"] for container in cluster.template(workload).get("spec", {}).get("containers", ())}
    defaults = next((item for _, item in _list_ranges(cluster, workload) if item["type"] == "Container"), {})
    containers = {}
    for container in (cluster.next_pod(workload) or {}).get("spec", {}).get("containers", ()):
        resources = container.get("resources") or {}
        request, limit = (_cores(resources.get(field)) for field in ("requests", "limits"))
        request = request or limit or _cores(defaults.get("defaultRequest"))
        cpu = {"requests": request, "limits": limit or _cores(defaults.get("default"))}
        containers[container["name"]] = {field: cores for field, cores in cpu.items() if cores}
    return dict(sorted(((name, containers[name]) for name in own & containers.keys()), key=_by_request))


def sum_requests(containers: Sequence[Json]) -> float:
    """Return the total CPU request of containers, in cores."""
    return pod_from_mapping({"spec": {"containers": containers}}).requests.get("cpu", 0.0)


def _list_running(pod: Json) -> list[Json]:
    sidecars = (each for each in pod["spec"].get("initContainers") or () if each.get("restartPolicy") == "Always")
    return [*pod["spec"]["containers"], *sidecars]


def set_cpu(cluster: Cluster | None, workload: str, field: str, old: float | None, new: float) -> Edit:
    """Change the ``requests`` or ``limits`` of a workload's pods from `old` to `new` cores.

    The container with the largest request gets the difference. If a limit is raised, the limits of all containers
    rise by the same factor, because the windows do not say which one is throttled.

    Raises:
        Blocked: If a LimitRange or ResourceQuota forbids it, or the new pods would not fit or not stay spread.
    """
    summary = f"CPU {field[:-1]} {f'{format_cores(old)} → ' if old else ''}{format_cores(new)}"
    if cluster is None or not (pod := cluster.next_pod(workload)) or not (current := read_cpu(cluster, workload)):
        command = _kubectl(workload, "set resources", f"--{field}=cpu={format_cores(new)}")
        return _finish(cluster, workload, summary, None, command)
    if pod["spec"].get("resources"):
        raise Blocked(f"{workload} sets resources for the whole pod")
    main, cpu = next(iter(current.items()))
    if field == "requests":
        request = max(cpu.get("requests", 0.0) + new - sum_requests(_list_running(pod)), min(new, 0.01))
        updated = {
            main: {"requests": request, **({"limits": max(cpu["limits"], request)} if "limits" in cpu else {})}
        }
    else:
        limits = {name: each["limits"] * new / old for name, each in current.items() if old and "limits" in each}
        # A missing request would default to the new limit.
        updated = {
            name: {"requests": min(current[name].get("requests", 0.001), limit), "limits": limit}
            for name, limit in (limits or {main: new}).items()
        }
    quantities = {name: {key: format_cores(cores) for key, cores in each.items()} for name, each in updated.items()}
    containers = [_with_cpu(each, quantities.get(each["name"], {})) for each in pod["spec"]["containers"]]
    new_pod = {**pod, "spec": {**pod["spec"], "containers": containers}}
    if field == "requests" and pod_from_mapping(new_pod).requests.get("cpu", 0.0) >= (old or 0.0) > new:
        raise Blocked(f"an init container decides the request of {workload}")
    _check_policies(cluster, workload, updated, pod, new_pod)
    result = _roll_out(cluster, workload, new_pod)
    template = {"spec": {"containers": [_with_cpu({"name": name}, each) for name, each in quantities.items()]}}
    (name, values), *more = quantities.items()
    options = (f"--{key}=cpu={value}" for key, value in values.items())
    command = "" if more else _kubectl(workload, "set resources", "-c", name, *options)
    before = _convert_autoscalers(result, workload, pod) if field == "requests" else Edit(result)
    if cpu.get("limits") == cpu.get("requests", -1) and len(set(updated.get(main, cpu).values())) > 1:
        before = before.then(Edit(before.cluster, notes=(f"If {workload} is Guaranteed, it becomes Burstable.",)))
    return before.then(_finish(before.cluster, workload, summary, template, command))


def keep_apart(cluster: Cluster | None, workload: str, others: Collection[str]) -> Edit:
    """Add preferred anti-affinity against `others` to a workload, with the lowest weight that separates them.

    The workload's own terms stay. No term among the replicas is added, so none can outweigh the new ones.

    Raises:
        Blocked: If the pods would stay together, would lose their spread, or cannot be predicted.
    """
    named = ", ".join(sorted(others)) if len(others) <= 3 else f"its {len(others):,} neighbours in the findings"
    summary = f"pod anti-affinity against {named}"
    if daemons := [name for name in (workload, *others) if kind_of(name) == "DaemonSet"]:
        raise Blocked(f"{daemons[0]} is a DaemonSet, which runs on every node")
    if cluster is None or not (pod := cluster.next_pod(workload)):
        return _finish(cluster, workload, summary, None, "")
    if tie := find_tie_to_node(workload, pod):
        raise Blocked(f"{workload} has {tie}, so its next nodes cannot be predicted")
    _check_policies(cluster, workload, {}, pod, pod)
    affinity = pod["spec"].get("affinity") or {}
    anti_affinity = affinity.get("podAntiAffinity") or {}
    for total in _WEIGHTS:
        terms = list(anti_affinity.get(PREFERRED) or ())
        for other in sorted(others):
            if not (selector := LabelSelector.parse(cluster.state.selectors.get(other))):
                raise Blocked(explain_missing_selector(other))
            namespace = workload.partition("/")[0]
            added = (workload_term(other, selector, namespace, each, Policy()) for each in split_weight(total))
            terms += [term.encoded.json for term in added if term.encoded.json not in terms]
        spec = {**pod["spec"], "affinity": {**affinity, "podAntiAffinity": {**anti_affinity, PREFERRED: terms}}}
        try:
            result = _roll_out(cluster, workload, {**pod, "spec": spec}, others)
        except Blocked:
            if total == _WEIGHTS[-1]:
                raise
        else:
            break
    (before, _) = cluster.count_spread(workload)
    (after, _) = result.count_spread(workload)
    notes = (f"The replicas of {workload} will run on {after} nodes instead of {before}.",) * (after < before)
    template = {"spec": {"affinity": {"podAntiAffinity": {PREFERRED: terms}}}}
    return Edit(cluster, notes=notes).then(_finish(result, workload, summary, template, ""))


def _roll_out(cluster: Cluster, workload: str, pod: Json, avoid: Collection[str] = ()) -> Cluster:
    """Return the cluster after a rollout, and after the next run of each batch workload to avoid."""
    if not (results := cluster.roll_out(workload, pod, avoid)):
        raise Blocked(f"the nodes have no room for the new pods of {workload}")
    for other in filter(is_batch, avoid):
        if other != workload and (run := cluster.next_pod(other)):
            results = [last for each in results for last in (each.roll_out(other, run, [workload]) or [each])[:1]]
    for result, other in product(results, avoid):
        for node in result.find_shared_nodes(workload, [other]):
            raise Blocked(f"{workload} and {other} would still run together on {node}")

    def count_spread(clusters: Sequence[Cluster]) -> tuple[int, ...]:
        return tuple(map(min, zip(*(each.count_spread(workload) for each in clusters), strict=True)))

    # A plain restart can cost some spread too, which is not the fault of a request or limit.
    restarted = [] if avoid else cluster.roll_out(workload, cluster.next_pod(workload) or pod) or []
    (nodes, zones) = count_spread([cluster, *restarted])
    (new_nodes, new_zones) = count_spread(results)
    if not is_batch(workload) and (new_nodes < _MIN_SPREAD * nodes or new_zones < zones):
        domains = "zones" if new_nodes >= _MIN_SPREAD * nodes else "nodes"
        raise Blocked(f"the replicas of {workload} would be spread over too few {domains}")
    return results[0]


def _finish(cluster: Cluster | None, workload: str, summary: str, template: Json | None, command: str) -> Edit:
    """Describe a change to the pod template. If no patch would last, say where to make the change instead."""
    kind = kind_of(workload)
    controller = cluster.controller(workload) if cluster else {}
    owner = next((each for each in controller.get("metadata", {}).get("ownerReferences") or ()), None)
    notes = tuple(_list_rollout_warnings(cluster, workload)) if cluster else ()
    patch = None
    if owner or kind not in _API_VERSIONS:
        place = "whatever creates its pods"
        if owner and is_valid_owner(owner["kind"], owner["name"]):
            place = f"its owner, {owner['kind']} {owner['name']}"
        summary = f"{summary}; set it in {place}"
        command = ""
    elif template is not None:
        namespace, _, name = workload.split("/")
        target = {"apiVersion": _API_VERSIONS[kind], "kind": kind, "metadata": {"name": name, "namespace": namespace}}
        patch = wrap_template(target, template)
        command = command or _patch_command(workload, patch)
    return Edit(
        cluster, (Change(workload, summary, command, patch),), () if is_batch(workload) else (workload,), notes
    )


def _list_rollout_warnings(cluster: Cluster, workload: str) -> Iterator[str]:
    spec = cluster.controller(workload).get("spec", {})
    pods = len(cluster.nodes_of(workload))
    strategy = spec.get("updateStrategy") or {}
    if strategy.get("type") == "OnDelete":
        yield f"{workload} has the update strategy OnDelete, so delete its pods one by one."
    if spec.get("paused") or (strategy.get("rollingUpdate") or {}).get("partition"):
        yield f"The rollout of {workload} is paused or has a partition, so old pods remain until you continue it."
    if kind_of(workload) in ("Deployment", "StatefulSet") and cluster.read_strategy(workload, pods)[1] >= pods > 0:
        yield f"{workload} is unavailable while it restarts."


def _kubectl(target: str, verb: str, *options: str) -> str:
    namespace, _, name = target.partition("/")
    return shlex.join(("kubectl", "-n", namespace, *verb.split(), name, *options))


def _patch_command(target: str, patch: Json) -> str:
    return _kubectl(target, "patch", "-p", json.dumps({"spec": patch["spec"]}, separators=(",", ":")))


def _cores(amounts: Mapping[str, object] | None, key: str = "cpu") -> float:
    try:
        return parse_amount(key, (amounts or {}).get(key, 0))
    except BadInput:  # A tenant's LimitRange or ResourceQuota can hold 1e999.
        return 0.0


def _by_request(item: tuple[str, Cpu]) -> tuple[float, str]:
    return -item[1].get("requests", 0.0), item[0]


def _with_cpu(container: Json, quantities: Mapping[str, str]) -> Json:
    resources = container.get("resources") or {}
    changed = {field: {**(resources.get(field) or {}), "cpu": value} for field, value in quantities.items()}
    return {**container, "resources": {**resources, **changed}}


def _list_policies(cluster: Cluster, workload: str, plural: str) -> Sequence[Json]:
    return cluster.state.policies.get((plural, workload.partition("/")[0]), ())


def _list_autoscalers(cluster: Cluster, workload: str) -> Iterator[Json]:
    for autoscaler in _list_policies(cluster, workload, "horizontalpodautoscalers"):
        target = autoscaler["spec"]["scaleTargetRef"]
        if (target["kind"], target["name"]) == (kind_of(workload), workload.rpartition("/")[2]):
            yield autoscaler


def _list_ranges(cluster: Cluster, workload: str) -> Iterator[tuple[str, Json]]:
    for policy in _list_policies(cluster, workload, "limitranges"):
        yield from ((policy["metadata"]["name"], item) for item in policy["spec"].get("limits") or ())


def _check_policies(cluster: Cluster, workload: str, containers: Mapping[str, Cpu], old: Json, new: Json) -> None:
    """Raise `Blocked` if a LimitRange or ResourceQuota would reject the new pods."""
    before, after = (
        {"requests": pod.requests.get("cpu", 0.0), "limits": pod.limits.get("cpu", 0.0)}
        for pod in map(pod_from_mapping, (old, new))
    )
    for name, item in _list_ranges(cluster, workload):
        lowest, highest, ratio = (_cores(item.get(key)) for key in ("min", "max", "maxLimitRequestRatio"))
        for cpu in {"Container": list(containers.values()), "Pod": [after]}.get(item["type"], ()):
            request = cpu["requests"]
            limit = cpu.get("limits", 0.0)
            if request < lowest or 0 < highest < round(max(request, limit), 3) or 0 < ratio * request < limit:
                raise Blocked(f"the LimitRange {name} forbids the new value for {workload}")
    pods = len(cluster.nodes_of(workload))
    # A rolling update that may not stop a pod first needs quota for one more, and so does the next run of a Job.
    extra = int(not pods or not cluster.read_strategy(workload, pods)[1])
    most = max([pods, *(each["spec"].get("maxReplicas", 0) for each in _list_autoscalers(cluster, workload))])
    prefix = workload.partition("/")[0] + "/"
    neighbours = [
        pod.record for name, group in cluster.state.pods.items() if name.startswith(prefix) for pod in group
    ]
    for quota in _list_policies(cluster, workload, "resourcequotas"):
        hard = quota["spec"].get("hard") or {}
        for key, field in (("cpu", "requests"), ("requests.cpu", "requests"), ("limits.cpu", "limits")):
            # The quota's own status would miss the earlier changes of the plan.
            used = sum(getattr(pod, field).get("cpu", 0.0) for pod in neighbours)
            needed = max(pods * (after[field] - before[field]), 0) + extra * after[field]
            if after[field] > before[field] and used + (most - pods) * before[field] <= _cores(hard, key):
                needed = max(needed, most * after[field] - pods * before[field])  # It must still be able to scale.
            if key in hard and used + needed > _cores(hard, key) + 1e-9:
                raise Blocked(
                    f"the ResourceQuota {quota['metadata']['name']} has too little {key} left for {workload}"
                )


def _convert_autoscalers(cluster: Cluster, workload: str, pod: Json) -> Edit:
    """Make CPU targets that are relative to the request absolute, so that a new request does not change them."""
    if workload in cluster.converted:
        return Edit(cluster)
    cluster = replace(cluster, converted=cluster.converted | {workload})
    namespace = workload.partition("/")[0]
    edit = Edit(cluster)
    for autoscaler in _list_autoscalers(cluster, workload):
        spec = autoscaler["spec"]
        meta = autoscaler["metadata"]
        metrics = []
        summary = ""
        for metric in spec.get("metrics") or ():
            key = "containerResource" if "containerResource" in metric else "resource"
            source = metric.get(key) or {}
            if source.get("name") == "cpu" and (percent := source["target"].get("averageUtilization")):
                counted = [each for each in _list_running(pod) if source.get("container") in (None, each["name"])]
                if not counted or not all(sum_requests([each]) for each in counted):
                    note = f"The autoscaler {meta['name']} ignores CPU until all containers request it."
                    return Edit(cluster, notes=(f"{note} Check its target first.",))
                value = format_cores(max(sum_requests(counted) * percent / 100, 0.001))
                source = {**source, "target": {"type": "AverageValue", "averageValue": value}}
                summary = f"CPU target {percent} % of the request → {value} per pod, so that it scales as before"
            metrics.append({**metric, key: source} if source else metric)
        if summary and meta.get("ownerReferences"):
            raise Blocked(
                f"the autoscaler {meta['name']} follows the request of {workload}, and an operator manages it"
            )
        if summary:
            target = f"{namespace}/horizontalpodautoscaler/{meta['name']}"
            header = {"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler"}
            patch = {
                **header,
                "metadata": {"name": meta["name"], "namespace": namespace},
                "spec": {"metrics": metrics},
            }
            edit = edit.then(Edit(cluster, (Change(target, summary, _patch_command(target, patch), patch),)))
    return edit
