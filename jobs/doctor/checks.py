"""``colocate doctor``: reaches every source, checks each metric and label that is needed, and says what to fix."""

import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import TypedDict

import pyarrow as pa
import pyarrow.compute as pc
import structlog

from featurestore.store import queries
from featurestore.store.database import Store
from jobs.config import ClusterSettings, Settings, wiring
from jobs.doctor import kubernetes, sources, storage
from jobs.doctor.finding import Finding, Verdict, suggest_fix
from jobs.doctor.sources import T, call_with_timeout
from pipeline.collectors import node_usage, nodes, placements, pod_usage, regions, workflows
from pipeline.errors import ColocationError, SourceError, TemporaryError
from pipeline.records import Batch, Window
from rules.affinity.warnings import AUTOSCALER_WARNING, detect_autoscalers

_log = structlog.get_logger(__name__)


class _UsageOptions(TypedDict):
    """What both collectors of usage are handed."""

    step: timedelta
    queries: Mapping[str, str]
    match: str


#: Unreadable objects that are told one by one.
_MAX_LISTED_ERRORS = 3
#: HTTP's dates are whole seconds.
_HTTP_DATE_RESOLUTION = timedelta(seconds=1)
#: What an API server says that is there and gives something else: of all other reasons one finding is enough.
_REACHABLE_REASONS = ("status_403", "status_404")


def _utc_now() -> datetime:
    return datetime.now(UTC)


def run_checks(settings: Settings, now: datetime, clock: sources.Clock = _utc_now) -> Iterator[Finding]:
    """Check everything that is configured; a dead source costs only its own checks.

    *now* is where histories end; *clock* is this machine's, which those of the sources are compared with.
    """
    told = list(storage.check_files(settings, now))
    yield from told
    for cluster in settings.clusters:
        for source, check in _SOURCE_CHECKS.items():
            yield from _run_guarded(cluster.name, source, partial(check, settings, cluster, now, clock))
    yield from sources.check_peers(settings)
    if not settings.clusters and settings.replica.writer is None:
        known = _run_guarded("", "settings", partial(storage.check_without_clusters, settings))
        broken = {(each.source, each.check) for each in told if each.verdict == "failed"}
        yield from (each for each in known if (each.source, each.check) not in broken)


def _run_guarded(cluster: str, source: str, check: Callable[[], Iterator[Finding]]) -> Iterator[Finding]:
    try:
        yield from check()
    except SourceError as error:
        yield Finding(cluster, source, "reach", "failed", str(error), suggest_fix(error.reason, source))
    except ColocationError as error:
        yield Finding(cluster, source, "settings", "failed", str(error), "correct the setting")
    except Exception as error:  # a fault of ours in one check must not cost the others
        _log.exception("check failed", cluster=cluster, source=source)
        yield Finding(cluster, source, "check", "failed", f"{type(error).__name__} in the check itself", "report it")


def _check_kubernetes(
    settings: Settings, cluster: ClusterSettings, now: datetime, clock: sources.Clock
) -> Iterator[Finding]:
    given = cluster.kubernetes
    if given is None:
        yield Finding(
            cluster.name, "kubernetes", "settings", "warning", "not configured", "add [clusters.kubernetes]"
        )
        return
    client = wiring.connect_kubernetes(given)
    seen = _AutoscalerSigns()
    try:
        reading = _probe(
            "kubernetes",
            given.timeout,
            client.host,
            lambda: sources.read_server_clock(client.server_time, clock, _HTTP_DATE_RESOLUTION),
        )
    except SourceError as error:
        if error.reason not in _REACHABLE_REASONS:
            raise
        reading = None
    for name, check in (
        (
            "nodes",
            lambda: nodes.collect(
                client.list, now, bandwidth_label=given.bandwidth_label, disk_label=given.disk_label
            ),
        ),
        ("pods", lambda: placements.collect(client.list, now, function_labels=given.function_labels)),
        ("workflows", lambda: workflows.collect(client.list, now)),
        *([("regions", lambda: regions.collect(client.list, now))] if settings.regions.follow else []),
    ):
        yield from _check_listing(cluster.name, name, check, seen)
    yield from kubernetes.check_namespace_modes(client.list, cluster.name, settings)
    yield from kubernetes.check_permissions(client, cluster.name, settings)
    yield from sources.check_clock(cluster.name, "kubernetes", reading, settings.learn.skew)
    if autoscalers := detect_autoscalers(*seen.decode()):
        said = f"{' and '.join(autoscalers)} found: {AUTOSCALER_WARNING}"
        fix = "see Modes in README.md" if settings.advice.mode == "observe" else "set advice.mode to observe at first"
        yield Finding(cluster.name, "kubernetes", "node autoscaler", "warning", said, fix)


