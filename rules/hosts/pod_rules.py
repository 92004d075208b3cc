"""What one pod of a stream job gets, as it is stored with the job and advised when the pod is created."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from msgspec import structs

from pipeline.records import Labels, Pod, PodSelection, Requirement
from rules.framework.advice import Json, PodFields, PodTerm, RequiredNodeTerm, ResolvedTerm
from rules.hosts import labels as hosts_labels


@dataclass(frozen=True, slots=True)
class PodRules:
    """What one pod gets; *freedom* sorts pods, those first that have the fewest nodes to go to."""

    labels: Mapping[str, str]
    node: str = ""
    tolerations: tuple[Json, ...] = ()
    needs: tuple[RequiredNodeTerm, ...] = ()
    terms: tuple[PodTerm, ...] = ()
    freedom: tuple[int, ...] = ()

    def additions(self) -> Iterator[ResolvedTerm]:
        """Yield what is to be added to the pod."""
        yield from self.needs
        yield from self.terms
        yield PodFields(self.labels, self.tolerations, self.node)

    def apply_to(self, pod: Pod) -> Pod:
        """Return *pod* as it will be with these rules, as far as other rules look at it; its node stays open."""
        return structs.replace(
            pod,
            labels={**pod.labels, **self.labels},
            tolerations=(*pod.tolerations, *self.tolerations),
            affinity=(*pod.affinity, *self._selections(pod, apart=False)),
            anti_affinity=(*pod.anti_affinity, *self._selections(pod, apart=True)),
        )

    def _selections(self, pod: Pod, *, apart: bool) -> Iterator[PodSelection]:
        for term in self.terms:
            if term.anti == apart and term.weight is None:
                wanted = tuple(Requirement(each.key, each.operator, each.values) for each in term.expressions)
                yield PodSelection(wanted, term.topology_key, (pod.namespace,))


#: What the pods of stored jobs get: by the job's namespace and name, and by PE.
HostRules = Mapping[tuple[str, str], Mapping[str, PodRules]]


def rules_for_pod(known: HostRules, namespace: str, labels: Labels) -> PodRules | None:
    """Return what a pod with *labels* gets: it names its job, and its PE as ``JOB-PE`` or ``PE``."""
    job = labels.get(hosts_labels.JOB_LABEL)
    if job is None or not known:
        return None
    of_job, pe = known.get((namespace, job), {}), labels.get(hosts_labels.PE_LABEL, "")
    return of_job.get(pe.removeprefix(f"{job}-")) or of_job.get(pe)
