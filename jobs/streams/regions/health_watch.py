"""Track a job's processing elements (PEs) and pods, and report the regions whose health may have changed."""

import threading
from collections.abc import Callable, Iterable, Sequence

import msgspec
import structlog

from jobs.streams.regions import kubernetes_resources
from pipeline.errors import JSON_ERRORS
from rules.regions.health import Connectivity, Health, PePod, ProcessingElement, region_health
from rules.regions.resource_serialization import PE_KIND

_log = structlog.get_logger(__name__)


class _Owner(msgspec.Struct):
    uid: str | None = None
    kind: str = ""


class _Meta(msgspec.Struct, rename="camel"):
    name: str
    uid: str = ""
    labels: dict[str, str] | None = None
    owner_references: list[_Owner] | None = None


class _ElementSpec(msgspec.Struct, rename="camel"):
    pe_id: int
    consistent_region_indices: tuple[int, ...] = ()
    launch_count: int = 0


class _ElementStatus(msgspec.Struct):
    connectivity: str | None = None


class _Element(msgspec.Struct):
    metadata: _Meta
    spec: _ElementSpec
    status: _ElementStatus | None = None


class _PodStatus(msgspec.Struct):
    phase: str | None = None


class _Pod(msgspec.Struct):
    metadata: _Meta
    status: _PodStatus | None = None


_ELEMENT_DECODER = msgspec.json.Decoder(_Element)
_POD_DECODER = msgspec.json.Decoder(_Pod)
_DECODE_ERRORS: tuple[type[Exception], ...] = (*JSON_ERRORS, ValueError)
_CONNECTIVITIES = {member.value: member for member in Connectivity}


class HealthWatch:
    """Tracks a stream job's processing elements (PEs) and their pods from Kubernetes watch events.

    After each change, it calls `changed` with the index of every consistent region whose health may be affected.
    """

    def __init__(self, job: str, changed: Callable[[int], None]) -> None:
        self._job = job
        self._on_change = changed
        self._elements: dict[int, ProcessingElement] = {}
        self._names: dict[str, int] = {}
        self._pods: dict[int, dict[str, PePod]] = {}
        self._lock = threading.Lock()

    def health(self, pes: Iterable[int]) -> Health | None:
        """Return whether the given processing elements are healthy, or None if one of them or its pod is missing."""
        with self._lock:
            return region_health(pes, self._elements, {pe: self._pods.get(pe, {}).values() for pe in pes})

    def replace_elements(self, raws: Sequence[msgspec.Raw]) -> None:
        """Replace the cached ProcessingElement resources with the result of a Kubernetes list request."""
        parsed = [element for raw in raws if (element := _parse_element(raw)) is not None]
        with self._lock:
            before = self._elements
            self._elements = {element.pe: element for _, element in parsed}
            self._names = {name: element.pe for name, element in parsed}
            both = {pe: (before.get(pe), self._elements.get(pe)) for pe in before.keys() | self._elements.keys()}
        self._notify_regions(version for pair in both.values() if pair[0] != pair[1] for version in pair)

    def on_element_event(self, kind: str, raw: msgspec.Raw) -> None:
        """Update the cache from a Kubernetes watch event for a ProcessingElement resource."""
        parsed = _parse_element(raw)
        if parsed is None:
            return
        name, element = parsed
        with self._lock:
            before = self._elements.get(self._names.get(name, element.pe))
            if kind == "DELETED":
                self._elements.pop(element.pe, None)
                self._names.pop(name, None)
            else:
                self._elements[element.pe] = element
                self._names[name] = element.pe
        if kind == "DELETED" or before != element:
            self._notify_regions((before, element))

    def replace_pods(self, raws: Sequence[msgspec.Raw]) -> None:
        """Replace the cached pods of the job with the result of a Kubernetes list request."""
        pods: dict[int, dict[str, PePod]] = {}
        for raw in raws:
            if (pod := _parse_pod(raw, self._job)) is not None:
                pods.setdefault(pod[1].pe, {})[pod[0]] = pod[1]
        with self._lock:
            before = self._pods
            self._pods = pods
            pes = [pe for pe in before.keys() | pods.keys() if before.get(pe) != pods.get(pe)]
            elements = [self._elements.get(pe) for pe in pes]
        self._notify_regions(elements)

    def on_pod_event(self, kind: str, raw: msgspec.Raw) -> None:
        """Update the cache from a Kubernetes watch event for a pod of the stream job.

        A change triggers a health check of the pod's consistent regions, unless the pod is left over from before its
        processing element was last restarted.
        """
        parsed = _parse_pod(raw, self._job)
        if parsed is None:
            return
        name, pod = parsed
        with self._lock:
            pe_pods = self._pods.setdefault(pod.pe, {})
            before = pe_pods.get(name)
            if kind == "DELETED":
                pe_pods.pop(name, None)
                if not pe_pods:
                    del self._pods[pod.pe]
            else:
                pe_pods[name] = pod
            element = self._elements.get(pod.pe)
        same = kind != "DELETED" and before == pod
        if element is not None and not same and pod.launch == element.launch:
            self._notify_regions((element,))

    def _notify_regions(self, elements: Iterable[ProcessingElement | None]) -> None:
        for index in sorted({index for version in elements if version is not None for index in version.regions}):
            self._on_change(index)


def _parse_element(raw: msgspec.Raw) -> tuple[str, ProcessingElement] | None:
    try:
        decoded = _ELEMENT_DECODER.decode(raw)
    except JSON_ERRORS as error:
        _log.warning("skipping malformed ProcessingElement", error=str(error))
        return None
    spec = decoded.spec
    connectivity = _CONNECTIVITIES.get((decoded.status and decoded.status.connectivity) or "", Connectivity.NONE)
    meta = decoded.metadata
    return meta.name, ProcessingElement(
        spec.pe_id, meta.uid, spec.launch_count, connectivity, spec.consistent_region_indices
    )


def _parse_pod(raw: msgspec.Raw, job: str) -> tuple[str, PePod] | None:
    """Return a pod's name and state, or None if its labels do not name a processing element of the job."""
    try:
        decoded = _POD_DECODER.decode(raw)
        labels = decoded.metadata.labels or {}
        prefix, _, pe = labels.get(kubernetes_resources.PE_LABEL, "").rpartition("-")
        if prefix != job or labels.get(kubernetes_resources.JOB_LABEL) != job:
            return None
        number = int(pe)
        launch = int(labels.get(kubernetes_resources.LAUNCH_COUNT_LABEL, ""))
    except _DECODE_ERRORS as error:
        _log.warning("skipping malformed PE pod", error=str(error))
        return None
    by_kind = {
        reference.kind: reference.uid
        for reference in reversed(decoded.metadata.owner_references or ())
        if reference.uid
    }
    owner = by_kind.get(PE_KIND) or next(reversed(by_kind.values()), "")  # a pod can have several owners
    phase = (decoded.status and decoded.status.phase) or ""
    return decoded.metadata.name, PePod(number, owner, launch, phase)