@dataclass(slots=True)
class _AutoscalerSigns:
    """What nodes and pods carry, as JSON texts."""

    labels: set[str] = field(default_factory=set)
    taints: set[str] = field(default_factory=set)
    pods: set[str] = field(default_factory=set)

    def decode(self) -> tuple[set[str], set[str], list[dict[str, str]]]:
        """Return the keys of node labels and of taints, and the distinct labels of pods."""
        keys = {key for text in self.labels for key in json.loads(text)}
        taints = {taint["key"] for text in self.taints for taint in json.loads(text)}
        return keys, taints, [json.loads(text) for text in self.pods]


def _check_listing(cluster: str, name: str, check: Callable[[], Batch], seen: _AutoscalerSigns) -> Iterator[Finding]:
    try:
        batch = check()
    except SourceError as error:
        if name == "nodes" and error.reason not in _REACHABLE_REASONS:
            raise
        fix = suggest_fix(error.reason, "kubernetes")
        if error.reason == "status_403":
            fix = f"allow this account to list {name} (deploy/ has the roles)"
        yield Finding(cluster, "kubernetes", f"list {name}", "failed", str(error), fix)
        return
    count = batch.rows.num_rows if batch.rows is not None else 0
    said = f"{count} found{_describe_unreadable(batch)}"
    needed = name == "nodes" and not count
    verdict: Verdict = "failed" if needed else "warning" if batch.rejected else "ok"
    fix = "check that this is the cluster that is meant" if needed else ""
    yield Finding(
        cluster, "kubernetes", f"list {name}", verdict, said, fix or ("mend the objects" if batch.rejected else "")
    )
    if name == "pods" and batch.rows is not None:
        seen.pods |= _distinct_strings(batch.rows["labels"])
    if name == "nodes" and batch.rows is not None:
        seen.labels |= _distinct_strings(batch.rows["labels"])
        seen.taints |= _distinct_strings(batch.rows["taints"])
    if name == "pods" and batch.rows is not None and count:
        labelled = count - batch.rows["function"].null_count
        hint = (
            ""
            if labelled
            else "no pod has the function labels: are kubernetes.function_labels those of this installation?"
        )
        yield Finding(
            cluster,
            "kubernetes",
            "function labels",
            "ok" if labelled else "warning",
            f"{labelled:,} of {count:,} pods",
            hint,
        )
    if name == "nodes" and batch.rows is not None and count:
        for column, setting in (("disk_type", "disk_label"), ("network_bytes_per_s", "bandwidth_label")):
            known = pc.sum(pc.fill_null(pc.not_equal(batch.rows[column].cast("string"), ""), False)).as_py() or 0
            hint = "" if known else f"label the nodes, or name the label in kubernetes.{setting}"
            yield Finding(
                cluster,
                "kubernetes",
                column,
                "ok" if known else "warning",
                f"known of {known:,} of {count:,} nodes",
                hint,
            )


def _describe_unreadable(batch: Batch) -> str:
    """Say which objects of a list could not be read, and why."""
    if not batch.rejected:
        return ""
    told = "; ".join(each.why for each in batch.rejected[:_MAX_LISTED_ERRORS])
    more = (
        f"; and {len(batch.rejected) - _MAX_LISTED_ERRORS} more" if len(batch.rejected) > _MAX_LISTED_ERRORS else ""
    )
    return f", {len(batch.rejected)} unreadable: {told}{more}"


