"""A simulated cluster with paired futures: one day of history, a change, and two more days of the same demand.

Workloads, nodes, physics and monitoring are those of `clustersim`. Demand is drawn for each replica instead of each
pod, so that it does not depend on the placement. A case is named LAYOUT-HEAT-SEED, such as ``kube-hot-3``:

- ``stock``: clustersim's nodes (16 to 64 cores, 60 % spot) and its own scheduler.
- ``kube``: the same nodes, and the default scores of kube-scheduler.
- ``even``: ten lasting nodes of 32 cores, and the same scores.

With the suffix ``-light``, there is 70 % less background work and 25 % more traffic. With ``-other``, latency follows
`benchmarks.gain.second_model`, replicas get unequal traffic, and the scheduler prefers nodes that have the image.
"""

import copy
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, Protocol

import numpy as np
import pandas as pd
from numba import njit

from benchmarks.gain.second_model import Caches
from featurestore.array_types import Floats, Ints, Mask
from testbed.simulation.independent import clustersim as sim

DAY: Final = 1440
NODES: Final = 10
ZONES: Final = 3
_LENGTH: Final = 3 * DAY
_MAX_NODES: Final = 64
#: The result is judged in one random minute of this many.
_STRIDE: Final = 10
#: With three orders of the scheduler, some service appears 20 % slower even without any change.
_DRAWS: Final = 12
#: The old node group shrinks in this minute, when the members of a pool have moved. Only the later time is judged.
_SHRUNK: Final = DAY + 30
_HEAT: Final = {"cool": 0.6, "mixed": 1.0, "hot": 1.3}
_TRAITS: Final = ("memory_gb", "disk_mb", "disk_ops", "threads", "sibling", "stalls", "cache")
#: The CPU requests of the DaemonSets on each node.
AGENT_REQUESTS: Final = 0.5
#: The pods that a node holds besides those of the DaemonSets, and the same in the layout ``stock``.
_SLOTS: Final = 105
_STOCK_SLOTS: Final = 45


class Steering(NamedTuple):
    """The preferences that change the scheduler's choice for one pod.

    Attributes:
        avoids: The weights of the pod's preferred anti-affinity, by the other workload.
        repulsion: The weight of its anti-affinity to its own replicas, by node.
        preference: The weights of its preferred node affinity, by node.
        bonus: The score of a further scheduler plugin, by node.
        node: The choice of another scheduler.
    """

    avoids: Floats | None = None
    repulsion: Floats | float = 0.0
    preference: Floats | float = 0.0
    bonus: Floats | float = 0.0
    node: int | None = None


class Placer(Protocol):
    """A webhook or a scheduler plugin, for one run."""

    def admit(self, replicas: list[int], minute: int) -> None:
        """Learn of the pods that start in a minute, before any of them is bound."""

    def steer(self, replica: int, minute: int) -> Steering:
        """Return the steering for a pod that is bound now."""


@dataclass
class Change:
    """What is done after the first day. Workloads and nodes are numbers. A replaced node keeps number and labels.

    Attributes:
        nodes: The cores of each new node.
        drained: The nodes that are emptied once.
        removed: The nodes by which the old group shrinks.
        avoids: The weights of each workload's preferred anti-affinity, by the other workload.
        prefers: The nodes of each workload's preferred node affinity.
        tainted: The workloads that tolerate each node's NoSchedule taint.
        pool: The nodes with a PreferNoSchedule taint, which the workloads that prefer them tolerate.
    """

    nodes: list[float] = field(default_factory=list)
    drained: list[int] = field(default_factory=list)
    removed: list[int] = field(default_factory=list)
    requests: dict[int, float] = field(default_factory=dict)
    limits: dict[int, float] = field(default_factory=dict)
    avoids: dict[int, Floats] = field(default_factory=dict)
    prefers: dict[int, list[int]] = field(default_factory=dict)
    tainted: dict[int, list[int]] = field(default_factory=dict)
    pool: list[int] = field(default_factory=list)
    placer: Callable[[Run], Placer] | None = None


