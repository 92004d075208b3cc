"""Find the usage samples that a successful Prometheus response should have contained but did not."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import groupby

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from pipeline.records import Gap, Period
from pipeline.schemas import TIME

_MAX_LISTED_NAMES = 5


@dataclass(frozen=True, slots=True)
class RunningPod:
    """A pod that ran on a ready node from `since` until `until`, or until now if that is None."""

    namespace: str
    name: str
    node: str
    since: datetime
    until: datetime | None = None


@dataclass(frozen=True, slots=True)
class MissingUsage:
    """Running pods without CPU usage.

    Attributes:
        nodes: Nodes on which no running pod has usage.
        pods: Such pods on other nodes, as ``namespace/name``.
        affected_nodes: The nodes of `pods`.
        steps: The affected steps, in epoch seconds.
    """

    nodes: Sequence[str]
    pods: Sequence[str]
    affected_nodes: Sequence[str]
    steps: Sequence[int]

    def describe(self) -> str:
        """Name the nodes and pods in one line."""
        parts = [f"any running pod on node {_list_names(self.nodes)}"] if self.nodes else []
        if self.pods:
            parts.append(f"running pod {_list_names(self.pods)} on node {_list_names(self.affected_nodes)}")
        return f"no CPU usage for {', nor for '.join(parts)}"


def list_steps(window: Period, step: timedelta) -> npt.NDArray[np.int64]:
    """Return the multiples of `step` in a window, in epoch seconds."""
    seconds = int(step.total_seconds())
    first, stop = (-int(-at.timestamp() // seconds) * seconds for at in (window.since, window.until))
    return np.arange(first, stop, seconds, dtype=np.int64)


def to_gaps(steps: Iterable[int], window: Period, step: timedelta, reason: str, message: str) -> list[Gap]:
    """Convert ascending steps without data to time ranges. A gap at the first step starts with the window."""
    gaps = []
    for _, group in groupby(enumerate(steps), lambda item: item[1] - item[0] * step.total_seconds()):
        times = [datetime.fromtimestamp(seconds, UTC) for _, seconds in group]
        since = window.since if times[0] - step < window.since else times[0]
        gaps.append(Gap(since, min(times[-1] + step, window.until), reason, message))
    return gaps


def find_empty_steps(rows: pa.Table, window: Period, step: timedelta) -> list[int]:
    """Return the steps of a window, in epoch seconds, for which a table of usage samples has no row."""
    return [int(seconds) for seconds in np.setdiff1d(list_steps(window, step), _sample_times(rows))]


def list_cpu_samples(windows: pa.Table, period: Period, step: timedelta) -> pa.Table:
    """Return the `pod` of each window with CPU usage, and the end of its step (`at`) if that lies in the period."""
    rows = windows.filter(pc.is_valid(windows["cpu_cores"]))
    step_us = step // timedelta(microseconds=1)
    ends = (rows["time"].cast(pa.int64()).to_numpy() // step_us + 1) * step_us
    samples = pa.table({"pod": rows["pod"], "at": pa.array(ends, TIME)})
    return samples.filter(np.isin(ends // 1_000_000, list_steps(period, step)))


def find_pods_without_usage(
    rows: pa.Table,
    pods: Sequence[RunningPod],
    window: Period,
    step: timedelta,
    *,
    reported_until: datetime | None = None,
) -> MissingUsage | None:
    """Find the pods that ran throughout a step but have no CPU sample for it. Return None if there are none.

    Args:
        rows: The result of `list_cpu_samples`.
        pods: Pods that should have usage.
        window: Time range of `rows`.
        step: Sampling interval.
        reported_until: Pods that started before this time count only if their whole node has no usage. This keeps a
            pod that never reports usage, such as one that always crashes, from causing gaps forever.
    """
    steps = list_steps(window, step)
    if not len(steps) or not pods:
        return None
    names = pa.array([f"{pod.namespace}/{pod.name}" for pod in pods])
    unique = pc.unique(names)
    name_of_row = pc.index_in(rows["pod"], unique).fill_null(len(unique)).to_numpy()
    sampled = np.zeros((len(unique) + 1, len(steps) + 1), bool)
    sampled[name_of_row, np.searchsorted(steps, _sample_times(rows))] = True
    sampled = sampled[pc.index_in(names, unique).to_numpy(), :-1]

    since = np.array([pod.since.timestamp() for pod in pods])
    until = np.array([(pod.until or window.until).timestamp() for pod in pods])
    missing = (steps >= since[:, None] + step.total_seconds()) & (steps <= until[:, None]) & ~sampled
    nodes, node_of_pod = np.unique([pod.node for pod in pods], return_inverse=True)
    node_sampled = np.zeros((len(nodes), len(steps)), bool)
    np.logical_or.at(node_sampled, node_of_pod, sampled)
    whole_node = missing & ~node_sampled[node_of_pod]
    single = missing & ~whole_node & (since > (reported_until.timestamp() if reported_until else -np.inf))[:, None]
    if not (whole_node.any() or single.any()):
        return None
    return MissingUsage(
        nodes=nodes[np.unique(node_of_pod[whole_node.any(axis=1)])].tolist(),
        pods=sorted(set(names.filter(single.any(axis=1)).to_pylist())),
        affected_nodes=nodes[np.unique(node_of_pod[single.any(axis=1)])].tolist(),
        steps=steps[(whole_node | single).any(axis=0)].tolist(),
    )


def _sample_times(rows: pa.Table) -> npt.NDArray[np.int64]:
    return np.asarray(rows["at"].cast(pa.int64()).to_numpy(), np.int64) // 1_000_000


def _list_names(names: Sequence[str]) -> str:
    more = len(names) - _MAX_LISTED_NAMES
    return ", ".join(names[:_MAX_LISTED_NAMES]) + (f" and {more:,} more" if more > 0 else "")
