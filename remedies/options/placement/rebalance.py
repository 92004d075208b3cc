"""Where any load hurts, choose among doing nothing, plain nodes and a pool for batch work, by one forecast.

Separating two workloads there only shifts the load to other nodes, so one action answers all findings that follow the
load. ``docs/explanation/forecast.md`` explains the method and its limits.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from statistics import median_high
from typing import Final, NamedTuple

import numpy as np
from msgspec import structs

from featurestore.records.actions import DOING_NOTHING, ActionKind, Change, ComparedOption
from featurestore.records.findings import Crowding, Finding, NoisyNeighbour, OvercommittedNode
from featurestore.records.incidents import ResourceKind
from featurestore.records.load_curves import follows_load
from pipeline.formats import format_number, format_share
from pipeline.objects.workloads import is_batch
from pipeline.records import Node
from remedies.drafts import Draft, Option
from remedies.edits import require_order
from remedies.inputs.cluster_load import ClusterLoad
from remedies.model.errors import ErrorBoundary
from remedies.model.forecast import Forecast, Layout, LayoutForecast, runs_on_every_node
from remedies.options.placement import batch_pool, node_groups
from remedies.state import (
    MAX_CHANGED,
    Blocked,
    PlanState,
    count_nodes,
    importance,
    is_disruptive,
    join_names,
    warrants_nodes,
)
from rules.affinity.node_terms import HOSTNAME
from rules.affinity.recommendation_warnings import detect_autoscalers
from rules.affinity.replica_spreading import ZONE

#: On smaller nodes, a single pod fills the node, and the remedies for single pairs work.
_MIN_NODE_CORES: Final = 4
#: Each tenth of net new capacity must win back this share of the time that requests take without interference.
#: That time is the same after a plan, so a plan's success does not make further nodes look better.
_PRICE_OF_A_TENTH: Final = 0.05
#: New nodes are tried in steps of this share of the capacity, up to the largest share.
_GROWTH_STEP: Final = 0.1
_MAX_GROWTH: Final = 0.5
#: The sizes of the pools that are tried, as multiples of their members' mean usage.
_POOL_SIZES: Final = (1.0, 1.2, 1.4, 1.6, 1.8, 2.1, 2.5, 3.0)
#: In a cluster of fewer nodes, whole nodes are too coarse to fit a pool to its members. It gets nodes of half the
#: size, if those have at least this many CPUs.
_FEW_NODES: Final = 20
_MIN_HALF_CORES: Final = 8
#: A pool must remove this share of what the same nodes lose without it.
_MIN_POOL_GAIN: Final = 0.15
#: A pool may cost its members this share of their throughput, and make a service this much slower.
_MAX_THROUGHPUT_LOSS: Final = 0.25
_MAX_SLOWDOWN: Final = 0.1
#: It may raise the share of the pods that fit on no node by this much. The forecast has neither the surge of
#: rollouts nor a busier day, so the true rise is several times larger.
_MAX_PENDING: Final = 0.002
#: A workload with a smaller share of the cluster's CPU usage is not worth a restart.
_MIN_USAGE_SHARE: Final = 0.002
#: This many pools are checked against the safety rules.
_MAX_ATTEMPTS: Final = 10
#: If the pods do not fit after the old group has shrunk, the next attempt removes this share of those CPUs.
_SHRINK_BACKOFF: Final = 0.75
#: The forecast for doing nothing must be within this factor of the recorded loss.
_MAX_MISMATCH: Final = 2.0
#: The error of a gain besides the scheduler's randomness, as a share of the gain.
_MODEL_ERROR: Final = 0.3
_CONTROL_PLANE: Final = "node-role.kubernetes.io/control-plane"
_PLATFORM_LABELS: Final = ("kubernetes.io/os", "kubernetes.io/arch")

_REASON: Final = "Any pod's CPU load slows these services down, so separating two workloads would only shift it."
_POOL_MECHANISM: Final = (
    "Latency rises ever faster with a node's load, so services gain much if batch work fills its own nodes instead."
)
_NODE_MECHANISM: Final = "Latency rises ever faster with a node's load, and more nodes lower the load of each."
_NODE_NOTE: Final = (
    "Pods move to the new nodes only as they are replaced. Measure again after that, before you add more."
)
_AUTOSCALER_NOTE: Final = "A node autoscaler removes nodes that no request needs, so keep {} CPUs for the services."
_KARPENTER_NOTE: Final = (
    "Karpenter keeps a fixed number of nodes only in a NodePool with replicas, which needs version 1.8 and the"
    " feature gate StaticCapacity."
)
_FIXED_SIZE_NOTE: Final = "A cluster of fixed size can form the group from nodes that you have emptied."
_FORECAST_NOTE: Final = "The gain is a forecast, whose accuracy has been tested only on simulated clusters."


def propose(state: PlanState) -> Option | None:
    """Answer the findings that follow the load, or return None if the remedies for single pairs should."""
    load = state.load
    covered = [finding for finding in state.unresolved if is_forecast(state, finding)]
    if load is None or not covered:
        return None
    nodes = _Nodes(state, load)
    ranking = _Ranking(state, load, nodes, may_add_nodes=warrants_nodes(covered))
    if ranking.holds:
        return _Proposal(state, ranking, covered).build()
    return _advise_without_forecast(state, covered) if _has_many_causes(covered) else None


def _has_many_causes(findings: Sequence[Finding]) -> bool:
    """Return whether there are more than a few causes, none of which does most of the harm."""
    harm = defaultdict[str, float](float)
    for finding in findings:
        harm[finding.subject.aggressor or finding.cause] += importance(finding)
    return len(harm) > MAX_CHANGED and max(harm.values()) < sum(harm.values()) / 2


def _advise_without_forecast(state: PlanState, covered: Sequence[Finding]) -> Option:
    """A fix for each problem would pass the load on to other services, and its requests would leave pods Pending."""
    return Option(
        ActionKind.REDUCE_USAGE,
        "Lower the CPU load of the nodes: run less batch work at once, or try more nodes and measure again.",
        Draft(state),
        {finding.subject: 1.0 for finding in covered},
        is_predicted=False,
        doubt="the forecast does not reproduce the recorded loss",
        reason=_REASON,
        mechanism=_NODE_MECHANISM,
    )


def is_forecast(state: PlanState, finding: Finding) -> bool:
    """Return whether a finding follows the load in a cluster in which any load hurts."""
    load = state.load
    if load is None or is_disruptive(finding) or finding.kind is not ResourceKind.COMPUTE:
        return False
    if all(map(runs_on_every_node, load.curves)) or median_high(load.nodes.values() or [0]) < _MIN_NODE_CORES:
        return False
    if isinstance(finding, OvercommittedNode):
        return not finding.is_joint_start
    if isinstance(finding, NoisyNeighbour):
        return follows_load(finding.victim, finding.signal, finding.resource, load.curves)
    return isinstance(finding, Crowding)


class _Nodes:
    """The present nodes, and those that could be added.

    Attributes:
        present: The nodes at busy times. If an autoscaler has removed some since, copies stand in for them.
        shared: Those that take any pod, have the usual platform, and have no other purpose.
        new: The plain nodes to add, in order. They are like the median shared node.
        for_pool: The nodes to add to the pool, in order.
        counts: The numbers of net new nodes to try.
        has_karpenter: Whether Karpenter adds and removes nodes.
        is_autoscaled: Whether anything does.
        pinned: Why each node cannot be removed, as a clause.
    """

    def __init__(self, state: PlanState, load: ClusterLoad) -> None:
        self.present = [node for node in state.cluster.state.nodes if _count_cores([node])]
        self.present = self.present or [_sketch_node(name, cores) for name, cores in load.nodes.items()]
        self.shared = _list_shared(self.present)
        examples = sorted(self.shared or self.present, key=lambda node: node.capacity["cpu"])
        example = examples[len(examples) // 2]
        self._zones = Counter(node.labels[ZONE] for node in examples if ZONE in node.labels)
        self.new_cores = example.capacity["cpu"]
        self.capacity = max(_count_cores(self.present), load.busy_capacity)
        missing = int((self.capacity - _count_cores(self.present)) / self.new_cores)
        pods = (group[0].record.labels for group in state.cluster.state.pods.values() if group)
        taints = (taint.key for node in self.present for taint in node.taints)
        autoscalers = detect_autoscalers(state.cluster.view.nodes.labels, taints, pods)
        self.has_karpenter = "Karpenter" in autoscalers
        self.is_autoscaled = bool(autoscalers or missing)
        self.pinned = _find_pinned_nodes(state)
        self.present += self._copy(example, "removed node", missing)
        step = max(round(_GROWTH_STEP * self.capacity / self.new_cores), 1)
        most = max(math.ceil(_MAX_GROWTH * self.capacity / self.new_cores), step)
        self.counts = range(step, most + 1, step)
        self.new = self._copy(example, "new node", most)
        pool_example = self._choose_pool_example(example)
        self.for_pool = self._copy(pool_example, "pool node", math.ceil(self.capacity / pool_example.capacity["cpu"]))
        self.all = [*self.present, *self.new, *self.for_pool]

    def count_cores(self, names: Collection[str]) -> float:
        """Return the CPUs of some present or new nodes."""
        return _count_cores([node for node in self.all if node.name in names])

    def choose_removed(self, cores: float) -> frozenset[str]:
        """Choose the fewest shared nodes with up to this many CPUs. The services keep each zone, and two nodes."""
        by_zone = defaultdict(list)
        for node in self.shared:
            by_zone[node.labels.get(ZONE)].append(node)
        # Among nodes of one size, those of the largest zone go first. The first node of each zone stays.
        candidates = []
        for nodes in by_zone.values():
            nodes.sort(key=lambda node: (node.name not in self.pinned, node.capacity["cpu"]))
            for position, node in enumerate(nodes[1:]):
                candidates.append((-node.capacity["cpu"], -position, node.name, node.capacity["cpu"]))
        chosen: set[str] = set()
        for *_, name, size in sorted(candidates):
            if name not in self.pinned and size <= cores and len(self.shared) - len(chosen) > 2:
                chosen.add(name)
                cores -= size
        return frozenset(chosen)

    def _choose_pool_example(self, usual: Node) -> Node:
        if present := next(filter(batch_pool.is_in_pool, self.present), None):
            # The forecast adds the effects of the label and the taint itself.
            labels = {key: value for key, value in present.labels.items() if key != batch_pool.TAINT.key}
            return structs.replace(present, labels=labels, taints=())
        # A NodePool names an instance type, and only the types of the present nodes are known.
        if self.has_karpenter or len(self.present) >= _FEW_NODES or self.new_cores < 2 * _MIN_HALF_CORES:
            return usual
        labels = {key: value for key, value in usual.labels.items() if not key.endswith("/instance-type")}
        return structs.replace(
            usual, labels=labels, capacity=_halve(usual.capacity), allocatable=_halve(usual.allocatable)
        )

    def _copy(self, example: Node, prefix: str, count: int) -> list[Node]:
        """Return copies of a node, each in the zone that then has the fewest nodes."""
        zones = self._zones.copy()
        copies = []
        for number in range(count):
            name = f"{prefix} {number}"
            labels = {**example.labels, HOSTNAME: name}
            if zones:
                labels[ZONE] = min(sorted(zones), key=zones.__getitem__)
                zones[labels[ZONE]] += 1
            copies.append(structs.replace(example, name=name, labels=labels, schedulable=True, ready=True))
        return copies


def _halve(resources: Mapping[str, float]) -> dict[str, float]:
    """The limit on pods is a setting of the kubelet, so a smaller node can keep it."""
    return {name: amount if name == "pods" else amount / 2 for name, amount in resources.items()}


def _find_pinned_nodes(state: PlanState) -> dict[str, str]:
    pinned: dict[str, str] = {}
    for workload in filter(state.cluster.pods_of, state.cluster.state.pods):
        with ErrorBoundary() as failure:
            reason = node_groups.explain_pinning(state, workload)
        if failure.reason:
            reason = f"for {workload}, {failure.reason}"
        if reason:
            pinned |= dict.fromkeys(state.cluster.nodes_of(workload), reason)
    return pinned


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


def _describe_today(state: PlanState, load: ClusterLoad, nodes: _Nodes) -> tuple[Layout, set[str]]:
    """Return the present layout, and the workloads that the forecast treats as services."""
    services = set(load.workloads)
    members = set()
    for workload in load.workloads:
        with ErrorBoundary():
            if runs_on_every_node(workload) or workload in load.curves or batch_pool.serves_requests(state, workload):
                continue
            services.remove(workload)
            if batch_pool.is_member(state, workload):
                members.add(workload)
    pool = frozenset(node.name for node in nodes.present if batch_pool.is_in_pool(node))
    return Layout(frozenset(node.name for node in nodes.present), pool, frozenset(members)), services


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
        self._load = load
        self._workloads = load.workloads
        cores = np.bincount(load.workload, load.cores) / (load.step.max() + 1)
        self._usage = dict(zip(load.workloads, cores.tolist(), strict=True))
        self.today, services = _describe_today(state, load, nodes)
        self.candidates = []
        for workload in sorted(load.workloads, key=self._usage.__getitem__, reverse=True):
            is_heavy = self._usage[workload] >= _MIN_USAGE_SHARE * cores.sum()
            with ErrorBoundary():
                if workload not in services and is_heavy and _may_be_batch_work(state, workload):
                    self.candidates.append(workload)
        cluster = state.cluster.with_nodes(nodes.all)
        self._forecast = Forecast(load, cluster, self.today, services)
        self._plain = [self.grow(count) for count in (0, *nodes.counts)]
        self._baseline, *_ = self._forecast.predict(self._plain)
        self.lost_s = self._forecast.recorded_loss_s
        self.latency_s = self._forecast.recorded_latency_s
        expected_s = self._baseline.lost_s.mean()
        has_changed = bool(self.today.pool) or nodes.capacity > load.busy_capacity + nodes.new_cores / 2
        is_too_low = expected_s * _MAX_MISMATCH < self.lost_s and not has_changed
        self.holds = 0 < expected_s <= _MAX_MISMATCH * self.lost_s and not is_too_low

    def grow(self, count: int) -> Layout:
        """Return the present layout with this many plain new nodes."""
        return self.today._replace(nodes=self.today.nodes.union(node.name for node in self.nodes.new[:count]))

    def count_net_cores(self, layout: Layout) -> float:
        """Return the CPUs that a layout adds, less those that it removes."""
        return self.nodes.count_cores(layout.nodes) - self.nodes.count_cores(self.today.nodes)

    def count_net_nodes(self, layout: Layout) -> int:
        """Return `count_net_cores` as a number of plain nodes, rounded up."""
        return max(math.ceil(self.count_net_cores(layout) / self.nodes.new_cores), 0)

    def predict_gain(self, layout: Layout) -> tuple[float, float]:
        """Return the request time a day that a layout wins back, and its uncertainty."""
        gains = self._calibration * (self._baseline.lost_s - self._predict(layout).lost_s)
        return float(gains.mean()), math.hypot(_MODEL_ERROR * gains.mean(), gains.std(ddof=1))

    def predict_throughput_loss(self, layout: Layout, workloads: Collection[str]) -> float:
        """Return the share of their work that some workloads no longer get done. It is negative for a gain."""
        selected = np.isin(self._workloads, list(workloads))
        before = self._baseline.throughput[selected].sum()
        if not before:  # The sample of a large cluster has none of their pods.
            return self.predict_throughput_loss(layout, layout.members) if workloads != layout.members else 0.0
        return float(1 - self._predict(layout).throughput[selected].sum() / before)

    def subtract_price(self, layout: Layout) -> float:
        """Return a layout's gain less the price of its net new capacity, in the unit of `LayoutForecast.slowdown`."""
        tenths = 10 * self.count_net_cores(layout) / self.nodes.capacity
        if tenths > 0 and not self.may_add_nodes:
            return -math.inf
        gain = self._calibration * (self._baseline.slowdown - self._predict(layout).slowdown)
        if self.today.pool and self.today.members:
            # The plan for the pool has rejected further nodes. One busier day should not reverse a close decision.
            gain *= 1 - _MODEL_ERROR
        return gain - _PRICE_OF_A_TENTH * tenths

    def choose_plain(self) -> Layout:
        """Return the best number of plain nodes, which may be none."""
        return max(self._plain, key=self.subtract_price)

    def choose_pool(self, members: Collection[str], removable_cores: float) -> Layout | str:
        """Return the best layout with a pool for some workloads, or else why no pool is worth it, as a clause."""
        layouts = list(dict.fromkeys(self._list_pools(self.today.members.union(members), removable_cores)))
        self._forecast.predict(layouts)
        safe = [layout for layout in layouts if not self.find_harm(layout)]
        if not safe:
            return self.find_harm(layouts[-1])
        useful = list(filter(self._beats_plain_nodes, safe))
        if not useful:
            return "it would win back too little more than the same nodes without it"
        best = max(useful, key=self.subtract_price)
        if self.subtract_price(best) <= self.subtract_price(self.choose_plain()):
            return "it would not be worth its new nodes"
        return best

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

    def _predict(self, layout: Layout) -> LayoutForecast:
        return self._forecast.predict([layout])[0]

    @property
    def _calibration(self) -> float:
        """If the forecast overestimates today's loss, it overestimates a gain as much."""
        return min(self.lost_s / float(self._baseline.lost_s.mean()), 1.0)

    def _beats_plain_nodes(self, layout: Layout) -> bool:
        cores = list(map(self.count_net_cores, self._plain))
        lost_s = [self._predict(plain).lost_s.mean() for plain in self._plain]
        without_pool_s = np.interp(self.count_net_cores(layout), cores, lost_s)
        return bool(self._predict(layout).lost_s.mean() < (1 - _MIN_POOL_GAIN) * without_pool_s)

    def _list_pools(self, members: frozenset[str], removable_cores: float) -> Iterator[Layout]:
        """Yield each size of the pool with each net growth. The old group shrinks or grows by the difference."""
        nodes = self.nodes
        today = self.today
        usage = sum(self._usage[name] for name in members)
        in_pool = nodes.count_cores(today.pool)
        # The old group has not yet shrunk for a pool that has no members.
        unused = 0.0 if today.members else in_pool
        outside = sum(node.allocatable.get("cpu", 0.0) for node in nodes.present if node.name not in today.pool)
        spare_cores = outside - self._load.count_needed_cores(without=members)
        node_cores = nodes.for_pool[0].capacity["cpu"]
        # Sizes are rounded up, because the pods that do not fit in the pool return to the services' nodes.
        sizes = [math.ceil((factor * usage - in_pool) / node_cores) for factor in _POOL_SIZES]
        for size in np.unique(np.clip(sizes, 0, len(nodes.for_pool))).tolist():
            pool = today.pool.union(node.name for node in nodes.for_pool[:size])
            for growth in (0, *nodes.counts):
                surplus = size * node_cores + unused - growth * nodes.new_cores
                plain = max(int(-surplus / nodes.new_cores), 0)
                removed = nodes.choose_removed(min(surplus, removable_cores, spare_cores))
                yield Layout((self.grow(plain).nodes | pool) - removed, pool, members)


