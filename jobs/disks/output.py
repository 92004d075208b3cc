"""Format a disk plan (the drives chosen for a pod's volumes on each node) as JSON or as table rows."""

from collections.abc import Iterator
from dataclasses import asdict
from typing import Any

from rules.disks.plan import Plan


def plan_document(plan: Plan) -> dict[str, Any]:
    """Convert a plan to a dictionary. The key ``waits`` is present only if the plan waits for something."""
    document = asdict(plan)
    if not plan.waits:
        del document["waits"]
    return document


def plan_rows(pod: str, plan: Plan) -> Iterator[dict[str, object]]:
    """Yield one row per node: first the feasible nodes by descending score, then the others."""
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
