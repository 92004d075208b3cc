"""Find the changes to a release that remove its risks. Each change is played before it is proposed."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from featurestore.records.actions import Action
from featurestore.records.risks import Risk, RiskKind
from featurestore.snapshot import iter_rows
from pipeline.formats import format_cores
from pipeline.records import POD_TEMPLATE_PATHS
from remedies.model.cluster import Cluster, kind_of
from remedies.model.patches import apply_patch, read_mapping
from remedies.model.pod_cpu import read_amounts, read_total, round_up
from remedies.model.reservations import format_quantity, round_up_bytes
from remedies.outlook.cluster import read_table
from remedies.outlook.replicas import ManifestPods, list_sidecars
from remedies.outlook.turn import Turn, add_terms
from remedies.safety import MIN_SPREAD
from remedies.state import join_names
from rules.affinity.pod_terms import workload_term
from rules.affinity.recommendation_warnings import uses_karpenter
from rules.affinity.replica_spreading import ZONE
from rules.framework.advice import Expression, Json, PodTerm, PreferredNodeTerm, ResolvedTerm
from rules.gitops import wrap_template
from rules.view.workloads import LabelSelector

#: A term can send the replicas to a node with another risk. That risk then gets a term too, this many times.
_MAX_ATTEMPTS: Final = 3
_TERM_WEIGHT: Final = 100
#: A new memory limit is at least this many times the peak.
_MEMORY_MARGIN: Final = 1.1


@dataclass
class Fix:
    """The fix for one workload.

    Attributes:
        sentences: The advice.
        notes: Why there is no simpler fix, and what to know before the `action`.
        pod_spec: A strategic merge patch for the pod's ``spec``.
        owner_spec: The same for the other fields of the workload's ``spec``.
        action: A change to another workload or to a node.
    """

    sentences: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    pod_spec: Json = field(default_factory=dict)
    owner_spec: Json = field(default_factory=dict)
    action: Action | None = None

    def build_patch(self, turn: Turn) -> Json | None:
        """Return the patch for Kustomize, or None if the workload does not change."""
        target = turn.member.target
        if not self.pod_spec and not self.owner_spec:
            return None
        patch = wrap_template(target, {"spec": self.pod_spec}) if self.pod_spec else dict(target)
        return apply_patch(patch, {"spec": self.owner_spec})


def find_fixes(turns: Sequence[Turn]) -> list[Fix]:
    """Play the release again, with each workload's fix. Return the fixes in the order of the turns.

    A workload without a risk can get an affinity too. It avoids an open problem that is only a note, or the place
    that an earlier workload now avoids.
    """
    has_risk = any(turn.risks for turn in turns)
    if not has_risk and not any(_find_node_risks(turn, with_notes=True) for turn in turns):
        return [Fix() for _ in turns]
    fixes = []
    cluster = turns[0].before
    for turn in turns:
        fix, fixed = _fix_workload(turn, cluster)
        if fixed.placement.pending > turn.placement.pending:
            obstacle = f"{turn.replicas.workload} would then no longer fit"
            return [_fix_workload(each, each.before, obstacle)[0] for each in turns]
        if fixed.risks and not has_risk:  # Avoiding a note must not cause a risk.
            return [Fix() for _ in turns]
        fixes.append(fix)
        cluster = fixed.finish()
    return fixes


def _fix_workload(original: Turn, cluster: Cluster, obstacle: str = "") -> tuple[Fix, Turn]:
    """Return the fix, and the turn with it. With an `obstacle`, the pod is not changed."""
    fix = Fix()
    turn = original if cluster is original.before else replace(original, before=cluster)
    if original.placement.pending:
        return fix, turn
    if turn.list_low_limits():
        turn = _raise_limits(turn, fix, obstacle)
    if any(risk.kind is RiskKind.ROLLOUT for risk in (*original.risks, *turn.risks)):
        _unblock_rollout(turn, fix)
    original_risks = _find_node_risks(original, with_notes=False)
    # If the pods cannot avoid all open problems, they may still avoid their risks.
    for with_notes in (True, False):
        # The earlier fixes can free a node's memory. A culprit stays, and the pods may arrive in another order.
        earlier = _find_node_risks(original, with_notes=with_notes)
        lasting = [risk for risk in earlier if risk.kind is not RiskKind.MEMORY]
        risks = [*lasting, *_find_node_risks(turn, with_notes=with_notes)]
        if not risks:
            if original_risks:
                fix.sentences.append("With the fixes of the other workloads, its nodes have enough memory.")
            return fix, turn
        nodes = join_names(node for risk in risks for node in risk.nodes)
        if with_notes and _contradicts_patch(original, risks):
            continue
        moved, drawback = (turn, obstacle) if obstacle else _avoid_nodes(turn, risks, with_notes=with_notes)
        if not drawback:
            fix.pod_spec["affinity"] = moved.declared.spec["affinity"]
            reason = "" if earlier else ", where the other fixes leave room for it"
            fix.sentences.append(f"Give the pod this affinity, with which the scheduler would avoid {nodes}{reason}.")
            return fix, moved
    if original_risks:
        _fix_cause(risks, fix, turn.replicas)
        fix.notes.insert(0, f"The manifest gets no affinity of its own against {nodes}, because {drawback}.")
    return fix, turn


def _contradicts_patch(turn: Turn, risks: Sequence[Risk]) -> bool:
    """Return whether one of the risks or notes is on the node that the webhook's node terms favour most."""
    evaluation = turn.evaluation
    if not evaluation.steering or evaluation.combined is None:
        return False
    best = evaluation.view.nodes.names[evaluation.combined.order[0]]
    return any(best in risk.nodes for risk in risks)