class Outcome(NamedTuple):
    """The two days after a change. Lost time is request time above that of each pod alone on its node.

    Attributes:
        lost_h: The lost hours a day of all services.
        measured_lost_h: Those of the services that report their latency.
        by_service: The request time of each service.
        batch_work: The work that batch pods did.
        queue_work: The work that queue workers did.
        pending_share: The share of the new pods that fitted on no node.
        pile: The mean share of a service's replicas on its fullest node, among those with several.
        zones: The mean number of zones of those services.
    """

    lost_h: float
    measured_lost_h: float
    by_service: Floats
    batch_work: float
    queue_work: float
    restarts: float
    pending_share: float
    pile: float
    zones: float


@njit(cache=True)  # type: ignore[untyped-decorator]
def _choose_node(
    is_stock: bool,
    share: Floats,
    pods: Floats,
    replicas: Floats,
    allowed: Mask,
    repulsion: Floats,
    preference: Floats,
    bonus: Floats,
    noise: Floats,
) -> tuple[int, bool]:
    """Return a node, and whether the pod fits. As in clustersim, a pod that would be Pending runs anyway."""
    has_slot = pods < (_STOCK_SLOTS if is_stock else _SLOTS)
    fits = allowed & (share <= 1) & has_slot
    if not fits.any():
        return int(np.where(allowed, share + 9 * ~has_slot, np.inf).argmin()), False
    score = bonus - 100 * share  # LeastAllocated plus BalancedAllocation, if CPU is scarcer than memory
    if is_stock:
        score += 5 * noise - 0.6 * pods - 10 * replicas
    else:
        zone = np.arange(len(share)) % ZONES
        in_zone = np.zeros(ZONES)
        has_room = np.zeros(ZONES)
        for node in range(len(share)):
            in_zone[zone[node]] += replicas[node]
            has_room[zone[node]] += fits[node]
        cost = np.rint(replicas * np.log(fits.sum() + 2) + in_zone[zone] * np.log((has_room > 0).sum() + 2) + 6)
        score += 0.5 * noise - 200 * cost / cost[fits].max()
    score -= 200 * (repulsion - repulsion[fits].min()) / max(np.ptp(repulsion[fits]), 1e-9)
    score += 200 * preference / max(preference[fits].max(), 1e-9)
    return int(np.where(fits, score, -np.inf).argmax()), True


