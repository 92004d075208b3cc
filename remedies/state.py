"""The input of a remedy: the `PlanState` that it starts from, and how its findings are weighed."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from diagnosis.place.dependencies import group_callers
from featurestore.records.actions import Action, Change, ChosenFix
from featurestore.records.finding_parts import ContentionKind, CpuUsage, Severity
from featurestore.records.findings import Dependency, Finding, Findings, NoisyNeighbour, Subject
from featurestore.records.incidents import ResourceKind
from pipeline.formats import count_noun, format_cores
from pipeline.objects.workloads import is_batch
from pipeline.workload_names import FOREIGN_WORKLOAD, WorkloadName
from remedies.delivery.helm_values import ValuesFinder
from remedies.inputs.cluster_load import ClusterLoad
from remedies.model.cluster import Cluster
from remedies.model.errors import PlanSignal
from remedies.model.pod_cpu import Amounts, build_cpu_patch, read_total, round_up
from remedies.model.rollout import count_replicas
from rules.framework.advice import Json

#: An option resolves a finding if it removes this share of its slowdown.
MIN_SHARE: Final = 0.2
#: A small fix changes at most this many workloads.
MAX_CHANGED: Final = 3
#: The factor on a gain that only ranks options, because its model does not hold.
UNCERTAIN_GAIN: Final = 0.5
#: The discount for an option after which rollouts stall. One more setting avoids that, so it ranks above new nodes.
STALL_DISCOUNT: Final = 0.5
#: Puts kills and errors before any loss of time.
_DISRUPTION_S: Final = 1e12
#: A request that was advised before is repeated while it is at most this multiple of the need.
_MAX_HEADROOM: Final = 2.0
_MAX_NAMES: Final = 3


class Blocked(PlanSignal):
    """A change would be unsafe, would be rejected or would not work. The message is a clause that says why."""


@dataclass(frozen=True)
class WebhookTerms:
    """The anti-affinity that the webhook adds at present.

    Attributes:
        avoided: The victims and aggressors for which each new pod of the victim gets a term.
        label_prefix: The prefix of the label and the annotation with which a pod can opt out.
    """

    avoided: Collection[tuple[str, str]] = ()
    label_prefix: str = ""


@dataclass(frozen=True)
class PlanState:
    """What the actions so far have left.

    Attributes:
        findings: All findings.
        cluster: The cluster. It has no objects if the Kubernetes API was not read.
        usage: The measured CPU usage of the workloads in the findings.
        short_names: The name under which each workload is shown.
        unresolved: The findings that still need an action, the worst first.
        memory_peaks: The most memory that a pod of each workload used.
        team: The only namespace whose workloads may be changed or named, or "" for all.
        function_teams: The team of each function, or "" if it has none. Its name does not show that.
        charts: The charts that the user has supplied, by release as ``name`` or ``namespace/name``.
        helm_values: The proven values of the actions so far, by release.
        load: The recorded pods, if any load slows the cluster's services down.
        followed_plan: The actions whose values are repeated if that is safe. A team follows the cluster's plan.
        kept: The fixes that the service has last shown to the same readers.
        webhook: What the webhook does for new pods. Only the service knows that.
    """

    findings: Findings
    cluster: Cluster
    usage: Mapping[str, CpuUsage]
    short_names: Mapping[str, str]
    unresolved: Sequence[Finding] = ()
    memory_peaks: Mapping[str, float] = field(default_factory=dict)
    team: str = ""
    function_teams: Mapping[str, str] = field(default_factory=dict)
    charts: Mapping[str, ValuesFinder] = field(default_factory=dict)
    helm_values: Mapping[str, Json] = field(default_factory=dict)
    load: ClusterLoad | None = None
    followed_plan: Sequence[Action] = ()
    kept: Sequence[ChosenFix] = ()
    webhook: WebhookTerms = field(default_factory=WebhookTerms)

    @property
    def usable_memory(self) -> dict[str, float]:
        """What the pods of a node could hold when it ran out, if that was less than its allocatable memory."""
        occurrences = [each.worst for each in self.findings.findings if each.worst]
        return {each.node: each.usable_memory for each in occurrences if each.usable_memory}

    def team_of(self, workload: str) -> str:
        """Return the Kubernetes namespace to which a workload belongs."""
        return self.function_teams.get(workload, WorkloadName.parse(workload).namespace)

    def is_foreign(self, workload: str) -> bool:
        """Return whether this is the plan of a team to which the workload does not belong."""
        return self.team not in ("", self.team_of(workload))

    def is_fixed_at_origin(self, finding: Finding) -> bool:
        """Return whether a finding is inherited delay, for which the action against its origin is enough."""
        return (
            isinstance(finding, Dependency)
            and bool(finding.linked_id)
            and not any(map(self.is_foreign, finding.path))
        )

    def list_with_callers(self, finding: Finding) -> list[Finding]:
        """Return a finding, and the delay that was inherited from it."""
        if not finding.callers_cost_s_per_day:
            return [finding]
        return [finding, *filter(self.is_fixed_at_origin, group_callers(self.findings).get(finding.id, ()))]

    def describe(self, workload: str) -> str:
        """Return the words for a workload that may be foreign. A team reads its plan as it is written."""
        return FOREIGN_WORKLOAD if self.is_foreign(workload) else workload

    def next_pod(self, workload: str) -> Json:
        """Return a workload's next pod. Without a manifest, it has only the totals that the metrics show."""
        if pod := self.cluster.next_pod(workload):
            return pod
        cpu = Amounts()
        if usage := self.usage.get(workload):
            cpu = Amounts(usage.request_cores or 0.0, usage.limit_cores or 0.0)
        return build_cpu_patch({"containers": [{"name": "main"}]}, {"main": cpu})

    def request_of(self, workload: str) -> float:
        """Return the CPU request of a workload's next pod, in cores."""
        return read_total(self.next_pod(workload)["spec"]).request

    def count_pods(self, workload: str) -> int:
        """Return the number of a workload's pods."""
        if self.cluster.has_manifest(workload):
            return count_replicas(self.cluster, workload)
        if usage := self.usage.get(workload):
            return usage.pods
        return 1

    def has_left_culprit(self, finding: NoisyNeighbour) -> bool:
        """Return whether both sides of a finding run, but on different nodes. Batch work moves with each run."""
        if is_batch(finding.aggressor) or is_batch(finding.victim):
            return False
        are_running = bool(self.cluster.pods_of(finding.victim) and self.cluster.pods_of(finding.aggressor))
        return are_running and not self.cluster.find_shared_nodes(finding.victim, [finding.aggressor])

    def spreads_over_all_nodes(self, culprit: str) -> bool:
        """Return whether a culprit's pods reach every node, which those that run between its bursts do not show."""
        nodes = {node.name for node in self.cluster.state.nodes} or set(self.findings.nodes)
        if len(nodes) < 2:
            return False
        usage = self.usage.get(culprit)
        if (
            usage
            and not self.cluster.pods_of(culprit)
            and usage.pods >= len(nodes)
            and nodes <= set(usage.other_cores)
        ):
            return True
        caused = [each for each in self.findings.incidents if culprit in (one.workload for one in each.culprits)]
        latest = max((each.start for each in caused), default=None)
        return latest is not None and nodes <= {each.node for each in caused if each.last_seen >= latest}

    def list_caused_by(self, aggressor: str) -> list[NoisyNeighbour]:
        """Return the findings against an aggressor, including the resolved ones."""
        return [each for each in self.findings.findings if each.aggressor == aggressor]

    def list_relevant_peaks(self, workload: str) -> Mapping[str, float]:
        """Return the `memory_peaks` that a change to one side of a shortage must respect, and none for others.

        Any rollout can put a victim next to a culprit that has never harmed it, so that is no reason against one.
        """
        shortages = [each for each in self.findings.findings if each.kind is ResourceKind.MEMORY]
        own_culprits = {each.aggressor for each in shortages if workload in (each.victim, each.aggressor)}
        if not own_culprits:
            return {}
        if workload in own_culprits:
            return self.memory_peaks
        unrelated = {each.aggressor for each in shortages} - own_culprits
        return {name: peak for name, peak in self.memory_peaks.items() if name not in unrelated}

    def list_followed_changes(self, findings: Iterable[Finding]) -> list[Change]:
        """Return the changes that the `followed_plan` makes to the team's own objects for some findings."""
        ids = {finding.id for finding in findings}
        actions = [action for action in self.followed_plan if not ids.isdisjoint(action.finding_ids)]
        return [change for action in actions for change in action.changes if not self.is_foreign(change.target)]

    def find_followed_request(self, workload: str, resource: str, need: float) -> float | None:
        """Return a pod's request in the `followed_plan`, if that covers its need and is not far above it."""
        changes = [change for action in self.followed_plan for change in action.changes if change.target == workload]
        requests = filter(None, (change.pod_resources.get(f"{resource}_request") for change in changes))
        return next((request for request in requests if need <= request <= _MAX_HEADROOM * need), None)

    def round_up_cpu_usage(self, workload: str) -> float:
        """Return a CPU request in cores that covers what a pod of the workload uses while it is busy."""
        cores = self.usage[workload].busy_cores
        return self.find_followed_request(workload, "cpu", cores) or round_up(cores)

    def list_kept_fixes(self, findings: Iterable[Finding]) -> list[ChosenFix]:
        """Return the `kept` fixes for some findings, in the order of their plan."""
        ids = {finding.id for finding in findings}
        return [each for each in self.kept if not ids.isdisjoint(each.action.finding_ids)]

    def list_suffered_by(self, victim: str) -> list[NoisyNeighbour]:
        """Return the unresolved noisy neighbours of a victim."""
        return [each for each in self.unresolved if isinstance(each, NoisyNeighbour) and each.victim == victim]


