"""Format a disk plan as JSON or as table rows."""

from collections.abc import Iterator, Sequence
from dataclasses import asdict
from typing import Any

from jobs.disks.inputs import PodInput
from rules.disks.plan import DrivePlan
from rules.disks.replicas import ReplicaPlan


def plan_document(plan: DrivePlan) -> dict[str, Any]:
    """Convert a plan to JSON values. The key ``waits`` is present only if the plan is postponed."""
    document = asdict(plan)
    if not plan.waits:
        del document["waits"]
    return document


def workloads_document(workloads: Sequence[tuple[PodInput, Sequence[ReplicaPlan]]]) -> Any:
    """Convert the disk plans of pods and workloads to JSON: one object, or a list if there are several.

    Each object is the plan of the first pod. That of a StatefulSet also has ``replicas``, with the plans of all pods.
    """
    documents = []
    for pod_input, replicas in workloads:
        document = plan_document(replicas[0].plan)
        if pod_input.manifest.kind == "StatefulSet":
            document["replicas"] = [
                {"pod": replica.pod, "node": replica.node, **plan_document(replica.plan)} for replica in replicas
            ]
        documents.append(document)
    return documents[0] if len(documents) == 1 else documents


def plan_rows(pod: str, plan: DrivePlan) -> Iterator[dict[str, object]]:
    """Yield a row per node with its drives or why none fit. Nodes that fit come first, by descending score."""
    if plan.waits:
        yield {
            "pod": pod,
            "node": "",
            "score": None,
            "plan": plan.status,
            "notes": "waits for " + ", ".join(plan.waits),
        }
    elif not plan.plan and not plan.failed:
        yield {"pod": pod, "node": "", "score": None, "plan": plan.status, "notes": "no node with disks was found"}
    for node in sorted(plan.plan, key=lambda name: (-plan.scores.get(name, 0), name)):
        chosen = ", ".join(f"{request} -> {capacity}" for request, capacity in plan.plan[node].items())
        notes = [f"violates {name}" for name in plan.violated.get(node, ())]
        notes += [
            f"dedicates {name} to {plan.taint[name]}" for name in plan.plan[node].values() if name in plan.taint
        ]
        yield {
            "pod": pod,
            "node": node,
            "score": plan.scores.get(node),
            "plan": chosen or "no volumes for this driver",
            "notes": "; ".join(dict.fromkeys(notes)),
        }
    for node, reason in sorted(plan.failed.items()):
        yield {"pod": pod, "node": node, "score": None, "plan": "", "notes": reason}
