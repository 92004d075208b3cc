"""Write the divided delay of services and functions as rows of `HOURLY_LOSS`.

They leave out the time that an incident or a fit has already counted as its cost. The rows of `SERVICES` have the
harm that is certain, and those of `RISES` what else exceeds the noise.
Arrays have one value for each minute of a `Clock`.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from itertools import chain
from typing import Any, Final

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
from numpy.lib.stride_tricks import sliding_window_view

from diagnosis.harm.traffic import (
    MIN_SLOWDOWN,
    Clock,
    Measurements,
    Traffic,
    by_hour,
    group_rows,
    share_of,
    sum_hours,
    sum_nearby_hour,
    sum_runs,
)
from diagnosis.harm.usual_level import find_routine, flag_rises
from diagnosis.place.calls import CallGraph
from diagnosis.place.services import Origin, Service, divide_delays
from diagnosis.place.time_parts import WAITING_CAUSES, divide_time
from featurestore.array_types import Floats, Mask
from featurestore.arrow_conversion import to_frame, to_micros
from featurestore.numeric.minutes import MINUTES_PER_HOUR, encode_minutes
from featurestore.records.causes import Cause
from featurestore.records.finding_parts import SlowRevision
from featurestore.records.findings import Subject
from featurestore.records.hourly_loss import HOURLY_LOSS, PARTS, RISES, SERVICES, Remainder, floor_hour, join_rows
from featurestore.records.impact import IMPACT, Spell
from pipeline.schemas import CALLS

#: Inherited delay is stored for an hour if it is this share of the usual time of that hour's requests.
_MIN_INHERITED: Final = 0.005
#: The rows may lack a smaller share of a rise, which is within the error of the usual level.
_MIN_MISSING: Final = 0.1
#: Fewer cold starts in a row are chance.
_MIN_COLD_STARTS: Final = 5

_Columns = dict[str, Any]


def measure_services(
    windows: pa.Table,
    loss: pa.Table,
    since: datetime,
    revisions: Sequence[SlowRevision] = (),
    calls: pa.Table | None = None,
    *,
    with_parts: bool = False,
) -> pa.Table:
    """Return the rows of `HOURLY_LOSS` with the sources `SERVICES` and `RISES`, from the hour of a time on.

    Args:
        windows: Rows of `pipeline.schemas.WINDOWS`, and sums of runs. Those before `since` supply the usual level.
        loss: The rows of the other sources in the time of the windows.
        since: The time.
        revisions: The slow revisions.
        calls: Rows of `pipeline.schemas.CALLS` in the time of the windows.
        with_parts: Whether to add the rows of `PARTS`.
    """
    if not len(windows):
        return HOURLY_LOSS.empty_table()
    cluster = Measurements(windows)
    graph = CallGraph(CALLS.empty_table() if calls is None else calls)
    serving = set(windows["workload"].filter(pc.greater(windows["requests"], 0)).unique().to_pylist())
    is_harm = pc.field("cause").isin([cause.value for cause in Cause]) & pc.field("last_seen").is_valid()
    harmed = loss.filter(is_harm & ~pc.field("source").isin([SERVICES, RISES]))["victim"].unique().to_pylist()
    called = {name for name in cluster.workloads if graph.read_callers(name)}
    parts: dict[str, list[_Columns]] = {SERVICES: [], RISES: [], PARTS: []}
    is_fitted = (pc.field("source") == "activations") & (pc.field("cause") == Remainder.TRAFFIC.value)
    fitted = loss.filter(is_fitted).combine_chunks()
    fitted_rows = group_rows(fitted, "victim")
    fitted_hours = to_micros(fitted["hour"]) / 1e6
    for service, callees in divide_delays(cluster, graph, {*serving, *called, *harmed}, loss, revisions):
        own = ServiceRows(service, callees)
        for source, columns in chain(
            own.describe(fitted_hours[fitted_rows[service.name]]), own.describe_parts() if with_parts else ()
        ):
            if (columns["hour"] >= floor_hour(since).timestamp()).any():
                parts[source].append(columns)
    rows = pa.concat_tables([join_rows(map(pd.DataFrame, own), source) for source, own in parts.items()])
    return rows.unify_dictionaries().filter(pc.field("hour") >= floor_hour(since))


def merge_paths(parts: Mapping[Origin, Floats]) -> dict[Origin, Floats]:
    """Add up what comes from one cause on several paths, and keep the path that has most of it."""
    groups = defaultdict[tuple[Subject, bool], list[Origin]](list)
    for origin in parts:
        groups[origin.subject, bool(origin.calls)].append(origin)
    merged = {}
    for origins in groups.values():
        main = max(origins, key=lambda origin: parts[origin].sum())
        merged[main] = np.sum([parts[origin] for origin in origins], axis=0)
    return merged


class ServiceRows:
    """The rows of one service. Their times are in epoch seconds.

    Args:
        service: The service.
        callees: The workloads that it calls.
    """

    def __init__(self, service: Service, callees: Mapping[str, Service]) -> None:
        self._service = service
        self._traffic = service.traffic
        self._callees = callees
        self._parts = merge_paths(service.parts)

    def describe(self, counted_hours: Floats) -> Iterator[tuple[str, _Columns]]:
        """Yield the traffic, and the delay and the failures of each cause, each with its source.

        The fit of a function has already counted its requests in the `counted_hours`, given in epoch seconds.
        """
        traffic = self._traffic
        yield SERVICES, _describe_traffic(self._service.name, traffic, counted_hours)
        certain = {
            origin: self._select_inherited(origin, part_s) if origin.calls else self._select_own(origin, part_s)
            for origin, part_s in self._parts.items()
        }
        rollout = Origin(Subject(Cause.ROLLOUT, self._service.name))
        if rollout.subject in self._service.causes.estimates and rollout not in certain:
            certain[rollout] = self._select_own(rollout, 0.0 * traffic.delay_s)
        certain |= self._leave_out_counted(certain)
        for source, delays in ((SERVICES, certain), (RISES, self._select_rises(certain))):
            yield from (
                (source, self._describe_delay(*each, traffic.usual_s)) for each in delays.items() if each[1].any()
            )
        if traffic.has_runs:
            yield from self._describe_starts()
        for origin, errors in self.attribute_failures().items():
            is_certain = sum_nearby_hour(errors) >= IMPACT.failure_share * sum_nearby_hour(traffic.attempts)
            is_certain |= origin.is_known
            for source, part in ((SERVICES, errors * is_certain), (RISES, errors * ~is_certain)):
                yield source, self._to_rows(origin, part, {"errors": sum_hours(part)})

    def _describe_starts(self) -> Iterator[tuple[str, _Columns]]:
        """Yield the delay before the runs began. Cold starts that recur each day, and their wait, are routine."""
        traffic = self._traffic
        usual_s = traffic.whole.usual * traffic.requests
        starts = (
            (Cause.QUEUE, traffic.queue, traffic.scale_runs("cold_queue_s")),
            (Cause.COLD_STARTS, traffic.cold_starts, traffic.cold_starts.total),
        )
        for cause, gauge, cold_s in starts:
            delay_s = gauge.total - gauge.usual * gauge.weight
            delay_s *= delay_s >= MIN_SLOWDOWN * usual_s
            if not delay_s.any():
                continue
            routine_s = find_routine(np.minimum(cold_s, delay_s), traffic.requests)
            spells = (*IMPACT.large_harm, *IMPACT.own_cause_spells)
            is_certain = self._flag_spells(spells, usual_s + delay_s, usual_s + routine_s, delay_s > 0)
            has_risen = flag_rises(traffic.whole.total, usual_s, MIN_SLOWDOWN, traffic.clock.window_minutes)
            is_chance = sum_runs(traffic.scale_runs("cold_runs"), has_risen) < _MIN_COLD_STARTS
            risen_s = np.maximum(delay_s - cold_s * is_chance, 0.0) * has_risen
            origin = Origin(Subject(cause, self._service.name))
            yield SERVICES, self._describe_delay(origin, delay_s * is_certain, usual_s)
            yield (
                RISES,
                self._describe_delay(origin, risen_s * ~is_certain * (risen_s >= MIN_SLOWDOWN * usual_s), usual_s),
            )

    def describe_parts(self) -> Iterator[tuple[str, _Columns]]:
        """Yield each part of the time of its requests, with the source `PARTS`."""
        traffic = self._traffic
        requests = sum_hours(traffic.requests)
        if not requests.any():
            return
        own = [
            each
            for origin, each in self._parts.items()
            if origin.subject.cause in WAITING_CAUSES and not origin.calls
        ]
        caused_s = sum_hours(sum(own, np.zeros(traffic.clock.count)))
        for kind, (usual_s, actual_s) in divide_time(self._service, sum_hours, caused_s).items():
            hourly = {
                "hour": traffic.clock.hours,
                "requests": requests,
                "usual_latency_s": usual_s,
                "latency_s": actual_s,
            }
            names = {"victim": self._service.name, "cause": Remainder.TRAFFIC.value, "origin": kind.value}
            is_used = usual_s + actual_s > 0
            yield PARTS, names | {"last_seen": np.nan} | {name: values[is_used] for name, values in hourly.items()}

    def _leave_out_counted(self, certain: Mapping[Origin, Floats]) -> dict[Origin, Floats]:
        """Reduce the inherited delay from a cause that harmed this service too, to fit the measured delay.

        The estimate of that cause compares whole requests, so it already includes their wait for the callee.
        """
        estimates = self._service.causes.estimates
        zeros = np.zeros(self._traffic.clock.count)
        own = (each.recorded_s for subject, each in estimates.items() if subject.cause is not Cause.ROLLOUT)
        surplus_s = np.maximum(sum(certain.values(), zeros) + sum(own, zeros) - self._traffic.delay_s, 0.0)
        reduced = {}
        for origin, part_s in certain.items():
            estimate = estimates.get(origin.subject._replace(victim=self._service.name))
            is_shared = bool(origin.subject.aggressor or origin.subject.node)
            if origin.calls and is_shared and estimate:
                counted_s = np.minimum(np.minimum(part_s, surplus_s), estimate.recorded_s)
                reduced[origin] = part_s - counted_s
                surplus_s = surplus_s - counted_s
        return reduced

    def _select_rises(self, certain: Mapping[Origin, Floats]) -> dict[Origin, Floats]:
        """Return the delay of each rise that no other row has, divided among the origins that lack some of theirs.

        An incident has finer times than the windows, so the rows are compared with a whole rise. What they lack
        goes to the minutes in which they lack it.
        A fit has allowed for the load and the time of day, so what exceeds its estimate is not charged to its cause.
        """
        traffic = self._traffic
        if not traffic.has_risen.any():
            return {}
        is_nearby = traffic.clock.extend(traffic.has_risen.astype(float)) > 0
        zeros = np.zeros(traffic.clock.count)
        recorded = defaultdict[Origin, Floats](lambda: zeros, certain)
        for subject, estimate in self._service.causes.estimates.items():
            if subject.cause is not Cause.ROLLOUT:  # Its cost is a part of the certain delay.
                recorded[Origin(subject)] = recorded[Origin(subject)] + estimate.recorded_s
        covered_s = sum(recorded.values(), zeros)
        delay_s = sum_runs(traffic.delay_s * traffic.has_risen, is_nearby)
        missing_s = delay_s - sum_runs(covered_s, is_nearby)
        missing_s *= missing_s >= _MIN_MISSING * delay_s
        if not missing_s.any():
            return {}
        parts = {origin: part_s * traffic.has_risen for origin, part_s in self._parts.items()}
        unexplained = Origin(Subject(Cause.UNEXPLAINED, self._service.name))
        parts.setdefault(unexplained, zeros)
        for subject, estimate in self._service.causes.estimates.items():
            origin = Origin(subject)
            is_fitted = (sum_runs(estimate.cost_s, is_nearby) > 0) & (sum_runs(estimate.is_acute, is_nearby) == 0)
            if origin in parts and subject.cause is not Cause.ROLLOUT:
                parts[unexplained] = parts[unexplained] + parts[origin] * is_fitted
                recorded[unexplained] = recorded[unexplained] + recorded[origin] * is_fitted
                parts[origin] = parts[origin] * ~is_fitted
        parts[unexplained] = parts[unexplained] * ~self._service.flag_caller_side()
        lacking = {origin: sum_runs(part_s - recorded[origin], is_nearby) for origin, part_s in parts.items()}
        lacking = {origin: each * (each >= MIN_SLOWDOWN * missing_s) for origin, each in lacking.items()}
        scale = np.minimum(share_of(missing_s, sum(lacking.values(), zeros)), 1.0)
        uncovered_s = np.maximum(traffic.delay_s - covered_s, 0.0)
        weights = {origin: np.minimum(part_s, uncovered_s) for origin, part_s in parts.items()}
        return {
            origin: scale * lacking[origin] * share_of(weight, sum_runs(weight, is_nearby))
            for origin, weight in weights.items()
        }

    def _select_own(self, origin: Origin, part_s: Floats) -> Floats:
        traffic = self._traffic
        estimate = self._service.causes.estimates.get(origin.subject)
        cost_s = estimate.cost_s if estimate else 0.0 * part_s
        match origin.subject.cause:
            case Cause.ROLLOUT:  # Only this stage measures its steady cost.
                assert estimate
                part_s = part_s + cost_s - estimate.rise_s
            case Cause.UNEXPLAINED | Cause.OWN_WORK:
                part_s = part_s * self._flag_large_harm(origin.subject.cause)
                if part_s.any():
                    part_s = part_s * ~self._service.flag_caller_side()
            case Cause.OWN_LOAD:
                part_s = part_s * self._flag_large()
            case Cause.CROWDING:
                part_s = (part_s - cost_s) * (self._flag_large() | (estimate is not None))
            case Cause.CPU_LIMIT if estimate is None:
                part_s = part_s * self._flag_large()
            case _:
                part_s = part_s * (traffic.clock.extend(cost_s) == 0)
                if estimate and estimate.exits.any():  # An exit explains any delay after it, which may be only noise.
                    part_s = part_s * ~traffic.usual_level.is_calm
        return np.asarray(part_s * (part_s >= MIN_SLOWDOWN * traffic.usual_s))

    def _select_inherited(self, origin: Origin, part_s: Floats) -> Floats:
        traffic = self._traffic
        if not origin.is_known:
            part_s = part_s * (self._flag_large() & (4 * part_s >= traffic.delay_s))
        is_stored = sum_hours(part_s) >= _MIN_INHERITED * sum_hours(traffic.usual_s)
        return part_s * np.repeat(is_stored, MINUTES_PER_HOUR)

    def _flag_large(self) -> Mask:
        """Flag the minutes that are slower than an ordinary daily cycle makes them."""
        return self._traffic.latency_s >= IMPACT.large_factor * self._traffic.usual_s

    def _flag_large_harm(self, cause: Cause) -> Mask:
        """Flag the large harm that is mostly own work or unexplained, and in which `cause` is the larger of the two.

        Larger inputs that recur each day are routine, and so are runs on a slower type of node. Only a function's
        inputs can vary without any sign of it.
        """
        traffic = self._traffic
        work_s, unexplained_s = (
            self._parts.get(Origin(Subject(cause, self._service.name)), 0.0 * traffic.delay_s)
            for cause in (Cause.OWN_WORK, Cause.UNEXPLAINED)
        )
        is_counted = 2 * (work_s + unexplained_s) > traffic.delay_s
        is_function = traffic.has_runs and not traffic.has_pod_latency
        spells = IMPACT.large_function_harm if is_function and cause is Cause.UNEXPLAINED else IMPACT.large_harm
        is_large = self._flag_spells(spells, traffic.latency_s, traffic.usual_s, is_counted)
        is_work = sum_runs(work_s - unexplained_s, is_large) > 0
        is_large &= is_work == (cause is Cause.OWN_WORK)
        if is_large.any() and (cause is Cause.OWN_WORK or is_function):
            baseline = traffic.compare(traffic.sum(traffic.read("baseline_sum_s")), traffic.requests)
            usual_s = traffic.usual_s * np.exp(baseline.log_rise)
            usual_s += find_routine(work_s + unexplained_s, traffic.requests)
            is_large &= self._flag_spells(spells, traffic.latency_s, usual_s, is_counted)
        return is_large

    def _flag_spells(self, spells: Iterable[Spell], time_s: Floats, usual_s: Floats, is_counted: Mask) -> Mask:
        """Flag the spans of a spell's length that reach its factor as a whole, and in most of their minutes."""
        requests = self._traffic.requests
        is_flagged = np.zeros(len(requests), bool)
        for spell in spells:
            is_slow = is_counted & (time_s >= spell.factor * usual_s) & (requests > 0)
            if not is_slow.any():
                continue
            n_slow, n_used, n_requests, span_s, usual_span_s = (
                sliding_window_view(np.asarray(values, np.float64), spell.minutes).sum(axis=1)
                for values in (is_slow, requests > 0, requests, time_s, usual_s)
            )
            is_spell = (2 * n_slow > n_used) & (span_s >= spell.factor * usual_span_s)
            is_spell &= (n_requests >= IMPACT.min_requests) & (2 * n_used > spell.minutes)
            is_flagged |= np.convolve(is_spell, np.ones(spell.minutes)) > 0
        return is_flagged

    def attribute_failures(self) -> dict[Origin, Floats]:
        """Return the added failures that no incident has counted, by origin.

        Those of a minute belong to the cause of most of a clear delay. Requests can also fail at once, so next come
        the incidents of the service and of its callees, and the slow replicas if mainly those failed. The rest is
        unexplained.
        """
        service = self._service
        traffic = self._traffic
        estimates = service.causes.estimates
        counted = sum((each.errors for each in estimates.values()), np.zeros(traffic.clock.count))
        failures = traffic.added_failures * (counted == 0)
        if not failures.any():
            return {}
        min_part_s = np.maximum(traffic.delay_s / 2, IMPACT.own_cause * traffic.usual_s)
        owners = [(origin, part_s > min_part_s) for origin, part_s in self._parts.items()]
        owners = [(origin, is_owned) for origin, is_owned in owners if origin.is_known or origin.calls]
        owners += [(Origin(subject), each.is_acute) for subject, each in estimates.items()]
        for call in service.calls.times:
            if call.is_confirmed and call.callee in self._callees:
                of_callee = self._callees[call.callee].causes.estimates
                owners += [(Origin(subject, (call,)), each.is_acute) for subject, each in of_callee.items()]
        by_origin = defaultdict[Origin, Floats](lambda: np.zeros(traffic.clock.count))
        for origin, is_owned in owners:
            by_origin[origin] += failures * is_owned
            failures = failures * ~is_owned
        shares = self._share_failures_by_node()
        for subject, share in shares.items():
            by_origin[Origin(subject)] += failures * share
        is_shared = np.any([share > 0 for share in shares.values()], axis=0)
        by_origin[Origin(Subject(Cause.UNEXPLAINED, service.name))] += failures * ~is_shared
        return merge_paths({origin: errors for origin, errors in by_origin.items() if errors.any()})

    def _share_failures_by_node(self) -> dict[Subject, Floats]:
        """Return each slow replica's share of the failures, where most would not have occurred on the other nodes."""
        traffic = self._traffic
        failed = np.fmax(traffic.read("failed_requests"), 0.0)
        attempts = failed + traffic.row_requests
        node = to_frame(traffic.windows.select(["node"]))["node"]
        slow = [subject for subject in self._service.causes.estimates if subject.cause is Cause.SLOW_REPLICA]
        is_slow = {subject: node.isin([subject.node]).to_numpy() for subject in slow}
        if not is_slow:
            return {}
        is_inside = np.any(list(is_slow.values()), axis=0)
        failed_inside = traffic.sum(failed * is_inside)
        attempts_elsewhere = traffic.sum(attempts * ~is_inside)
        expected = traffic.sum(attempts) * share_of(traffic.sum(failed * ~is_inside), attempts_elsewhere)
        is_local = (2 * expected < traffic.sum(failed)) & (attempts_elsewhere > 0)
        return {
            subject: share_of(traffic.sum(failed * rows), failed_inside) * is_local
            for subject, rows in is_slow.items()
        }

    def _describe_delay(self, origin: Origin, delay_s: Floats, usual_s: Floats) -> _Columns:
        is_affected = delay_s > 0
        columns = {
            "request_s": sum_hours(delay_s),
            "affected_requests": sum_hours(self._traffic.requests * is_affected),
            "affected_latency_s": sum_hours((usual_s + delay_s) * is_affected),
            "usual_latency_s": sum_hours(usual_s * is_affected),
        }
        return self._to_rows(origin, delay_s, columns)

    def _to_rows(self, origin: Origin, amounts: Floats, columns: Mapping[str, Floats]) -> _Columns:
        return self._name_origin(origin) | tabulate_hours(self._service.name, self._traffic.clock, amounts, columns)

    def _name_origin(self, origin: Origin) -> _Columns:
        subject = origin.subject
        if not origin.calls:
            estimate = self._service.causes.estimates.get(subject)
            return dict(estimate.names) if estimate else {"cause": subject.cause.value}
        name = self._service.name
        return {
            "cause": Cause.DEPENDENCY.value,
            "origin": subject.id,
            "path": " ".join(call.callee for call in origin.calls),
            "address": next((call.address for call in origin.calls if call.is_foreign(name)), ""),
            "is_confirmed": origin.is_confirmed,
        }