def lost_seconds(finding: Finding) -> float:
    """Return the latency that a finding costs in a day, or 0 if that is unknown."""
    if isinstance(finding, NoisyNeighbour) and finding.is_from_pressure:
        return 0.0
    return max(finding.latency_cost_s_per_day or 0.0, 0.0)


def importance(finding: Finding) -> float:
    """Return a finding's `weigh_delay`, and far more for each kill or error."""
    return weigh_delay(finding) + _DISRUPTION_S * finding.disruptions


def weigh_delay(finding: Finding) -> float:
    """Return the request time that a finding costs or else its waiting, unless only batch work waits.

    The delay of the victim's callers is added.
    Findings without any of these come last, in the order of their slowdowns.
    """
    seconds = lost_seconds(finding)
    if isinstance(finding, NoisyNeighbour) and not seconds and not is_batch(finding.victim):
        seconds = finding.wait_s_per_day or 0.0
    seconds += finding.callers_cost_s_per_day or 0.0
    slowdown = max(finding.slowdown or 0.0, 0.01)
    return max(seconds, 1e-6 * slowdown)


def is_disruptive(finding: Finding) -> bool:
    """Return whether a finding has cost pods or has made requests fail."""
    return finding.disruptions > 0


def warrants_nodes(findings: Iterable[Finding]) -> bool:
    """Return whether any of the findings matters enough to pay for nodes."""
    return any(is_disruptive(finding) or finding.severity is not Severity.INFO for finding in findings)


