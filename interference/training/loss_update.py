"""Bring the stored hourly loss up to date with a model.

A slice is measured again if its data has changed. In the last week, so is each victim whose causes have changed.
Older hours keep what was concluded then, and outlast the data that they came from.
"""

import json
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Final, get_args

import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
from duckdb import DuckDBPyConnection

from featurestore.arrow_conversion import to_frame
from featurestore.microseconds import from_micros, to_micros
from featurestore.records.causes import Cause, Crowd
from featurestore.records.hourly_loss import HOUR, HOURLY_LOSS, RETENTION, REVISED_PERIOD, floor_hour
from featurestore.records.impact import IMPACT
from featurestore.store.engine.database import Store
from featurestore.store.reads import sampling, window_queries
from featurestore.store.tables import loss_queries, traced_pods
from featurestore.store.tables.queries import query_arrow
from interference.loss.activations import RunSample, measure_activations, measure_samples, sample_victims
from interference.loss.attribution import KnownCause, group_causes, list_causes
from interference.loss.windows import measure_windows
from interference.registry import models, slices
from interference.registry.checkpoints import Checkpoints
from interference.registry.models import Model
from interference.registry.slices import Slice
from interference.training import slice_parts
from interference.training.window_slices import ReadClaims, load_slices
from interference.windows.claims import ClaimedTime, mark_windows
from interference.windows.pooling.slices import SliceEstimates
from pipeline.records import Period
from pipeline.schemas import WINDOWS
from pipeline.workload_names import REGION_PREFIX

#: In place of `REVISED_PERIOD` for busy slices, a week of which would take far longer than a training.
_REVISED_BUSY_PERIOD: Final = HOUR
#: In each part of a busy slice, a victim is measured on an even sample of this many activations.
_PART_SAMPLE: Final = 4_000

_FOUND_PAIRS: Final = """
SELECT * FROM pairs LEFT JOIN (SELECT * EXCLUDE (signal) FROM window_pairs) USING (model, cluster, victim, aggressor)
WHERE cluster = ? AND model = ? AND verdict = 'found' AND node_type = '' ORDER BY victim, aggressor
"""

#: The functions that neighbours clearly slow down, and on nodes that get full, all that were fitted.
_CROWDED: Final = f"""
SELECT function, origin FROM fits, (VALUES ('{Crowd.NEIGHBOURS}'), ('{Crowd.FULL_NODES}')) AS crowds (origin)
WHERE cluster = $cluster AND model = $model AND NOT starts_with(function, '{REGION_PREFIX}')
    AND if(origin = '{Crowd.NEIGHBOURS}', sensitivity_is_measured AND sensitivity_low >= {IMPACT.info / 5},
        $gets_full AND reason = '')
ORDER BY ALL
"""

_RUNS: Final = f"""
WITH activations AS (
    SELECT function AS workload, node, epoch("start") AS "start", epoch("end") AS "end", 1.0::DOUBLE AS level,
        if(has_metric, NULL, adjusted_ms / 1000) AS latency_s, true AS is_activation, owner, is_adjusted
    FROM {traced_pods.MEASURED_RUNS} WHERE node IS NOT NULL AND "end" IS NOT NULL AND "end" >= $running_at
), factors AS (
    SELECT function AS workload, sensitivity, pressure FROM fits WHERE cluster = $cluster AND model = $model
), node_types AS (
    SELECT node, arg_max(node_type, activations) AS node_type FROM latencies
    WHERE cluster = $cluster AND model = $model GROUP BY node
), runs AS (
    FROM activations UNION ALL
    SELECT workload, node, epoch("time"), epoch("time") + seconds,
        coalesce(w.cpu_cores / greatest(p.cpu_cores, max(w.cpu_cores) OVER (PARTITION BY workload) / 2, 1e-3), 1),
        NULL, false, workload, false
    FROM windows AS w LEFT JOIN (FROM workload_profiles WHERE model = $model) AS p USING (cluster, workload)
    WHERE cluster = $cluster AND "time" >= $since AND "time" < $until
        AND (workload IN $names OR workload IN (SELECT workload FROM factors WHERE pressure > 0))
        AND workload NOT IN (SELECT workload FROM activations UNION SELECT owner FROM activations)
)
SELECT runs.*, coalesce(node_type, '') AS node_type, coalesce(sensitivity, 0) AS sensitivity,
    if(starts_with(workload, '{REGION_PREFIX}'), 0, coalesce(pressure, 1)) AS pressure,
    if(is_adjusted, NULL, baseline_ms / 1000) AS baseline_s,
    workload IN (
        SELECT aggressor FROM pairs WHERE cluster = $cluster AND model = $model AND verdict = 'found'
    ) AS is_culprit
FROM runs LEFT JOIN factors USING (workload) LEFT JOIN node_types USING (node) LEFT JOIN (
    SELECT function AS workload, node_type, baseline_ms FROM baselines WHERE cluster = $cluster AND model = $model
) USING (workload, node_type)
WHERE $is_whole OR node IN (SELECT node FROM activations WHERE owner IN $victims)
"""