def _find_node_risks(turn: Turn, *, with_notes: bool) -> list[Risk]:
    return turn.node_risks.find(turn.placement.most, with_notes=with_notes)


def _raise_limits(turn: Turn, fix: Fix, obstacle: str) -> Turn:
    workload = turn.replicas.workload
    limits = {}
    for resource in turn.list_low_limits():
        if resource == "memory":
            limits[resource] = format_quantity(round_up_bytes(_MEMORY_MARGIN * turn.usage.memory_peaks[workload]))
        else:
            limits[resource] = format_cores(round_up(turn.usage.cpu[workload][1]))
    change = " and ".join(f"the {name.replace('cpu', 'CPU')} limit to {amount}" for name, amount in limits.items())
    spec = turn.declared.spec
    containers = spec.get("containers") or []
    is_single = len(containers) == 1 and not list_sidecars(spec) and not spec.get("resources")
    # The usage is known only for the whole pod. In a custom resource, a merge patch would replace all containers.
    is_built_in = turn.member.target["kind"] in ("Pod", *POD_TEMPLATE_PATHS)
    if not is_single or not is_built_in or "name" not in containers[0]:
        fix.sentences.append(f"Raise {change}, for all containers of the pod together.")
        return turn

    [container] = turn.replicas.spec["containers"]
    resources = {"limits": limits}
    # A request that equals its limit follows it, so that the pod keeps its quality-of-service class.
    requests = {name: amount for name, amount in limits.items() if len(set(read_amounts(container, name))) == 1}
    # A default request of a LimitRange must be stated, or the API server would raise it to the new limit.
    effective = read_mapping(container, "resources", "requests")
    declared = read_mapping(containers[0], "resources", "requests")
    if requests := {name: effective[name] for name in limits if name in effective.keys() - declared} | requests:
        resources["requests"] = requests
    patch = {"containers": [{"name": container["name"], "resources": resources}]}
    raised = replace(turn, declared=turn.declared.with_spec(**apply_patch(spec, patch)))
    if raised.placement.pending:
        obstacle = raised.admission.obstacle or "the nodes would have no room for the pods"
    if obstacle:
        fix.sentences.append(f"Raising {change} would remove the risk, but {obstacle}.")
        return turn
    fix.sentences.append(f"Raise {change}.")
    fix.pod_spec |= patch
    return raised


def _unblock_rollout(turn: Turn, fix: Fix) -> None:
    if turn.member.target["kind"] == "Deployment" and turn.placement.wanted > 1:
        fix.sentences.append("Let the update stop one old pod first, and so run with one replica fewer.")
        fix.owner_spec["strategy"] = {"rollingUpdate": {"maxUnavailable": 1}}
    else:
        fix.sentences.append(
            "Set maxUnavailable to 1 if an interruption is acceptable, or else let two pods run at once."
        )


def _avoid_nodes(turn: Turn, risks: Sequence[Risk], *, with_notes: bool) -> tuple[Turn, str]:
    """Look for preferred terms with which all replicas fit, stay spread and meet no risk. See `NodeRisks.find`.

    Returns:
        The turn with those terms and "", or else the unchanged turn and a clause that says why there are none.
    """
    if turn.replicas.count is None:
        return turn, "a DaemonSet has a pod on each of its nodes"
    if any(risk.kind is RiskKind.CULPRIT and risk.workload == turn.node_risks.name for risk in risks):
        return turn, "it is the culprit itself"
    if any(turn.list_other_rules()) or any(turn.list_unmodelled()):
        return turn, "it is not known where else it can run"
    terms: list[ResolvedTerm] = []
    for _ in range(_MAX_ATTEMPTS):
        new_terms = [term for term in dict.fromkeys(_build_terms(turn, risks)) if term not in terms]
        if not new_terms:
            break
        terms += new_terms
        moved = replace(turn, declared=add_terms(turn.declared, terms))
        risks = _find_node_risks(moved, with_notes=with_notes)
        if not risks:
            obstacle = _find_drawback(turn, moved)
            return turn if obstacle else moved, obstacle
    if not terms:
        return turn, "that would need a list of nodes, which is too long or would soon be out of date"
    return turn, "the scheduler would still put a replica on a node with a risk"


