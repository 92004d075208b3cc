"""Where any load hurts, choose among doing nothing, plain nodes and a pool for batch work, by one forecast.

Separating two workloads there only shifts the load to other nodes, so one action answers all findings that follow the
load. ``docs/explanation/forecast.md`` explains the method and its limits.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from typing import Final

import numpy as np
from msgspec import structs

from featurestore.findings.cluster_load import ClusterLoad
from featurestore.records.finding_parts import ActionKind, Change, ComparedOption
from featurestore.records.findings import Finding, NoisyNeighbour, OvercommittedNode
from featurestore.records.incidents import ResourceKind
from featurestore.records.load_curves import follows_load
from pipeline.formats import format_number, format_share
from pipeline.objects.workloads import is_batch
from pipeline.records import Node
from rules.affinity.node_terms import HOSTNAME
from rules.affinity.recommendation_warnings import detect_autoscalers
from rules.affinity.replica_spreading import ZONE
from rules.remedies.comparison import DOING_NOTHING, describe_restraint
from rules.remedies.edits import require_order
from rules.remedies.model.errors import ErrorBoundary
from rules.remedies.model.forecast import Forecast, Layout, Outlook, runs_on_every_node
from rules.remedies.options import batch_pool
from rules.remedies.state import (
    NODE_PRICE,
    Draft,
    Option,
    PlanState,
    count_nodes,
    is_disruptive,
    join_names,
    warrants_nodes,
)

#: On smaller nodes, a single pod fills the node, and the remedies for single pairs work.
_MIN_NODE_CORES: Final = 4
#: New nodes are tried in steps of this share of the capacity, up to the largest share.
_GROWTH_STEP: Final = 0.1
_MAX_GROWTH: Final = 0.5
#: The sizes of the pools that are tried, as multiples of their members' mean usage.
_POOL_SIZES: Final = (1.0, 1.2, 1.4, 1.6, 1.8, 2.1, 2.5, 3.0)
#: A pool must remove this share of what the same nodes lose without it.
_MIN_POOL_GAIN: Final = 0.15
#: A pool may cost its members this share of their throughput, and make a service this much slower.
_MAX_THROUGHPUT_LOSS: Final = 0.2
_MAX_SLOWDOWN: Final = 0.1
#: It may raise the share of the pods that fit on no node by this much.
_MAX_PENDING: Final = 0.01
#: A workload with a smaller share of the cluster's CPU usage is not worth a restart.
_MIN_USAGE_SHARE: Final = 0.002
#: This many pools are checked against the safety rules.
_MAX_ATTEMPTS: Final = 6
#: The forecast for doing nothing must be within this factor of the recorded loss.
_MAX_MISMATCH: Final = 2.0
#: The error of a gain besides the scheduler's randomness, as a share of the gain.
_MODEL_ERROR: Final = 0.3
_CONTROL_PLANE: Final = "node-role.kubernetes.io/control-plane"
_PLATFORM_LABELS: Final = ("kubernetes.io/os", "kubernetes.io/arch")

_POOL_MECHANISM: Final = (
    "Latency rises ever faster with a node's load, so services gain much if batch work fills its own nodes instead."
)
_NODE_MECHANISM: Final = "Latency rises ever faster with a node's load, and more nodes lower the load of each."
_NODE_NOTES: Final = (
    "Pods move to the new nodes only as they are replaced. Measure again after that, before you add more.",
    "A node autoscaler removes nodes that no request needs, so raise its minimum.",
)
_POOL_RISK: Final = (
    "The label and the taint belong on a node group. A node that is replaced loses what kubectl has set, and the pool"
    " shrinks."
)
_FORECAST_NOTE: Final = "The gain is a forecast, whose accuracy has been tested only on simulated clusters."


def propose(state: PlanState) -> Option | None:
    """Answer the findings that follow the load, or return None if the forecast does not hold."""
    load = state.load
    if load is None or all(map(runs_on_every_node, load.curves)):
        return None
    covered = [finding for finding in state.unresolved if _follows_load(finding, load)]
    nodes = _Nodes(state, load)
    if not covered or nodes.new_cores < _MIN_NODE_CORES:
        return None
    ranking = _Ranking(state, load, nodes, may_add_nodes=warrants_nodes(covered))
    return _Proposal(state, ranking, covered).build() if ranking.holds else None


def _follows_load(finding: Finding, load: ClusterLoad) -> bool:
    if is_disruptive(finding) or finding.kind is not ResourceKind.COMPUTE:
        return False
    if isinstance(finding, OvercommittedNode):
        return not finding.is_joint_start
    if isinstance(finding, NoisyNeighbour):
        return follows_load(finding.victim, finding.signal, finding.resource, load.curves)
    return False


class _Nodes:
    """The present nodes, and those that could be added.

    Attributes:
        present: The nodes at busy times. If an autoscaler has removed some since, copies stand in for them.
        shared: Those that take any pod, have the usual platform, and have no other purpose.
        new: The nodes to add, in order. They are like the median shared node, and go to the zones with the fewest.
        counts: The numbers of new nodes to try.
        autoscaler: The name of what adds and removes nodes, or "".
    """

    def __init__(self, state: PlanState, load: ClusterLoad) -> None:
        self.present = [node for node in state.cluster.state.nodes if _count_cores([node])]
        self.present = self.present or [_sketch_node(name, cores) for name, cores in load.nodes.items()]
        self.shared = _list_shared(self.present)
        examples = sorted(self.shared or self.present, key=lambda node: node.capacity["cpu"])
        self._example = examples[len(examples) // 2]
        self._zones = Counter(node.labels[ZONE] for node in examples if ZONE in node.labels)
        self.new_cores = self._example.capacity["cpu"]
        self.capacity = max(_count_cores(self.present), load.busy_capacity)
        missing = int((self.capacity - _count_cores(self.present)) / self.new_cores)
        pods = (group[0].record.labels for group in state.cluster.state.pods.values() if group)
        taints = (taint.key for node in self.present for taint in node.taints)
        self.autoscaler = " and ".join(detect_autoscalers(state.cluster.view.nodes.labels, taints, pods))
        if missing and not self.autoscaler:
            self.autoscaler = "a node autoscaler or an operator"
        self.present += [self._copy_example(f"removed node {number}") for number in range(missing)]
        step = max(round(_GROWTH_STEP * self.capacity / self.new_cores), 1)
        most = max(math.ceil(_MAX_GROWTH * self.capacity / self.new_cores), step)
        self.counts = range(step, most + 1, step)
        self.new = [self._copy_example(f"new node {number}") for number in range(most)]

    def choose_pool(self, cores: float, excluded: Collection[str]) -> frozenset[str]:
        """Choose few shared nodes with about this many CPUs. The other pods keep all their zones, and two nodes."""
        remaining = list(self.shared)
        chosen = set()
        tolerance = min(node.capacity["cpu"] for node in remaining) / 2
        while len(remaining) > 2:
            zones = Counter(node.labels.get(ZONE) for node in remaining)
            suitable = [node for node in remaining if node.name not in excluded and zones[node.labels.get(ZONE)] > 1]
            fitting = [node for node in suitable if node.capacity["cpu"] <= cores + tolerance]
            if not fitting:
                break
            node = max(fitting, key=lambda node: (node.capacity["cpu"], zones[node.labels.get(ZONE)], node.name))
            remaining.remove(node)
            chosen.add(node.name)
            cores -= node.capacity["cpu"]
        return frozenset(chosen)

    def describe_new(self, count: int) -> str:
        """Return "2 nodes of 16 CPUs"."""
        return f"{count_nodes(count)} of {format_number(self.new_cores)} CPUs"

    def _copy_example(self, name: str) -> Node:
        labels = {**self._example.labels, HOSTNAME: name}
        if self._zones:
            labels[ZONE] = min(sorted(self._zones), key=self._zones.__getitem__)
            self._zones[labels[ZONE]] += 1
        return structs.replace(self._example, name=name, labels=labels, schedulable=True, ready=True)


def _list_shared(nodes: Sequence[Node]) -> list[Node]:
    """A control plane or a node with a GPU need not have a taint. Nor need one whose images differ, as on Windows."""
    untainted = [node for node in nodes if node.schedulable and node.ready and not node.taints]
    general = [node for node in untainted if not node.gpu_count and _CONTROL_PLANE not in node.labels]
    by_platform = defaultdict(list)
    for node in general:
        by_platform[tuple(map(node.labels.get, _PLATFORM_LABELS))].append(node)
    return max(by_platform.values(), key=len, default=[])


def _count_cores(nodes: Collection[Node]) -> float:
    return sum(node.capacity.get("cpu", 0.0) for node in nodes if node.allocatable.get("cpu"))


def _sketch_node(name: str, cores: float) -> Node:
    """Describe a node that only the windows show."""
    size = {"cpu": cores}
    return Node(name, "", "", {HOSTNAME: name}, (), {}, {}, size, size, schedulable=True, ready=True)


class _Ranking:
    """Compares layouts by the forecast.

    Attributes:
        today: The present layout.
        candidates: The workloads that a pool could take, the heaviest first.
        holds: Whether the forecast reproduces the recorded loss, or a change of the cluster explains the difference.
    """

    def __init__(self, state: PlanState, load: ClusterLoad, nodes: _Nodes, *, may_add_nodes: bool) -> None:
        self.nodes = nodes
        self.may_add_nodes = may_add_nodes
        self._workloads = load.workloads
        cores = np.bincount(load.workload, load.cores) / (load.step.max() + 1)
        self._usage = dict(zip(load.workloads, cores.tolist(), strict=True))
        services = set(load.workloads)
        self.candidates = []
        members = set()
        for workload in sorted(load.workloads, key=self._usage.__getitem__, reverse=True):
            with ErrorBoundary():
                if (
                    runs_on_every_node(workload)
                    or workload in load.curves
                    or batch_pool.serves_requests(state, workload)
                ):
                    continue
                services.remove(workload)
                if batch_pool.is_member(state, workload):
                    members.add(workload)
                if self._usage[workload] >= _MIN_USAGE_SHARE * cores.sum() and _may_be_batch_work(state, workload):
                    self.candidates.append(workload)
        pool = frozenset(node.name for node in nodes.present if batch_pool.is_in_pool(node))
        self.today = Layout(frozenset(node.name for node in nodes.present), pool, frozenset(members))
        cluster = state.cluster.with_nodes([*nodes.present, *nodes.new])
        self._forecast = Forecast(load, cluster, self.today, services)
        self._baseline, *_ = self._forecast.predict([self.today, *self._list_growth(self.today)])
        self.lost_s = self._forecast.recorded_loss_s
        expected_s = self._baseline.lost_s.mean()
        has_changed = bool(pool) or nodes.capacity > load.busy_capacity + nodes.new_cores / 2
        is_too_low = expected_s * _MAX_MISMATCH < self.lost_s and not has_changed
        self.holds = 0 < expected_s <= _MAX_MISMATCH * self.lost_s and not is_too_low

    def grow(self, layout: Layout, count: int) -> Layout:
        """Return a layout with this many new nodes outside its pool."""
        return layout._replace(nodes=self.today.nodes.union(node.name for node in self.nodes.new[:count]))

    def count_new(self, layout: Layout) -> int:
        """Return the number of a layout's new nodes."""
        return len(layout.nodes - self.today.nodes)

    def predict_gain(self, layout: Layout) -> tuple[float, float]:
        """Return the request time a day that a layout wins back, and its uncertainty."""
        baseline = self._baseline.lost_s
        # If the forecast overestimates today's loss, it overestimates the gain as much.
        gains = (baseline - self._predict(layout).lost_s) * min(self.lost_s / baseline.mean(), 1.0)
        return float(gains.mean()), math.hypot(_MODEL_ERROR * gains.mean(), gains.std(ddof=1))

    def predict_throughput_loss(self, layout: Layout, workloads: Collection[str]) -> float:
        """Return the share of their work that some workloads no longer get done. It is negative for a gain."""
        selected = np.isin(self._workloads, list(workloads))
        before = self._baseline.throughput[selected].sum()
        if not before:  # The sample of a large cluster has none of their pods.
            return self.predict_throughput_loss(layout, layout.members) if workloads != layout.members else 0.0
        return float(1 - self._predict(layout).throughput[selected].sum() / before)

    def choose_growth(self, layouts: Sequence[Layout]) -> Layout:
        """Return the layout whose gain most exceeds the price of its new nodes."""

        def subtract_price(layout: Layout) -> float:
            growth = self.count_new(layout) * self.nodes.new_cores / self.nodes.capacity
            return self.predict_gain(layout)[0] / self.lost_s - NODE_PRICE * growth

        return max((each for each in layouts if self.may_add_nodes or not self.count_new(each)), key=subtract_price)

    def choose_plain(self) -> Layout:
        """Return the best number of plain nodes, which may be none."""
        return self.choose_growth([self.today, *self._list_growth(self.today)])

    def choose_pool(self, members: Collection[str], excluded: Collection[str] = ()) -> Layout | str:
        """Return the best layout with a pool for some workloads, or else why no pool is worth it, as a clause.

        A pool of present nodes must be safe without any new node, so that it can be applied first.
        """
        layouts, problem = self._list_present_pools(members, excluded)
        self._forecast.predict(layouts)
        safe = [layout for layout in layouts if not self.find_harm(layout)]
        if safe:
            best = max(safe, key=self.predict_gain)
            layouts = [best, *self._list_growth(best)]
        else:
            problem = problem or self.find_harm(layouts[-1])
            layouts = [self._put_new_nodes_in_pool(each, members) for each in self._list_growth(self.today)]
        self._forecast.predict(layouts)
        useful = [layout for layout in layouts if not self.find_harm(layout) and self._beats_plain_nodes(layout)]
        plain = self.choose_plain()
        best = self.choose_growth([plain, *useful])
        if best is not plain:
            return best
        if safe:
            return "it would win back too little more than the same nodes without it"
        return f"{problem}; a pool of new nodes would not be worth them"

    def find_harm(self, layout: Layout) -> str:
        """Return the harm that a layout would do, as a clause, or ""."""
        outlook = self._predict(layout)
        baseline = self._baseline
        loss = self.predict_throughput_loss(layout, layout.members)
        if loss > _MAX_THROUGHPUT_LOSS:
            return f"batch work would lose {format_share(loss)} of its throughput"
        if outlook.pending_share > baseline.pending_share + _MAX_PENDING:
            return "more pods would stay Pending"
        if outlook.lost_s.mean() > baseline.lost_s.mean():
            return "the other nodes would be so full that the services lose more time"
        is_slower = outlook.latency > (1 + _MAX_SLOWDOWN) * baseline.latency
        if is_slower.any():
            return f"{self._workloads[is_slower.argmax()]} would become slower"
        return ""

    def _predict(self, layout: Layout) -> Outlook:
        return self._forecast.predict([layout])[0]

    def _list_growth(self, layout: Layout) -> list[Layout]:
        return [self.grow(layout, count) for count in self.nodes.counts]

    def _beats_plain_nodes(self, layout: Layout) -> bool:
        plain = self.grow(self.today, self.count_new(layout))
        return bool(self._predict(layout).lost_s.mean() < (1 - _MIN_POOL_GAIN) * self._predict(plain).lost_s.mean())

    def _put_new_nodes_in_pool(self, layout: Layout, members: Collection[str]) -> Layout:
        return Layout(layout.nodes, layout.pool | (layout.nodes - self.today.nodes), layout.members.union(members))

    def _list_present_pools(self, members: Collection[str], excluded: Collection[str]) -> tuple[list[Layout], str]:
        """Return pools of present nodes, the smallest first, or else none and the reason."""
        nodes = self.nodes
        today = self.today._replace(members=self.today.members.union(members))
        usage = sum(self._usage[name] for name in today.members)
        in_pool = _count_cores([node for node in nodes.present if node.name in today.pool])
        pools = [today.pool]
        if nodes.autoscaler:
            problem = f"{nodes.autoscaler} removes nodes, so the pool needs a node group of its own"
        elif len(nodes.shared) <= 2:
            problem = f"only {count_nodes(len(nodes.shared))} can take any pod, and the services need two"
        else:
            problem = "no suitable node can be spared" if excluded else "batch work is too small for a whole node"
            pools += [today.pool | nodes.choose_pool(size * usage - in_pool, excluded) for size in _POOL_SIZES]
        layouts = [today._replace(pool=pool) for pool in dict.fromkeys(pools) if pool]
        return layouts, "" if layouts else problem