def update_loss(store: Store, model: Model, read_claims: ReadClaims, max_rows: int) -> None:
    """Measure the loss to a saved model's causes in the slices that need it, with `max_rows` runs in memory."""
    assert model.period_start and model.period_end
    cluster = model.cluster
    query = "SELECT fingerprint, causes FROM measured_slices WHERE cluster = ?"
    causes, measured = store.read(
        lambda con: (_read_causes(con, model), dict(con.execute(query, [cluster]).fetchall()))
    )

    for source in get_args(slices.Source):
        own = [cause for cause in causes if bool(cause.signal) == (source == "windows")]
        current = {victim: _identify(group) for victim, group in group_causes(own).items()}
        parts = store.read(partial(slices.list_slices, cluster=cluster, source=source))
        for part in parts:
            # An hour belongs to the slice in which it ends.
            until = floor_hour(min(from_micros(part.until), model.period_end + HOUR))
            if part is parts[-1]:
                until = floor_hour(model.period_end + HOUR)
            period = Period(floor_hour(from_micros(part.since)), until)
            victims = None
            if part.fingerprint in measured:
                earlier = json.loads(measured[part.fingerprint])
                victims = {victim for victim, _ in current.items() ^ earlier.items()}
                is_busy = source == "activations" and part.rows > max_rows
                if not victims or until <= model.period_end - (_REVISED_BUSY_PERIOD if is_busy else REVISED_PERIOD):
                    continue
            selected = [cause for cause in own if victims is None or cause.victim in victims]
            if source == "windows":
                rows = _measure_windows(store, model, part, selected, read_claims)
            else:
                period = store.read(partial(_skip_expired_hours, cluster=cluster, period=period))
                rows = _measure_activations(store, model, part, period, selected, max_rows)
            save = partial(_save, cluster=cluster, part=part, period=period, rows=rows, victims=victims)
            store.write(partial(save, causes=json.dumps(current)))
    if model.metrics.get("windows"):
        store.write(partial(_update_gaps, model=model))


def _read_causes(con: DuckDBPyConnection, model: Model) -> list[KnownCause]:
    pairs = query_arrow(con, _FOUND_PAIRS, [model.cluster, model.model])
    causes = list_causes(to_frame(pairs), to_frame(models.read_table(con, model, "workload_assessments")))
    values = {"cluster": model.cluster, "model": model.model, "gets_full": bool(model.metrics.get("capacity"))}
    for victim, origin in con.execute(_CROWDED, values).fetchall():
        causes.append(KnownCause(Cause.CROWDING, victim, signal="", origin=origin))
    subjects = traced_pods.load_subjects(con, model.cluster)
    of_subjects = (
        cause._replace(victim=victim, aggressor=aggressor)
        for cause in causes
        for victim in subjects.list_owners(cause.victim)
        for aggressor in subjects.list_owners(cause.aggressor)
    )
    return list(dict.fromkeys(of_subjects))


