"""Place the workloads of a release in turn, and give each its outlook. The webhook never runs this."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Final

from msgspec import structs

from pipeline.formats import format_minute
from pipeline.objects.cluster_state import ClusterState
from remedies.model.cluster import Cluster
from remedies.outlook.admission import add_sidecars, add_unlisted_usage
from remedies.outlook.answer import describe_nodes, judge_turn
from remedies.outlook.cluster import apply_objects, read_table, with_tables
from remedies.outlook.fixes import find_fixes
from remedies.outlook.node_risks import PodUsages
from remedies.outlook.replicas import list_replaced, read_replicas
from remedies.outlook.turn import Member, Turn
from remedies.state import join_names
from rules.framework.advice import Json
from rules.recommend import Recommendation, is_stale
from rules.view.open_findings import CROWDED

#: The number of times that the workloads that may only be waiting for a later one are moved to the end.
_MAX_REORDERINGS: Final = 3
#: The lists without which a workload can get a yes, and the check that each allows.
_OPTIONAL_LISTS: Final = {
    "resourcequotas": "ResourceQuotas",
    "limitranges": "LimitRanges",
    "horizontalpodautoscalers": "autoscalers",
    "priorityclasses": "PriorityClasses",
}


@dataclass(frozen=True)
class Release:
    """Manifests that are applied together, and what is known about their cluster besides the snapshot.

    Attributes:
        members: The workloads, whose pods were all evaluated on the same view.
        objects: The other objects that decide whether pods can start. Each has a name and a namespace.
        state: The cluster's objects, to which the snapshot was refreshed, or an empty state.
        missing_state: A clause on why the state is empty.
        missing_history: A clause on why the snapshot has no usage and no problems, or "".
    """

    members: Sequence[Member]
    objects: Sequence[Json] = ()
    state: ClusterState = field(default_factory=ClusterState)
    missing_state: str = "only colocate recommend reads them"
    missing_history: str = ""


def check_release(release: Release, at: datetime) -> list[Recommendation]:
    """Render each workload's recommendation with its outlook, and with the capacity and the risks of its nodes.

    Raises:
        BadInput: If a number of replicas or an update strategy is invalid.
    """
    if not release.members:
        return []
    first = release.members[0].evaluation
    turns = _place_all(_prepare_turns(release))
    cluster = turns[0].before
    is_outdated = is_stale(first.view, first.policy, at)
    missing_history = release.missing_history or _find_missing_history(cluster, is_outdated=is_outdated)
    unchecked = list(_list_unread(release))
    notes = list(_describe_load(cluster))

    recommendations = {}
    for turn, fix in zip(turns, find_fixes(turns), strict=True):
        outlook = judge_turn(turn, missing_history)
        outlook = structs.replace(
            outlook,
            advice=" ".join(fix.sentences),
            affinity=fix.pod_spec.get("affinity"),
            patch=fix.build_patch(turn),
            action=fix.action,
            unchecked=[*outlook.unchecked, *unchecked],
            notes=[*fix.notes, *outlook.notes, *notes],
        )
        recommendation = turn.evaluation.to_recommendation()
        nodes = tuple(describe_nodes(turn, recommendation.nodes, is_stale=is_outdated))
        recommendations[turn.member.evaluation] = replace(recommendation, outlook=outlook, nodes=nodes)
    return [recommendations[member.evaluation] for member in release.members]


def _prepare_turns(release: Release) -> list[Turn]:
    """Return a turn for each workload, on the cluster as it is now."""
    view = release.members[0].evaluation.view
    namespaces = release.state.namespaces or view.pods.groups.index.namespace_labels  # A server watches them.
    state = apply_objects(replace(release.state, namespaces=namespaces), release.objects)
    # A quota also counts the pods that have no node.
    pods = {name: [*state.pods.get(name, ()), *pending] for name, pending in state.pending_pods.items()}
    cluster = Cluster(replace(state, pods={**state.pods, **pods}), view)
    workloads = [read_replicas(member.evaluation, member.owner_spec, cluster) for member in release.members]
    workloads = [add_sidecars(replicas, cluster) for replicas in workloads]
    usage = PodUsages(cluster, {each.workload: each.pod.record.requests.get("memory", 0.0) for each in workloads})
    cluster = with_tables(cluster, placements=usage.placements)
    cluster = add_unlisted_usage(cluster, {replicas.namespace for replicas in workloads})
    claims = {
        (each["metadata"]["namespace"], each["metadata"]["name"]): each["spec"]
        for each in release.objects
        if each["kind"] == "PersistentVolumeClaim"
    }
    return [
        Turn(member, replicas, cluster, usage, claims)
        for member, replicas in zip(release.members, workloads, strict=True)
    ]


def _place_all(turns: Sequence[Turn]) -> list[Turn]:
    """Place DaemonSets first, then the largest pods, and CronJobs and hooks last.

    The scheduler retries a pod that does not fit. A workload is therefore placed later if it needs a later one's pods
    for its affinity, or the room that a later one's old pods release.
    """
    cluster = turns[0].before
    played = _play(sorted(turns, key=_rank), cluster)
    for _ in range(_MAX_REORDERINGS):
        is_waiting = {id(turn): _may_wait(turn, played[position + 1 :]) for position, turn in enumerate(played)}
        if not any(is_waiting.values()):
            break
        retried = _play(sorted(played, key=lambda turn: (turn.member.is_transient, is_waiting[id(turn)])), cluster)
        if _count_pending(retried) >= _count_pending(played):
            break
        played = retried
    return played


def _rank(turn: Turn) -> tuple[bool, bool, float]:
    """A pod's size is the largest share of a resource that it requests, measured against the largest node."""
    allocatable = turn.before.view.nodes.allocatable
    requests = turn.replicas.pod.record.requests
    shares = [requests[name] / allocatable[name].max(initial=1e-9) for name in requests.keys() & allocatable.keys()]
    return turn.member.is_transient, turn.declared.count is not None, -max(shares, default=0.0)