def _may_be_batch_work(state: PlanState, workload: str) -> bool:
    """Return whether a workload that serves no requests is a Job, a CI runner, an aggressor, or has consented."""
    if state.cluster.is_deleted(workload):
        return False
    return is_batch(workload) or bool(state.list_caused_by(workload)) or batch_pool.consents(state, workload)


class _Proposal:
    """Finds the best layout that passes the safety rules, and describes it next to the other options."""

    def __init__(self, state: PlanState, ranking: _Ranking, covered: Sequence[Finding]) -> None:
        self._state = state
        self._ranking = ranking
        self._nodes = ranking.nodes
        self._covered = covered
        #: Why each node or workload cannot be a part of the pool.
        self._excluded: dict[str, str] = {}
        shared = [node.name for node in self._nodes.shared]
        for name in ranking.candidates:
            if reason := batch_pool.find_obstacle(state, name, shared):
                self._excluded[name] = reason
        self._rejected: list[str] = []

    def build(self) -> Option:
        """Return the action."""
        ranking = self._ranking
        layout, draft = self._find_pool() or self._add_plain_nodes()
        has_pool = layout.members != ranking.today.members or layout.pool != ranking.today.pool
        count = ranking.count_new(layout)
        layouts = [layout]
        if has_pool and layout.pool <= ranking.today.nodes:
            layouts.append(ranking.grow(layout, 0))
        notes = [*draft.notes, *_NODE_NOTES * bool(count)]
        if with_consent := self._find_further_gain(layout):
            layouts.append(with_consent)
            notes.insert(0, self._ask_for_consent(layout, with_consent))
        layouts.insert(2, ranking.grow(ranking.today, count or self._nodes.counts[0]))
        compared = [self._compare(each) for each in dict.fromkeys([*layouts, ranking.today])]
        if draft.changes:
            compared[0] = structs.replace(compared[0], restarted_pods=draft.restarted_pods)
            notes.append(_FORECAST_NOTE)
        if jobs := [name for name in ranking.candidates if is_batch(name) and self._state.list_caused_by(name)]:
            notes.append(describe_restraint(jobs, ResourceKind.COMPUTE).title)
        option = Option(
            ActionKind.BATCH_POOL if has_pool else ActionKind.ADD_NODES if count else ActionKind.REDUCE_USAGE,
            compared[0].title,
            replace(draft, notes=tuple(notes)),
            {finding.subject: 1.0 for finding in [*self._covered, *self._list_separated(layout)]},
            is_predicted=False,
            cost=self._describe_cost(layout),
            reason="Any pod's CPU load slows these services down, so separating two workloads would only shift it.",
            mechanism=_POOL_MECHANISM if has_pool else _NODE_MECHANISM,
            risks=[_POOL_RISK] if has_pool else [],
            rejected=[*self._rejected, *(f"Not in the pool: {reason}." for reason in self._excluded.values())],
            compared=compared,
        )
        return option if draft.changes else self._advise(option, with_consent)

    def _list_movable(self) -> list[str]:
        return [name for name in self._ranking.candidates if name not in self._excluded]

    def _find_pool(self) -> tuple[Layout, Draft] | None:
        """Try the best pool of the consenting workloads, and then the best without what turned out unsuitable."""
        result: Layout | str = ""
        for _ in range(_MAX_ATTEMPTS):
            members = [name for name in self._list_movable() if batch_pool.consents(self._state, name)]
            result = self._ranking.choose_pool(members, self._excluded) if members else self._explain_no_members()
            if isinstance(result, str):
                break
            try:
                return result, self._build_pool(result, members)
            except batch_pool.Unsuitable as reason:
                self._excluded[reason.subject] = result = str(reason)
        self._rejected.append(f"No pool for batch work: {result}.")
        return None

    def _explain_no_members(self) -> str:
        if not self._ranking.candidates:
            return "no Job, CI runner or other workload without requests uses much CPU"
        if not self._list_movable():
            return "no batch work can move"
        if not self._state.cluster.is_known:
            return "the Kubernetes API was not read, so it is unknown whose owners consent"
        return "no owner of batch work that can move has consented"

    def _build_pool(self, layout: Layout, members: Sequence[str]) -> Draft:
        ranking = self._ranking
        count = ranking.count_new(layout)
        if not layout.pool <= ranking.today.nodes:
            summary = (
                f"add {self._nodes.describe_new(count)}, as a node group of this fixed size with {batch_pool.MARKS}"
            )
            first_step = Change("nodes", summary, undo="Remove the nodes.")
            return batch_pool.use_new_nodes(self._state, self._nodes.new[:count], members, first_step)
        draft = batch_pool.use_present_nodes(self._state, sorted(layout.pool), members)
        by_hand = {change.target for change in draft.changes if not change.command}
        if by_hand and ranking.find_harm(ranking.grow(layout, 0)._replace(members=layout.members - by_hand)):
            # The commands alone would empty nodes that too little batch work then uses.
            summary = "first make their changes, which are listed below; the next plan then has the other commands"
            first_step = Change(join_names(sorted(by_hand)), summary)
            draft = require_order(replace(draft, state=self._state, changes=(first_step, *draft.changes)))
        return replace(draft, changes=(*draft.changes, *self._describe_plain_nodes(count)))

    def _add_plain_nodes(self) -> tuple[Layout, Draft]:
        layout = self._ranking.choose_plain()
        return layout, Draft(self._state, changes=self._describe_plain_nodes(self._ranking.count_new(layout)))

    def _describe_plain_nodes(self, count: int) -> tuple[Change, ...]:
        summary = f"add {self._nodes.describe_new(count)} for the services"
        return (Change("nodes", summary, undo="Drain and remove the new nodes."),) if count else ()

    def _find_further_gain(self, chosen: Layout) -> Layout | None:
        """Return the best pool if all owners consented, unless it needs more nodes and wins back no more."""
        ranking = self._ranking
        movable = self._list_movable()
        if all(batch_pool.consents(self._state, name) for name in movable):
            return None
        layout = ranking.choose_pool(movable, self._excluded)
        if isinstance(layout, str):
            self._rejected.append(f"No pool, even with the consent of all owners: {layout}.")
            return None
        if layout.pool <= ranking.today.nodes:
            layout = ranking.grow(layout, ranking.count_new(chosen))
        return layout if ranking.predict_gain(layout) > ranking.predict_gain(chosen) else None

    def _list_undecided(self, layout: Layout) -> list[str]:
        names = [name for name in self._ranking.candidates if name in layout.members]
        return [name for name in names if not batch_pool.consents(self._state, name)]

    def _ask_for_consent(self, chosen: Layout, with_consent: Layout) -> str:
        ranking = self._ranking
        further = (ranking.predict_gain(with_consent)[0] - ranking.predict_gain(chosen)[0]) / ranking.lost_s
        losses = self._list_losses(with_consent, self._list_undecided(with_consent))
        return (
            f"A further {format_share(further)} of the lost time could be won back if these workloads moved to a pool"
            f" for batch work, at this loss of throughput: {losses}."
            f' Their owners can agree with the annotation {batch_pool.CONSENT_ANNOTATION}: "true".'
        )

    def _list_losses(self, layout: Layout, workloads: Sequence[str]) -> str:
        losses = {name: max(self._ranking.predict_throughput_loss(layout, [name]), 0.0) for name in workloads}
        return ", ".join(f"{name} {format_share(loss)}" for name, loss in losses.items())

    def _list_separated(self, layout: Layout) -> Iterator[Finding]:
        """Yield the slowdowns through other resources that end because only the aggressor moves."""
        moved = layout.members - self._ranking.today.members
        for finding in self._state.unresolved:
            is_avoidable = not is_disruptive(finding) and not runs_on_every_node(finding.subject.victim)
            if finding.subject.aggressor in moved and is_avoidable:
                yield finding

    def _compare(self, layout: Layout) -> ComparedOption:
        ranking = self._ranking
        today = ranking.today
        if layout == today:
            return DOING_NOTHING
        count = ranking.count_new(layout)
        gain_s, error_s = ranking.predict_gain(layout)
        option = ComparedOption(
            title=f"Add {self._nodes.describe_new(count)}.",
            gain_share=gain_s / ranking.lost_s,
            gain_s_per_day=gain_s,
            gain_range_s_per_day=(max(gain_s - error_s, 0.0), min(gain_s + error_s, ranking.lost_s)),
            nodes=count,
        )
        if layout._replace(nodes=today.nodes) == today:
            return option
        title = f"Move batch work to a pool of {count_nodes(len(layout.pool))}"
        if not layout.pool <= today.nodes:
            title = f"Move batch work to a pool with {self._nodes.describe_new(count)} that you add"
        elif count:
            title += f", and add {self._nodes.describe_new(count)}"
        if self._list_undecided(layout):
            title += ", if all its owners consent"
        loss = max(ranking.predict_throughput_loss(layout, layout.members), 0.0)
        losers = f"Batch work: {format_share(loss)} of its throughput"
        return structs.replace(option, title=f"{title}.", restarted_pods=self._count_restarts(layout), losers=losers)

    def _count_restarts(self, layout: Layout) -> int:
        """Count the pods of the new members, and the others on the pool's new nodes."""
        today = self._ranking.today
        count = 0
        for workload, pods in self._state.cluster.state.pods.items():
            if is_batch(workload) or runs_on_every_node(workload) or workload in today.members:
                continue
            count += sum(workload in layout.members or pod.record.node in layout.pool - today.pool for pod in pods)
        return count

    def _describe_cost(self, layout: Layout) -> str:
        ranking = self._ranking
        sentences = []
        if count := ranking.count_new(layout):
            sentences.append(f"{format_share(count * self._nodes.new_cores / self._nodes.capacity)} more CPUs.")
        in_pool_today = ranking.today.members if ranking.today.pool else frozenset()
        if moved := [name for name in ranking.candidates if name in layout.members - in_pool_today]:
            loss = max(ranking.predict_throughput_loss(layout, layout.members), 0.0)
            sentences.append(
                f"Batch work loses {format_share(loss)} of its throughput: {self._list_losses(layout, moved)}."
            )
        return " ".join(sentences)

    def _advise(self, option: Option, with_consent: Layout | None) -> Option:
        """Word the choice to do nothing, or to ask for consent first."""
        title = "Leave the nodes as they are; neither new nodes nor a pool for batch work are worth their cost."
        if with_consent:
            title = (
                f"Ask the owners of {join_names(self._list_undecided(with_consent))} to allow a pool for batch work."
            )
        reason = f"each further tenth of the CPUs must win back {format_share(NODE_PRICE / 10)} of the lost time"
        if not self._ranking.may_add_nodes:
            reason = "all of these findings have the severity info"
        return replace(option, title=title, rejected=[f"No new nodes: {reason}.", *option.rejected])