def _distinct_strings(column: pa.ChunkedArray) -> set[str]:
    return {text for text in pc.unique(column).to_pylist() if text}


def _check_prometheus(
    settings: Settings, cluster: ClusterSettings, now: datetime, clock: sources.Clock
) -> Iterator[Finding]:
    given = cluster.prometheus
    if given is None:
        yield Finding(
            cluster.name, "prometheus", "settings", "warning", "not configured", "add [clusters.prometheus]"
        )
        return
    client = wiring.connect_prometheus(given)
    try:
        _probe("prometheus", given.timeout, client.url, lambda: client.instant("vector(1)", now))
        yield Finding(cluster.name, "prometheus", "reach", "ok", client.url)
        reading = sources.read_server_clock(client.server_time, clock)
        yield from sources.check_clock(cluster.name, "prometheus", reading, settings.learn.skew)
        step = settings.schedule.step
        yield from sources.check_scrape_interval(cluster.name, client, step, now)
        window = Window(now - 3 * step, now)
        known = _node_addresses(settings, cluster.name)
        common: _UsageOptions = {"step": step, "queries": given.queries, "match": given.match}
        of_nodes = partial(
            node_usage.collect_node_usage, client, window, addresses=known, node_labels=given.node_label, **common
        )
        yield from sources.check_metrics(cluster.name, "node", of_nodes)
        yield from sources.check_metrics(
            cluster.name, "pod", partial(pod_usage.collect_pod_usage, client, window, **common)
        )
    finally:
        client.close()


def _probe(source: str, timeout: timedelta, where: str, ask: Callable[[], T]) -> T:
    """Ask a source for the first time: whatever it does, within about its *timeout*."""
    try:
        return call_with_timeout(timeout, ask)
    except TimeoutError as error:
        raise TemporaryError(source, "timeout", f"{where}: {error}") from None


def _check_openwhisk(
    settings: Settings, cluster: ClusterSettings, now: datetime, clock: sources.Clock
) -> Iterator[Finding]:
    given = cluster.openwhisk
    if given is None:
        yield Finding(cluster.name, "openwhisk", "settings", "warning", "not configured", "add [clusters.openwhisk]")
        return
    for namespace in given.namespaces:
        check = f"namespace {namespace.name}"
        try:
            with wiring.connect_openwhisk(given, namespace, attempts=1) as client:
                ask = partial(client.count, now - timedelta(hours=1), now)
                before = clock()
                count = _probe("openwhisk", given.timeout, client.url, ask)
                after, date = clock(), client.date
        except ColocationError as error:
            reason = error.reason if isinstance(error, SourceError) else ""
            if isinstance(error, SourceError) and not reason.startswith("status_4"):
                raise  # of the host, whatever the namespace
            yield Finding(cluster.name, "openwhisk", check, "failed", str(error), suggest_fix(reason))
            continue
        fix = "" if count else "nothing ran; if something did, look at the clock below"
        yield Finding(
            cluster.name,
            "openwhisk",
            check,
            "ok" if count else "warning",
            f"{count:,} activations in the last hour",
            fix,
        )
        if namespace is given.namespaces[0] and date is not None:
            reading = sources.ClockReading(before, date, after, _HTTP_DATE_RESOLUTION)
            yield from sources.check_clock(cluster.name, "openwhisk", reading, settings.learn.skew)


_Check = Callable[[Settings, ClusterSettings, datetime, sources.Clock], Iterator[Finding]]

#: One line a source.
_SOURCE_CHECKS: dict[str, _Check] = {
    "kubernetes": _check_kubernetes,
    "prometheus": _check_prometheus,
    "openwhisk": _check_openwhisk,
}


def _node_addresses(settings: Settings, cluster: str) -> dict[str, str]:
    path: Path = settings.store.path
    if not path.exists():
        return {}
    return Store(path, settings.store.deadline).read(lambda con: queries.read_node_addresses(con, cluster))
