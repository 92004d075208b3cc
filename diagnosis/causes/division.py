"""Divide the delay that began in one workload among its causes.

Causes multiply each other, so each has a *size*, the logarithm of the factor by which it slows a request down. The
causes together explain a slowdown of up to `QUEUEING` times their size, and share it in proportion to their sizes.
Of the rest, added CPU time explains the workload's own work. What then remains is unexplained.

Sizes come from the workload's measured conditions, and from the *estimates* of incidents, fits and slow revisions.
Only the part of an estimate that exceeds its usual level counts: a steady cost explains no rise.
Arrays have one value for each minute of a `Clock`.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc

from diagnosis.facts.conditions import Conditions
from diagnosis.harm.loss_rows import NAMES
from diagnosis.harm.traffic import MIN_SLOWDOWN, QUEUEING, Measurements, Traffic, share_of, spread_over_runs, sum_runs
from diagnosis.incidents.history.loss import SOURCE as INCIDENTS
from featurestore.array_types import Floats, Mask
from featurestore.arrow_conversion import decode_dictionaries, to_floats, to_frame, to_mask, to_micros
from featurestore.numeric.minutes import MinuteIndex
from featurestore.records.causes import Cause
from featurestore.records.finding_parts import SlowRevision
from featurestore.records.findings import Subject, identify_row
from featurestore.records.hourly_loss import RISES, SERVICES
from featurestore.records.impact import IMPACT
from featurestore.schemas import USAGE_COLUMNS
from pipeline.node_timeline import SETTLED_S
from pipeline.objects.workloads import read_template_hash

_EXITS: Final = ("kills", "evictions", "restarts", "node_losses")
#: The causes that do not act through the node.
_OWN_CAUSES: Final = (Cause.CPU_LIMIT, Cause.ROLLOUT)


@dataclass(slots=True)
class Estimate:
    """The estimate of one cause from incidents, a fit or the comparison of revisions.

    Attributes:
        names: Its columns of `HOURLY_LOSS`.
        cost_s: The request time that it cost, including its steady cost.
        rise_s: The part of that time which is above its usual level, in the minutes in which the windows show it.
        recorded_s: The same part, in the minutes in which its rows of `HOURLY_LOSS` have it.
        wait_s: The same for waiting, where it has no request time.
        is_acute: When it had an incident.
        exits: The pods that it killed, evicted or restarted.
        errors: The failed requests that its incidents have counted.
    """

    names: dict[str, str]
    cost_s: Floats
    rise_s: Floats
    recorded_s: Floats
    wait_s: Floats
    is_acute: Mask
    exits: Floats
    errors: Floats


class _EstimateReader:
    """Spreads one victim's rows of `HOURLY_LOSS` over minutes."""

    def __init__(self, cluster: Measurements, traffic: Traffic, conditions: Conditions, loss: pa.Table) -> None:
        self._loss = loss
        self._cluster = cluster
        self._conditions = conditions
        self._traffic = traffic
        self._index = MinuteIndex(loss)
        self._amounts = {name: to_floats(loss[name]) for name in ("request_s", "wait_s", "errors")}
        self._exits = np.nansum([to_floats(loss[name]) for name in _EXITS], axis=0)
        self._is_incident = to_mask(pc.is_in(self._loss["source"], pa.array([INCIDENTS])))

    def read(self) -> dict[Subject, Estimate]:
        groups: dict[Subject, tuple[dict[str, str], Mask]] = {}
        keys = zip(*decode_dictionaries(self._loss.select(NAMES)).to_pydict().values(), strict=True)
        rows_of = defaultdict[tuple[str, ...], list[int]](list)
        for row, key in enumerate(keys):
            rows_of[key].append(row)
        for values, rows in sorted(rows_of.items()):
            subject = identify_row(*values)
            names = dict(zip(NAMES, values, strict=True)) | {"aggressor": subject.aggressor}
            shared, is_selected = groups.setdefault(subject, (names, np.zeros(len(self._loss), bool)))
            shared["resource"] = shared["resource"] or names["resource"]  # The hours from traces name none.
            is_selected[rows] = True
        return {subject: self._read_rows(*group) for subject, group in groups.items()}

    def _sum(self, column: str, is_selected: Mask) -> Floats:
        values = self._amounts[column]
        rows = np.flatnonzero(is_selected & (values > 0))
        clock = self._traffic.clock
        return clock.sum(self._index.spread(rows), values) if len(rows) else np.zeros(clock.count)

    def _read_rows(self, names: dict[str, str], is_selected: Mask) -> Estimate:
        traffic = self._traffic
        clock = traffic.clock
        of_incidents = is_selected & self._is_incident
        of_fits = is_selected & ~self._is_incident
        lacks_latency = ~(self._amounts["request_s"] > 0)
        # The samples of an incident have other times than the windows, so its total follows the measured delay.
        total_s = self._sum("request_s", of_incidents)
        total_wait_s = self._sum("wait_s", of_incidents & lacks_latency)
        growth = self._measure_growth(names)
        has_begun = self._flag_begun(total_s + total_wait_s > 0, growth >= MIN_SLOWDOWN)
        is_during = (clock.extend(total_s) > 0) & has_begun
        acute_s = spread_over_runs(total_s, traffic.delay_s, is_during)
        # A row without minutes says only that its delay was somewhere in its hour.
        undated_s = self._sum("request_s", of_incidents & ~self._index.is_exact)
        stored_s = total_s - undated_s + spread_over_runs(undated_s, traffic.delay_s * traffic.has_risen, is_during)
        acute_wait_s = clock.extend(total_wait_s) * has_begun
        is_during |= acute_wait_s > 0
        # An incident compares with its own start, which can be calmer than usual.
        if names["resource"] == "cpu" and traffic.wait_s.any():
            acute_wait_s = np.minimum(acute_wait_s, self._conditions.added_wait_s)
        exit_counts = self._exits * is_selected
        exit_s = to_micros(self._loss["last_seen"])[exit_counts > 0] / 1e6
        exits = clock.sum(clock.spread(exit_s, np.zeros(len(exit_s))), exit_counts[exit_counts > 0])
        # A pod counts as waiting from its exit until its successor has settled.
        settling_s = np.full(len(exit_s), float(SETTLED_S))
        acute_wait_s += clock.sum(clock.spread(exit_s, settling_s), settling_s)
        fitted_s = self._sum("request_s", of_fits)
        fitted_wait_s = self._sum("wait_s", of_fits & lacks_latency)
        growth = clock.extend(growth)
        fitted_rise_s = np.minimum(_subtract_usual(traffic, fitted_s, traffic.requests), growth * fitted_s)
        return Estimate(
            names=names,
            cost_s=self._sum("request_s", is_selected),
            rise_s=acute_s + fitted_rise_s,
            recorded_s=stored_s + fitted_rise_s,
            wait_s=acute_wait_s
            + np.minimum(_subtract_usual(traffic, fitted_wait_s, traffic.pod_s), growth * fitted_wait_s),
            is_acute=is_during | (acute_wait_s > 0),
            exits=exits,
            errors=self._sum("errors", of_incidents),
        )

    def _flag_begun(self, is_incident: Mask, has_grown: Mask) -> Mask:
        """Flag the minutes of incidents and those around them, but none before the culprit's usage had grown."""
        is_nearby = self._traffic.clock.extend(is_incident.astype(float)) > 0
        position = 1 + np.arange(len(is_nearby))
        last_active = np.maximum.accumulate(position * (is_incident | has_grown))
        last_outside = np.maximum.accumulate(position * ~is_nearby)
        return np.asarray(last_active > last_outside)

    def _measure_growth(self, names: dict[str, str]) -> Floats:
        """Return the share of a neighbour's usage next to the victim above its usual level, or 1 if unknown."""
        traffic = self._traffic
        column = USAGE_COLUMNS.get(names["resource"])
        if column is None or names["aggressor"] not in self._cluster.workloads:
            return np.ones(traffic.clock.count)
        usage = self._cluster.measure_nearby(names["aggressor"], column, traffic)
        if not usage.any():
            return np.ones(traffic.clock.count)
        return share_of(_subtract_usual(traffic, usage, traffic.pod_s), usage)