def _describe_traffic(name: str, traffic: Traffic, counted_hours: Floats) -> _Columns:
    is_new = np.repeat(~np.isin(traffic.clock.hours, counted_hours), MINUTES_PER_HOUR)
    has_requests = np.repeat(sum_hours(traffic.requests) > 0, MINUTES_PER_HOUR) & is_new
    totals = {
        "requests": traffic.requests * is_new,
        "latency_s": traffic.latency_s * is_new,
        "usual_latency_s": traffic.usual_s * is_new,
        "pod_s": traffic.pod_s,
        "running_s": traffic.cpu_s + traffic.usual_wait_s,
    }
    columns = {column: sum_hours(values) for column, values in totals.items()}
    rows = tabulate_hours(name, traffic.clock, np.where(has_requests, traffic.requests, traffic.pod_s), columns)
    return rows | {"cause": Remainder.TRAFFIC.value, "last_seen": np.nan}


def tabulate_hours(name: str, clock: Clock, amounts: Floats, columns: Mapping[str, Floats]) -> _Columns:
    """Return a victim's columns of `HOURLY_LOSS` for the hours that have any of the `amounts`."""
    hours = by_hour(amounts)
    is_used = hours.any(axis=1)
    minutes_after = np.argmax(hours[:, ::-1] > 0, axis=1)
    hourly = {
        **columns,
        "hour": clock.hours,
        "last_seen": clock.hours + 3600 - 60 * minutes_after,
        "minutes": encode_minutes(hours),
    }
    return {"victim": name, **{column: values[is_used] for column, values in hourly.items()}}
