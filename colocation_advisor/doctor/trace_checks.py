"""Check a cluster's traces by reading the newest spans, and show the functions that they would give."""

import os
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from colocation_advisor.doctor import storage
from colocation_advisor.doctor.check_result import CheckResult
from colocation_advisor.report.source_advice import suggest_fix
from featurestore.store.writes.traces import count_newest_runs, identify_spans
from jobs.config import ClusterSettings, StoreSettings
from pipeline.formats import count_noun, format_duration
from pipeline.importers.traces.batches import TraceBatches, list_directory, sum_no_runs
from pipeline.importers.traces.runs import find_runs
from pipeline.importers.traces.spool import list_spooled, measure_spool

#: The check that passes if the spans can be learned from.
RUNS_CHECK: Final = "runs"
_MAX_AGE: Final = timedelta(hours=1)
_MAX_FILES: Final = 100
#: No older file is added once the selected ones have this size.
_ENOUGH_BYTES: Final = 4 << 20
_MAX_LISTED: Final = 20


def check_traces(store: StoreSettings, cluster: ClusterSettings, now: datetime) -> Iterator[CheckResult]:
    """Check that traces arrive, and that their runs can be placed on nodes. Raises `SourceError`."""
    if cluster.traces is None or not cluster.collects_traces:
        return
    result = partial(CheckResult, cluster.name, "traces")
    files = {}
    if directory := cluster.traces.directory:
        files = {path: status for path, status in list_directory(directory).items() if status.st_size}
        age_s = now.timestamp() - max((status.st_mtime for status in files.values()), default=0)
        if not files:
            yield result("files", "warning", f"{directory} has no traces yet", suggest_fix("empty", "traces"))
        elif age_s > _MAX_AGE.total_seconds():
            yield result(
                "files", "warning", f"no file has changed for {format_duration(age_s)}", "check the Collector"
            )
        else:
            yield result("files", "ok", f"{count_noun(len(files), 'file')} in {directory}")
    spooled = {}
    if cluster.traces.token_file:
        spool = store.get_trace_spool(cluster.name)
        spooled = list_spooled(spool)
        if measure_spool(spool) >= cluster.traces.max_spool_mib << 20:
            fix = "raise traces.max_spool_mib, or lower schedule.collect"
            yield result("receiver", "warning", "the spool is full, so senders have to wait", fix)
        elif spooled:
            yield result("receiver", "ok", f"the spool holds {count_noun(len(spooled), 'request')}")
        elif not files:
            yield _check_stored_runs(store, cluster.name, now)
    if files or spooled:
        yield from _check_spans(
            cluster, TraceBatches(_select_newest(files), now=now, spooled=_select_newest(spooled)), now
        )


def _select_newest[Name: (str, Path)](files: Mapping[Name, os.stat_result]) -> dict[Name, os.stat_result]:
    """Return the newest files, in the order of their last change."""
    newest: list[Name] = []
    size = 0
    for path in sorted(files, key=lambda path: -files[path].st_mtime)[:_MAX_FILES]:
        if size < _ENOUGH_BYTES:
            newest.append(path)
            size += files[path].st_size
    return {path: files[path] for path in reversed(newest)}


def _check_spans(cluster: ClusterSettings, batches: TraceBatches, now: datetime) -> Iterator[CheckResult]:
    result = partial(CheckResult, cluster.name, "traces")
    newest = deque(batches, maxlen=2)  # The last batch can be empty.
    entries = find_runs(identify_spans(pa.concat_tables(batch.rows for batch in newest))).entries
    runs = entries.filter(entries["is_run"])
    if batches.problems:
        path, problem = batches.problems.popitem()
        yield result(RUNS_CHECK, "failed", f"{path}: {problem}", suggest_fix("trace_file"))
    elif note := next(batches.list_notes(now), ""):
        yield result(RUNS_CHECK, "warning", note, "see the message")
    elif runs["node"].null_count == len(runs) and cluster.kubernetes is None:
        fix = "add k8s.node.name to the spans, or add [clusters.kubernetes], which knows each pod's node"
        yield result(RUNS_CHECK, "warning", "the spans name their pods, but no node", fix)
    else:
        yield result(RUNS_CHECK, "ok", f"the newest spans give {count_noun(len(runs), 'run')} with a pod or a node")
    if counts := [(each["values"], each["counts"]) for each in pc.value_counts(runs["function"]).to_pylist()]:
        yield result("functions", "ok", _list_functions(counts))
    if no_runs := sum_no_runs(each for batch in newest for each in batch.no_runs):
        yield result("no runs", "ok", "; ".join(map(str, no_runs)))


def _check_stored_runs(store: StoreSettings, cluster: str, now: datetime) -> CheckResult:
    """Stand in for the spans of a spool that a collection has just emptied."""
    result = partial(CheckResult, cluster, "traces", RUNS_CHECK)
    if counts := storage.read_stored(store, partial(count_newest_runs, since=now - _MAX_AGE), cluster):
        return result("ok", f"the last hour's spans gave {_list_functions(counts)}")
    fix = "check the Collector's exporter; the advisor logs why it rejects a request"
    return result("warning", "no runs with a pod or a node were received in the last hour", fix)


def _list_functions(counts: Sequence[tuple[str, int]]) -> str:
    ranked = sorted(counts, key=lambda each: (-each[1], each[0]))
    names = ", ".join(f"{name} ({count_noun(runs, 'run')})" for name, runs in ranked[:_MAX_LISTED])
    return names + (f", and {len(ranked) - _MAX_LISTED:,} more" if len(ranked) > _MAX_LISTED else "")
