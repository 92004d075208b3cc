"""This product's own advice: each pod is asked about as the service asks, and goes to the node that is ranked first.

The answer comes from `rules.recommend.evaluate` on a view that is kept current by `rules.view.updates.apply_changes`. Where the
service learns anew of use and of how busy functions are, so does the view, from what the replay measured, over the
same hour; what is known of pairs and profiles stays what was known before the replay. Medians on single nodes are
left out, since they were measured in another company.

The advice had it learned the truth: the same rules at the same moments, asked with the true slowdowns.

What it falls short of the oracle is lost by deciding without knowing how busy pods will be; what the advice falls
short of it, by what the slowdowns were learned from.
"""

from collections import deque
from dataclasses import dataclass, replace
from datetime import timedelta

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import Floats, Ints, Mask
from featurestore.snapshot import TABLES, Snapshot
from jobs.simulation.baselines import LeastLoaded
from jobs.simulation.replay import Cluster, Measurement
from jobs.simulation.scenario import Scenario
from pipeline.records import Pod
from rules.framework.request import build_request
from rules.recommend import evaluate
from rules.view.policy import Policy
from rules.view.running_pods import Concurrency
from rules.view.updates import Changes, apply_changes
from rules.view.view import View, build_view, index_snapshot

_NAMESPACE = "default"
#: Seconds over which the service knows how busy functions are.
_HOUR = 3600.0