def _play(turns: Sequence[Turn], cluster: Cluster) -> list[Turn]:
    played = [replace(turns[0], before=cluster)]
    for turn in turns[1:]:
        played.append(replace(turn, before=played[-1].finish()))
    return played


def _may_wait(turn: Turn, later: Sequence[Turn]) -> bool:
    lasting = [each for each in later if not each.member.is_transient]
    if not turn.placement.pending or not lasting:
        return False
    return bool(turn.replicas.pod.record.affinity) or any(
        list_replaced(each.declared, turn.before) for each in lasting
    )


def _count_pending(turns: Sequence[Turn]) -> int:
    return sum(turn.placement.pending for turn in turns if not turn.member.is_transient)


def _find_missing_history(cluster: Cluster, *, is_outdated: bool) -> str:
    if is_outdated:
        return f"the history ends at {format_minute(cluster.view.created)} UTC; run colocate collect"
    if not len(read_table(cluster, "plans")):
        return "the neighbours have not been assessed; run colocate collect and colocate learn"
    return ""


def _list_unread(release: Release) -> Iterator[str]:
    if not release.state.nodes:
        collected = format_minute(release.members[0].evaluation.view.created)
        yield (
            f"The nodes and pods are those of {collected} UTC. The cluster's quotas, LimitRanges and autoscalers were"
            f" not checked, because {release.missing_state}."
        )
    for plural, name in _OPTIONAL_LISTS.items():
        if plural in release.state.unreadable:
            yield f"The cluster's {name} were not checked; grant the permission to list {plural}."


def _describe_load(cluster: Cluster) -> Iterator[str]:
    crowded = [each for each in cluster.view.snapshot.findings.problems if each.cause in CROWDED]
    if crowded:
        victims = join_names(victim for problem in crowded for victim in problem.victims)
        yield f"The cluster is busy: its load as a whole harms {victims}, and new pods add to that load."
