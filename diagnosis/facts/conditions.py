"""Compare the conditions under which a workload ran with the usual ones, and list what changed.

Arrays have one value for each minute of a `Clock`.
"""

from collections.abc import Collection, Iterator, Mapping
from datetime import UTC, datetime
from functools import cached_property
from typing import Final, NamedTuple

import numpy as np
import pandas as pd

from diagnosis.harm.traffic import MIN_SLOWDOWN, Gauge, Traffic, share_of, sum_runs
from diagnosis.harm.usual_level import CLEAR_SDS
from featurestore.array_types import Floats, Mask
from featurestore.arrow_conversion import factorize_rows, to_codes, to_frame, to_mask, to_micros, unique_strings
from featurestore.numeric.coincidence import MARGIN_S
from featurestore.numeric.queueing import has_many_idle_cpus, predict_queue_wait
from featurestore.records.finding_parts import Fact, FactKind, Replicas, SlowRevision
from featurestore.records.impact import IMPACT
from pipeline.formats import format_duration_change, format_share, format_two_digits, join_names
from pipeline.objects.revisions import list_rollouts
from pipeline.schemas import MAX_RATIO
from pipeline.times import format_time

#: A node, or a pod's limit, is full from this share on.
_FULL: Final = 0.9
#: A runtime's soft limit of memory is usually a little below its container's.
_NEARLY_FULL: Final = 0.85
#: From this share on, a rise in the usage of a node or of a CPU limit is worth a mention.
_NOTABLE: Final = 0.5
#: A throttled request waits for half of the kernel's period of 100 ms on average.
_THROTTLED_S: Final = 0.05
_MAX_FACTS: Final = 5
_MAX_NODES: Final = 3

#: By the name of a trait, such as "kernel", its value on each node.
NodeTraits = Mapping[str, Mapping[str, str | None]]


class NodeDifference(NamedTuple):
    """A `trait` of the nodes, its `value` on those of the slow replicas, and its values on the `others`."""

    trait: str
    value: str
    others: list[str]