class AdvisorPolicy(LeastLoaded):
    """Asks the rules; where they leave a pod alone, or allow no node that fits, the least loaded one."""

    def __init__(self, cluster: Cluster, policy: Policy) -> None:
        super().__init__(cluster)
        world = cluster.scenario
        self._policy = policy
        known = index_snapshot(
            world.snapshot, world.cluster, function_labels=policy.function_labels, label_prefix=policy.label_prefix
        )
        latencies = known.tables["latencies"]
        general = latencies.filter(pc.equal(latencies["node"].cast(pa.string()), ""))
        self._learned = replace(known, tables={**known.tables, "latencies": general})
        self._running: dict[int, Pod] = {}
        self._added: dict[int, None] = {}
        self._removed: list[Pod] = []
        self._now = 0.0
        self._placed = np.full(len(world.pods), np.inf)
        self._last_hour: deque[_Interval] = deque()
        self._view = self._rebuild_view(0.0)

    def choose(self, pod: int, fits: Mask, at: float, /) -> int:
        self._now = at
        view, record = self._current_view(), self._pod_record(pod, "")
        metadata = {"name": record.name, "namespace": _NAMESPACE, "labels": dict(record.labels)}
        request = build_request(
            {"metadata": metadata, "spec": {"containers": []}},
            record,
            view,
            namespace=_NAMESPACE,
            cluster=view.cluster,
            policy=self._policy,
        )
        told = evaluate(request, view, self._policy, decision=record.name, at=view.at)
        if told.combined is None or not (fits & told.combined.allowed).any():
            return super().choose(pod, fits, at)
        return self._cluster.choose_cheapest(
            fits & told.combined.allowed, -told.combined.scores, *self._cluster.allocation_costs(pod)
        )

    def on_pod_added(self, pod: int, node: int, /) -> None:
        self._running[pod] = self._pod_record(pod, self._cluster.scenario.nodes.names[node])
        self._added[pod] = None
        self._placed[pod] = self._now

    def on_pod_removed(self, pod: int, node: int, /) -> None:
        record = self._running.pop(pod)
        if pod in self._added:
            del self._added[pod]
        else:
            self._removed.append(record)

    def on_measurement(self, now: Measurement, /) -> None:
        self._added, self._removed = {}, []
        self._last_hour.append(self._summarize_interval(now))
        while self._last_hour[0].at <= now.at - _HOUR:
            self._last_hour.popleft()
        self._view = self._rebuild_view(now.at, now.usage)

    def _summarize_interval(self, now: Measurement) -> "_Interval":
        """Return what ran since the last measurement, and in which pods."""
        pods, nodes = self._cluster.scenario.pods, len(self._cluster.scenario.nodes)
        there = np.minimum(pods.deleted, now.at) - np.maximum(self._placed, now.at - now.interval)
        mine = np.flatnonzero((pods.function >= 0) & (there > 0))
        cell, row = np.unique(pods.function[mine] * nodes + self._cluster.node[mine], return_inverse=True)
        sums = (np.bincount(row, each[mine], len(cell)).astype(np.float64) for each in (now.busy_seconds, there))
        return _Interval(now.at, cell, *sums)

    def _pod_record(self, pod: int, node: str) -> Pod:
        world = self._cluster.scenario
        namespace, action = self._policy.function_labels
        function = int(world.pods.function[pod])
        name = world.functions[function] if function >= 0 else ""
        labels = {action: name.rpartition("/")[2]} if name else {}
        if "/" in name:
            labels[namespace] = name.partition("/")[0]
        asked = world.pods.requests[pod]
        return Pod(
            namespace=_NAMESPACE,
            name=world.pods.names[pod],
            uid=world.pods.names[pod],
            node=node,
            phase="Running",
            labels=labels,
            annotations={},
            requests={"cpu": float(asked[0]), "memory": float(asked[1])},
            limits={},
            # Behind what was measured at that moment, as the first pods are behind what is known from before.
            created=world.since + timedelta(seconds=float(world.pods.created[pod]), microseconds=1),
        )

    def _current_view(self) -> View:
        """Return the view with all that came and went."""
        if self._added or self._removed:
            changes = Changes(added=tuple(self._running[pod] for pod in self._added), removed=tuple(self._removed))
            self._view = apply_changes(self._view, self._view.at, changes)
            self._added, self._removed = {}, []
        return self._view

    def _rebuild_view(self, at: float, use: Floats | None = None) -> View:
        """Make the view of all that stands now; *use* (K, 2) is what was measured."""
        world = self._cluster.scenario
        now = world.since + timedelta(seconds=at)
        listed = self._learned.tables["nodes"]
        if use is not None:
            listed = _replace_column(listed, "cpu_used_cores", use[:, 0])
            listed = _replace_column(listed, "memory_used_bytes", use[:, 1])
        tables = {**self._learned.tables, "nodes": listed, "busyness": self._mean_concurrency(at)}
        learned = replace(self._learned, created=now, tables=tables)
        view = build_view(learned, now, pods=list(self._running.values()))
        if view.concurrency is None:
            nothing = Concurrency(
                np.zeros(len(view.snapshot.functions) + 1, np.int64), np.zeros(0, np.int32), np.zeros(0), np.zeros(0)
            )
            view = replace(view, concurrency=nothing)
        return view

    def _mean_concurrency(self, at: float) -> pa.Table:
        """Return what ran at once in the last hour and in how many pods, as learning would: of the time before the
        replay as much as still belongs to it."""
        world = self._cluster.scenario
        known, nodes = self._learned.tables["busyness"], len(world.nodes)
        share = max(0.0, 1.0 - at / _HOUR)
        parts = [(each.cell, each.busy_seconds / _HOUR, each.pod_seconds / _HOUR) for each in self._last_hour]
        if share and len(known):
            function, node = (
                pc.index_in(known[name].cast(pa.string()), pa.array(names, pa.string())).to_numpy()
                for name, names in (("function", world.functions), ("node", world.nodes.names))
            )
            parts.append((function * nodes + node, *(share * known[name].to_numpy() for name in ("running", "pods"))))
        if not parts:
            return TABLES["busyness"].empty_table()
        of, running, pods = (np.concatenate(columns) for columns in zip(*parts, strict=True))
        cell, row = np.unique(of, return_inverse=True)
        columns = {
            "cluster": pa.array([world.cluster] * len(cell)),
            "node": pa.array(world.nodes.names).take(pa.array(cell % nodes)),
            "function": pa.array(world.functions, pa.string()).take(pa.array(cell // nodes)),
            "running": pa.array(np.bincount(row, running, len(cell))),
            "pods": pa.array(np.bincount(row, pods, len(cell))),
        }
        return pa.table(columns).cast(TABLES["busyness"])


@dataclass(frozen=True, slots=True, eq=False)
class _Interval:
    """The seconds that runs took and that pods were there, up to *at*, by *cell*: function times nodes, and node."""

    at: float
    cell: Ints
    busy_seconds: Floats
    pod_seconds: Floats


def _replace_column(table: pa.Table, column: str, values: Floats) -> pa.Table:
    return table.set_column(table.column_names.index(column), column, pa.array(values))


class InformedAdvisorPolicy(AdvisorPolicy):
    """Asks the rules about a snapshot whose pairs are the true ones, each of them certain."""

    def __init__(self, cluster: Cluster, policy: Policy) -> None:
        super().__init__(
            replace(cluster, scenario=replace(cluster.scenario, snapshot=_with_true_slowdowns(cluster.scenario))),
            policy,
        )


def _with_true_slowdowns(world: Scenario) -> Snapshot:
    """Return what is known in *world*, with the slowdowns that its runs go by in the place of the learned pairs."""
    load, names = world.load, pa.array(world.functions, pa.string())
    victim = np.repeat(np.arange(len(names)), np.diff(load.indptr))
    given = {
        "cluster": pa.repeat(world.cluster, len(victim)),
        "victim": names.take(pa.array(victim)),
        "aggressor": names.take(pa.array(load.aggressor)),
        "node_type": pa.repeat("", len(victim)),
        "status": pa.repeat("observed", len(victim)),
        **{name: pa.array(load.slowdown) for name in ("slowdown", "low", "high")},
        "probability": pa.array(np.ones(len(victim))),
        "effective_overlaps": pa.array(np.full(len(victim), np.inf)),
    }
    schema = TABLES["pairs"]
    empty = (pa.nulls(len(victim), field.type) for field in schema)
    columns = {field.name: given.get(field.name, none) for field, none in zip(schema, empty, strict=True)}
    return replace(world.snapshot, tables={**world.snapshot.tables, "pairs": pa.table(columns).cast(schema)})
