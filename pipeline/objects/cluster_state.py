"""The objects of a cluster that decide whether a change to a workload can be applied, and where its pods will run."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgspec

from pipeline.objects import api_structs
from pipeline.objects.pods import parse_pod, parse_preferred_affinity
from pipeline.records import Node, Pod, PodSelection


class _Affinity(msgspec.Struct):
    affinity: dict[str, Any] | None = None


class _PodAffinity(msgspec.Struct):
    spec: _Affinity = msgspec.field(default_factory=_Affinity)


_AFFINITY_DECODER = msgspec.json.Decoder(_PodAffinity)


class ScheduledPod(NamedTuple):
    """A pod, its preferred pod affinity terms with their signed weights, and its manifest as JSON."""

    record: Pod
    preferences: tuple[tuple[int, PodSelection], ...]
    raw: bytes | msgspec.Raw

    @classmethod
    def parse(cls, raw: bytes | msgspec.Raw) -> "ScheduledPod":
        """Parse a pod from JSON. Raises `BadInput` if it is malformed."""
        record = parse_pod(raw)
        affinity = api_structs.decode(_AFFINITY_DECODER, "pod", raw).spec.affinity
        return cls(record, tuple(parse_preferred_affinity(affinity or {}, record.namespace, record.labels)), raw)


@dataclass(frozen=True, slots=True)
class ClusterState:
    """A cluster at one time. Workloads are named ``namespace/kind/name``.

    Attributes:
        nodes: All nodes.
        pods: The pods that occupy a node, by workload.
        controllers: The object that holds each workload's pod template, as JSON. For a series of Jobs, it is one run.
        selectors: Each workload's label selector as JSON, or None if no label identifies its pods.
        policies: The HorizontalPodAutoscalers, LimitRanges and ResourceQuotas, by plural name and namespace.
        unreadable: The plural names of those that could not be listed.
    """

    nodes: Sequence[Node]
    pods: Mapping[str, Sequence[ScheduledPod]]
    controllers: Mapping[str, bytes | msgspec.Raw]
    selectors: Mapping[str, str | None]
    policies: Mapping[tuple[str, str], Sequence[dict[str, Any]]] = field(default_factory=dict)
    unreadable: Sequence[str] = ()
