"""A simulated OpenWhisk cluster with warm pods, and the conditions that make real histories hard to learn from.

Twenty functions with Zipf popularity and median durations of 1 to 8 s run on six nodes of two types. A pod serves one
activation at a time, stays warm for ten minutes and is recycled after about 40. A new pod goes to a random node. An
activation of function a that computes on node k advances at the rate::

    1 / (speed[a, type_k] * (1 + susceptibility * sum_b S[a, b] n_b) * max(1, demand_k / cores) * backend)

Here n_b is the number of other computing activations of b on the node, or 1 for a busy batch pod. `Conditions` turns
the difficulties on, alone or together.
"""

import heapq
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from functools import partial
from itertools import count

import numpy as np
import pyarrow as pa

from featurestore.array_types import Floats, Mask

N_NODES, CORES, N_BATCH_PODS = 6, 4.0, 4
KEEP_WARM_S, RECYCLE_S = 600.0, 2400.0
#: The start of the history in epoch seconds: Monday, 2026-01-05 00:00 UTC.
EPOCH_S = 1_767_571_200
#: An invoker's memory limits its busy pods. Without a limit, the backlog of a saturated node can grow without end.
MAX_BUSY_PODS = 16
#: With tail-only effects, this share of the activations suffers, and by this multiple of the drawn slowdown.
TAIL_SHARE, TAIL_FACTOR = 1 / 12, 10.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Conditions:
    """The size of the cluster and the difficulties that are present."""

    activations: int = 20_000
    functions: int = 20
    interfering: float = 0.15  #: share of the ordered pairs that interfere, by 15 to 100 %
    busy: float = 1.2  #: mean concurrency per node without slowdowns
    node_given: bool = True  #: whether the records name their node
    invoker_logs: bool = False
    #: which idle pod is chosen: "recent", "least recent", "oldest", "fixed" (arbitrary order) or "random"
    dispatch: str = "recent"
    #: pod times are a little early or late and rounded to seconds; CPU usage is noisy, and a fifth of it is missing
    inexact_records: bool = False
    step_s: int = 300  #: length of a usage window
    other_pods: bool = False  #: four batch pods burst, two of them together with an innocent function
    workflows: bool = False  #: synchronous calls, a sequence and a fan-out, each with a shared input size
    parent_ids: bool = True
    saturation: bool = False  #: processor sharing once a node's cores are full
    additive: bool = False  #: slowdowns add to the effect of a full node instead of multiplying it
    bimodal: bool = False  #: 30 % of the activations take ten times as long, with a Pareto tail
    tail_only: bool = False
    final_wait: bool = False  #: a third of the duration is a wait that no neighbour slows down
    shared_backend: bool = False  #: five functions burst together and overload a backend
    large: bool = False  #: a long-running function slows down three others 4, 10 and 30 times
    dense: bool = False  #: most pairs interfere to some degree, and 30 % of them never meet


@dataclass(frozen=True, slots=True)
class History:
    """A simulated history in the formats of ``colocate import``, with its true slowdowns.

    Attributes:
        activations: Rows for ``import activations``.
        placements: Rows for ``import placements``.
        windows: Rows for ``import windows``.
        invoker_log: Lines for ``import invoker-logs``.
        names: The functions, followed by the batch workloads.
        slowdown: True mean slowdown, shape (n_functions, len(names)).
        overlaps: True effective overlaps, same shape.
        nodes: True node of each activation.
    """

    activations: pa.Table
    placements: pa.Table
    windows: pa.Table
    invoker_log: list[str]
    names: list[str]
    slowdown: Floats
    overlaps: Floats
    nodes: list[str]


@dataclass(slots=True, eq=False)
class _Pod:
    name: str
    workload: int
    node: int
    start: float
    recycle_at: float
    priority: float
    idle_since: float | None = None
    cpu_seconds: dict[int, float] = field(default_factory=dict)

    @property
    def end(self) -> float:
        """When the pod is removed unless it gets another activation."""
        if self.idle_since is None:
            return np.inf
        return max(self.idle_since, min(self.idle_since + KEEP_WARM_S, self.recycle_at))


