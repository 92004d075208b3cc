"""What a cluster's trusted series can show. The scan, the doctor, the findings and the web UI share this answer.

A survey of Prometheus gives `SeenMetrics`, which can be stored and merged. `take_inventory` evaluates them for a
period. A *blind spot* is a kind of harm or shortage that a missing metric hides.
"""

import textwrap
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from enum import StrEnum
from string import Template
from typing import Final, NamedTuple

import msgspec

from pipeline.monitoring.counted_resources import CONNTRACK, COUNTED_RESOURCES
from pipeline.monitoring.monitoring_setups import SetupChange, list_remedies
from pipeline.records import ClusterSelection


class Exporter(StrEnum):
    """A source of metrics about the cluster."""

    CADVISOR = "cAdvisor"
    KUBELET = "kubelet"
    PROBES = "/metrics/probes"
    STATE = "kube-state-metrics"
    NODE = "node-exporter"


_COUNTED: Final = tuple(
    metric
    for resource in COUNTED_RESOURCES.values()
    for metric in (resource.node_usage, *resource.node_limits, resource.pod_usage)
)
#: All metrics of the exporters that windows and incidents are read from.
METRICS: Final[Mapping[Exporter, tuple[str, ...]]] = {
    Exporter.CADVISOR: (
        "container_cpu_cfs_periods_total",
        "container_cpu_cfs_throttled_periods_total",
        "container_cpu_usage_seconds_total",
        "container_fs_reads_bytes_total",
        "container_fs_reads_total",
        "container_fs_writes_bytes_total",
        "container_fs_writes_total",
        "container_memory_cache",
        "container_memory_events_max_total",
        "container_memory_failcnt",
        "container_memory_failures_total",
        "container_memory_max_usage_bytes",
        "container_memory_rss",
        "container_memory_total_active_file_bytes",
        "container_memory_working_set_bytes",
        "container_network_receive_bytes_total",
        "container_network_transmit_bytes_total",
        "container_pressure_cpu_stalled_seconds_total",
        "container_pressure_cpu_waiting_seconds_total",
        "container_pressure_io_stalled_seconds_total",
        "container_pressure_io_waiting_seconds_total",
        "container_pressure_memory_stalled_seconds_total",
        "container_pressure_memory_waiting_seconds_total",
        "container_spec_cpu_period",
        "container_spec_cpu_quota",
        "container_spec_cpu_shares",
        "container_spec_memory_limit_bytes",
        "machine_cpu_cores",
        "machine_memory_bytes",
        *(metric for metric in _COUNTED if metric.startswith("container_")),
    ),
    Exporter.KUBELET: ("kubelet_evictions",),
    Exporter.PROBES: ("prober_probe_total",),
    Exporter.STATE: (
        "kube_job_owner",
        "kube_node_info",
        "kube_node_labels",
        "kube_node_status_allocatable",
        "kube_node_status_capacity",
        "kube_node_status_condition",
        "kube_pod_completion_time",
        "kube_pod_container_resource_limits",
        "kube_pod_container_resource_requests",
        "kube_pod_container_status_last_terminated_exitcode",
        "kube_pod_container_status_last_terminated_reason",
        "kube_pod_container_status_last_terminated_timestamp",
        "kube_pod_container_status_restarts_total",
        "kube_pod_container_status_terminated_reason",
        "kube_pod_container_status_waiting_reason",
        "kube_pod_info",
        "kube_pod_init_container_info",
        "kube_pod_init_container_resource_limits",
        "kube_pod_init_container_resource_requests",
        "kube_pod_init_container_status_last_terminated_exitcode",
        "kube_pod_init_container_status_last_terminated_reason",
        "kube_pod_init_container_status_last_terminated_timestamp",
        "kube_pod_init_container_status_restarts_total",
        "kube_pod_owner",
        "kube_pod_status_reason",
        "kube_replicaset_owner",
    ),
    Exporter.NODE: (
        "node_cpu_seconds_total",
        "node_disk_io_time_seconds_total",
        "node_disk_io_time_weighted_seconds_total",
        "node_disk_read_bytes_total",
        "node_disk_reads_completed_total",
        "node_disk_writes_completed_total",
        "node_disk_written_bytes_total",
        "node_filesystem_avail_bytes",
        "node_filesystem_size_bytes",
        "node_memory_MemAvailable_bytes",
        "node_memory_MemTotal_bytes",
        "node_uname_info",
        "node_vmstat_oom_kill",
        *(metric for metric in _COUNTED if metric.startswith("node_")),
    ),
}
EXPORTERS: Final = {metric: exporter for exporter, metrics in METRICS.items() for metric in metrics}

