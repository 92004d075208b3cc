"""Read a span's attributes by OpenTelemetry's semantic conventions 1.46.0. Older attributes are read too."""

import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from enum import IntFlag, auto
from functools import cached_property
from typing import Final

from pipeline.objects.workloads import (
    KINDS,
    KNATIVE_SERVICE_LABEL,
    Workload,
    guess_workload,
    identify_workload,
    is_valid_name,
)


def _list_label_keys(label: str) -> tuple[str, ...]:
    return f"k8s.pod.label.{label}", f"k8s.pod.labels.{label}"


COLD_START_KEYS: Final = ("faas.invocation.cold_start", "faas.coldstart")
CONTAINER_KEYS: Final = ("k8s.container.name", "container.name")
MESSAGING_KEYS: Final = ("messaging.operation.type", "messaging.operation", "messaging.operation.name")
METHOD_KEYS: Final = ("http.request.method", "http.method")
PROTOCOL_KEYS: Final = ("url.scheme", "http.scheme", "network.protocol.name")
REVISION_KEYS: Final = ("kn.revision.name", *_list_label_keys("serving.knative.dev/revision"))
RPC_KEYS: Final = ("rpc.system.name", "rpc.system", "rpc.service", "rpc.method")
STATUS_KEYS: Final = ("http.response.status_code", "http.status_code")
OWNER_KEYS: Final = {
    f"k8s.{kind.lower()}.name": kind
    for kind in ("Deployment", "StatefulSet", "DaemonSet", "CronJob", "Job", "ReplicaSet")
}
_KNATIVE_KEYS: Final = ("kn.service.name", *_list_label_keys(KNATIVE_SERVICE_LABEL))
#: The attributes whose values are read. They have few distinct values, so their meaning is cached.
KEYS: Final = frozenset(
    {
        *("k8s.namespace.name", "k8s.pod.name", "k8s.node.name", "service.name", "service.instance.id"),
        *("faas.name", "faas.version", "service.version", "http.route", "celery.task_name", "error.type"),
        *("component", "node_id", "tailsampling.policy", "sampler.type", "sampler.param"),
        *(*COLD_START_KEYS, *CONTAINER_KEYS, *MESSAGING_KEYS, *METHOD_KEYS, *PROTOCOL_KEYS, *REVISION_KEYS),
        *(*RPC_KEYS, *STATUS_KEYS, *OWNER_KEYS, *_KNATIVE_KEYS),
    }
)

_PROXY_NAME: Final = re.compile(r"(?i)(.*[-_.])?(proxy|sidecar|envoy|daprd?|watchdog|nginx)")
_PROXY_SCOPE: Final = re.compile(r"envoy|knative\.dev/")
_THRESHOLD: Final = re.compile(r"(?:^|,)\s*ot=(?:[^,]*;)?(?:th:([0-9a-f]{1,14})|p:(\d{1,2}))(?![^;,\s])")


class Sign(IntFlag):
    """A fact from a field that has too many distinct values to be cached, such as the URL."""

    INVOCATION = auto()
    ERROR = auto()
    PROBE_AGENT = auto()
    PROBE_PATH = auto()
    EVENT_STREAM = auto()
    #: The span lasts at least a second.
    LONG = auto()
    #: Its events show several messages in one direction.
    MANY_MESSAGES = auto()


@dataclass(frozen=True)
class SpanFacts:
    """A span that may be a run: a server or consumer span, or a function's invocation.

    Attributes:
        values: The attributes among `KEYS`. Those of the resource win, because the Collector vouches for them.
    """

    name: str
    scope: str
    is_server: bool
    is_consumer: bool
    trace_state: str
    signs: Sign
    values: Mapping[str, str]

    def get(self, *keys: str) -> str:
        """Return the value of the first attribute that the span has, or ""."""
        return next((self.values[key] for key in keys if key in self.values), "")

    def get_name(self, key: str) -> str | None:
        """Return an attribute if it can be the name of a Kubernetes object."""
        text = self.get(key)
        return text if is_valid_name(text.lower().replace("_", "-")) else None

    @cached_property
    def namespace(self) -> str:
        """The Kubernetes namespace, or ""."""
        return self.get_name("k8s.namespace.name") or ""

    @cached_property
    def workload(self) -> Workload | None:
        """The workload that the attributes name, or that the pod's name suggests."""
        if not self.namespace:
            return None
        pod = self.get_name("k8s.pod.name")
        for key in _KNATIVE_KEYS:
            if is_valid_name(service := self.get(key)):
                return Workload(self.namespace, "Service", service)
        for key, kind in OWNER_KEYS.items():
            if is_valid_name(owner := self.get(key)):
                return identify_workload(self.namespace, pod or "", {}, kind, owner)
        guess = guess_workload(self.namespace, pod) if pod else None
        return guess if guess and guess.kind in KINDS.values() and guess.kind != "Pod" else None

    @cached_property
    def is_proxy(self) -> bool:
        """Whether a proxy wrote the span. Unless that proxy is a gateway, it is a sidecar."""
        names = (self.get("service.name"), self.get(*CONTAINER_KEYS), self.get("component"))
        has_proxy_name = any(map(_PROXY_NAME.fullmatch, names))
        return has_proxy_name or bool(_PROXY_SCOPE.match(self.scope)) or self.name == "queue_proxy"

    @property
    def operation(self) -> str:
        """The method and the route, or else the span's name."""
        route = self.get("http.route")
        return f"{self.get(*METHOD_KEYS)} {route}" if route else self.name

    @property
    def has_failed(self) -> bool:
        """Whether the status or the attributes report an error of the server."""
        status = self.get(*STATUS_KEYS)
        return Sign.ERROR in self.signs or status.startswith("5") or (not status and "error.type" in self.values)

    @property
    def weight(self) -> float | None:
        """The number of runs that a sampled span stands for, or None if it does not say.

        OpenTelemetry's probability samplers write a rejection threshold ``th``, as the digits of a hexadecimal
        fraction. Their predecessors wrote ``p``, a power of two.
        """
        if mark := _THRESHOLD.search(self.trace_state):
            if mark[1]:
                scale = 16 ** len(mark[1])
                return float(scale / (scale - int(mark[1], 16)))
            return float(2 ** int(mark[2])) if int(mark[2]) < 63 else None
        if self.get("sampler.type") == "probabilistic":  # Jaeger's clients
            with suppress(ValueError):
                if 1e-9 < (probability := float(self.get("sampler.param"))) <= 1:
                    return 1 / probability
        return None