class World:
    """The nodes, the workloads and their demand in one case. `history` is the first day."""

    def __init__(self, case: str) -> None:
        self.layout, heat, seed, *variant = case.split("-")
        self.seed = int(seed)
        self.max_pods = (_STOCK_SLOTS if self.layout == "stock" else _SLOTS) + len(sim.AGENTS)
        rng = np.random.default_rng(self.seed)
        machines = sim._draw_nodes(rng, NODES, _LENGTH)
        workloads = sim._draw_services(rng, 0.5, _HEAT[heat], _LENGTH)
        workloads += sim._draw_background_work(rng, 0.5, _HEAT[heat], _LENGTH)
        if "light" in variant:
            for workload in workloads:
                factor = 1.25 if workload.role == "service" else 0.3
                workload.cores *= factor
                workload.request *= min(factor, 1)
                workload.limit *= factor
        if self.layout == "even":
            machines = machines.query("begin == 0").assign(vcpus=32, end=_LENGTH, type="gen1-32", pace=1.0)
        self.machines = machines.reset_index(drop=True)
        self.cores = machines.query("begin == 0")["vcpus"].to_numpy(float)
        self.workloads = workloads
        self.names = [each.name for each in workloads]
        self.owner = np.repeat(np.arange(len(workloads)), [len(each.wanted) for each in workloads])
        self.wanted = np.vstack([each.wanted for each in workloads])
        no_replicas = np.empty(0, bool)
        agents = [sim._Workload(f"kube-system/daemonset/{a[0]}", "agent", no_replicas, 0, 0.1) for a in sim.AGENTS]
        self.with_agents = workloads + agents
        self.is_service = self.read("role") == "service"
        self.is_batch = self.read("role") == "batch"
        self.is_job = np.array(["job/" in name for name in self.names])
        self.demand = np.array([row for each in workloads for row in _draw_demand(rng, each)], np.float32)
        self._draw_machines(rng)
        self.solve = sim._model_hardware
        self.image_mb = np.zeros(len(workloads))
        if "other" in variant:
            self._draw_second_model(np.random.default_rng([self.seed, 1]))
        self.events = defaultdict[int, set[int]](set)
        for replica, minute in np.argwhere(np.diff(self.wanted, prepend=False)).tolist():
            self.events[minute].add(replica)
        self.rollouts = defaultdict[int, list[int]](list)
        for number, workload in enumerate(workloads):
            for start in workload.rollouts:
                self.rollouts[start].append(number)
        self.samples = np.arange(_SHRUNK, _LENGTH, _STRIDE)
        self.samples += rng.integers(_STRIDE, size=len(self.samples))
        self.history = Run(self)
        self.history.play(0, DAY)
        rows = self.play(Change(), 0).describe(self.samples)
        self._alone_h = self._sum_hours(rows, self.solve(rows, True).latency)

    def read(self, attribute: str) -> sim.Column:
        """Return an attribute of each workload, including the DaemonSets."""
        return np.array([getattr(each, attribute) for each in self.with_agents])

    def record_windows(self, run: Run, minutes: Ints) -> pd.DataFrame:
        """Return some minutes of a run, as monitoring recorded them."""
        rows = run.describe(minutes)
        state = self.solve(rows)
        rows["inherited_s"] = sim._sum_time_in_callees(self.with_agents, rows, state.latency, _LENGTH)
        rows["node"] = self.machine[rows["node"], rows["minute"]]
        new = [{"type": f"gen1-{cores:.0f}", "zone": self.machines["zone"][0]} for cores in run.change.nodes]
        machines = pd.concat([self.machines, pd.DataFrame(new)], ignore_index=True)
        is_new = np.diff([rows[key] for key in ("replica", "workload", "node", "born")], prepend=-9).any(axis=0)
        rows["pod"] = np.cumsum(is_new) - 1
        rng = np.random.default_rng(self.seed)
        return sim._record_windows(rng, self.with_agents, machines, rows, state, 300)

    def measure(self, change: Change, draws: int = _DRAWS) -> Outcome:
        """Return the mean outcome of a change over some random orders of the scheduler."""
        outcomes = [self._judge(self.play(change, draw)) for draw in range(draws)]
        return Outcome._make(np.mean(values, axis=0) for values in zip(*outcomes, strict=True))

    def _draw_machines(self, rng: np.random.Generator) -> None:
        """Find each node's machine and pace by minute, and the nodes that are replaced in each minute."""
        self.pace = np.ones((_MAX_NODES, _LENGTH), np.float32)
        self.machine = np.zeros((_MAX_NODES, _LENGTH), int)
        self.machine[NODES:] = len(self.machines) + np.arange(_MAX_NODES - NODES)[:, None]
        self.replaced = defaultdict[int, list[int]](list)
        node = -1
        for number, machine in enumerate(self.machines.to_dict("records")):
            begin = machine["begin"]
            end = machine["end"]
            node += begin == 0
            drift = sim._draw_drift(rng, end - begin, 0.025, 90)
            self.pace[node, begin:end] = machine["pace"] * rng.lognormal(0, 0.03) * drift
            self.machine[node, begin:end] = number
            self.replaced[end].append(node)

    def _draw_second_model(self, rng: np.random.Generator) -> None:
        size = len(self.with_agents)
        is_pod = np.arange(size) < len(self.names)
        self.solve = Caches(is_pod * rng.lognormal(-1, 1.2, size), is_pod * rng.uniform(0, 0.6, size)).solve
        self.image_mb = rng.lognormal(np.log(200), 0.8, size)
        for number in np.flatnonzero(self.is_service):
            own = self.owner == number
            share = np.array([sim._draw_drift(rng, _LENGTH, 0.5, 720) for _ in range(own.sum())])
            self.demand[own, 0] *= share * self.wanted[own].sum(axis=0) / (share * self.wanted[own]).sum(axis=0)

    def play(self, change: Change, draw: int = 0, end: int = _LENGTH) -> Run:
        """Continue the history after a change, with one random order of the scheduler."""
        run = copy.deepcopy(self.history, {id(self): self})
        run.apply(change, draw)
        run.play(DAY, end)
        return run

    def _sum_hours(self, rows: sim.Rows, latency: sim.Column) -> Floats:
        """Return each workload's request time a day."""
        return np.bincount(rows["workload"], rows["rate"] * latency, len(self.with_agents)) * 24 / len(self.samples)

    def _judge(self, run: Run) -> Outcome:
        rows = run.describe(self.samples)
        total = self._sum_hours(rows, self.solve(rows).latency)
        lost = total - self._alone_h
        # On a disk that is never full, the traffic is in proportion to the work that is done.
        work = self.solve(rows | {"disk_mb": np.full(1, 0.001, np.float32)}).disk
        is_worker = self.read("role")[rows["workload"]] == "worker"
        placed = run.placed[:, self.samples[::6], None]
        by_service = (placed[self.owner == number] for number in np.flatnonzero(self.is_service))
        counts = np.vstack([(nodes == np.arange(len(run.cores))).sum(axis=0) for nodes in by_service])
        counts = counts[counts.sum(axis=1) > 1]
        return Outcome(
            lost_h=lost.sum(),
            measured_lost_h=lost[self.read("measured")].sum(),
            by_service=total[self.is_service],
            batch_work=work[rows["batch"]].sum(),
            queue_work=work[is_worker].sum(),
            restarts=run.restarts,
            pending_share=run.unfit / run.starts,
            pile=np.mean(counts.max(axis=1) / counts.sum(axis=1)),
            zones=sum(counts[:, zone::ZONES].any(axis=1).mean() for zone in range(ZONES)),
        )