#: Both tenants and monitoring stacks often end up in this namespace.
DEFAULT_NAMESPACE: Final = "default"
#: The advice for trusting a namespace, which replaces ``{}``, in a scan and in the settings.
TRUST_OPTION: Final = "add --monitoring-namespace {}"
TRUST_SETTING: Final = "add {} to prometheus.monitoring_namespaces"

PRESSURE_ADVICE: Final = "Pressure needs Kubernetes 1.34, cgroup v2 and a kernel with psi=1"
_PRESSURE: Final = "container_pressure_cpu_waiting_seconds_total"
_CPU: Final = "container_cpu_usage_seconds_total"
_WRITES: Final = "container_fs_writes_bytes_total"
_RESTARTS: Final = "kube_pod_container_status_restarts_total"


class _Need(NamedTuple):
    """The metrics without any of which a subject is a blind spot, unless there is a series of `unless`."""

    subject: str
    metrics: tuple[str, ...]
    unless: tuple[str, ...] = ()


#: These stand for other sources than an exporter's metric in `_Need.unless`.
_API: Final = "the Kubernetes API"
_NO_API: Final = "no Kubernetes API"
_KUBELETSTATS: Final = "kubeletstats"
#: A metric that appears only with its first event, such as ``kubelet_evictions``, cannot be required.
_NEEDS: Final = (
    _Need("kills", (_RESTARTS,), unless=(_API,)),
    _Need("old kills", (_RESTARTS,), unless=(_NO_API,)),  # The API shows only the last exits of current pods.
    _Need("memory use", ("container_memory_working_set_bytes",), unless=(_KUBELETSTATS,)),
    _Need("full memory", ("kube_node_status_allocatable",), unless=(_API, "node_memory_MemAvailable_bytes")),
    _Need("throttling", (_CPU,)),  # Its own metrics exist only for containers with a limit.
    _Need("CPU waiting", (_PRESSURE,)),
    _Need("cache loss", ("container_memory_cache", "container_memory_failures_total")),
    _Need("disk load", ("node_disk_io_time_seconds_total", _WRITES)),
    _Need("full disks", ("node_filesystem_avail_bytes", _WRITES)),
    _Need("conntrack", (CONNTRACK.node_usage, CONNTRACK.pod_usage)),
    _Need("failed probes", ("prober_probe_total",)),
)
#: The first screen shortens the metrics that begin like these.
_PREFIXES: Final = (
    "container_pressure_",
    "container_memory_failures_",
    "container_fs_",
    "kube_pod_container_status_",
    "node_disk_io_time_",
    "node_filesystem_",
    "node_nf_conntrack_",
    "prober_probe_",
)
_MAX_LINES: Final = 3
_LINE_WIDTH: Final = 80
#: An exporter that has been gone for this many seconds counts as removed on purpose.
_REMOVED_AFTER_S: Final = 86_400

#: The first and the last of some Unix times.
Span = tuple[float, float]


class SeenMetrics(msgspec.Struct, frozen=True):
    """What surveys have found at the few times that they check.

    Attributes:
        checked: These times, or None if there was no usage of pods.
        metrics: The times at which each of `METRICS` had a trusted series.
        has_pressure: Whether any CPU pressure was above zero.
        untrusted: For an exporter, a namespace from which its series were rejected.
        setup: The name of the monitoring set-up, or "".
        state_targets: The number of kube-state-metrics that were scraped at the same time.
        selection: The cluster that was chosen, if the server has several.
    """

    checked: Span | None = None
    metrics: dict[str, Span] = {}
    has_pressure: bool = False
    untrusted: dict[Exporter, str] = {}
    setup: str = ""
    state_targets: int = 0
    selection: ClusterSelection | None = None

    def merge(self, other: SeenMetrics) -> SeenMetrics:
        """Join the times of both. The other fields are those of the one that was checked last."""
        if self.checked is None or other.checked is None:
            return self if self.checked else other
        newer = self if self.checked[1] > other.checked[1] else other
        metrics = dict(self.metrics)
        for name, span in other.metrics.items():
            metrics[name] = join_spans([span, metrics.get(name, span)])
        return msgspec.structs.replace(newer, checked=join_spans([self.checked, other.checked]), metrics=metrics)

    def find_span(self, exporter: Exporter) -> Span | None:
        """Return the times at which an exporter had any trusted series."""
        spans = [self.metrics[name] for name in METRICS[exporter] if name in self.metrics]
        return join_spans(spans) if spans else None

    def describe_disappearance(self, since: float) -> str:
        """Describe kube-state-metrics if it had series in the day before a time and none since, or return ""."""
        span = self.find_span(Exporter.STATE)
        if span is None or not 0 < since - span[1] < _REMOVED_AFTER_S:
            return ""
        return f"{Exporter.STATE} has had no trusted samples since {_format_time(span[1])}"