def select_estimates(loss: pa.Table) -> pa.Table:
    """Return the rows of `HOURLY_LOSS` in which an incident or a fit has found harm from a cause."""
    is_cause = pc.field("cause").isin([cause.value for cause in Cause if cause is not Cause.UNEXPLAINED])
    has_harm = pc.field("last_seen").is_valid() | (pc.field("request_s") > 0)
    return loss.filter(is_cause & has_harm & ~pc.field("source").isin([SERVICES, RISES]))


def _subtract_usual(traffic: Traffic, total: Floats, weight: Floats) -> Floats:
    return np.maximum(total - weight * traffic.usual_level.find(total, weight), 0.0)


def _estimate_rollout(traffic: Traffic, revisions: Sequence[SlowRevision]) -> Estimate:
    """Return the typical delay of the requests that slow revisions served."""
    start_s = traffic.starts / 1e6
    pods = to_frame(traffic.windows.select(["pod"]))["pod"]
    hashes = pods.map({pod: read_template_hash(pod) for pod in pods.dropna().unique()})
    added_s = np.zeros(len(pods))
    for revision in revisions:
        since_s = revision.start.timestamp()
        is_just_before = (start_s < since_s) & (start_s >= since_s - SETTLED_S)
        is_replaced = hashes.isin(set(hashes[is_just_before]) - {revision.revision}).to_numpy()
        added_s += revision.added_s * ((start_s >= since_s) & (start_s < revision.end.timestamp()) & ~is_replaced)
    cost_s = traffic.sum(added_s * traffic.row_requests)
    zeros = np.zeros(traffic.clock.count)
    rise_s = _subtract_usual(traffic, cost_s, traffic.requests)
    return Estimate({"cause": Cause.ROLLOUT.value}, cost_s, rise_s, rise_s, zeros, zeros > 0, zeros, zeros)


