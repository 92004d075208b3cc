"""List the fields of a pod that a change sets, with their old and their new values."""

import json
from collections.abc import Iterator
from typing import Final

from featurestore.records.actions import Change, Edit
from pipeline.formats import format_cores
from remedies.model.patches import read_mapping
from remedies.model.pod_cpu import list_containers, read_amounts
from remedies.model.reservations import format_quantity
from remedies.state import join_names
from remedies.transition import Transition
from rules.framework.advice import Json

_NOT_SET: Final = "none"
_UNKNOWN: Final = "unknown"


def list_edits(transition: Transition, summary: str) -> list[Edit]:
    """Return what a transition sets. A node affinity is too long to show, so the `summary` stands for it."""
    old_spec = transition.old_spec
    new_spec = transition.new_spec
    if transition.placement:
        return [_describe_placement(transition, summary)]
    edits = list(_compare_resources(transition, old_spec, new_spec, " of the whole pod"))
    for old, new in zip(list_containers(old_spec), list_containers(new_spec), strict=True):
        edits += _compare_resources(transition, old, new, name_container(old_spec, old["name"]))
    return edits


def identify_change(change: Change) -> tuple[str, str]:
    """Return what two changes have in common if they do the same to the same object."""
    values = [(edit.field, edit.new) for edit in change.edits]
    return change.target, json.dumps(change.patch or values or change.summary, sort_keys=True)


def name_container(spec: Json, container: str) -> str:
    """Return the words after a field's name that tell the containers of a pod apart, or "" if it has only one."""
    return f" of {container}" if len(list_containers(spec)) > 1 else ""


def _describe_placement(transition: Transition, summary: str) -> Edit:
    if "podAntiAffinity" in read_mapping(transition.placement, "affinity"):
        key = "podAntiAffinity"
        field = "pod anti-affinity"
        new = f"avoid {join_names(sorted(transition.avoid))}"
    else:
        key = "nodeAffinity"
        field = "node affinity"
        new = summary
    if read_mapping(transition.old_spec, "affinity", key):
        return Edit(transition.workload, field, "other terms", f"also {new}")
    return Edit(transition.workload, field, _describe_absence(transition), new)


def _describe_absence(transition: Transition) -> str:
    """Without its manifest, a workload may have a setting that the metrics do not show."""
    return _NOT_SET if transition.cluster.has_manifest(transition.workload) else _UNKNOWN


def _compare_resources(transition: Transition, old: Json, new: Json, scope: str) -> Iterator[Edit]:
    """Compare two versions of a container, or of a pod's spec."""
    resource = transition.resource
    label = "CPU" if resource == "cpu" else resource
    before = read_amounts(old, resource)
    after = read_amounts(new, resource)
    for field, old_amount, new_amount in zip(before._fields, before, after, strict=True):
        if old_amount != new_amount:
            old_value = format_amount(resource, old_amount) if old_amount else _describe_absence(transition)
            yield Edit(transition.workload, f"{label} {field}{scope}", old_value, format_amount(resource, new_amount))


def format_amount(resource: str, amount: float) -> str:
    """Format a request or a limit, which is 0 if it is not set."""
    if not amount:
        return _NOT_SET
    return format_cores(amount) if resource == "cpu" else format_quantity(amount)
