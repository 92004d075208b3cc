"""Say for each finding whether the webhook acts on it, and otherwise what prevents that.

The checks mirror those of the rule ``interference`` for a whole workload. A trial, or a pod's own labels and
annotations, can still change what one pod gets.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import replace
from datetime import datetime

import msgspec
import pyarrow as pa

from featurestore.records.actions import Action
from featurestore.records.findings import Finding, NoisyNeighbour
from featurestore.records.verdicts import Reason
from featurestore.snapshot import Snapshot, iter_rows, map_function_namespaces
from pipeline.formats import capitalize
from pipeline.objects.workloads import omit_kind
from pipeline.workload_names import WorkloadName, replace_names
from rules.affinity.pod_terms import find_term_obstacle
from rules.plugins.interference import FOLLOWS_LOAD
from rules.view.function_arrays import namespace_of
from rules.view.policy_settings import ADVISING_MODES, Policy
from rules.view.snapshot_conversion import read_load_pairs, read_workloads, select_cluster

#: The rule ``interference`` decides this for each pod, from the pods that run at that time.
BEST_NODE_NOTE = "A function's pod still joins a culprit if all other nodes are worse."


class WebhookStatus(msgspec.Struct, frozen=True):
    """What the webhook does about one finding.

    Attributes:
        acts: Whether new pods of the victim or of the aggressor get anti-affinity to the other.
        explanation: What it does, or all that prevents it, in sentences.
        setting: The first setting that prevents it, or "" if it acts or no setting would help.
    """

    acts: bool
    explanation: str
    setting: str = ""


def check_webhook(
    findings: Iterable[Finding],
    snapshot: Snapshot,
    cluster: str,
    policy: Policy,
    now: datetime,
    plan: Iterable[Action] = (),
) -> dict[str, WebhookStatus]:
    """Return the status of each of a cluster's findings by its ID, for a webhook that has the given policy."""
    tables = select_cluster(snapshot, cluster)
    is_stale = now - snapshot.created > policy.stale_after
    checker = _Checker(tables, _find_namespaces(snapshot, cluster, tables), policy, is_stale)
    inseparable = {rank for action in plan if action.is_inseparable for rank in action.findings}
    statuses = {}
    for finding in findings:
        status = checker.check(finding)
        if status.acts and isinstance(finding, NoisyNeighbour) and finding.rank in inseparable:
            explanation = f"{status.explanation} The plan found no safe way to separate them, so this may not help."
            status = WebhookStatus(True, explanation)
        statuses[finding.subject.id] = status
    return statuses


def explain_unavoidable(
    findings: Iterable[NoisyNeighbour], snapshot: Snapshot, cluster: str, policy: Policy
) -> dict[tuple[str, str], str]:
    """Say, by victim and aggressor, why even an enabled webhook would not protect a new pod of the victim."""
    tables = select_cluster(snapshot, cluster)
    enabled = replace(policy, mode="prefer", namespaces={}, is_served=True)
    checker = _Checker(tables, _find_namespaces(snapshot, cluster, tables), enabled, is_stale=False)
    obstacles = {}
    for finding in findings:
        status = checker.check(finding, only_victim=True)
        if not status.acts:
            obstacles[finding.victim, finding.aggressor] = status.explanation
        elif len(tables["nodes"]) == 1:
            obstacles[finding.victim, finding.aggressor] = "The cluster has only one node."
    return obstacles


def list_avoided(
    findings: Iterable[NoisyNeighbour], snapshot: Snapshot, cluster: str, policy: Policy
) -> set[tuple[str, str]]:
    """Return the victims and aggressors for which the webhook gives each new pod of the victim a term."""
    tables = select_cluster(snapshot, cluster)
    checker = _Checker(tables, _find_namespaces(snapshot, cluster, tables), policy, is_stale=False)
    return {(each.victim, each.aggressor) for each in findings if checker.check(each, only_victim=True).acts}


def _find_namespaces(snapshot: Snapshot, cluster: str, tables: Mapping[str, pa.Table]) -> dict[str, set[str]]:
    past = {function: {namespace} for function, namespace in map_function_namespaces(snapshot, cluster).items()}
    return {**past, **find_function_namespaces(tables["placements"])}


def find_function_namespaces(placements: pa.Table) -> Mapping[str, set[str]]:
    """Return the Kubernetes namespaces in which each function has pods. Imported pods may have no namespace."""
    namespaces: dict[str, set[str]] = defaultdict(set)
    for row in iter_rows(placements, ("function", "namespace")):
        if row["function"] and row["namespace"]:
            namespaces[row["function"]].add(row["namespace"])
    return namespaces


