"""Reduces the measurements around an incident to the few numbers that its plot shows."""

import math
from collections.abc import Sequence
from typing import Final

import numpy as np

from diagnosis.incidents.culprits.accounting import UsageLedger
from diagnosis.incidents.steps import first_known, highest, quantile, to_optional
from diagnosis.incidents.victims import Episode, PodHarm, Symptoms
from featurestore.array_types import Floats
from featurestore.records.incidents import NO_POD, OTHER_PODS, HarmLine, IncidentPlot
from pipeline.workload_names import WorkloadName

_MAX_POINTS: Final = 80
_MAX_WORKLOADS: Final = 5
_MAX_VICTIMS: Final = 4
_MARGIN_S: Final = 90


def build_plot(
    episode: Episode,
    symptoms: Symptoms,
    ledger: UsageLedger,
    since: float,
    accused: Sequence[str],
    victims: Sequence[PodHarm],
) -> IncidentPlot | None:
    """Return the plot from the start of the growth, `since`, to just after the episode, or None without usage."""
    timeline = episode.timeline
    resource = episode.resource
    margin_s = max(_MARGIN_S, 3 * timeline.step_s, (episode.end - episode.start) / 3)
    first = min(since, episode.start) if resource.is_amount else episode.start
    last = episode.end if resource.is_cumulative else episode.end + margin_s  # Writes do not show freed space.
    period = ledger.between(first - margin_s, last)
    columns = np.arange(period.start, period.stop)
    if len(columns) < 2:
        return None
    held = ledger.usage.copy()
    for harm in victims if resource.is_amount else ():
        row = ledger.workloads.index(timeline.pods[harm.row].workload)
        for casualty in harm.casualties:  # It held its amount until then, even if that step's sample came later.
            until_exit = ledger.between(casualty.at - 2 * timeline.step_s, casualty.at)
            held[row, until_exit] = np.maximum.accumulate(held[row, until_exit])
    # The fullest column stands for each group, so that the peak is kept.
    level = held.sum(axis=0)
    groups = np.array_split(columns, min(len(columns), _MAX_POINTS))
    columns = np.array([group[level[group].argmax()] for group in groups])
    usage = held[:, columns]
    total = ledger.total[columns]
    capacity = float(quantile(resource.capacity(timeline)[episode.steps], 0.5))
    if resource.is_cumulative:
        usage = (usage - usage[:, :1]).clip(min=0)
        total = total - total[0]
    if resource.is_cumulative or (math.isnan(capacity) and not resource.is_amount):
        # The limit of a disk and the kubelet's threshold are not reported, but the node has reached them.
        is_during = (ledger.times[columns] >= episode.start) & (ledger.times[columns] < episode.end)
        capacity = float(highest(total[is_during]))

    hurt = [timeline.pods[harm.row].workload for harm in victims]
    largest = [ledger.workloads[row] for row in np.argsort(-usage.max(axis=1))]
    visible = {name for name, row in zip(ledger.workloads, usage, strict=True) if row.max() > 0.02 * usage.max()}
    named = [name for name in dict.fromkeys([*accused, *hurt, *largest]) if name in visible][:_MAX_WORKLOADS]
    layers = {OTHER_PODS: usage[[name not in named for name in ledger.workloads]].sum(axis=0)}
    layers |= {name: usage[ledger.workloads.index(name)] for name in reversed(named)}
    if resource.limits_node(timeline, episode.steps):
        layers[NO_POD] = np.fmax(np.minimum(total, np.fmin(capacity, np.inf)) - usage.sum(axis=0), 0)

    times = ledger.times[columns]
    lines = []
    for workload, harm in _choose_victims(episode, victims).items():
        measure, of_pods = _choose_measure(symptoms, harm)
        values = of_pods[harm.row]
        for row, pod in enumerate(timeline.pods):
            if pod.workload == workload:  # A successor continues the line.
                values = first_known(values, of_pods[row])
        points = [to_optional(values[timeline.find_step(at)]) if at >= timeline.start else None for at in times]
        lines.append(HarmLine(workload, measure, points))
    stack = {name: [to_optional(value) or 0.0 for value in values] for name, values in layers.items() if values.any()}
    middles = [int(at + timeline.step_s / 2) for at in times]
    return IncidentPlot(middles, stack, to_optional(capacity), lines)


def _choose_victims(episode: Episode, victims: Sequence[PodHarm]) -> dict[str, PodHarm]:
    """Return the workloads that suffered longest, and at least one of each namespace, with their worst pod."""
    chosen: dict[str, PodHarm] = {}
    namespaces = set()
    for harm in sorted(victims, key=lambda harm: -harm.steps.sum()):
        workload = episode.timeline.pods[harm.row].workload
        namespace = WorkloadName.parse(workload).namespace
        if harm.steps.any() and (len(chosen) < _MAX_VICTIMS or namespace not in namespaces):
            chosen.setdefault(workload, harm)
            namespaces.add(namespace)
    return chosen


def _choose_measure(symptoms: Symptoms, harm: PodHarm) -> tuple[str, Floats]:
    if harm.failing.any():
        return "errors", symptoms.error_share
    if harm.slow.any():
        return "latency", symptoms.latency
    if harm.unresponsive.any():
        return "failed probes", symptoms.failed_probes
    return "waiting", symptoms.wait
