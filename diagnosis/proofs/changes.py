"""Find the changes to workloads, and select those that may have fixed a finding.

The windows show requests, limits, revisions, nodes and replicas. `remedies.known_changes` reads the other
settings from the API.
"""

import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from itertools import pairwise
from typing import Final, NamedTuple

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from diagnosis.harm.traffic import Measurements, Traffic
from featurestore.array_types import Floats, Ints
from featurestore.arrow_conversion import to_codes, to_micros, unique_strings
from featurestore.microseconds import from_micros
from featurestore.records.causes import CAUSES, Scope
from featurestore.records.findings import Finding, OvercommittedNode
from featurestore.records.incidents import ResourceKind
from featurestore.records.proofs import ROLE_NAMES, ChangeKind, KnownChange, Value
from pipeline.formats import format_cores, format_mebibytes
from pipeline.objects.workloads import is_batch, read_template_hash
from pipeline.workload_names import WorkloadName

#: Old and new pods overlap for about this long, and harm can be reported this much later. Shorter states are ignored.
ROLLOUT: Final = timedelta(minutes=2)
#: A workload that has had no pod for longer comes and goes, or is gone.
_ABSENCE: Final = timedelta(minutes=10)

REVISION: Final = "revision"
TEMPLATE: Final = "template"
THREADS: Final = "threads"
PARALLELISM: Final = "parallelism"
PLACEMENT: Final = "placement"
_NODES: Final = "nodes"
_REPLICAS: Final = "replicas"
#: The columns of the request and the limit that bear on each kind of resource, by the names of those settings.
_RESOURCES: Final = {
    ResourceKind.COMPUTE: {"request": "cpu_request_cores", "limit": "cpu_limit_cores"},
    ResourceKind.MEMORY: {"memory_request": "memory_request_bytes", "memory_limit": "memory_limit_bytes"},
}
#: The kind of a change to each setting. Any other is `ChangeKind.SETTINGS`.
KINDS: Final = {
    REVISION: ChangeKind.REVISION,
    TEMPLATE: ChangeKind.REVISION,
    PLACEMENT: ChangeKind.SEPARATION,
    _NODES: ChangeKind.MOVE,
    _REPLICAS: ChangeKind.SCALING,
}
_PHRASES: Final = {
    ChangeKind.REVISION: "The {} got a new revision.",
    ChangeKind.SEPARATION: "The {}'s scheduling rules have changed.",
    ChangeKind.MOVE: "The {} has moved to another node.",
    ChangeKind.REMOVAL: "The {} has been removed.",
}

Settings = dict[str, Value]


class _State(NamedTuple):
    """A value that all pods of a workload had from a time on."""

    since: datetime
    value: Value


def find_changes(
    cluster: Measurements, workloads: Iterable[str], earlier: Mapping[str, Settings]
) -> tuple[list[KnownChange], dict[str, Settings]]:
    """Return the changes that the windows show, and the last settings of each workload.

    Args:
        cluster: The windows.
        workloads: The workloads of interest.
        earlier: Their settings before the first window, as far as they are known.
    """
    all_times = np.sort(to_micros(pa.chunked_array([cluster.windows["time"].unique()])))
    node_lives = _list_node_lives(cluster.windows)
    first = from_micros(int(all_times[0]))
    new_nodes = node_lives.loc[node_lives["min"] > first + _ABSENCE, "min"]
    changes = [
        KnownChange(kind=ChangeKind.NEW_NODE, target=str(node), at=at.to_pydatetime())
        for node, at in new_nodes.items()
    ]
    settings = {}
    for name in cluster.workloads.intersection(workloads):
        traffic = cluster.read_traffic(name)
        times, slot = traffic.steps
        states = dict(_read_templates(traffic, times, slot))
        # Each run of batch work is placed again. The same holds for a workload that is often scaled to zero.
        missed = np.diff(np.searchsorted(all_times, times), prepend=-1) - 1
        if not is_batch(name) and not (missed * traffic.clock.window_minutes > _ABSENCE.seconds / 60).any():
            if WorkloadName.parse(name).kind != "daemonset":  # Its pods only follow the nodes.
                states |= _read_placement(traffic, times, slot)
            changes += _find_removal(name, traffic, node_lives)
        settings[name] = {setting: own[-1].value for setting, own in states.items() if own}
        changes += _compare_states(name, states, earlier.get(name, {}))
    return sorted(changes, key=lambda change: (change.at, change.target, change.kind)), settings


def _list_node_lives(windows: pa.Table) -> pd.DataFrame:
    """Return the `min` and the `max` of the times of each node's windows."""
    groups = windows.select(["node", "time"]).unify_dictionaries().group_by("node", use_threads=False)
    lives = groups.aggregate([("time", "min"), ("time", "max")]).to_pandas().dropna()
    return pd.DataFrame({"min": lives["time_min"], "max": lives["time_max"]}).set_axis(lives["node"].astype(str))


