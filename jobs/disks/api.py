"""The handlers of disk affinity.

The routes of disk affinity.

A plan as programs and people read it: plain values, and rows of a table.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict
from typing import Any, Final

import msgspec
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import Response

from jobs.disks.extender import (
    ExtenderArgs,
    ExtenderFilterResult,
    HostPriority,
    InterferenceScores,
    PlanFunction,
    filter_nodes,
    prioritize_nodes,
)
from jobs.disks.planner import DiskPlanner
from jobs.metrics.counters import OnRefusal
from jobs.runtime import http_limits
from jobs.runtime.problems import problem_response
from jobs.server.api import recommendations
from jobs.server.api.recommendations import Handler
from jobs.server.operation import Operation
from pipeline.errors import BadInput
from rules.disks.plan import Plan


class DiskPlanRequest(msgspec.Struct, forbid_unknown_fields=True):
    """A Pod, the *nodes* to plan on (default: all), and *objects* that do not exist yet: claims, storage classes."""

    pod: dict[str, Any]
    nodes: list[str] | None = None
    objects: list[dict[str, Any]] = []
    cluster: str | None = None


DISKS: Final = (
    Operation(
        "POST",
        "/v1/disk-plans",
        "disk_plans",
        "Which disks of which nodes the volumes of a pod would lie on; the body is JSON or YAML",
        (DiskPlanRequest, dict[str, Any]),
    ),
    Operation(
        "POST",
        "/extender/filter",
        "extender_filter",
        "Scheduler extender: nodes whose disks can hold the volumes",
        (ExtenderArgs,),
        ExtenderFilterResult,
    ),
    Operation(
        "POST",
        "/extender/prioritize",
        "extender_prioritize",
        "Scheduler extender: scores of nodes by their disks",
        (ExtenderArgs,),
        list[HostPriority],
    ),
)


def plan_document(plan: Plan) -> dict[str, Any]:
    """Return *plan* with its parts by name; what it waits for only where it waits."""
    found = asdict(plan)
    if not plan.waits:
        del found["waits"]
    return found


def plan_rows(pod: str, plan: Plan) -> Iterator[dict[str, object]]:
    """Yield a row for each node: those that can hold the volumes by score, then the others."""
    if plan.waits:
        yield {
            "pod": pod,
            "node": "",
            "score": None,
            "plan": plan.status,
            "notes": "waits for " + ", ".join(plan.waits),
        }
    elif not plan.plan and not plan.failed:
        yield {"pod": pod, "node": "", "score": None, "plan": plan.status, "notes": "no node with disks is known"}
    for node in sorted(plan.plan, key=lambda each: (-plan.scores.get(each, 0), each)):
        chosen = ", ".join(f"{request} -> {capacity}" for request, capacity in plan.plan[node].items())
        notes = [f"gives up {name}" for name in plan.violated.get(node, ())]
        notes += [
            f"dedicates {each} to {plan.taint[each]}" for each in plan.plan[node].values() if each in plan.taint
        ]
        yield {
            "pod": pod,
            "node": node,
            "score": plan.scores.get(node),
            "plan": chosen or "no volume of this driver",
            "notes": "; ".join(dict.fromkeys(notes)),
        }
    for node, why in sorted(plan.failed.items()):
        yield {"pod": pod, "node": node, "score": None, "plan": "", "notes": why}


#: What became of volumes that were not placed, by the plan's status.
_CAUSES = {"REJECTED": "rejected", "REQUEUE": "waits"}
_OBJECT = msgspec.json.Decoder(dict[str, Any])


def handlers(
    desk: DiskPlanner,
    reserving: PlanFunction | None,
    turned_down: OnRefusal,
    company: InterferenceScores | None = None,
) -> Mapping[str, Handler]:
    """Return the handlers by the names of their operations; *reserving*, where it is given, answers the scheduler.

    *company*, where it is given, counts in priorities. *turned_down* is told of plans that were rejected, or put off.
    """
    plans_of = reserving or desk.plan

    def plans(given: bytes) -> object:
        asked = _asked(given)
        return plan_document(noted(desk.plan(asked.pod, asked.nodes, objects=asked.objects, cluster=asked.cluster)))

    def noted(found: Plan) -> Plan:
        if found.status != "RESERVED":
            turned_down("disks", _CAUSES[found.status])
        return found

    return {
        "disk_plans": _handler(plans),
        "extender_filter": _handler(
            lambda given: filter_nodes(_args(given), lambda pod, nodes: noted(plans_of(pod, nodes)))
        ),
        "extender_prioritize": _handler(lambda given: prioritize_nodes(_args(given), plans_of, company)),
    }


def _handler(work: Callable[[bytes], object]) -> Handler:
    def answered(given: bytes) -> Response:
        return Response(msgspec.json.encode(work(given)), media_type="application/json")

    async def handle(request: Request) -> Response:
        try:
            given = await http_limits.read_body(request.scope, request.receive)
        except http_limits.BodyTooLarge as error:
            return problem_response(413, str(error))
        return await run_in_threadpool(answered, given)

    return handle


def _asked(given: bytes) -> DiskPlanRequest:
    """Read a Pod, or what holds one beside other things."""
    found: dict[str, Any] = recommendations.parse_object(given)
    if "pod" not in found or "kind" in found:
        return DiskPlanRequest(found)
    try:
        return msgspec.convert(found, DiskPlanRequest)
    except msgspec.ValidationError as error:
        raise BadInput(f"body: {error}") from None


def _args(given: bytes) -> ExtenderArgs:
    """Read the scheduler's question, in whatever case it spells its fields: versions differ, and Go minds none."""
    try:
        return msgspec.convert({key.lower(): value for key, value in _OBJECT.decode(given).items()}, ExtenderArgs)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise BadInput(f"body: no ExtenderArgs: {str(error).splitlines()[0]}") from None