class _Checker:
    def __init__(
        self,
        tables: Mapping[str, pa.Table],
        function_namespaces: Mapping[str, set[str]],
        policy: Policy,
        is_stale: bool,
    ) -> None:
        self._workloads = read_workloads(tables)
        self._withheld = read_load_pairs(tables)
        self._function_namespaces = function_namespaces
        # A function that has no pod now will get one where the others run.
        self._usual_namespaces = set[str]().union(*function_namespaces.values()) or {""}
        self._policy = policy
        self._is_stale = is_stale

    def check(self, finding: Finding, *, only_victim: bool = False) -> WebhookStatus:
        """Return the status of the side that gets a term, or else of one that a setting would help.

        With `only_victim`, the webhook acts only if all new pods of the victim get a term.
        """
        if not isinstance(finding, NoisyNeighbour):
            return WebhookStatus(False, "The webhook only separates noisy neighbours. Follow the plan.")
        if finding.within_pod:
            return WebhookStatus(False, "No placement can end harm within one pod. Follow the plan.")
        if finding.reason == Reason.INCIDENT:
            return WebhookStatus(False, "The webhook does not act on a single incident. Follow the plan.")
        if finding.slowdown is not None and finding.slowdown < self._policy.min_slowdown:
            return WebhookStatus(False, "The mean latency rises too little for the webhook to act. Follow the plan.")
        if (finding.victim, finding.aggressor) in self._withheld:
            return WebhookStatus(
                False, f"The webhook adds no anti-affinity, because {FOLLOWS_LOAD}. Follow the plan."
            )
        sides = []
        for name, other in ((finding.victim, finding.aggressor), (finding.aggressor, finding.victim)):
            sides += [self._check_pods(name, namespace, other) for namespace in sorted(self._namespaces_of(name))]
            if only_victim:
                return min(sides, key=lambda status: status.acts)
        return max(sides, key=lambda status: (status.acts, bool(status.setting)))

    def _namespaces_of(self, name: str) -> set[str]:
        if name in self._workloads.names:
            return {namespace_of(name)}
        return self._function_namespaces.get(name, self._usual_namespaces)

    def _check_pods(self, name: str, namespace: str, other: str) -> WebhookStatus:
        """Check whether new pods of `name` in one namespace get a term against `other`."""
        if WorkloadName.parse(name).kind == "daemonset":
            return WebhookStatus(False, "The webhook never changes the pods of a DaemonSet. Follow the plan.")
        clause, setting = find_term_obstacle(
            namespace, other, self._namespaces_of(other), self._workloads, self._policy
        )
        if clause and not setting:
            return WebhookStatus(False, f"The webhook cannot act: {replace_names(clause, omit_kind)}.")
        obstacles = self._find_obstacles(namespace)
        if setting:
            obstacles[setting] = f"{capitalize(clause)}, or set the Helm value acrossNamespaces to true."
        if obstacles:
            explanation = " ".join([f"New pods of {name} get no anti-affinity to {other}.", *obstacles.values()])
            return WebhookStatus(False, explanation, setting=next(iter(obstacles)))
        explanation = f"New pods of {name} get anti-affinity to {other}. Running pods are not moved."
        return WebhookStatus(
            True, explanation if name in self._workloads.names else f"{explanation} {BEST_NODE_NOTE}"
        )

    def _find_obstacles(self, namespace: str) -> dict[str, str]:
        """Return a sentence for each setting that withholds all terms in a namespace."""
        policy = self._policy
        obstacles = {}
        if not policy.is_served:
            obstacles["serve.cluster"] = (
                "This webhook serves another cluster: run one whose serve.cluster names this cluster."
            )
        if namespace in policy.excluded_namespaces:
            obstacles["advice.excluded_namespaces"] = (
                f"Pods in {namespace} are never changed, because advice.excluded_namespaces lists it."
            )
            return obstacles
        mode = policy.mode_of(namespace, None)
        effect = "only observes" if mode == "observe" else "applies only declared requirements"
        if mode not in ADVISING_MODES and namespace in policy.namespaces:
            place = namespace if mode == "observe" else f"in {namespace}"
            obstacles["advice.namespaces"] = (
                f"The webhook {effect} {place}: set its mode in advice.namespaces to prefer."
            )
        elif mode not in ADVISING_MODES:
            obstacles["advice.mode"] = f"The webhook {effect}: set advice.mode (Helm value mode) to prefer."
        if self._is_stale:
            obstacles["advice.stale_after"] = "The snapshot is older than advice.stale_after: run colocate learn."
        return obstacles