def _find_removal(name: str, traffic: Traffic, node_lives: pd.DataFrame) -> Iterator[KnownChange]:
    """Yield the end of a workload's pods if any of their nodes has gone on reporting. A Job or bare pod just ends."""
    last = traffic.windows.select(["time", "seconds", "node"]).filter(traffic.starts == traffic.starts.max())
    end = pc.max(last["time"]).as_py() + timedelta(seconds=pc.max(last["seconds"]).as_py())
    reported_until = max(node_lives["max"].get(node, end) for node in last["node"].to_pylist())
    is_replicated = WorkloadName.parse(name).kind in ("deployment", "statefulset", "daemonset")
    if is_replicated and reported_until > end + _ABSENCE:
        yield KnownChange(kind=ChangeKind.REMOVAL, target=name, at=end)


def _read_templates(traffic: Traffic, times: Ints, slot: Ints) -> Iterator[tuple[str, list[_State]]]:
    """Yield the states of the requests, the limits and the revision, given the position of each window's time."""
    for columns in _RESOURCES.values():
        request_column, _ = columns.values()
        is_known = ~np.isnan(traffic.read(request_column))
        for setting, column in columns.items():
            values = np.where(is_known, np.nan_to_num(traffic.read(column)).round(3), np.nan)
            yield setting, _list_states(times, _find_common(slot, values))
    pods = unique_strings(traffic.windows["pod"])
    hashes = [read_template_hash(pod) or None for pod in pods.to_pylist()]
    codes, revisions = pd.factorize(pd.Series([*hashes, None]))  # The code of an unknown pod is -1.
    code = codes[to_codes(traffic.windows["pod"], pods)]
    states = _list_states(times, _find_common(slot, np.where(code >= 0, code, np.nan)))
    yield REVISION, [_State(since, revisions[int(value)]) for since, value in states]


def _read_placement(traffic: Traffic, times: Ints, slot: Ints) -> dict[str, list[_State]]:
    nodes = unique_strings(traffic.windows["node"])
    is_used = np.zeros((len(times), len(nodes) + 1), bool)
    is_used[slot, to_codes(traffic.windows["node"], nodes)] = True
    is_used = is_used[:, :-1]
    number = np.append(0, np.cumsum((is_used[1:] != is_used[:-1]).any(axis=1)))
    placements = []
    for since, value in _list_states(times, number.astype(np.float64)):
        used = nodes.filter(pa.array(is_used[np.searchsorted(number, value)]))
        placements.append(_State(since, " ".join(sorted(used.to_pylist()))))
    return {_NODES: placements, _REPLICAS: _list_states(times, np.bincount(slot).astype(np.float64))}


def _find_common(slot: Ints, values: Floats) -> Floats:
    """Return the value that all pods with a known one have at each time, or NaN."""
    lowest, highest = np.full((2, slot.max() + 1), np.nan)
    np.fmin.at(lowest, slot, values)
    np.fmax.at(highest, slot, values)
    return np.where(lowest == highest, lowest, np.nan)


def _list_states(times: Ints, values: Floats) -> list[_State]:
    """Return the runs of equal values that have lasted for `ROLLOUT`, and the last one. NaN is skipped."""
    is_known = ~np.isnan(values)
    times = times[is_known]
    values = values[is_known]
    starts = np.flatnonzero(np.diff(values, prepend=np.inf))
    lengths_s = np.diff(times[starts] / 1e6, append=np.inf)
    starts = starts[lengths_s >= ROLLOUT.seconds]
    return [_State(from_micros(int(times[start])), float(values[start])) for start in starts]


def _compare_states(name: str, states: Mapping[str, Sequence[_State]], earlier: Settings) -> list[KnownChange]:
    changes: dict[tuple[ChangeKind, datetime], KnownChange] = {}
    for setting, own in states.items():
        if own and setting in earlier:
            own = [_State(own[0].since, earlier[setting]), *own]
        seen = set()
        for (_, old), (at, new) in pairwise(own):
            seen.add(old)
            # An autoscaler returns to its earlier numbers, and the runs of batch work can differ in size.
            is_cycle = new in seen and (setting == _REPLICAS or is_batch(name))
            has_only_grown = setting == _NODES and set(str(old).split()) <= set(str(new).split())
            if old != new and not (is_cycle or has_only_grown):
                kind = KINDS.get(setting, ChangeKind.SETTINGS)
                change = changes.get((kind, at), KnownChange(kind=kind, target=name, at=at))
                changes[kind, at] = replace(change, values=change.values | {setting: (old, new)})
    return list(changes.values())


def merge_changes(
    stored: Iterable[KnownChange], in_windows: Iterable[KnownChange], first: datetime, *, has_gap: bool
) -> list[KnownChange]:
    """Let the windows from the `first` on replace what they had shown, so that late samples correct it.

    A change needs some windows before it, so the first ones replace nothing unless the history `has_gap` there.
    """
    since = first if has_gap else first + 2 * _ABSENCE
    older = [change for change in stored if change.at < since or not _is_in_windows(change)]
    return older + [change for change in in_windows if change.at >= since or change not in older]


def _is_in_windows(change: KnownChange) -> bool:
    return change.values.keys().isdisjoint((THREADS, PARALLELISM, PLACEMENT, TEMPLATE))