def join_spans(spans: Sequence[Span]) -> Span:
    """Return the shortest span that contains all."""
    return min(first for first, _ in spans), max(last for _, last in spans)


class Inventory(msgspec.Struct, frozen=True):
    """What cannot be seen in one period, and why.

    Attributes:
        setup: The name of the monitoring set-up, or "" if it is unknown.
        blind_spots: For each subject that cannot be seen, the metrics that it lacks.
        missing: All metrics that would be read, but have no trusted series. Some appear only with their first event.
        ignored: For an exporter that is missing because it is not trusted, its namespace.
        remarks: Which cluster and which exporters were read, if that is not obvious, in sentences.
    """

    setup: str = ""
    blind_spots: dict[str, list[str]] = {}
    missing: list[str] = []
    ignored: dict[Exporter, str] = {}
    remarks: list[str] = []

    @property
    def needed(self) -> list[str]:
        """The metrics that the blind spots lack, except those of ignored exporters and pressure that is only zero."""
        lacking = dict.fromkeys(metric for metrics in self.blind_spots.values() for metric in metrics)
        return [metric for metric in lacking if metric in self.missing and EXPORTERS[metric] not in self.ignored]

    @property
    def remedies(self) -> list[SetupChange]:
        """The changes to this set-up that add the `needed` metrics. Their snippets list the `missing` ones."""
        return [fill_snippet(remedy, self.missing) for remedy in list_remedies(self.setup, self.needed)]

    @property
    def awaiting_trust(self) -> list[Exporter]:
        """The ignored exporters in ``default``. They are often genuine there, so a result without them misleads."""
        return [exporter for exporter, namespace in self.ignored.items() if namespace == DEFAULT_NAMESPACE]

    @property
    def lacks_essentials(self) -> bool:
        """Whether the pods' own series await trust. Many set-ups have no node-exporter, so it is not essential."""
        return any(exporter != Exporter.NODE for exporter in self.awaiting_trust)

    def describe_missing_trust(self, trust_setting: str) -> str:
        """Say why there can be no complete result, or return "". See `describe` for `trust_setting`."""
        if not self.awaiting_trust:
            return ""
        exporters = _join(self.awaiting_trust, "and")
        return (
            f"problems would be missed without {exporters} in the namespace {DEFAULT_NAMESPACE},"
            f" which is not trusted; if no tenant runs pods there, {trust_setting.format(DEFAULT_NAMESPACE)}"
        )

    @property
    def lacks_pressure(self) -> bool:
        """Whether pressure is missing or always zero, although cAdvisor is read."""
        return [_PRESSURE] in self.blind_spots.values() and _CPU not in self.missing

    def describe(self, trust_setting: str) -> str:
        """Say in three lines what cannot be seen, what is missing and how to get it, or return "".

        `trust_setting` is the option or setting that admits a namespace, which replaces ``{}`` in it.
        """
        if not self.blind_spots:
            return ""
        # If the text is too long, it first omits the subjects that the name of a missing metric gives away.
        subjects = sorted(self.blind_spots, key=self._lacks_whole_exporter)
        metrics = self._list_short_names()
        choices = [(subjects[first:], len(metrics)) for first in range(len(subjects))]
        choices += [(subjects[-1:], count) for count in range(len(metrics) - 1, 0, -1)]
        for shown, count in choices:
            listed = [subject for subject in self.blind_spots if subject in shown]
            if len(shown) < len(subjects):
                listed = [*listed, "more"] if len(listed) > 1 else ["some causes"]
            sentences = [f"Cannot fully see {_join(listed, 'or')}.", *self._describe_ignored(trust_setting)]
            if metrics:
                sentences.append(f"Missing: {', '.join(metrics[:count])}{' and more' * (count < len(metrics))}.")
            text = " ".join([*sentences, *self._describe_remedies()])
            if len(textwrap.wrap(text, _LINE_WIDTH, break_on_hyphens=False)) <= _MAX_LINES:
                break
        return text

    def _lacks_whole_exporter(self, subject: str) -> bool:
        metric = self.blind_spots[subject][0]
        return self._shorten(metric) == EXPORTERS[metric]

    def _describe_ignored(self, trust_setting: str) -> Iterator[str]:
        for namespace in sorted(set(self.ignored.values())):
            exporters = [exporter for exporter, place in self.ignored.items() if place == namespace]
            setting = trust_setting.format(namespace)
            yield f"Ignored {_join(exporters, 'and')} in the untrusted namespace {namespace}; if yours, {setting}."

    def _list_short_names(self) -> list[str]:
        """Name one missing metric for each subject, unless a remedy names its exporter. The doctor lists all."""
        needed = self.needed
        advice = " ".join(remedy.advice for remedy in self.remedies)
        firsts = (next((name for name in metrics if name in needed), "") for metrics in self.blind_spots.values())
        unnamed = [metric for metric in firsts if metric and EXPORTERS[metric] not in advice]
        return list(dict.fromkeys(map(self._shorten, unnamed)))

    def _describe_remedies(self) -> Iterator[str]:
        needed = self.needed
        objects_by_verb = defaultdict(list)
        for remedy in self.remedies:
            verb, _, rest = remedy.advice.partition(" ")
            objects_by_verb[verb].append(rest)
        if objects_by_verb:
            steps = ". ".join(f"{verb} {_join(objects, 'and')}" for verb, objects in objects_by_verb.items())
            yield f"{steps}; see colocate doctor."
        elif set(needed) - {_PRESSURE}:
            yield "Let Prometheus scrape them; see colocate doctor."
        elif self.lacks_pressure:
            yield f"{PRESSURE_ADVICE}." if needed else f"container_pressure_* is always zero. {PRESSURE_ADVICE}."

    def _shorten(self, metric: str) -> str:
        exporter = EXPORTERS[metric]
        if len(METRICS[exporter]) > 1 and set(METRICS[exporter]) <= set(self.missing):
            return exporter
        return next((f"{prefix}*" for prefix in _PREFIXES if metric.startswith(prefix)), metric)


