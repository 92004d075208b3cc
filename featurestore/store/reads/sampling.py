"""Find the traced functions whose stored runs are not known to be complete.

Most samplers leave no mark, so completeness needs proof: a *weight* of 1, the number of runs that a span says
it stands for, request counters that agree with the runs, or the user's declaration. Marks or counters that show a
sample overrule any such proof. A sample is *distorted* if a run's duration or failure decided whether it was kept.
"""

from typing import Final, NamedTuple

from duckdb import DuckDBPyConnection

from featurestore.store.tables.traced_pods import OWNED_RUNS, has_traced_pods
from pipeline.records import Period

#: Below this share of the counted requests, runs count as sampled. Edges of windows cost a few per cent.
_COMPLETE: Final = 0.8
#: Counters may include health probes and scrapes, which are no runs. A pod's three probes and one scrape every ten
#: seconds stay below this rate.
_PROBES_PER_S: Final = 0.5
#: Counters prove nothing about a period unless they cover this share of its runs.
_MIN_COVERAGE: Final = 0.5
#: Fewer runs or requests show nothing.
_MIN_COUNT: Final = 30
#: A weight depends on the duration or on failure if their correlation exceeds this many standard errors.
_MIN_Z: Final = 4
#: A sample is also distorted if its mean duration, or its share of failures, is this many times that of the counters.
_MAX_RATIO: Final = 1.5

_RUNS: Final = f"""(
FROM {OWNED_RUNS.format(table="activations")} WHERE is_tail_sampled IS NOT NULL AND NOT composite
)"""

# Weights that differ between callers or over time matter only if they shift the mean log duration by 5 %.
_MARKS: Final = f"""
SELECT function, share, is_marked, is_tail_sampled OR (
    has_many_weights AND ((shift > 0.05 AND z_duration < -{_MIN_Z}) OR z_failure < -{_MIN_Z})
) IS TRUE FROM (
    SELECT function, count(*) / sum(w) AS share, bool_or(is_tail_sampled) AS is_tail_sampled,
        count(weight) = count(*) AS is_marked,
        min(w) < max(w) AS has_many_weights, avg(log_us) - sum(w * log_us) / sum(w) AS shift,
        corr(ln(w), log_us) * sqrt(count(*)) AS z_duration, corr(ln(w), status_code) * sqrt(count(*)) AS z_failure
    FROM (
        SELECT *, coalesce(weight, 1) AS w, ln(1 + epoch_us("end") - epoch_us("start")) AS log_us FROM {_RUNS}
    ) GROUP BY function
)
"""

# Only the windows between a workload's first and last run are compared, because tracing may have begun later.
_COUNTERS: Final = f"""
WITH runs AS (SELECT function, owner, "start", "end", status_code FROM {_RUNS}), counted AS (
    SELECT owner, min("time") AS since, max("time" + to_seconds(seconds)) AS until, sum(requests) AS all_requests,
        sum(greatest(requests - {_PROBES_PER_S} * seconds, 0)) AS real_requests, sum(latency_sum_s) AS latency_s,
        sum(failed_requests) AS failed
    FROM windows JOIN (SELECT owner, min("start") AS first, max("start") AS last FROM runs GROUP BY ALL)
        ON workload = owner
    WHERE cluster = $cluster AND "time" >= $since AND "time" < $until AND requests IS NOT NULL
        AND "time" >= first AND "time" + to_seconds(seconds) <= last
    GROUP BY owner HAVING all_requests >= {_MIN_COUNT}
), compared AS (
    SELECT owner, all_requests, real_requests, latency_s, failed, count(*) FILTER (status_code = 0) AS n_good,
        count(*) - n_good AS n_failed, avg(epoch("end" - "start")) FILTER (status_code = 0) AS mean_s,
        stddev(epoch("end" - "start")) FILTER (status_code = 0) / sqrt(n_good) AS error_s
    FROM runs JOIN counted USING (owner) WHERE "start" >= since AND "start" < until
    GROUP BY owner, all_requests, real_requests, latency_s, failed
)
SELECT DISTINCT function, real_requests >= {_MIN_COUNT} AND n_good < {_COMPLETE} * real_requests AS is_sampled,
    n_good >= {_COMPLETE} * all_requests AND n_good + n_failed >= {_MIN_COVERAGE} * n_runs AS is_complete,
    greatest(n_good, 1) / all_requests,
    coalesce(n_good >= {_MIN_COUNT} AND mean_s - {_MIN_Z} * error_s > {_MAX_RATIO} * latency_s / real_requests, false)
    OR coalesce(n_failed >= {_MIN_COUNT}
        AND n_failed / (n_good + n_failed) > {_MAX_RATIO} * failed / (real_requests + failed), false)
FROM compared JOIN (SELECT DISTINCT function, owner FROM runs) USING (owner)
JOIN (SELECT owner, count(*) AS n_runs FROM runs GROUP BY owner) USING (owner)
"""


class Sample(NamedTuple):
    """The share of a function's runs that is stored, or 1 if nothing shows it, and whether they are distorted."""

    share: float
    is_distorted: bool

    @property
    def is_partial(self) -> bool:
        """Whether runs are known to be missing."""
        return self.share < 1 or self.is_distorted


def read_samples(con: DuckDBPyConnection, cluster: str, period: Period) -> dict[str, Sample]:
    """Return the functions whose runs in a period are not known to be complete.

    Marks give the share more exactly than counters.
    """
    if not has_traced_pods(con, cluster):
        return {}
    values = {"cluster": cluster, "since": period.since, "until": period.until}
    counters = con.execute(_COUNTERS, values).fetchall()
    samples = {name: Sample(*fields) for name, is_sampled, _, *fields in counters if is_sampled}
    counted_in_full = {name for name, _, is_complete, *_ in counters if is_complete}
    is_declared = is_declared_complete(con, cluster)
    for name, share, is_marked, is_distorted in con.execute(_MARKS, values).fetchall():
        counted = samples.get(name, Sample(share, False))
        if share < _COMPLETE or is_distorted or (is_marked and share < 1):
            is_explained = counted.share >= _COMPLETE * share
            samples[name] = Sample(share if is_explained else counted.share, is_distorted or counted.is_distorted)
        elif not (is_marked or is_declared or name in counted_in_full):
            samples.setdefault(name, Sample(1.0, False))
    return samples


def is_declared_complete(con: DuckDBPyConnection, cluster: str) -> bool:
    """Return whether the last training of a cluster had the setting ``traces.complete``."""
    return bool(con.execute("FROM complete_traces WHERE cluster = ?", [cluster]).fetchall())


def declare_complete(con: DuckDBPyConnection, cluster: str, *, is_complete: bool) -> None:
    """Store the setting ``traces.complete``. It applies to all stored runs."""
    con.execute("DELETE FROM complete_traces WHERE cluster = ?", [cluster])
    if is_complete:
        con.execute("INSERT INTO complete_traces VALUES (?)", [cluster])