def _draw_demand(rng: np.random.Generator, workload: sim._Workload) -> Iterator[tuple[Floats, ...]]:
    """Yield each replica's request rate, CPU and idle time of a request, and other work, as `clustersim` does."""
    version = np.searchsorted(workload.rollouts, np.arange(_LENGTH), "right")

    def drift(sigma: float, minutes: float) -> Floats:
        return sim._draw_drift(rng, _LENGTH, sigma, minutes)

    def by_version(sigma: float) -> Floats:
        return np.asarray(rng.lognormal(0, sigma, version[-1] + 1)[version])

    release = by_version(0.1)
    costly = 0.08 * drift(0.35, 120)
    backend = drift(0.15, 45) * (1 + 2 * sim._draw_episodes(rng, _LENGTH, 15, 2000))
    for replica in range(len(workload.wanted)):
        if workload.role != "service":
            yield *np.zeros((3, _LENGTH)), workload.cores * workload.load[replica] * drift(0.06, 4)
            continue
        mix = (1 + 7 * costly * drift(0.12, 20)) / 1.56
        yield (
            workload.cores / workload.cpu_s * workload.load * drift(0.1, 30),
            workload.cpu_s * mix * release * by_version(0.03),
            workload.idle_s * mix * backend * by_version(0.05),
            (0.005 + 0.05 * workload.cores) * drift(0.4, 3),
        )


