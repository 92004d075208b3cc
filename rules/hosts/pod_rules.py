"""Per-pod placement rules of a stream job. They are stored with the job and applied at admission."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from msgspec import structs

from pipeline.records import Labels, Pod, PodSelection, SelectorRequirement
from rules.framework.advice import Json, PodFields, PodTerm, RequiredNodeTerm, ResolvedTerm
from rules.hosts.label_keys import JOB_LABEL, PE_LABEL


@dataclass(frozen=True, slots=True)
class PodRules:
    """The labels, tolerations and affinity that are added to the pod of one PE.

    Attributes:
        node: Value of `nodeName`, or "" to let the scheduler choose.
        tolerations: Tolerations for exclusive pools.
        needs: Required node affinity terms.
        terms: Pod affinity and anti-affinity terms.
        freedom: Sort key that puts the most constrained pods first.
    """

    labels: Mapping[str, str]
    node: str = ""
    tolerations: tuple[Json, ...] = ()
    needs: tuple[RequiredNodeTerm, ...] = ()
    terms: tuple[PodTerm, ...] = ()
    freedom: tuple[int, ...] = ()

    def additions(self) -> Iterator[ResolvedTerm]:
        """Yield the terms and fields to add to the pod."""
        yield from self.needs
        yield from self.terms
        yield PodFields(self.labels, self.tolerations, self.node)

    def apply_to(self, pod: Pod) -> Pod:
        """Return the pod record with these labels, tolerations and required pod terms. The node is not set."""
        return structs.replace(
            pod,
            labels={**pod.labels, **self.labels},
            tolerations=(*pod.tolerations, *self.tolerations),
            affinity=(*pod.affinity, *self._selections(pod, anti=False)),
            anti_affinity=(*pod.anti_affinity, *self._selections(pod, anti=True)),
        )

    def _selections(self, pod: Pod, *, anti: bool) -> Iterator[PodSelection]:
        for term in self.terms:
            if term.anti == anti and term.weight is None:
                requirements = tuple(
                    SelectorRequirement(expression.key, expression.operator, expression.values)
                    for expression in term.expressions
                )
                yield PodSelection(requirements, term.topology_key, (pod.namespace,))


#: Pod rules of all stored jobs, by (namespace, job name) and then by PE id.
HostRules = Mapping[tuple[str, str], Mapping[str, PodRules]]


@dataclass(frozen=True, slots=True)
class StreamJobRules:
    """The planned labels and affinity of the pods of all submitted stream jobs, for the ``hosts`` rule."""

    by_job: HostRules


def rules_for_pod(host_rules: HostRules, namespace: str, labels: Labels) -> PodRules | None:
    """Look up a pod's rules by its job and PE labels. The value of the PE label may be `JOB-PE` or `PE`."""
    job = labels.get(JOB_LABEL)
    if job is None or not host_rules:
        return None
    job_rules = host_rules.get((namespace, job), {})
    pe = labels.get(PE_LABEL, "")
    return job_rules.get(pe.removeprefix(f"{job}-")) or job_rules.get(pe)