def _identify(causes: Sequence[KnownCause]) -> str:
    return " ".join(f"{cause.aggressor or cause.origin}:{cause.signal}:{cause.resource}" for cause in causes)


def _measure_windows(
    store: Store, model: Model, part: Slice, causes: Sequence[KnownCause], read_claims: ReadClaims
) -> pa.Table | None:
    """Return a slice's loss, or None if its windows have expired."""
    cluster = model.cluster
    span = slices.read_range(part)
    if store.read(lambda con: window_queries.count_windows(con, cluster, span)) < part.rows:
        return None
    with slices.write_lock(store):
        estimates = next(load_slices(store, cluster, [part]), None)
    if estimates is None or estimates.workloads.empty:
        return None
    claims = store.read(lambda con: read_claims(con, cluster, span))
    return measure_stored_windows(store, cluster, span, estimates, causes, claims)


def measure_stored_windows(
    store: Store,
    cluster: str,
    period: Period,
    estimates: SliceEstimates,
    causes: Sequence[KnownCause],
    claims: Sequence[ClaimedTime],
) -> pa.Table:
    """Apply `measure_windows` to the stored windows of a slice."""
    involved = {name for cause in causes for name in (cause.victim, cause.aggressor)}
    windows = WINDOWS.empty_table()
    if involved:
        windows = store.read(lambda con: window_queries.read_workloads(con, cluster, period, involved))
    return measure_windows(mark_windows(windows, claims), estimates, causes)


def _skip_expired_hours(con: DuckDBPyConnection, cluster: str, period: Period) -> Period:
    """Let a period begin with its first hour that has activations, so that the earlier hours keep their loss."""
    query = 'SELECT min("start") FROM activation_usage WHERE cluster = ? AND "start" >= ? AND "start" < ?'
    [[first]] = con.execute(query, [cluster, period.since, period.until]).fetchall()
    return Period(floor_hour(first) if first else period.until, period.until)


def _measure_activations(
    store: Store, model: Model, part: Slice, period: Period, causes: Sequence[KnownCause], max_rows: int
) -> pa.Table | None:
    """Return a slice's loss, or None if its activations have expired."""
    if part.merged:
        return None
    if not causes:
        return HOURLY_LOSS.empty_table()
    if period.since >= period.until:
        return None
    cluster = model.cluster

    def read_runs(piece: Slice, causes: Sequence[KnownCause]) -> pd.DataFrame:
        values = {"cluster": cluster, "model": model.model, "since": period.since}
        values |= {"running_at": from_micros(piece.since), "until": from_micros(piece.read_until)}
        values |= {"names": list({cause.aggressor for cause in causes}), "victims": list(group_causes(causes))}
        runs = store.read(partial(query_arrow, query=_RUNS, values={**values, "is_whole": part.rows <= max_rows}))
        own = Period(from_micros(piece.since), from_micros(piece.until))
        return _describe_runs(runs, model, store.read(lambda con: sampling.read_samples(con, cluster, own)))

    since, until = to_micros(period.since), to_micros(period.until)
    whole = Slice(since, until, since, until, 0)
    if part.rows <= max_rows:
        runs = read_runs(whole, causes)
        return None if runs.empty else measure_activations(runs, causes)

    checkpoints = Checkpoints(store, cluster)
    prefix = f"{slice_parts.name_checkpoint(part)}{slice_parts.LOSS}"
    names = []
    samples = []
    for piece in slice_parts.plan_parts(store, cluster, whole, max_rows, model.metrics.get("settings")):
        n_runs = store.read(partial(_count_runs, cluster=cluster, span=slices.read_range(piece)))
        names.append(f"{prefix}{n_runs}-{piece.fingerprint}")
        samples.append(_sample_part(checkpoints, names[-1], piece, causes, read_runs))
    checkpoints.delete(prefix, keep=names)
    return measure_samples(samples, causes)