def take_inventory(seen: SeenMetrics, since: float, until: float, *, has_api: bool) -> Inventory | None:
    """Evaluate the surveys for the period between two Unix times. Return None if there was no usage of pods."""
    if seen.checked is None:
        return None
    first_check, last_check = seen.checked
    since = min(max(since, first_check), last_check)
    until = min(max(until, first_check), last_check)
    present = {name for name, (first, last) in seen.metrics.items() if first <= until and last >= since}
    missing = [metric for metric in EXPORTERS if metric not in present]
    usable = present if seen.has_pressure else present - {_PRESSURE}
    others = {_API if has_api else _NO_API}
    if _CPU not in present:
        others.add(_KUBELETSTATS)
    blind_spots = {}
    for need in _NEEDS:
        lacking = [metric for metric in need.metrics if metric not in usable]
        if lacking and (usable | others).isdisjoint(need.unless):
            blind_spots[need.subject] = lacking
    wanted = {EXPORTERS[metric] for metrics in blind_spots.values() for metric in metrics}
    ignored = {
        exporter: namespace
        for exporter, namespace in sorted(seen.untrusted.items())
        if exporter in wanted and present.isdisjoint(METRICS[exporter])
    }
    return Inventory(seen.setup, blind_spots, missing, ignored, list(_list_remarks(seen, since, until)))


def _list_remarks(seen: SeenMetrics, since: float, until: float) -> Iterator[str]:
    if seen.selection:
        yield seen.selection.describe()
    for exporter in (Exporter.STATE, Exporter.NODE):
        first, last = seen.find_span(exporter) or (since, until)
        if since < first <= until:
            yield f"{exporter} is missing at the start of the period, and was first found at {_format_time(first)}."
        if since <= last < until:
            yield f"{exporter} is missing at the end of the period, and was last found at {_format_time(last)}."
    if seen.state_targets > 1:
        yield f"All {seen.state_targets} targets of {Exporter.STATE} were read. What several report counts once."


def fill_snippet(remedy: SetupChange, metrics: Collection[str]) -> SetupChange:
    """Put some of `METRICS` into a remedy's snippet, as a regular expression for each exporter."""
    lists = {
        exporter.name.lower(): "|".join(name for name in names if name in metrics)
        for exporter, names in METRICS.items()
    }
    return remedy._replace(snippet=Template(remedy.snippet).safe_substitute(lists))


def _join(words: Iterable[str], conjunction: str) -> str:
    *others, last = words
    return f"{', '.join(others)} {conjunction} {last}" if others else last


def _format_time(at: float) -> str:
    return f"{datetime.fromtimestamp(at, UTC):%Y-%m-%d %H:%M} UTC"
