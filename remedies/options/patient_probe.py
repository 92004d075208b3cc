"""Propose a more patient liveness probe for a service that the kubelet restarted while it was only slow."""

from collections.abc import Iterator, Sequence
from datetime import timedelta
from functools import partial
from typing import Final

from featurestore.numeric.coincidence import MARGIN_S
from featurestore.records.actions import ActionKind
from featurestore.records.findings import CpuLimit, Dependency, Finding, ServiceSlowdown, SlowRollout
from featurestore.records.incidents import IncidentVictim, ResourceKind
from remedies import edits
from remedies.drafts import Draft, Option
from remedies.model.patches import read_mapping
from remedies.options.restrain import add_proposal
from remedies.state import MAX_CHANGED, Blocked, PlanState, list_victims

#: The defaults of Kubernetes.
_DEFAULTS: Final = {"timeoutSeconds": 1, "failureThreshold": 3}
#: A probe with these values waits long enough for a service that still answers.
_PATIENT: Final = {"timeoutSeconds": 5, "failureThreshold": 6}
_REASON: Final = (
    "The kubelet restarted it after failed liveness probes, while it was slow but still answered requests. Each"
    " restart leaves more load to the other replicas."
)


def list_options(state: PlanState, findings: Sequence[Finding]) -> Iterator[Option]:
    """Yield an option for each of a problem's worst victims that was restarted for being slow."""
    restarted = [each for each in findings if each.harm.request_s and any(_list_restarts(state, each))]
    for victim in list_victims(restarted)[:MAX_CHANGED]:
        own = [each for each in restarted if each.victim == victim]
        containers = {name for each in own for injury in _list_restarts(state, each) for name in injury.containers}
        probes = {
            each["name"]: {name: each["livenessProbe"].get(name) or default for name, default in _DEFAULTS.items()}
            for each in read_mapping(state.cluster.template(victim), "spec").get("containers") or ()
            if each.get("livenessProbe") and each["name"] in (containers or [each["name"]])
        }
        if probes and all(probe[name] >= value for probe in probes.values() for name, value in _PATIENT.items()):
            continue
        option = Option(
            ActionKind.RELAX_PROBE,
            f"Make the liveness probe of {victim} more patient: raise its timeoutSeconds and failureThreshold.",
            Draft(state),
            {each.subject: 1.0 for each in own},
            is_predicted=False,
            doubt="it ends the restarts, but not the slowdown",
            reason=_REASON,
            cost="A container that really hangs is restarted later.",
            topic=(victim,),
        )
        yield add_proposal(option, partial(_propose, state, victim, probes))


def _propose(state: PlanState, workload: str, probes: dict[str, dict[str, int]]) -> edits.Proposal:
    if len(probes) != 1:
        raise Blocked(f"it is not known which probe of {workload} failed")
    [(container, old)] = probes.items()
    new = {name: value for name, value in _PATIENT.items() if value > old[name]}
    return edits.propose_probe(state, workload, container, old, new)


def _list_restarts(state: PlanState, finding: Finding) -> Iterator[IncidentVictim]:
    """Yield the restarts after failed probes in a finding's shortages of CPU or I/O, or in its slow periods."""
    if finding.kind is not ResourceKind.COMPUTE or isinstance(finding, Dependency):
        return
    margin = timedelta(seconds=MARGIN_S)
    periods = finding.periods if isinstance(finding, ServiceSlowdown | CpuLimit | SlowRollout) else []
    for incident in state.findings.incidents:
        for injury in incident.victims:
            if injury.workload != finding.victim or not injury.failed_liveness:
                continue
            times = (each.at for each in injury.disruptions)
            was_slow = any(start <= at <= end + margin for at in times for start, end in periods)
            if was_slow or incident.id in finding.incidents:
                yield injury
