"""Add, confirm and remove the automatic taints that dedicate a drive to one application.

A taint is added when the drive is reserved, kept while the drive is in use, and then removed. A reservation holds a
drive on every node that fits, so its taints are provisional until the reservation ends. Manually set taints are never
changed.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, Literal

from pipeline.disk_records import Capacity
from rules.disks.inventory import DiskIndex
from rules.disks.taints import TAINT, encode_taint

#: Annotation that marks a taint as provisional. Its value is the reservation's name.
PROVISIONAL: Final = "affinity.csi-baremetal.dell.com/provisional"


@dataclass(frozen=True, slots=True)
class TaintChange:
    """A pending change to an automatic taint: `keep` confirms it, and `drop` removes it."""

    capacity: str
    action: Literal["drop", "keep"]


def taint_changes(inventory: DiskIndex) -> Iterator[TaintChange]:
    """Yield the pending changes to automatic taints.

    Once its reservation is no longer RESERVED, a taint stays only while its application uses the drive. A volume that
    currently has no pod, for example during a pod's replacement, also keeps the taint.
    """
    reserved = {
        reservation.name for reservation in inventory.objects.reservations if reservation.status == "RESERVED"
    }
    for capacity in inventory.objects.capacities:
        text = capacity.annotations.get(TAINT, "")
        if not has_automatic_taint(capacity):
            continue
        used = not inventory.holders.get(capacity.name, frozenset()).isdisjoint((text, ""))
        provisional = capacity.annotations.get(PROVISIONAL, "")
        if provisional in reserved:
            continue
        if not used:
            yield TaintChange(capacity.name, "drop")
        elif provisional:
            yield TaintChange(capacity.name, "keep")


def has_automatic_taint(capacity: Capacity) -> bool:
    """Return whether a capacity's taint is automatic (an annotation and its hash), not manual (a plain label)."""
    text = capacity.annotations.get(TAINT, "")
    return bool(text) and capacity.labels.get(TAINT) == encode_taint(text)


def dedication_patch(text: str, reservation: str) -> dict[str, object]:
    """Return the merge patch that dedicates a drive to an application while a reservation is pending."""
    return {
        "metadata": {"labels": {TAINT: encode_taint(text)}, "annotations": {TAINT: text, PROVISIONAL: reservation}}
    }


def taint_change_patch(change: TaintChange) -> dict[str, object]:
    """Return the merge patch that applies a taint change."""
    removed: dict[str, object] = {PROVISIONAL: None}
    if change.action == "keep":
        return {"metadata": {"annotations": removed}}
    return {"metadata": {"labels": {TAINT: None}, "annotations": {TAINT: None, **removed}}}
