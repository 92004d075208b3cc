"""HTTP routes that assign a pod's volumes to local drives, for API clients and for the Kubernetes scheduler."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import msgspec
from litestar import Router, post
from litestar.params import RawBody

from jobs.disks.inputs import read_pods
from jobs.disks.plan_output import plan_document, workloads_document
from jobs.disks.planning_service import DiskPlanner
from jobs.disks.scheduler_extender import (
    ExtenderArgs,
    ExtenderFilterResult,
    HostPriority,
    InterferenceScores,
    PlanFunction,
    filter_nodes,
    prioritize_nodes,
)
from jobs.runtime.litestar_setup import parse_object
from jobs.runtime.request_counters import OnFeatureRejection
from pipeline.errors import BadInput
from rules.disks.plan import DrivePlan

#: The ``cause`` label of the rejection metric, by plan status.
_REFUSAL_CAUSES: Final = {"REJECTED": "rejected", "REQUEUE": "waits"}


class DiskPlanRequest(msgspec.Struct, forbid_unknown_fields=True):
    """A Pod, a workload or a List of them to plan volumes for.

    `nodes` limits the candidate nodes. `objects` adds claims and storage classes that do not exist yet.
    """

    pod: dict[str, Any]
    nodes: list[str] | None = None
    objects: list[dict[str, Any]] = []
    cluster: str | None = None


@dataclass(frozen=True, kw_only=True)
class ReplicaDiskPlan(DrivePlan):
    """The plan of one replica. Later replicas assume that it runs on `node`."""

    pod: str
    node: str


@dataclass(frozen=True)
class DiskPlan(DrivePlan):
    """The capacity for each volume of a pod, by node. For a StatefulSet, `replicas` has the plans of all pods."""

    replicas: tuple[ReplicaDiskPlan, ...] = ()


def create_router(
    planner: DiskPlanner,
    on_rejection: OnFeatureRejection,
    reserving_planner: PlanFunction | None = None,
    interference_scores: InterferenceScores | None = None,
) -> Router:
    """Create the ``/v1/disk-plans`` and ``/extender`` routes.

    Args:
        planner: Plans volumes without reserving capacity.
        on_rejection: Counts plans that are rejected or postponed.
        reserving_planner: If set, the extender uses it instead of `planner`.
        interference_scores: If set, the extender includes interference in node priorities.
    """
    plan_for_scheduler = reserving_planner or planner.plan

    def count_refusal(plan: DrivePlan) -> DrivePlan:
        if plan.status != "RESERVED":
            on_rejection("disks", _REFUSAL_CAUSES[plan.status])
        return plan

    @post(
        "/v1/disk-plans",
        operation_id="disk_plans",
        summary="Plan which disks of each node would hold the volumes of a pod or workload; the body is JSON or YAML",
        status_code=200,
        body_types=(DiskPlanRequest, dict[str, Any]),
        response_type=DiskPlan | list[DiskPlan],
        sync_to_thread=True,
    )
    def plan_disks(body: RawBody) -> Any:
        request = _parse_plan_request(body)
        if request.pod.get("kind") in (None, "Pod") and "items" not in request.pod:
            plan = planner.plan(request.pod, request.nodes, objects=request.objects, cluster=request.cluster)
            return plan_document(count_refusal(plan))
        workloads = [
            (workload, planner.plan_workload(workload, request.nodes, request.objects, request.cluster))
            for workload in read_pods(Path("body"), msgspec.json.encode(request.pod).decode(), all_replicas=True)
        ]
        for _, replicas in workloads:
            for replica in replicas:
                count_refusal(replica.plan)
        return workloads_document(workloads)

    @post(
        "/extender/filter",
        operation_id="extender_filter",
        summary="Scheduler extender: keep the nodes whose disks can hold the pod's volumes",
        status_code=200,
        body_types=(ExtenderArgs,),
        sync_to_thread=True,
    )
    def extender_filter(body: RawBody) -> ExtenderFilterResult:
        args = _parse_extender_args(body)
        return filter_nodes(args, lambda pod, nodes: count_refusal(plan_for_scheduler(pod, nodes)))

    @post(
        "/extender/prioritize",
        operation_id="extender_prioritize",
        summary="Scheduler extender: score nodes by their disks",
        status_code=200,
        body_types=(ExtenderArgs,),
        sync_to_thread=True,
    )
    def extender_prioritize(body: RawBody) -> list[HostPriority]:
        return prioritize_nodes(_parse_extender_args(body), plan_for_scheduler, interference_scores)

    return Router("/", route_handlers=[plan_disks, extender_filter, extender_prioritize], opt={"read_only": True})


def _parse_plan_request(body: bytes) -> DiskPlanRequest:
    """Parse a body that is either a `DiskPlanRequest` or what ``colocate disks plan`` accepts as a file."""
    document = parse_object(body, allow_several=True)
    if "pod" not in document or "kind" in document:
        return DiskPlanRequest(document)
    try:
        return msgspec.convert(document, DiskPlanRequest)
    except msgspec.ValidationError as error:
        raise BadInput(f"body: {error}") from None


def _parse_extender_args(body: bytes) -> ExtenderArgs:
    """Parse the scheduler's request. The case of its field names differs between Kubernetes versions."""
    try:
        document = msgspec.json.decode(body, type=dict[str, Any])
        return msgspec.convert({key.lower(): value for key, value in document.items()}, ExtenderArgs)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise BadInput(f"body: invalid ExtenderArgs: {str(error).splitlines()[0]}") from None