def _may_be_batch_work(state: PlanState, workload: str) -> bool:
    """Return whether a workload that serves no requests is a Job, a CI runner, an aggressor, or has consented."""
    if state.cluster.is_deleted(workload):
        return False
    return is_batch(workload) or bool(state.list_caused_by(workload)) or batch_pool.consents(state, workload)


class _Choice(NamedTuple):
    """A layout, the changes that lead to it, and what removing its old nodes costs."""

    layout: Layout
    draft: Draft
    evicted_pods: int = 0
    risks: Sequence[str] = ()


class _Proposal:
    """Finds the best layout that passes the safety rules, and describes it next to the other options."""

    def __init__(self, state: PlanState, ranking: _Ranking, covered: Sequence[Finding]) -> None:
        self._state = state
        self._ranking = ranking
        self._nodes = ranking.nodes
        self._covered = covered
        #: Why each workload cannot be a member of the pool.
        self._excluded: dict[str, str] = {}
        shared = [node.name for node in self._nodes.shared]
        for name in ranking.candidates:
            if reason := batch_pool.find_obstacle(state, name, shared):
                self._excluded[name] = reason
        self._rejected: list[str] = []

    def build(self) -> Option:
        """Return the action."""
        ranking = self._ranking
        movable = [name for name in ranking.candidates if name not in self._excluded]
        consenting = [name for name in movable if batch_pool.consents(self._state, name)]
        plain = self._add_plain_nodes(ranking.choose_plain())
        pool = self._find_pool(consenting, "No pool for batch work") if consenting or not movable else None
        chosen = pool or plain
        if consenting == movable:
            return self._describe(chosen)
        best = self._find_pool(movable, "No pool, even with the consent of all owners")
        is_better = best and ranking.subtract_price(best.layout) > ranking.subtract_price(chosen.layout)
        if best is None or not is_better or not self._list_undecided(best.layout):
            return self._describe(chosen)
        if pool is None:
            return self._offer(best, plain)
        notes = (self._describe_further_gain(best), *pool.draft.notes)
        return self._describe(pool._replace(draft=replace(pool.draft, notes=notes)), best)

    def _find_pool(self, workloads: Sequence[str], rejection: str) -> _Choice | None:
        """Try the best pool, and then the best without an unsuitable member, or with more of the old nodes."""
        result: Layout | str = ""
        removable_cores = math.inf
        for _ in range(_MAX_ATTEMPTS):
            members = [name for name in workloads if name not in self._excluded]
            result = self._ranking.choose_pool(members, removable_cores) if members else self._explain_no_members()
            if isinstance(result, str):
                break
            removed = self._ranking.today.nodes - result.nodes
            try:
                return self._build_pool(result, members, removed)
            except batch_pool.Unsuitable as reason:
                self._excluded[reason.subject] = result = str(reason)
            except Blocked as reason:
                removable_cores = _SHRINK_BACKOFF * self._nodes.count_cores(removed)
                result = str(reason)
                self._rejected.append(f"The old node group cannot shrink by {count_nodes(len(removed))}: {reason}.")
        self._rejected.append(f"{rejection}: {result}.")
        return None

    def _explain_no_members(self) -> str:
        if not self._ranking.candidates:
            return "no Job, CI runner or other workload without requests uses much CPU"
        return "no batch work can move"

    def _build_pool(self, layout: Layout, members: Sequence[str], removed: Collection[str]) -> _Choice:
        if not self._state.cluster.is_known:  # Nobody is known to consent, so the pool is only offered.
            return _Choice(layout, Draft(self._state))
        added = [node for node in self._nodes.for_pool if node.name in layout.pool]
        draft = batch_pool.move_members(self._state, added, members)
        moved = draft.state
        changes = [*draft.changes, *self._add_plain_nodes(layout).draft.changes]
        if removed:
            with ErrorBoundary() as failure:
                node_groups.check_shrinking(moved, removed)
            if failure.reason:
                raise Blocked(failure.reason)
            changes.append(node_groups.describe_shrinking(removed))
        if added:
            changes.insert(
                0, node_groups.describe_group(added, len(layout.pool), has_karpenter=self._nodes.has_karpenter)
            )
            # The commands of later actions must not count on nodes that do not exist yet.
            draft = replace(draft, state=self._state)
        evicted = node_groups.count_evictions(moved.cluster, removed)
        draft = require_order(replace(draft, changes=tuple(changes), restarts=(*draft.restarts, *evicted)))
        return _Choice(layout, draft, evicted.total(), list(node_groups.list_drain_risks(moved, removed)))

    def _list_plain_nodes(self, layout: Layout) -> list[Node]:
        return [node for node in self._nodes.new if node.name in layout.nodes]

    def _add_plain_nodes(self, layout: Layout) -> _Choice:
        draft = Draft(self._state)
        if nodes := self._list_plain_nodes(layout):
            summary = f"add {node_groups.describe_nodes(nodes)} for the services"
            draft = replace(draft, changes=(Change("nodes", summary, undo="Drain and remove the new nodes."),))
        return _Choice(layout, draft)

    def _changes_pool(self, layout: Layout) -> bool:
        today = self._ranking.today
        return layout.members != today.members or layout.pool != today.pool

    def _describe(self, chosen: _Choice, *alternatives: _Choice) -> Option:
        ranking = self._ranking
        layout = chosen.layout
        has_pool = self._changes_pool(layout)
        as_many_nodes = self._add_plain_nodes(ranking.grow(ranking.count_net_nodes(layout) or self._nodes.counts[0]))
        compared = list(dict.fromkeys([*map(self._compare, (chosen, *alternatives, as_many_nodes)), DOING_NOTHING]))
        rejected = [*self._rejected, *(f"Not in the pool: {reason}." for reason in self._excluded.values())]
        if ranking.candidates and (pinned := self._nodes.pinned):
            rejected.append(f"{join_names(pinned)} cannot be removed. For example, {next(iter(pinned.values()))}.")
        option = Option(
            ActionKind.BATCH_POOL if has_pool else ActionKind.ADD_NODES,
            compared[0].title,
            replace(chosen.draft, notes=(*chosen.draft.notes, *self._list_notes(layout))),
            {finding.subject: 1.0 for finding in [*self._covered, *self._list_separated(layout)]},
            is_predicted=False,
            cost=self._describe_cost(layout),
            reason=_REASON,
            mechanism=_POOL_MECHANISM if has_pool else _NODE_MECHANISM,
            risks=chosen.risks,
            rejected=rejected,
            compared=compared,
        )
        return self._advise(option) if layout == ranking.today else option

    def _list_notes(self, layout: Layout) -> Iterator[str]:
        ranking = self._ranking
        nodes = self._nodes
        if self._list_plain_nodes(layout):
            yield _NODE_NOTE
        if layout != ranking.today:
            if nodes.is_autoscaled:
                yield _AUTOSCALER_NOTE.format(format_number(nodes.count_cores(layout.nodes - layout.pool)))
            elif layout.pool != ranking.today.pool:
                yield _FIXED_SIZE_NOTE
            if nodes.has_karpenter:
                yield _KARPENTER_NOTE
            yield _FORECAST_NOTE
        if jobs := [name for name in ranking.candidates if is_batch(name) and self._state.list_caused_by(name)]:
            yield f"Less parallelism for {join_names(jobs)} would help too, but the runs would take longer."

    def _offer(self, pool: _Choice, plain: _Choice) -> Option:
        """Show the pool's gain and cost. The only step is to ask for consent, so nothing moves."""
        owners = join_names(self._list_undecided(pool.layout))
        summary = f'ask their owners to set the annotation {batch_pool.CONSENT_ANNOTATION}: "true", and scan again'
        notes = [
            f"With their consent, the plan is: {self._name_layout(pool.layout)}.",
            f"Without it, the best option is: {self._compare(plain).title}",
            _FORECAST_NOTE,
        ]
        if not self._state.cluster.is_known:
            notes.append("The Kubernetes API was not read, so it is unknown who consents and which pods can move.")
        return replace(
            self._describe(pool, plain),
            title=f"Ask the owners of {owners} to allow a pool for batch work.",
            draft=Draft(self._state, changes=(Change("batch workloads", summary),), notes=tuple(notes)),
            shares={finding.subject: 1.0 for finding in self._covered},
            risks=(),
        )

    def _list_undecided(self, layout: Layout) -> list[str]:
        names = [name for name in self._ranking.candidates if name in layout.members]
        return [name for name in names if not batch_pool.consents(self._state, name)]

    def _describe_further_gain(self, with_consent: _Choice) -> str:
        layout = with_consent.layout
        share = self._ranking.predict_gain(layout)[0] / self._ranking.lost_s
        return (
            f"A pool would win back {format_share(share)} of the lost time if these workloads joined it too, at this"
            f" loss of throughput: {self._list_losses(layout, self._list_undecided(layout))}."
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

    def _name_layout(self, layout: Layout) -> str:
        today = self._ranking.today
        plain = self._list_plain_nodes(layout)
        if not self._changes_pool(layout):
            return f"Add {node_groups.describe_nodes(plain)}"
        pool = [node for node in self._nodes.all if node.name in layout.pool]
        title = f"Move batch work to a {'pool' if today.pool else 'new pool'} with {node_groups.describe_nodes(pool)}"
        if plain:
            return f"{title}, and add {node_groups.describe_nodes(plain)}"
        if removed := today.nodes - layout.nodes:
            return f"{title}, then shrink the old node group by {count_nodes(len(removed))}"
        return title

    def _compare(self, choice: _Choice) -> ComparedOption:
        ranking = self._ranking
        layout = choice.layout
        if layout == ranking.today:
            return DOING_NOTHING
        title = self._name_layout(layout)
        losers = ""
        if self._changes_pool(layout):
            loss = max(ranking.predict_throughput_loss(layout, layout.members), 0.0)
            losers = f"Batch work: {format_share(loss)} of its throughput"
            if self._list_undecided(layout):
                title += ", if all owners consent"
        gain_s, error_s = ranking.predict_gain(layout)
        return ComparedOption(
            title=f"{title}.",
            gain_share=gain_s / ranking.lost_s,
            gain_s_per_day=gain_s,
            gain_range_s_per_day=(max(gain_s - error_s, 0.0), min(gain_s + error_s, ranking.lost_s)),
            latency_gain=gain_s / ranking.latency_s,
            nodes=ranking.count_net_nodes(layout),
            restarted_pods=choice.draft.restarted_pods + choice.evicted_pods,
            losers=losers,
        )

    def _describe_cost(self, layout: Layout) -> str:
        ranking = self._ranking
        sentences = []
        growth = ranking.count_net_cores(layout) / self._nodes.capacity
        cpus = f"{format_share(growth)} more CPUs" if growth > 0 else "No extra CPUs"
        if ranking.today.nodes - layout.nodes:
            sentences.append(f"{cpus} once the old node group has shrunk.")
        elif growth > 0:
            sentences.append(f"{cpus}.")
        in_pool_today = ranking.today.members if ranking.today.pool else frozenset()
        if moved := [name for name in ranking.candidates if name in layout.members - in_pool_today]:
            loss = max(ranking.predict_throughput_loss(layout, layout.members), 0.0)
            sentences.append(
                f"Batch work loses {format_share(loss)} of its total throughput: {self._list_losses(layout, moved)}."
            )
        return " ".join(sentences)

    def _advise(self, option: Option) -> Option:
        """Show the best number of plain nodes as advice, because no layout is worth its price."""
        ranking = self._ranking
        layout = max(map(ranking.grow, self._nodes.counts), key=ranking.subtract_price)
        added = node_groups.describe_nodes(self._list_plain_nodes(layout))
        note = (
            f"The plan adds nodes only if each further tenth of the CPUs wins back {format_share(_PRICE_OF_A_TENTH)}"
            " of the time that requests would take without interference. These win back less."
        )
        return replace(
            option,
            kind=ActionKind.REDUCE_USAGE,
            title=f"Consider adding {added}, if the gain is worth their cost to you.",
            draft=replace(option.draft, notes=(note, *option.draft.notes, _FORECAST_NOTE)),
            cost=self._describe_cost(layout),
            compared=[self._compare(self._add_plain_nodes(layout)), DOING_NOTHING],
        )