def _build_terms(turn: Turn, risks: Sequence[Risk]) -> Iterator[PodTerm | PreferredNodeTerm]:
    """Prefer a term against the workload, which stays right when that workload moves."""
    policy = turn.member.evaluation.policy
    is_source = pc.field("workload").isin(pa.array([risk.workload for risk in risks], pa.string()))
    rows = iter_rows(read_table(turn.cluster, "selectors").filter(is_source))
    selectors = {row["workload"]: row["selector"] for row in rows}
    pods = iter_rows(read_table(turn.cluster, "placements").filter(is_source), ("workload", "node"))
    present = {(pod["workload"], pod["node"]) for pod in pods}
    for risk in risks:
        selector = LabelSelector.parse(selectors[risk.workload]) if risk.workload in selectors else None
        # Such a term has no effect between the runs of a CronJob, and none on a DaemonSet's nodes.
        is_present = all((risk.workload, node) in present for node in risk.nodes)
        if selector and is_present and kind_of(risk.workload) != "DaemonSet":
            yield workload_term(risk.workload, selector, turn.replicas.namespace, _TERM_WEIGHT, policy)
        elif not uses_karpenter(turn.cluster.view.nodes) and len(risk.nodes) <= policy.max_named_nodes:
            expressions = (Expression("metadata.name", "NotIn", (node,), field=True) for node in risk.nodes)
            yield PreferredNodeTerm(_TERM_WEIGHT, tuple(expressions))


def _find_drawback(turn: Turn, moved: Turn) -> str:
    """Require that all replicas fit on measured nodes, and keep the spread that the plan also requires."""
    if moved.placement.pending:
        return "some replicas would then not fit"
    if not turn.usage.is_measured[moved.placement.most > 0].all():
        return "the usage on the other nodes is not known"
    zones = turn.cluster.view.nodes.domains(ZONE)
    before = zones[turn.placement.counts > 0]
    after = zones[moved.placement.counts > 0]
    if len(set(after)) < len(set(before)):
        return "its replicas would run in fewer zones"
    if len(after) < MIN_SPREAD * len(before):
        return "its replicas would run on too few nodes"
    return ""


def _fix_cause(risks: Sequence[Risk], fix: Fix, replicas: ManifestPods) -> None:
    workload = replicas.workload
    actions = [risk.action for risk in risks if risk.action and (risk.action.changes or risk.kind != RiskKind.MEMORY)]
    if fix.pod_spec:  # An action was planned for the running template, and could contradict the patch.
        actions = [action for action in actions if all(change.target != workload for change in action.changes)]
    if actions and _has_requests_of(actions[0], replicas):
        fix.sentences.append(
            "The manifest already has the planned requests. The risk stays until the harm has ended."
        )
    elif actions:
        fix.action = actions[0]
        restart = f"; that restarts {join_names(fix.action.restarts)}" if fix.action.restarts else ""
        fix.sentences.append(f"{fix.action.title.removesuffix('.')}{restart}.")
        fix.notes += fix.action.notes
    elif risks[0].kind is RiskKind.NEIGHBOUR:
        fix.sentences.append(f"Make room for it on a node without {risks[0].workload}, or add a node.")
    elif risks[0].kind is not RiskKind.MEMORY:
        fix.sentences.append("Before the release, fix that problem; colocate scan shows how.")
    elif risks[0].workload:
        fix.sentences.append(f"Raise the memory request of {risks[0].workload} to its peak, or add a node.")
    else:
        fix.sentences.append("Add a node with enough memory.")


def _has_requests_of(action: Action, replicas: ManifestPods) -> bool:
    """Return whether an action only raises requests of the workload, and its manifest asks for at least as much."""
    requests = {f"{resource}_request": read_total(replicas.spec, resource).request for resource in ("cpu", "memory")}
    return (
        action.kind == "raise_request"
        and bool(action.changes)
        and all(
            change.target == replicas.workload
            and bool(change.pod_resources)
            and all(requests.get(name, -1.0) >= amount for name, amount in change.pod_resources.items())
            for change in action.changes
        )
    )
