"""Format a disk plan (the drives chosen for a pod's volumes on each node) as JSON or as table rows."""

from collections.abc import Iterator
from dataclasses import asdict
from typing import Any

from rules.disks.plan import Plan


def plan_document(plan: Plan) -> dict[str, Any]:
    """Convert the drives chosen for a pod's volumes (a disk plan) to a dictionary for JSON output.

    The key ``waits`` is present only if the choice is postponed, and lists what it is waiting for.
    """
    document = asdict(plan)
    if not plan.waits:
        del document["waits"]
    return document


def plan_rows(pod: str, plan: Plan) -> Iterator[dict[str, object]]:
    """Yield one table row per node with the drives chosen for a pod's volumes, or the reason why none fit.

    Nodes that can hold the volumes come first, by descending score.
    """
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