def list_roles(finding: Finding) -> dict[str, str]:
    """Return the role of each workload whose change may fix a finding: ``victim`` or ``aggressor``."""
    culprits = [finding.subject.aggressor]
    if isinstance(finding, OvercommittedNode):
        culprits = [*finding.underrequested, *(member.workload for member in finding.crowd)]
    return dict.fromkeys(filter(None, culprits), "aggressor") | {finding.victim: "victim"}


def select_changes(finding: Finding, changes: Sequence[KnownChange], since: datetime) -> list[KnownChange]:
    """Return the changes from a time on that concern a finding and still apply, each with its description."""
    roles = list_roles(finding)
    own = [
        each for each in changes if each.at >= since and (each.target in roles or each.kind is ChangeKind.NEW_NODE)
    ]
    if CAUSES[finding.cause].scope is Scope.VICTIM:  # Its own limit, load or revision is the same on any node.
        own = [each for each in own if each.kind not in (ChangeKind.NEW_NODE, ChangeKind.MOVE)]
    selected = []
    for change in own:
        role = roles.get(change.target, "")
        is_futile = role == "victim" and change.kind is ChangeKind.REMOVAL
        if change.kind is ChangeKind.SCALING:
            is_futile = not _may_help(_REPLICAS, *change.values[_REPLICAS], role, finding)
        if not (is_futile or is_undone(change, own)):
            selected.append(_describe(change, role, finding))
    return selected


def is_undone(change: KnownChange, changes: Iterable[KnownChange]) -> bool:
    """Return whether later changes have restored all old values. Each rollback is a change of its own."""
    present: Settings = {}
    for later in changes:
        if later.target == change.target and later.at > change.at:
            present |= {setting: new for setting, (_, new) in later.values.items()}
    return bool(change.values) and all(present.get(name) == old for name, (old, _) in change.values.items())


def read_sizes(
    finding: Finding, settings: Mapping[str, Settings], changes: Iterable[KnownChange] = ()
) -> dict[str, float]:
    """Return the requests and limits of both sides before some changes, by names such as ``victim_request``."""
    sizes: dict[str, float] = {}
    for role, workload in (("victim", finding.victim), ("aggressor", finding.subject.aggressor)):
        values = dict(settings.get(workload, {}))
        for change in sorted(changes, key=lambda each: each.at, reverse=True):
            if change.target == workload:
                values |= {setting: old for setting, (old, _) in change.values.items()}
        relevant = values.keys() & _RESOURCES.get(finding.kind, {})
        sizes |= {f"{role}_{setting}": float(values[setting]) for setting in relevant}
    return sizes


def _describe(change: KnownChange, role: str, finding: Finding) -> KnownChange:
    if change.kind is ChangeKind.NEW_NODE:
        return replace(change, description="A node was added.")
    name = ROLE_NAMES[role]
    if change.kind in _PHRASES:
        return replace(change, description=_PHRASES[change.kind].format(name))
    sentences = [f"The {name}'s {describe_setting(setting, *both)}." for setting, both in change.values.items()]
    helpful = {setting for setting, both in change.values.items() if _may_help(setting, *both, role, finding)}
    return replace(
        change,
        kind=change.kind if helpful else ChangeKind.REVISION,
        description=" ".join(sentences),
        is_restraint=role == "aggressor" and not helpful.isdisjoint((THREADS, PARALLELISM, _REPLICAS)),
    )


def describe_setting(setting: str, old: Value, new: Value) -> str:
    """Return the name of a setting with two of its values: "CPU limit: 500m → 2"."""
    label = setting
    texts = [f"{value:g}" if isinstance(value, float) else value for value in (old, new)]
    if setting in _RESOURCES[ResourceKind.COMPUTE]:
        label = f"CPU {setting}"
        texts = [format_cores(float(value)) if value else "" for value in (old, new)]
    elif setting in _RESOURCES[ResourceKind.MEMORY]:
        label = setting.replace("_", " ")
        texts = [format_mebibytes(float(value)) if value else "" for value in (old, new)]
    return f"{label}: {' → '.join(text or 'none' for text in texts)}"


def _may_help(setting: str, old: Value, new: Value, role: str, finding: Finding) -> bool:
    """Return whether a setting has changed in a way that can protect the victim."""
    if setting == THREADS:
        return finding.kind is ResourceKind.COMPUTE
    if isinstance(old, str) or isinstance(new, str):
        return True
    if setting == _REPLICAS:
        return (new < old) == (role == "aggressor")
    if setting not in _RESOURCES.get(finding.kind, {}):
        return False
    if setting.endswith("request"):  # A culprit's lower request has less weight, and a higher one keeps others away.
        return role == "aggressor" or new > old
    is_tighter = 0 < new < (old or math.inf)
    if role == "aggressor":
        return is_tighter
    return not is_tighter and not (finding.subject.aggressor and finding.kind is ResourceKind.MEMORY)


def list_involved(findings: Collection[Finding]) -> set[str]:
    """Return the workloads whose changes are of interest."""
    return {workload for finding in findings for workload in list_roles(finding)}
