"""Compute a region's health from its PEs and their pods."""

from collections.abc import Iterable, Mapping
from enum import Enum
from typing import NamedTuple


class Connectivity(Enum):
    """State of a PE's connections to other PEs."""

    FULL = "Full"
    PARTIAL = "Partial"
    NONE = "None"


class ProcessingElement(NamedTuple):
    """State of one process of a stream job: how often it was started (`launch`), and its consistent `regions`."""

    pe: int
    uid: str
    launch: int
    connectivity: Connectivity
    regions: tuple[int, ...]


class PePod(NamedTuple):
    """A pod that runs a PE. `owner_uid` is the UID of the ProcessingElement that owns it."""

    pe: int
    owner_uid: str
    launch: int
    phase: str


class Health(NamedTuple):
    """Whether all pods of a consistent region run and are connected. `clean` means that none has been restarted."""

    healthy: bool
    clean: bool


def region_health(
    pes: Iterable[int], elements: Mapping[int, ProcessingElement], pods: Mapping[int, Iterable[PePod]]
) -> Health | None:
    """Return a region's health: healthy if every PE is fully connected and its current pod is running.

    `elements` and `pods` are keyed by the IDs in `pes`. The result is None if a PE or the pod of its current launch
    is missing. A missing pod may be about to be replaced, so it does not count as unhealthy.
    """
    healthy = clean = True
    for pe in pes:
        element = elements.get(pe)
        if element is None:
            return None
        pod = next((candidate for candidate in pods.get(pe, ()) if _is_current_pod(candidate, element)), None)
        if pod is None:
            return None
        healthy = healthy and element.connectivity is Connectivity.FULL and pod.phase == "Running"
        clean = clean and element.launch <= 1
    return Health(healthy, clean)


def _is_current_pod(pod: PePod, element: ProcessingElement) -> bool:
    return pod.launch == element.launch and pod.owner_uid == element.uid