@dataclass(slots=True, eq=False)
class _Activation:
    id: str
    pod: _Pod
    parent: _Activation | None
    start: float
    init: float
    susceptibility: float
    overlap: Floats
    end: float = 0.0
    remaining: float = 0.0
    rate: float = 0.0
    resume: Callable[[], None] = lambda: None


#: A running activation. It yields whenever it waits for work, a delay or other activations to finish.
_Process = Generator[None]


def simulate(seed: int, conditions: Conditions) -> History:
    """Draw a cluster and simulate it. The same arguments always give the same history."""
    return _Cluster(seed, conditions).run()


class _Cluster:
    """The state of one simulation."""

    def __init__(self, seed: int, conditions: Conditions) -> None:
        self.conditions, self.rng = conditions, np.random.default_rng([seed, 39])
        rng, n = self.rng, conditions.functions
        self.names = [f"guest/f{index:02d}" for index in range(n)]
        self.names += [f"batch/job/job{index}" for index in range(N_BATCH_PODS * conditions.other_pods)]
        self.popularity = 1.0 / (1.0 + rng.permutation(n)) ** (0.3 if conditions.dense else 1.0)
        self.median = np.exp(rng.uniform(0.0, np.log(8.0), n))
        self.spread = rng.uniform(0.15, 0.4, n)
        self.speed = np.column_stack([np.ones(n), rng.lognormal(np.log(1.3), 0.1, n)])
        self.cores = np.append(rng.uniform(0.4, 1.2, n), rng.uniform(1.0, 2.0, N_BATCH_PODS))[: len(self.names)]
        shape = (n, n + N_BATCH_PODS)
        effects = (rng.random(shape) < conditions.interfering) * rng.uniform(0.15, 1.0, shape)
        self.slowdown = effects[:, : len(self.names)]
        self.apart: Mask = np.zeros(self.slowdown.shape, bool)
        self.roles = rng.permutation(n).tolist()
        if conditions.large:
            self._add_long_aggressor()
        if conditions.dense:
            self._draw_dense_matrix()

        self.now, self.events, self.serial = 0.0, list[tuple[float, int, Callable[[], None]]](), count()
        self.pods, self.warm = list[_Pod](), [list[_Pod]() for _ in range(n)]
        self.computing = [list[_Activation]() for _ in range(N_NODES)]
        self.busy_pods = [list[_Pod]() for _ in range(N_NODES)]
        self.counts = np.zeros((N_NODES, len(self.names)))
        self.updated, self.version = [0.0] * N_NODES, [0] * N_NODES
        self.backend_users, self.backend = self.roles[-5:] if conditions.shared_backend else [], 1.0
        self.finished = list[_Activation]()

    def _add_long_aggressor(self) -> None:
        ranked = np.argsort(-self.popularity)
        aggressor, victims = ranked[-1], ranked[[3, 5, 7]]
        self.median[aggressor], self.popularity[aggressor] = 240.0, 0.003 * self.popularity.sum()
        self.slowdown[aggressor], self.slowdown[:, aggressor], self.slowdown[:, victims] = 0.0, 0.0, 0.0
        self.slowdown[victims, aggressor] = 3.0, 9.0, 29.0
        self.median[victims] = 1.0

    def _draw_dense_matrix(self) -> None:
        """Make slowdowns the product of sensitivity and pressure on two resources, and keep some pairs apart."""
        n = self.conditions.functions
        sensitivity, pressure = self.rng.gamma(2.0, 0.5, (2, n, 1)) * self.rng.uniform(0.5, 1.5, (2, n, 2))
        self.slowdown = 0.1 * sensitivity @ pressure.T * self.rng.lognormal(0.0, 0.2, (n, n))
        apart = np.triu(self.rng.random((n, n)) < 0.3, 1)
        self.apart = apart | apart.T

    def run(self) -> History:
        """Schedule all arrivals and bursts, process the events in order, and return the records."""
        conditions, rng = self.conditions, self.rng
        share = self.popularity / self.popularity.sum()
        rates = share * conditions.busy * N_NODES / (share @ self.median)
        length = conditions.activations / rates.sum()
        bursts = {}
        for index in range(len(self.names) - conditions.functions):
            pod = self._add_pod(conditions.functions + index, int(rng.integers(N_NODES)))
            edges = self._draw_bursts(length, partial(self._switch_batch_pod, pod))
            if index < 2:
                bursts[self.roles[10 + index]] = edges
        if conditions.shared_backend:
            bursts |= dict.fromkeys(self.backend_users, self._draw_bursts(length, self._switch_backend))
        for function, rate in enumerate(rates):
            times = rng.uniform(0, length, rng.poisson(5 * rate * length))
            level = 1.0 + 0.3 * np.sin(4 * np.pi * times / length)
            if function in bursts:
                level *= np.where(np.searchsorted(bursts[function], times) % 2, 3.5, 0.375)
            for time in times[rng.uniform(0, 5, len(times)) < level]:
                self._at(time, partial(self._invoke, function))
        while self.events:
            self.now, _, action = heapq.heappop(self.events)
            action()
        return self._build_history()

    def _at(self, time: float, action: Callable[[], None]) -> None:
        heapq.heappush(self.events, (time, next(self.serial), action))

    def _draw_bursts(self, length: float, switch: Callable[[bool], None]) -> Floats:
        """Schedule bursts of about two minutes that cover a fifth of the time, and return their starts and ends."""
        edges = np.cumsum(self.rng.exponential([480.0, 120.0], (int(length / 200) + 2, 2)), dtype=np.float64)
        edges = edges[: 2 * np.count_nonzero(edges[::2] < length)]
        for index, time in enumerate(edges):
            self._at(time, partial(switch, index % 2 == 0))
        return edges

    def _switch_batch_pod(self, pod: _Pod, busy: bool) -> None:
        self._advance(pod.node)
        self._set_busy(pod, busy)
        self._reschedule(pod.node)

    def _switch_backend(self, overloaded: bool) -> None:
        self.backend = 1.5 if overloaded else 1.0
        for node in range(N_NODES):
            self._advance(node)
            self._reschedule(node)

    def _add_pod(self, workload: int, node: int) -> _Pod:
        name = f"wskowdev-invoker-00-{len(self.pods) + 1}-{self.names[workload].replace('/', '-').lower()}"
        recycle_at = self.now + RECYCLE_S * self.rng.uniform(0.75, 1.25)
        self.pods.append(_Pod(name, workload, node, self.now, recycle_at, self.rng.random()))
        return self.pods[-1]

    def _choose_pod(self, function: int, parent: _Activation | None) -> _Pod | None:
        """Return an idle pod or a new one, or None if every node is full or runs a function to keep apart."""
        has_room = self.counts.sum(axis=1) < (MAX_BUSY_PODS if self.conditions.saturation else np.inf)
        allowed = np.flatnonzero(has_room & (self.counts @ self.apart[function] == 0)).tolist()
        if parent is not None and self.rng.random() < 0.8:
            allowed = [parent.pod.node]
        self.warm[function] = [pod for pod in self.warm[function] if pod.end > self.now]
        if idle := [pod for pod in self.warm[function] if pod.idle_since is not None and pod.node in allowed]:
            keys = {
                "recent": [pod.idle_since for pod in idle],
                "least recent": [-(pod.idle_since or 0.0) for pod in idle],
                "oldest": [-pod.start for pod in idle],
                "fixed": [pod.priority for pod in idle],
                "random": self.rng.random(len(idle)),
            }
            return idle[int(np.argmax(np.asarray(keys[self.conditions.dispatch])))]
        if not allowed:
            return None
        self.warm[function].append(self._add_pod(function, int(self.rng.choice(allowed))))
        return self.warm[function][-1]

    def _invoke(
        self,
        function: int,
        parent: _Activation | None = None,
        size: float | None = None,
        done: Callable[[], None] = lambda: None,
    ) -> None:
        rng, pod = self.rng, self._choose_pod(function, parent)
        if pod is None:
            return
        init = rng.lognormal(np.log(0.5), 0.3) if pod.idle_since is None else 0.0
        pod.idle_since = None
        susceptibility = TAIL_FACTOR * (rng.random() < TAIL_SHARE) if self.conditions.tail_only else 1.0
        overlap = np.zeros(len(self.names))
        activation = _Activation(rng.bytes(16).hex(), pod, parent, self.now, init, susceptibility, overlap)
        process = self._execute(activation, rng.normal() if size is None else size, done)
        activation.resume = partial(next, process, None)
        activation.resume()

    @property
    def _computing_share(self) -> float:
        return 2 / 3 if self.conditions.final_wait else 1.0

    def _execute(self, activation: _Activation, size: float, done: Callable[[], None]) -> _Process:
        conditions, rng, function = self.conditions, self.rng, activation.pod.workload
        work = self.median[function] * np.exp(self.spread[function] * (0.8 * size + 0.6 * rng.normal()))
        if conditions.bimodal:
            work *= 0.25 * (10.0 * (1.0 + rng.pareto(4.0)) if rng.random() < 0.3 else 1.0)
        roles = self.roles if conditions.workflows else [-1] * 10
        callees = {roles[0]: roles[1:2], roles[2]: roles[3:4], roles[4]: roles[5:8]}.get(function, [])
        if activation.init:
            self._at(self.now + activation.init, activation.resume)
            yield
        if callees:
            work /= 2
            self._compute(activation, work)
            yield
            for callee in callees:
                self._at(self.now + 0.02, partial(self._invoke, callee, activation, size, activation.resume))
            yield from (None for _ in callees)
        self._compute(activation, work * self._computing_share)
        yield
        if conditions.final_wait:
            self._at(self.now + self.median[function] / 3 * rng.lognormal(0.0, 0.3), activation.resume)
            yield
        activation.end = activation.pod.idle_since = self.now
        self.finished.append(activation)
        self._at(self.now + 0.01, done)
        if function == roles[8]:
            self._at(self.now + 0.03, partial(self._invoke, roles[9], activation, size))

    def _compute(self, activation: _Activation, work: float) -> None:
        node = activation.pod.node
        self._advance(node)
        activation.remaining = work
        self.computing[node].append(activation)
        self._set_busy(activation.pod, True)
        self._reschedule(node)

    def _set_busy(self, pod: _Pod, busy: bool) -> None:
        (self.busy_pods[pod.node].append if busy else self.busy_pods[pod.node].remove)(pod)
        self.counts[pod.node, pod.workload] += 1 if busy else -1

    def _overload(self, node: int) -> float:
        return max(1.0, float(self.counts[node] @ self.cores) / CORES) if self.conditions.saturation else 1.0

    def _advance(self, node: int) -> None:
        """Account for the work, the overlaps and the CPU time on a node since its last change."""
        since, step, overload = self.updated[node], self.conditions.step_s, self._overload(node)
        self.updated[node] = self.now
        for activation in self.computing[node]:
            activation.remaining -= activation.rate * (self.now - since)
            activation.overlap += self.counts[node] * (self.now - since)
            activation.overlap[activation.pod.workload] -= self.now - since
        for window in range(int(since // step), int(self.now // step) + 1):
            seconds = (min(self.now, (window + 1) * step) - max(since, window * step)) / overload
            for pod in self.busy_pods[node]:
                pod.cpu_seconds[window] = pod.cpu_seconds.get(window, 0.0) + seconds * self.cores[pod.workload]

    def _reschedule(self, node: int) -> None:
        """Set the rates of a node's activations, and schedule the end of the one that finishes first."""
        self.version[node] += 1
        overload = self._overload(node)
        for activation in self.computing[node]:
            function = activation.pod.workload
            interference = self.slowdown[function] @ self.counts[node] - self.slowdown[function, function]
            if self.conditions.additive:
                interference /= overload
            factor = self.speed[function, node % 2] * (1.0 + activation.susceptibility * interference) * overload
            activation.rate = 1.0 / (factor * (self.backend if function in self.backend_users else 1.0))
        if self.computing[node]:
            first = min(self.computing[node], key=lambda activation: activation.remaining / activation.rate)
            finish = partial(self._finish_computing, first, self.version[node])
            self._at(self.now + max(first.remaining, 0.0) / first.rate, finish)

    def _finish_computing(self, activation: _Activation, version: int) -> None:
        node = activation.pod.node
        if version == self.version[node]:
            self._advance(node)
            self.computing[node].remove(activation)
            self._set_busy(activation.pod, False)
            self._reschedule(node)
            activation.resume()

    def _build_history(self) -> History:
        conditions, finished = self.conditions, sorted(self.finished, key=lambda activation: activation.start)
        overlaps = np.zeros(self.slowdown.shape)
        for activation in finished:
            overlaps[activation.pod.workload] += activation.overlap / (activation.end - activation.start)
        horizon = max(activation.end for activation in finished)
        placements = [self._describe_pod(pod) | self._describe_lifetime(pod, horizon) for pod in self.pods]
        # A victim suffers only while it computes, and a running neighbour does harm only while it computes too.
        slowdown = self.slowdown * self._computing_share**2
        if conditions.tail_only:
            slowdown *= TAIL_SHARE * TAIL_FACTOR
        return History(
            activations=pa.Table.from_pylist([self._describe_activation(activation) for activation in finished]),
            placements=pa.Table.from_pylist(placements),
            windows=pa.Table.from_pylist([row for pod in self.pods for row in self._measure_pod(pod, horizon)]),
            invoker_log=[line for entry in finished if conditions.invoker_logs for line in self._log_lines(entry)],
            names=self.names,
            slowdown=slowdown,
            overlaps=overlaps,
            nodes=[f"node{activation.pod.node}" for activation in finished],
        )

    def _describe_pod(self, pod: _Pod) -> dict[str, object]:
        workload, node = self.names[pod.workload], pod.node
        return {"pod": pod.name, "workload": workload, "node": f"node{node}", "node_type": f"type{node % 2}"}

    def _describe_lifetime(self, pod: _Pod, horizon: float) -> dict[str, object]:
        start, end = pod.start, min(pod.end, horizon)
        if self.conditions.inexact_records:
            start, end = round(start - self.rng.uniform(0.0, 2.0)), round(end + self.rng.uniform(0.0, 5.0))
        return {"start": _to_millis(start), "end": _to_millis(end) if pod.end < horizon else None}

    def _describe_activation(self, activation: _Activation) -> dict[str, object]:
        pod = self._describe_pod(activation.pod)
        row = {
            "activation_id": activation.id,
            "function": pod["workload"],
            "start": _to_millis(activation.start),
            "end": _to_millis(activation.end),
            "init_ms": round(1000 * activation.init) or None,
        }
        if self.conditions.workflows and self.conditions.parent_ids:
            row["parent_id"] = activation.parent and activation.parent.id
        return row | ({name: pod[name] for name in ("node", "node_type")} if self.conditions.node_given else {})

    def _measure_pod(self, pod: _Pod, horizon: float) -> list[dict[str, object]]:
        """Return a pod's CPU usage per window, including its idle usage and noise."""
        step, end, rows = self.conditions.step_s, min(pod.end, horizon), []
        is_inexact = self.conditions.inexact_records
        idle_cores, noise = (self.rng.uniform(0.01, 0.03), 0.2) if is_inexact else (0.005, 0.05)
        for window in range(int(pod.start // step), int(end // step) + 1):
            if is_inexact and self.rng.random() < 0.2:
                continue
            alive = min(end, (window + 1) * step) - max(pod.start, window * step)
            cores = (pod.cpu_seconds.get(window, 0.0) + idle_cores * alive) / step * self.rng.lognormal(0.0, noise)
            rows.append(self._describe_pod(pod) | {"time": _to_millis(window * step), "cpu_cores": cores})
        return rows

    def _log_lines(self, activation: _Activation) -> list[str]:
        pod, function = activation.pod.name, self.names[activation.pod.workload]
        prefix = f"[{np.datetime64(_to_millis(activation.start), 'ms')}Z] [INFO] [#tid_{activation.id[::-1]}]"
        state = "cold container: None" if activation.init else f"warmed container: Some(ContainerId({pod}))"
        return [
            f"{prefix} [ContainerPool] containerStart containerState: {state} activations: 1 of max 1"
            f" action: {function.rpartition('/')[2]} namespace: guest activationId: {activation.id}"
            " [marker:invoker_containerStart.warmed_counter:12]",
            f"{prefix} [KubernetesContainer] sending arguments to /{function} at ContainerId({pod})"
            " ContainerAddress(10.42.0.9,8080) [marker:invoker_activationRun_start:14]",
        ]


def _to_millis(seconds: float) -> int:
    return round(1000 * (EPOCH_S + seconds))