class Conditions:
    """The conditions of a workload's pods. Each mean weighs a pod by its requests, or else by its CPU time."""

    def __init__(self, traffic: Traffic) -> None:
        self._traffic = traffic
        self._cpu_cores = traffic.read("cpu_cores")
        self._capacity = traffic.read("node_cpu_cores")
        self._throttled = np.clip(np.nan_to_num(traffic.read("throttled_ratio")), 0.0, 1.0)
        self._weight = traffic.row_requests
        if not traffic.has_pod_latency:
            has_pod = to_mask(traffic.windows["pod"].is_valid())
            self._weight = traffic.read("seconds") * np.nan_to_num(self._cpu_cores, nan=1.0) * has_pod

    def _average(self, values: Floats) -> Gauge:
        weight = self._weight * np.isfinite(values)
        return self._traffic.compare(self._traffic.sum(values * weight), self._traffic.sum(weight))

    def _per_cpu_second(self, pressure: Floats) -> Floats:
        """Convert the share of time in which any thread waited to the threads' waiting for each CPU second."""
        waiting = -np.log1p(-np.clip(pressure, 0.0, _FULL))
        running = np.nan_to_num(self._cpu_cores, nan=1.0)
        return np.asarray(waiting / np.maximum(running, IMPACT.min_running_share))

    @cached_property
    def replicas(self) -> Gauge:
        """The number of its pods."""
        pod_s = self._traffic.pod_s
        return self._traffic.compare(pod_s, np.where(pod_s > 0, self._traffic.clock.covered_s, 0.0))

    @cached_property
    def request_rate(self) -> Gauge:
        """The requests of each replica in a second."""
        return self._traffic.compare(self._traffic.attempts, self._traffic.pod_s)

    @cached_property
    def met_request_rate(self) -> Gauge:
        """The same at the replica that a request met. It also rises if the requests crowd onto a few replicas."""
        traffic = self._traffic
        attempts = traffic.row_requests + np.fmax(traffic.read("failed_requests"), 0.0)
        return self._average(attempts / traffic.read("seconds"))

    @cached_property
    def cpu_time(self) -> Gauge:
        """The CPU seconds for each request."""
        traffic = self._traffic
        is_measured = (traffic.cpu_s > 0) & (traffic.attempts > 0)
        return traffic.compare(traffic.cpu_s * is_measured, traffic.attempts * is_measured)

    @cached_property
    def _clear_cpu_rise(self) -> Floats:
        """The `log_rise` of `cpu_time` in the runs of minutes in which it is no chance.

        A pod also uses CPU between requests, so the time for each of n requests varies by about 1 / sqrt(n).
        """
        cpu = self.cpu_time
        is_above = cpu.log_rise > 0
        usual_s = sum_runs(cpu.usual * cpu.weight, is_above)
        rise = share_of(sum_runs(cpu.total, is_above) - usual_s, usual_s)
        return cpu.log_rise * (rise * np.sqrt(sum_runs(cpu.weight, is_above)) > CLEAR_SDS)

    @cached_property
    def _stretch(self) -> Gauge:
        """The time spent running or waiting for other pods, for each CPU second.

        The kernel averages pressure over the CPUs on which a pod ran. So the true waiting lies between the pressure
        and that multiple of it, and the node's load says where.
        """
        measured = self._per_cpu_second(self._traffic.read("cpu_pressure") - self._throttled)
        busy_cores = np.minimum(self._traffic.read("node_usage_cores"), _FULL * self._capacity)
        predicted = predict_queue_wait(busy_cores, self._capacity)
        waiting = np.clip(predicted, measured, measured * np.fmax(self._capacity, 1.0))
        # On an idle node, a pod's threads wait only for each other.
        return self._average(1 + waiting * ~has_many_idle_cpus(busy_cores, self._capacity))

    def estimate_node_delay(self, usual_request_s: Floats, has_slow_revision: Mask) -> Floats:
        """Return the seconds that the load of other pods added to a request of some usual length, without a queue.

        The CPU time that a slow revision typically adds is its own, whatever the other pods do.
        """
        others = self._average(self._traffic.read("node_usage_cores") - np.nan_to_num(self._cpu_cores))
        own = self._average(self._cpu_cores)
        added_cores = np.maximum(others.value - others.usual, 0.0)
        share = share_of(added_cores, added_cores + np.maximum(own.value - own.usual, 0.0))
        # The usage of the others cannot grow on a full node, so they also have what the pod's own growth leaves.
        waiting = np.maximum(share * self._stretch.log_rise, self._stretch.log_rise - own.log_rise) * (
            others.value > 0
        )
        # Pods share cores and caches, so the same work needs up to twice the CPU time on a full node.
        added_load = share_of(added_cores, self._average(self._capacity).value)
        cpu_rise = self._clear_cpu_rise
        if has_slow_revision.any():
            cpu_rise = np.maximum(cpu_rise - np.median(cpu_rise[has_slow_revision]) * has_slow_revision, 0.0)
        log_rise = waiting + np.minimum(cpu_rise, added_load)
        running_s = self.cpu_time.usual * np.maximum(self._stretch.usual, 1.0)
        running_s = np.where(running_s > 0, np.minimum(running_s, usual_request_s), usual_request_s)
        return np.asarray(running_s * np.expm1(log_rise))

    def estimate_work_delay(self, usual_request_s: Floats) -> Floats:
        """Return the seconds that added CPU time can have cost a request of some usual length, with its queue.

        A pod that stays below one core may have a single thread. Its latency then grows with 1 / (1 - usage).
        """
        added_s = np.maximum(self.cpu_time.value - self.cpu_time.usual, 0.0)
        cores = self._average(self._cpu_cores).value
        usual_cores = cores * np.exp(-self.cpu_time.log_rise)
        queueing = np.where(cores < 1, share_of(1 - usual_cores, 1 - cores), 1.0)
        return np.asarray((usual_request_s + added_s) * queueing - usual_request_s)

    def measure_added_work(self) -> Floats:
        """Return the CPU seconds that a request clearly needed beyond the usual ones."""
        return np.asarray(self.cpu_time.usual * np.expm1(self._clear_cpu_rise) * self._traffic.has_one_task)

    @cached_property
    def _pause(self) -> Gauge:
        return self._average(_THROTTLED_S * self._throttled / (1 - np.minimum(self._throttled, _FULL)))

    def estimate_limit_delay(self) -> Floats:
        """Return the seconds that added throttling cost a request, without a queue."""
        return np.maximum(self._pause.value - self._pause.usual, 0.0)

    @cached_property
    def stalls(self) -> Gauge:
        """The seconds for which a request waited for a CPU, a disk or memory, by its pressure or its throttling."""
        traffic = self._traffic
        wait_s = traffic.wait_s + traffic.sum(traffic.read("seconds") * traffic.read("memory_pressure"))
        total_s = wait_s * traffic.scale_waiting(traffic.latency_s) * (traffic.requests > 0)
        if self._throttled.any():
            total_s = np.maximum(total_s, self._pause.value * traffic.requests)
        return traffic.compare(total_s, traffic.requests)

    @cached_property
    def added_wait_s(self) -> Floats:
        """The most time that its pods can have lacked a CPU, beyond the usual time."""
        traffic = self._traffic
        pressure = traffic.read("cpu_pressure")
        is_full = (traffic.read("node_busy_ratio") >= _FULL) | (self._measure_limit("cpu") >= _FULL)
        share = np.fmax(np.where(np.isnan(pressure), is_full, pressure), self._throttled)
        wait = traffic.compare(traffic.sum(traffic.read("seconds") * np.clip(share, 0.0, MAX_RATIO)), traffic.pod_s)
        return np.maximum(wait.total - wait.usual * wait.weight, 0.0)

    def _measure_limit(self, resource: str) -> Floats:
        """Return each window's usage as a share of its limit, or NaN without one."""
        unit = "cores" if resource == "cpu" else "bytes"
        limit = self._traffic.read(f"{resource}_limit_{unit}")
        return np.asarray(self._traffic.read(f"{resource}_{unit}") / np.where(limit > 0, limit, np.nan))

    def list_facts(
        self,
        minutes: Mask,
        *,
        exits: Floats | None = None,
        calls: Gauge | None = None,
        traits: NodeTraits | None = None,
    ) -> list[Fact]:
        """Return at most five ways in which some minutes differ from the usual, in the order of `FactKind`.

        Args:
            minutes: The minutes.
            exits: Its pods that were killed, evicted or restarted in each minute.
            calls: Its calls for each request.
            traits: What is known about the nodes besides their type and zone.
        """
        facts = [*self._compare_levels(minutes, calls), *self._find_rollout(minutes), *self._compare_runs(minutes)]
        facts += self._find_slow_replicas(minutes, traits or {})
        if exits is not None and (count := round(exits[minutes].sum())):
            facts.append(Fact(FactKind.EXITS, f"pods killed or restarted 0 → {count:,}"))
        return sorted(facts, key=lambda fact: list(FactKind).index(fact.kind))[:_MAX_FACTS]

    def _compare_levels(self, minutes: Mask, calls: Gauge | None) -> Iterator[Fact]:
        traffic = self._traffic
        amounts = {
            FactKind.REPLICAS: ("replicas", self.replicas),
            FactKind.REQUEST_RATE: ("requests a second for each replica", self.request_rate),
            FactKind.CALLS: ("calls for each request", calls),
            FactKind.CPU_TIME: ("CPU time for each request", self.cpu_time if traffic.has_one_task else None),
        }
        for kind, (name, level) in amounts.items():
            values = level.compare(minutes) if level else None
            # Only a loss of replicas can slow a service down. The other amounts do so if they rise.
            if values and _has_risen(*(values[::-1] if kind is FactKind.REPLICAS else values)):
                change = format_duration_change(*values) if kind is FactKind.CPU_TIME else _format_numbers(values)
                is_about_load = kind in (FactKind.REPLICAS, FactKind.REQUEST_RATE)
                yield Fact(kind, f"{name} {change}", self.count_replicas(minutes) if is_about_load else None)

        throttled = self._average(traffic.read("throttled_ratio"))
        shares = [  # The last value is the lowest share that matters.
            (FactKind.THROTTLING, "throttled CPU periods", throttled, MIN_SLOWDOWN),
            (FactKind.CPU_LIMIT, "usage of its CPU limit", self._average(self._measure_limit("cpu")), _NOTABLE),
            (FactKind.MEMORY_LIMIT, "usage of its memory limit", self._average(self._measure_limit("memory")), _FULL),
            (FactKind.NODE_LOAD, "CPU usage of its busiest node", self._measure_busiest_node(minutes), _NOTABLE),
        ]
        for kind, name, level, lowest in shares:
            values = level.compare(minutes)
            if values and values[1] >= lowest and _has_risen(*values):
                yield Fact(kind, f"{name} {format_share(values[0])} → {format_share(values[1])}")

        cpu_time = self.cpu_time.compare(minutes)
        memory = self._average(self._measure_limit("memory")).compare(minutes)
        if cpu_time and _has_risen(*cpu_time) and memory and not (memory[1] >= _FULL and _has_risen(*memory)):
            yield from self._find_full_pod(minutes)

        for column, resource in (("cpu", "a CPU"), ("io", "I/O"), ("memory", "memory")):
            values = self._average(self._per_cpu_second(traffic.read(f"{column}_pressure"))).compare(minutes)
            if values and _has_risen(*values) and values[1] - values[0] >= MIN_SLOWDOWN:
                yield Fact(FactKind.WAITING, f"waiting for {resource} {_format_numbers(values)} s per CPU second")

    def _find_full_pod(self, minutes: Mask) -> Iterator[Fact]:
        """Yield the memory of the pod that used most CPU, if it was nearly full. It may have collected garbage."""
        pods = to_frame(self._traffic.windows.select(["pod"]))
        pods = pods.assign(cores=self._cpu_cores, memory=self._measure_limit("memory"))
        means = pods[self._traffic.look_up(minutes.astype(float)) > 0].groupby("pod").mean()
        for share in means.dropna().nlargest(1, "cores")["memory"]:
            if share >= _NEARLY_FULL:
                yield Fact(FactKind.MEMORY_LIMIT, f"its busiest pod used {format_share(share)} of its memory limit")

    def _compare_runs(self, minutes: Mask) -> Iterator[Fact]:
        """Yield what the records of a function's runs show."""
        traffic = self._traffic
        if not (traffic.has_runs and minutes.any()):
            return
        usual_s, _ = traffic.whole.compare(minutes) or (0.0, 0.0)
        wait_s = traffic.queue.compare(minutes)
        if wait_s and wait_s[1] - wait_s[0] > MIN_SLOWDOWN * usual_s:
            running = traffic.compare((traffic.latency_s + traffic.cold_starts.total) / 60, np.sign(traffic.requests))
            values = float(running.usual[minutes].mean()), float(running.total[minutes].max())
            yield Fact(FactKind.CONCURRENCY, f"runs at once {_format_numbers(values)} in the busiest minute")
        shares = traffic.compare(traffic.scale_runs("cold_runs"), traffic.requests).compare(minutes)
        cold_s = traffic.cold_starts.compare(minutes)
        if shares and cold_s and _has_risen(*shares) and cold_s[1] - cold_s[0] > MIN_SLOWDOWN * usual_s:
            yield Fact(FactKind.COLD_STARTS, f"cold starts {' → '.join(map(format_share, shares))} of its runs")
        rows = to_frame(traffic.windows.select(["time", "version"])).sort_values("time")
        rows = rows[rows["version"].fillna("") != ""]
        start_s = rows["time"].astype("int64") / 1e6
        since_s, until_s = traffic.clock.list_periods(minutes).T.ravel()[[0, -1]]
        before, during = (rows["version"][start_s < each].tolist()[-1:] for each in (since_s - MARGIN_S, until_s))
        if before and before != during:
            yield Fact(FactKind.ROLLOUT, f"the version {before[0]} → {during[0]}")

    def count_replicas(self, minutes: Mask) -> Replicas | None:
        """Return the replicas in some minutes, if more would have kept the usual request rate on each."""
        replicas = self.replicas.compare(minutes)
        rates = self.request_rate.compare(minutes)
        if not (replicas and rates and rates[0]):
            return None
        actual = max(round(replicas[1]), 1)
        needed = round(replicas[1] * rates[1] / rates[0])
        return Replicas(actual, needed) if needed > actual else None

    def _measure_busiest_node(self, minutes: Mask) -> Gauge:
        """Return the load of the busiest node in some minutes. If it is new, the others are the reference."""
        traffic = self._traffic
        load = traffic.read("node_usage_cores") / self._capacity
        node = to_frame(traffic.windows.select(["node"]))["node"]
        is_inside = traffic.look_up(minutes.astype(float)) > 0
        means = pd.Series(load).where(is_inside).groupby(node).mean().dropna()
        is_busiest = node.isin(means.nlargest(1).index).to_numpy()
        has_history = (is_busiest & ~is_inside).sum() > (is_busiest & is_inside).sum()
        return self._average(np.where(is_busiest | ~(has_history | is_inside), load, np.nan))

    def _find_rollout(self, minutes: Mask) -> Iterator[Fact]:
        """Yield the last rollout if it began in the minutes, or if the workload has been slow ever since."""
        traffic = self._traffic
        if not minutes.any() or not len(traffic.windows):
            return
        start_s = pd.Series(to_micros(traffic.windows["time"]) / 1e6)
        pod = to_frame(traffic.windows.select(["pod"]))["pod"]
        lives = pd.concat(
            [start_s.groupby(pod).min(), (start_s + traffic.read("seconds")).groupby(pod).max()], axis=1
        )
        periods = traffic.clock.list_periods(minutes)
        since_s = periods[0, 0]
        until_s = periods[1, -1]
        rollouts = [each for each in list_rollouts(lives.itertuples(name=None)) if each.start_s < until_s]
        for rollout in rollouts[-1:]:
            minute_s = 60.0 * (traffic.clock.first + np.arange(traffic.clock.count))
            is_slow = traffic.latency_s > (1 + IMPACT.own_cause) * traffic.usual_s
            is_between = (minute_s > rollout.start_s) & (minute_s < since_s) & (traffic.requests > 0)
            has_lasted = is_between.any() and is_slow[is_between].mean() >= _FULL
            has_lasted &= since_s - rollout.start_s <= SlowRevision.BLAMED.total_seconds()
            if has_lasted or rollout.start_s >= since_s - MARGIN_S:
                start = datetime.fromtimestamp(rollout.start_s, UTC)
                yield Fact(
                    FactKind.ROLLOUT,
                    f"a rollout at {format_time(start)} (revision {rollout.previous} → {rollout.revision})",
                    at=start,
                )

    def flag_slow_windows(self, added_s: Floats) -> Mask:
        """Flag the windows of the pods that were slower than usual by at least half of some seconds.

        A pod is judged over each whole run of minutes with added seconds, because one minute can have few requests.
        """
        traffic = self._traffic
        threshold_s = traffic.look_up(share_of(traffic.usual_s, traffic.requests) + added_s / 2)
        excess_s = np.where(traffic.row_requests > 0, traffic.read("latency_sum_s"), 0.0)
        excess_s -= traffic.row_requests * threshold_s
        run = traffic.look_up(np.cumsum(np.diff(added_s > 0, prepend=False)))
        pod = to_codes(traffic.windows["pod"], unique_strings(traffic.windows["pod"]))
        _, group = factorize_rows(run.astype(np.int64), pod)
        return np.asarray(np.bincount(group, excess_s)[group] > 0)

    def _find_slow_replicas(self, minutes: Mask, traits: NodeTraits) -> Iterator[Fact]:
        """Yield the replicas with a clear delay, if there are others without one."""
        traffic = self._traffic
        is_used = (traffic.look_up(minutes.astype(float)) > 0) & (traffic.row_requests > 0)
        if not is_used.any():
            return
        rows = to_frame(traffic.windows.select(["pod", "node", "requests", "latency_sum_s"]))
        rows["usual_s"] = traffic.row_requests * traffic.look_up(share_of(traffic.usual_s, traffic.requests))
        by_pod = rows[is_used].groupby("pod")
        pods = by_pod[["requests", "latency_sum_s", "usual_s"]].sum()
        pods = pods.join(by_pod[["node"]].first())
        if not pods["usual_s"].sum():
            return
        slowdown = pods["latency_sum_s"] / pods["usual_s"] - 1
        mean_slowdown = pods["latency_sum_s"].sum() / pods["usual_s"].sum() - 1
        is_slow = slowdown > max(mean_slowdown / 2, IMPACT.own_cause)
        slow = pods[is_slow]
        fast = pods[~is_slow & (pods["requests"] >= IMPACT.min_requests)]
        if slow["requests"].sum() < IMPACT.min_requests or fast.empty:
            return
        fast_s, slow_s = (each["latency_sum_s"].sum() / each["requests"].sum() for each in (fast, slow))
        if slow_s < IMPACT.large_factor * fast_s:
            return
        change = format_duration_change(fast_s, slow_s)
        nodes = join_names(sorted(slow["node"].dropna().unique()), _MAX_NODES)
        text = f"only {len(slow)} of {len(slow) + len(fast)} replicas slow ({change}, on {nodes})"
        if difference := self.find_node_difference(set(slow["node"]), set(fast["node"]), traits):
            others = join_names(difference.others, _MAX_NODES)
            text += f", with the {difference.trait} {difference.value} instead of {others}"
        yield Fact(FactKind.SLOW_REPLICAS, text)

    def find_node_difference(
        self, slow: Collection[str], fast: Collection[str], traits: NodeTraits
    ) -> NodeDifference | None:
        """Return the first trait that the nodes of all slow replicas share, and that those of the fast ones lack."""
        if len(slow) < 2:  # A single node differs from the others in many ways by chance.
            return None
        nodes = to_frame(self._traffic.windows.select(["node", "node_type", "zone"])).groupby("node").first()
        of_windows: NodeTraits = {
            trait: dict(zip(nodes.index, nodes[column].fillna(""), strict=True))
            for trait, column in (("node type", "node_type"), ("zone", "zone"))
        }
        for trait, values in {**traits, **of_windows}.items():
            of_slow, of_fast = (set(filter(None, map(values.get, group))) for group in (slow, fast))
            if len(of_slow) == 1 and of_fast and of_slow.isdisjoint(of_fast):
                return NodeDifference(trait, of_slow.pop(), sorted(of_fast))
        return None


def _has_risen(usual: float, actual: float) -> bool:
    return actual > (1 + IMPACT.own_cause) * usual


def _format_numbers(values: tuple[float, float]) -> str:
    return " → ".join(format_two_digits(round(value, 3)) for value in values)