class Run:
    """The scheduler's state, and the node of each replica in each minute. A replica without a pod has node -1."""

    def __init__(self, world: World) -> None:
        self.world = world
        replicas = len(world.owner)
        self.request = world.read("request").astype(float)
        self.limit = world.read("limit").astype(float)
        self.node = np.full(replicas, -1)
        self.born = np.zeros(replicas, int)
        self.held = np.zeros(replicas)
        self.has_image = np.zeros((len(world.names), _MAX_NODES), bool)
        self.is_current = np.zeros(replicas, bool)
        self.terms: dict[int, Floats | None] = {}
        self.placed, self.births = np.full((2, replicas, _LENGTH), -1, np.int16)
        self.cores = world.cores
        self.requested = np.full(NODES, AGENT_REQUESTS)
        self.pods = np.zeros(NODES)
        #: By workload and node: all pods, those of the current revision, and the weight of the terms against it.
        self.count, self.spread, self.repelled = np.zeros((3, len(world.names), NODES))
        self.due = defaultdict[int, set[int]](set)
        self.apply(Change(), 99)

    def apply(self, change: Change, draw: int) -> None:
        """Make a change. The edited workloads roll out, and pods leave the drained nodes."""
        world = self.world
        added = len(change.nodes)
        self.change = change
        self.rng = np.random.default_rng([world.seed, draw])
        self.unfit = 0
        self.starts = 0
        self.cores = np.append(self.cores, change.nodes)
        self.requested = np.append(self.requested, [AGENT_REQUESTS] * added)
        self.pods = np.pad(self.pods, (0, added))
        for name in ("count", "spread", "repelled"):
            setattr(self, name, np.pad(getattr(self, name), ((0, 0), (0, added))))
        self.allowed = np.ones(self.count.shape, bool)
        for node, tolerant in change.tainted.items():
            self.allowed[:, node] = np.isin(np.arange(len(world.names)), tolerant)
        self.preference = np.zeros(self.count.shape)
        for number, nodes in change.prefers.items():
            self.preference[number, nodes] = 100
        self.avoids_pool_node = np.isin(np.arange(len(self.cores)), change.pool) & (self.preference == 0)
        self.request[list(change.requests)] = list(change.requests.values())
        self.limit[list(change.limits)] = list(change.limits.values())
        self.limit = np.maximum(self.limit, self.request)
        edited = dict.fromkeys([*change.requests, *change.limits, *change.avoids, *change.prefers])
        restarted = [number for number in edited if not world.is_job[number]]
        self.own_rollouts = {DAY + position: [number] for position, number in enumerate(restarted)}
        self.restarts = int(self.count[restarted].sum())
        for replica in np.flatnonzero(self.node >= 0).tolist():
            if self.node[replica] in change.drained:
                self.due[DAY].add(replica)
                self.restarts += 1

    def play(self, begin: int, end: int) -> None:
        """Start and stop the pods that are due in some minutes."""
        world = self.world
        self.end = end
        placer = self.change.placer(self) if self.change.placer else None
        for minute in range(begin, end):
            for number in world.rollouts.get(minute, []) + self.own_rollouts.get(minute, []):
                replicas = np.flatnonzero(world.owner == number).tolist()
                self.is_current[replicas] = False
                self.spread[number] = 0
                for position, replica in enumerate(replicas):
                    self.due[minute + 8 * position // len(replicas)].add(replica)
            due = self.due.pop(minute, set()) | world.events.get(minute, set())
            for node in world.replaced.get(minute, ()):
                self.has_image[:, node] = False
                for replica in np.flatnonzero(self.node == node).tolist():
                    due.add(replica)
                    self._stop(replica)
            if minute == _SHRUNK:
                self.allowed[:, self.change.removed] = False
                evicted = np.flatnonzero(np.isin(self.node, self.change.removed))
                due.update(evicted.tolist())
                self.restarts += int(np.count_nonzero(~world.is_job[world.owner[evicted]]))
            order = sorted(due)
            self.rng.shuffle(order)
            if placer:
                placer.admit([replica for replica in order if world.wanted[replica, minute]], minute)
            for replica in order:
                self._stop(replica)
                if world.wanted[replica, minute]:
                    self._start(replica, minute, placer.steer(replica, minute) if placer else Steering())
            self.placed[:, minute] = self.node
            self.births[:, minute] = self.born

    def describe(self, minutes: Ints) -> sim.Rows:
        """Return the input of clustersim's physics for some minutes."""
        world = self.world
        pods = self._describe_pods(minutes)
        traffic = np.bincount(pods["cell"], pods["rate"], len(self.cores) * len(minutes))
        exists = np.ones((len(sim.AGENTS), len(self.cores), len(minutes)), bool)
        exists[:, NODES:] = minutes >= DAY
        exists[:, self.change.removed] = minutes < _SHRUNK
        agent, node, step = np.nonzero(exists)
        idle, per_request = np.array([each[1:] for each in sim.AGENTS])[agent].T
        cell = node * len(minutes) + step
        agents = dict.fromkeys(pods, 0 * step) | {
            "replica": np.full(len(step), -1),
            "workload": len(world.names) + agent,
            "node": node,
            "minute": minutes[step],
            "cell": cell,
            "work": (idle + per_request * traffic[cell] / 1000) * world.pace[node, minutes[step]],
        }
        rows = {name: np.concatenate([pods[name], agents[name]]) for name in pods}
        rows |= {name: rows[name].astype(np.float32) for name in ("work", "rate", "cpu_s", "idle_s")}
        traits = {name: world.read(name) for name in _TRAITS} | {"request": self.request, "limit": self.limit}
        rows |= {name: values.astype(np.float32)[rows["workload"]] for name, values in traits.items()}
        rows["vcpus"] = self.cores.astype(np.float32)[rows["node"]]
        rows["batch"] = world.is_batch[rows["workload"]]
        return rows

    def measure_usage(self, minutes: Ints) -> sim.Rows:
        """Return the rows of `describe` for past minutes, with their ``cpu`` usage as monitoring measures it."""
        rows = self.describe(minutes)
        error = np.random.default_rng([self.world.seed, minutes[0]]).lognormal(0, 0.04, len(rows["node"]))
        return rows | {"cpu": self.world.solve(rows).cpu * error}

    def _describe_pods(self, minutes: Ints) -> dict[str, Any]:
        world = self.world
        replica, step = np.nonzero(self.placed[:, minutes] >= 0)
        minute = minutes[step]
        number = world.owner[replica]
        node = self.placed[replica, minute].astype(int)
        born = self.births[replica, minute]
        rate, cpu_s, idle_s, other = world.demand[replica, :, minute].T
        pace = world.pace[node, minute]
        is_service = world.is_service[number]
        cold = np.exp(np.maximum(born - minute, -60) / 3) * is_service
        cpu_s = cpu_s * pace * (1 + 0.6 * cold)
        work = rate * cpu_s + other * np.where(is_service | world.is_batch[number], 1, pace) + 0.15 * cold
        places = {"replica": replica, "workload": number, "node": node, "minute": minute, "born": born}
        demand = {"work": work, "rate": rate, "cpu_s": cpu_s, "idle_s": idle_s}
        return places | demand | {"cell": node * len(minutes) + step}

    def _stop(self, replica: int) -> None:
        if self.node[replica] >= 0:
            self._account(replica, -1)
            self.node[replica] = -1

    def _start(self, replica: int, minute: int, steering: Steering) -> None:
        world = self.world
        number = world.owner[replica]
        terms = self.change.avoids.get(number, steering.avoids)
        repulsion = self.repelled[number] + steering.repulsion
        if terms is not None:
            repulsion = repulsion + terms @ self.count
        is_stock = world.layout == "stock"
        node, fits = _choose_node(
            is_stock,
            (self.requested + self.request[number]) / self.cores,
            self.pods,
            (self.count if is_stock else self.spread)[number],
            self.allowed[number],
            repulsion,
            self.preference[number] + steering.preference,
            steering.bonus - 300.0 * self.avoids_pool_node[number] + self._score_image(number),
            self.rng.standard_normal(len(self.cores)),
        )
        self.node[replica] = node if steering.node is None else steering.node
        self.has_image[number, self.node[replica]] = True
        self.terms[replica] = terms
        self.born[replica] = minute or -99
        self.held[replica] = self.request[number]
        self.is_current[replica] = not world.is_job[number]
        self.starts += 1
        self.unfit += not fits
        self._account(replica, 1)

    def _score_image(self, number: int) -> Floats:
        """Return the points of the scheduler's plugin ImageLocality."""
        has_image = self.has_image[number, : len(self.cores)]
        megabytes = self.world.image_mb[number] * has_image.mean()
        return np.asarray(has_image * min(max(megabytes - 23, 0) / 9.77, 100))

    def _account(self, replica: int, sign: int) -> None:
        number = self.world.owner[replica]
        node = self.node[replica]
        self.requested[node] += sign * self.held[replica]
        self.pods[node] += sign
        self.count[number, node] += sign
        if self.is_current[replica]:
            self.spread[number, node] += sign
        if (terms := self.terms[replica]) is not None:
            self.repelled[:, node] += sign * terms