class Causes:
    """All that can delay the requests of one workload, except its calls.

    Attributes:
        conditions: Its conditions.
        estimates: The estimates by the subject of their finding.

    Args:
        workload: Its name.
        cluster: The windows of the cluster.
        traffic: Its measurements.
        loss: Its rows of `select_estimates`.
        revisions: Its slow revisions.
    """

    def __init__(
        self,
        workload: str,
        cluster: Measurements,
        traffic: Traffic,
        loss: pa.Table,
        revisions: Sequence[SlowRevision],
    ) -> None:
        self._workload = workload
        self._cluster = cluster
        self._traffic = traffic
        self.conditions = Conditions(traffic)
        self.estimates = _EstimateReader(cluster, traffic, self.conditions, loss).read() if len(loss) else {}
        if revisions:
            self.estimates[self._identify(Cause.ROLLOUT)] = _estimate_rollout(traffic, revisions)

    def _identify(self, cause: Cause) -> Subject:
        return Subject(cause, self._workload)

    def divide(self, delay_s: Floats, usual_s: Floats, requests: Floats, *, is_whole: bool) -> dict[Subject, Floats]:
        """Return the part of each cause in the delay of some requests, including the unexplained part.

        Args:
            delay_s: The time that they took beyond the usual one, outside slow calls.
            usual_s: Their usual time outside calls.
            requests: Their number.
            is_whole: Whether they are all requests of the workload. Otherwise they are the calls of one caller, and
                the delay is what the workload did not measure itself.
        """
        traffic = self._traffic
        time_s = usual_s + delay_s
        usual_request_s = share_of(usual_s, requests)
        share = np.where(traffic.requests > requests, share_of(requests, traffic.requests), 1.0)
        per_wait = traffic.scale_waiting(time_s, share)
        estimated = {
            subject: np.minimum(each.rise_s * is_whole + each.wait_s * per_wait, delay_s)
            for subject, each in self.estimates.items()
        }
        of_node = {subject: each for subject, each in estimated.items() if subject.cause not in _OWN_CAUSES}
        zeros = np.zeros(len(delay_s))
        limit = self._identify(Cause.CPU_LIMIT)
        rollout = self._identify(Cause.ROLLOUT)
        node = self._identify(Cause.CROWDING)
        has_slow_revision = (self.estimates[rollout].cost_s if rollout in self.estimates else zeros) > 0

        def size_by_addition(added_s: Floats) -> Floats:
            return np.log1p(share_of(np.minimum(added_s, delay_s), usual_s))

        def size_by_removal(removed_s: Floats) -> Floats:
            return -np.log1p(-share_of(np.minimum(removed_s, delay_s) * (usual_s > 0), time_s))

        # The conditions and a revision are measured against a usual request. Incidents and fits estimate how much
        # faster the actual request would have been.
        sizes = {
            node: np.maximum(
                size_by_addition(requests * self.conditions.estimate_node_delay(usual_request_s, has_slow_revision)),
                size_by_removal(sum(of_node.values(), zeros)),
            ),
            limit: np.maximum(
                size_by_addition(requests * self.conditions.estimate_limit_delay()),
                size_by_removal(estimated.get(limit, zeros)),
            ),
            rollout: size_by_addition(estimated.get(rollout, zeros)),
        }
        if rollout in estimated:
            # The revisions were compared only at first. The CPU time that the node leaves unexplained shows a leak.
            work = size_by_addition(requests * self.conditions.estimate_work_delay(usual_request_s))
            sizes[rollout] = np.maximum(sizes[rollout], (work - QUEUEING * sizes[node]) * (sizes[rollout] > 0))
        if is_whole and traffic.has_pod_latency:
            left = size_by_addition(delay_s) - QUEUEING * sum(sizes.values())
            sizes[self._identify(Cause.OWN_LOAD)] = self._size_own_load(left)
        total = np.sum(list(sizes.values()), axis=0)
        explained_s = np.maximum(usual_s * np.expm1(QUEUEING * total), sum(estimated.values(), zeros))
        explained_s = np.minimum(explained_s, delay_s) * (total > 0)
        parts = {subject: explained_s * share_of(size, total) for subject, size in sizes.items()}
        parts |= self._name_node_causes(parts[node], of_node)
        self._move_lost_replicas(parts)
        rest_s = delay_s - explained_s
        if is_whole and rest_s.any():
            # Neighbours raise the CPU time too, so it explains nothing while a known one is at work.
            is_alone = self._traffic.clock.extend(sum(of_node.values(), zeros)) == 0
            work = size_by_addition(requests * self.conditions.measure_added_work()) - QUEUEING * total
            work_s = np.clip((usual_s + explained_s) * np.expm1(QUEUEING * work), 0.0, rest_s) * is_alone
            is_most = 2 * sum_runs(work_s, traffic.has_risen) > sum_runs(rest_s, traffic.has_risen)
            parts[self._identify(Cause.OWN_WORK)] = work_s * is_most
            rest_s = rest_s - work_s * is_most
        parts[self._identify(Cause.UNEXPLAINED)] = rest_s
        return {subject: part_s for subject, part_s in parts.items() if part_s.any()}

    def _size_own_load(self, left: Floats) -> Floats:
        """Return the slowdown that is typical of each minute's request rate, given what the other causes leave.

        A lock during a daily peak is therefore not blamed on a load that the service has often carried.
        """
        # No queue forms in a replica that is nearly always without a request.
        is_used = self._traffic.latency_s >= IMPACT.min_running_share * self._traffic.pod_s
        rise = self.conditions.met_request_rate.log_rise * is_used
        similar = np.log1p(IMPACT.own_cause)
        order = np.argsort(-rise, kind="stable")[: np.count_nonzero(rise)]
        if not np.any(rise > similar):
            return np.zeros(len(rise))
        medians = pd.Series(left[order]).expanding().median().to_numpy()
        n_comparable = np.searchsorted(-rise[order], similar - rise, "right")
        typical = medians[np.maximum(n_comparable - 1, 0)]
        return np.asarray(np.clip(np.minimum(typical, left), 0.0, QUEUEING * rise) * (rise > similar))

    def _name_node_causes(self, node_s: Floats, estimated: dict[Subject, Floats]) -> dict[Subject, Floats]:
        """Divide the delay from the node by the estimates.

        Outside incidents, the rest belongs to a known culprit that is back at work, or else to the busy cluster.
        """
        total_s = sum(estimated.values(), np.zeros(len(node_s)))
        is_acute = np.any(
            [self.estimates[subject].is_acute & (each > 0) for subject, each in estimated.items()], axis=0
        )
        named_s = np.where(is_acute, node_s, np.minimum(node_s, QUEUEING * total_s))
        parts = {subject: named_s * share_of(each, total_s) for subject, each in estimated.items()}
        rest_s = node_s - named_s
        for subject, is_back in self._returned_culprits.items():
            parts[subject] = parts[subject] + rest_s * is_back
            rest_s = rest_s * ~is_back
        busy_cluster = self._identify(Cause.CROWDING)
        return parts | {busy_cluster: parts.get(busy_cluster, 0.0) + rest_s}

    @cached_property
    def _returned_culprits(self) -> dict[Subject, Mask]:
        """When the culprit of an earlier shortage of CPU was at work again, with most of the nodes' usage."""
        traffic = self._traffic
        returned = {}
        for subject, estimate in self.estimates.items():
            culprit = subject.aggressor
            has_filled_node = estimate.names.get("resource") == "cpu" and estimate.is_acute.any()
            if not has_filled_node or culprit == self._workload or culprit not in self._cluster.workloads:
                continue
            usage = self._cluster.measure_nearby(culprit, "cpu_cores", traffic)
            is_shared = np.isin(traffic.places, self._cluster.read_traffic(culprit).places)
            total = traffic.sum(traffic.read("node_usage_cores") * traffic.read("seconds") * is_shared)
            is_busy = 2 * usage >= np.median(usage[estimate.is_acute])
            returned[subject] = is_busy & (2 * usage > total) & np.logical_or.accumulate(estimate.is_acute)
        return returned

    def _move_lost_replicas(self, parts: dict[Subject, Floats]) -> None:
        """Give the load of the remaining replicas to the incident that took the others, until they are replaced."""
        own_load = self._identify(Cause.OWN_LOAD)
        for subject, estimate in self.estimates.items():
            if own_load in parts and estimate.exits.any():
                replicas = self.conditions.replicas
                is_short = replicas.value < (1 - MIN_SLOWDOWN) * replicas.usual
                is_taken = sum_runs(self._traffic.clock.extend(estimate.exits), is_short) > 0
                parts[subject] = parts[subject] + parts[own_load] * is_taken
                parts[own_load] = parts[own_load] * ~is_taken
