"""Merge the requirements of all hardware intents that refer to the same Kubernetes object.

Within a container, the largest request and the smallest limit of a resource apply. The requests of a pod's
containers add up, and the node must have every required label.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from rules.hpa.model import HardwareRequirement, Intents, Label, PodConsumer
from rules.hpa.resource_quantities import Contradiction, requires_equal_limit

ConsumerRequirement = tuple[PodConsumer, HardwareRequirement]


@dataclass(frozen=True, slots=True)
class PodRequirements:
    """The merged requirements of one pod: (request, limit) by container and resource, and node labels."""

    containers: Mapping[str, Mapping[str, tuple[int, int | None]]] = field(default_factory=dict)
    labels: Mapping[str, str] = field(default_factory=dict)

    def total_requests(self) -> dict[str, int]:
        """Return the pod's requests by resource, summed over its containers."""
        total: dict[str, int] = {}
        for resources in self.containers.values():
            for resource, (request, _) in resources.items():
                total[resource] = total.get(resource, 0) + request
        return total


def merge_requirements(requirements: Iterable[ConsumerRequirement]) -> PodRequirements:
    """Merge the requirements of one object. Raises `Contradiction` if they are incompatible."""
    containers: dict[str, dict[str, tuple[int, int | None]]] = {}
    labels: dict[str, str] = {}
    for consumer, requirement in requirements:
        need = requirement.need
        if isinstance(need, Label):
            if labels.setdefault(need.key, need.value) != need.value:
                raise Contradiction(
                    f"{consumer.kind} {consumer.object}: label {need.key} must be {labels[need.key]!r}, "
                    f"but requirement {requirement.name} needs {need.value!r}"
                )
            continue
        resources = containers.setdefault(consumer.container, {})
        request, limit = resources.get(need.resource, (0, None))
        if requires_equal_limit(need.resource):  # The limit must equal the request.
            amount = max(request, need.request)
            resources[need.resource] = (amount, amount)
            continue
        request = max(request, need.request)
        limit = _min_limit(limit, need.limit)
        if limit is not None and request > limit:
            raise Contradiction(
                f"{consumer.kind} {consumer.object}: container {consumer.container}: {need.resource}: "
                f"the request of one intent exceeds the limit of another (requirement {requirement.name})"
            )
        resources[need.resource] = (request, limit)
    return PodRequirements(containers, labels)


def _min_limit(first: int | None, second: int | None) -> int | None:
    return min((limit for limit in (first, second) if limit is not None), default=None)


@dataclass(frozen=True, slots=True)
class MergedWorkload:
    """A Kubernetes object with its replica count and the requirements of each replica."""

    app: str
    kind: str
    namespace: str
    name: str
    replicas: int
    mandatory: tuple[ConsumerRequirement, ...]
    optional: tuple[ConsumerRequirement, ...]

    @property
    def consumer_names(self) -> str:
        """The comma-separated names of the hardware intent entries (consumers) that refer to this workload."""
        return ", ".join(sorted({consumer.name for consumer, _ in (*self.mandatory, *self.optional)}))


def iter_workloads(intents: Intents, group: str, app: str) -> Iterator[MergedWorkload]:
    """Yield the workloads of an application, sorted by kind, namespace and name."""
    by_object: dict[tuple[str, str, str], list[PodConsumer]] = {}
    for consumer in intents.consumers:
        if consumer.app == app and intents.group_of(consumer) == group:
            by_object.setdefault((consumer.kind, consumer.namespace, consumer.object), []).append(consumer)
    for (kind, namespace, name), consumers in sorted(by_object.items()):
        yield build_workload(app, kind, namespace, name, consumers)


def build_workload(
    app: str, kind: str, namespace: str, name: str, consumers: Iterable[PodConsumer]
) -> MergedWorkload:
    """Collect the mandatory and optional hardware requirements of one Kubernetes object in a `MergedWorkload`."""
    consumer_list = list(consumers)
    requirements = sorted(
        ((consumer, requirement) for consumer in consumer_list for requirement in consumer.requirements),
        key=lambda pair: (pair[0].intent_path, pair[0].name, pair[1].name),
    )
    return MergedWorkload(
        app=app,
        kind=kind,
        namespace=namespace,
        name=name,
        replicas=max(consumer.replicas for consumer in consumer_list),
        mandatory=tuple(pair for pair in requirements if pair[1].mandatory),
        optional=tuple(pair for pair in requirements if not pair[1].mandatory),
    )