def _count_runs(con: DuckDBPyConnection, cluster: str, span: Period) -> int:
    """Count the activations that a fit has placed. More may have been collected since."""
    query = 'SELECT count(*) FROM activation_usage WHERE cluster = ? AND "start" >= ? AND "start" < ?'
    return int(con.execute(query, [cluster, span.since, span.until]).fetchall()[0][0])


def _sample_part(
    checkpoints: Checkpoints,
    name: str,
    part: Slice,
    causes: Sequence[KnownCause],
    read_runs: Callable[[Slice, Sequence[KnownCause]], pd.DataFrame],
) -> dict[str, RunSample]:
    """Sample a part of a busy slice. A checkpoint has the victims that were sampled before, with their causes."""
    current = {victim: _identify(group) for victim, group in group_causes(causes).items()}
    saved = checkpoints.load(name, dict[str, tuple[str, RunSample | None]]) or {}
    changed = {victim for victim, identity in current.items() if victim not in saved or saved[victim][0] != identity}
    if selected := [cause for cause in causes if cause.victim in changed]:
        runs = read_runs(part, selected)
        new = {} if runs.empty else sample_victims(runs, selected, part.since / 1e6, part.until / 1e6, _PART_SAMPLE)
        saved |= {victim: (current[victim], new.get(victim)) for victim in changed}
        checkpoints.save(name, saved)
    return {victim: sample for victim in current if (sample := saved[victim][1])}


def _describe_runs(runs: pa.Table, model: Model, samples: Mapping[str, sampling.Sample]) -> pd.DataFrame:
    """Convert the result of `_RUNS` to the input of `measure_activations`."""
    rows: pd.DataFrame = runs.to_pandas(strings_to_categorical=True)
    capacity = model.metrics.get("capacity") or {"": math.inf}
    demand = rows["workload"].map(model.metrics.get("demand", {})).astype(float).fillna(1.0)
    size = rows["node_type"].map(capacity).astype(float).fillna(capacity[""])
    is_load = rows["is_activation"] & ~rows["workload"].str.startswith(REGION_PREFIX)
    weight = rows["workload"].map({name: 1 / each.share for name, each in samples.items()}).astype(float).fillna(1.0)
    # A workload is busy as a culprit only while it runs one of the functions that were found to be one.
    has_culprit = rows["is_culprit"].groupby(rows["owner"], observed=True).transform("any")
    rows = rows.assign(workload=rows["owner"], is_harmless=has_culprit & ~rows["is_culprit"])
    return rows.assign(node_share=is_load * demand / size, weight=weight)


def _save(
    con: DuckDBPyConnection,
    cluster: str,
    part: Slice,
    period: Period,
    rows: pa.Table | None,
    victims: Collection[str] | None,
    causes: str,
) -> None:
    """Store a slice's loss, if it has `rows`, and the causes for which it was measured."""
    if rows is not None:
        rows = rows.filter(pc.field("hour") < period.until)
        if victims is not None:
            rows = rows.filter(pc.field("victim").isin(list(victims)))
        loss_queries.replace_loss(con, cluster, part.source, period, rows, victims)
    is_obsolete = "fingerprint = ? OR fingerprint NOT IN (SELECT fingerprint FROM slices)"
    con.execute(f"DELETE FROM measured_slices WHERE {is_obsolete}", [part.fingerprint])
    con.execute("INSERT INTO measured_slices VALUES (?, ?, ?)", [cluster, part.fingerprint, causes])


def _update_gaps(con: DuckDBPyConnection, model: Model) -> None:
    query = 'SELECT min("time"), max("time") FROM windows WHERE cluster = ? AND "time" < ?'
    [(first, last)] = con.execute(query, [model.cluster, model.period_end]).fetchall()
    if first is not None:
        period = Period(max(first, last - RETENTION), last)
        gaps = loss_queries.find_gaps(con, model.cluster, period)
        loss_queries.replace_loss(con, model.cluster, "gaps", Period(period.since, last + HOUR), gaps)