def is_cpu_wait(finding: NoisyNeighbour) -> bool:
    """Return whether there is evidence that the victim waits for a CPU."""
    return finding.contention is not None and finding.contention.kind is ContentionKind.CPU_WAIT


def share_on_node(findings: Iterable[NoisyNeighbour]) -> dict[Subject, float]:
    """Return the share of each slowdown that ends when the two workloads run on different nodes."""
    shares = {}
    for finding in findings:
        remote = finding.remote_slowdown or 0.0
        remaining = remote / max(finding.slowdown or 0.0, 1e-9)
        shares[finding.subject] = max(1 - remaining, MIN_SHARE)
    return shares


def list_victims(findings: Iterable[Finding]) -> list[str]:
    """Return the distinct victims of the findings."""
    return list(dict.fromkeys(finding.victim for finding in findings))


def join_names(names: Iterable[str]) -> str:
    """Join distinct names for a sentence: "a, b and 4 more"."""
    shown = list(dict.fromkeys(names))
    if len(shown) > _MAX_NAMES:
        omitted = shown[_MAX_NAMES - 1 :]
        shown[_MAX_NAMES - 1 :] = [f"{len(omitted):,} more"]
    if len(shown) <= 1:
        return "".join(shown)
    last = shown.pop()
    return f"{', '.join(shown)} and {last}"


def count_nodes(count: int) -> str:
    """Return "1 node" or "2 nodes"."""
    return count_noun(count, "node")


def describe_step(old: float, new: float) -> str:
    """Describe a change of an amount of CPU: "100m → 1"."""
    return f"{format_cores(old)} → {format_cores(new)}"
