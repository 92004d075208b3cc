"""List the fields of a pod that a change sets, with their old and their new values."""

from collections.abc import Iterator
from typing import Final

from featurestore.records.finding_parts import Edit
from pipeline.formats import format_cores
from rules.framework.advice import Json
from rules.remedies.model.pod_cpu import list_containers, read_amounts
from rules.remedies.model.reservations import format_quantity
from rules.remedies.transition import Transition

NOT_SET: Final = "none"


def list_edits(transition: Transition, summary: str) -> list[Edit]:
    """Return what a transition sets. Scheduling rules are too long to show, so the `summary` stands for them."""
    workload = transition.workload
    old_spec = transition.old_spec
    new_spec = transition.new_spec
    if transition.placement:
        field = " and ".join(transition.placement)
        if any(map(old_spec.get, transition.placement)):
            return [Edit(workload, field, "present rules", f"also {summary}")]
        return [Edit(workload, field, NOT_SET, summary)]
    edits = list(_compare_resources(transition, old_spec, new_spec, " of the whole pod"))
    containers = list_containers(old_spec)
    for old, new in zip(containers, list_containers(new_spec), strict=True):
        scope = f" of {old['name']}" if len(containers) > 1 else ""
        edits += _compare_resources(transition, old, new, scope)
    return edits


def _compare_resources(transition: Transition, old: Json, new: Json, scope: str) -> Iterator[Edit]:
    """Compare two versions of a container, or of a pod's spec."""
    resource = transition.resource
    label = "CPU" if resource == "cpu" else resource
    before = read_amounts(old, resource)
    after = read_amounts(new, resource)
    for field, old_amount, new_amount in zip(before._fields, before, after, strict=True):
        if old_amount != new_amount:
            values = (_format_amount(resource, old_amount), _format_amount(resource, new_amount))
            yield Edit(transition.workload, f"{label} {field}{scope}", *values)


def _format_amount(resource: str, amount: float) -> str:
    if not amount:
        return NOT_SET
    return format_cores(amount) if resource == "cpu" else format_quantity(amount)
