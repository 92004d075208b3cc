"""Select the findings of a namespace, a range of time or a workload, for ``colocate findings`` and the server.

A plain ``colocate findings`` needs neither DuckDB nor the remedies, so the methods that do import them.
"""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

import pyarrow.compute as pc
from msgspec.structs import replace

from diagnosis.findings.harm import add_harm
from diagnosis.findings.short_names import omit_kinds, suggest_workloads
from diagnosis.problems import published
from diagnosis.problems.grouping import add_problems
from diagnosis.team_access.namespaces import Namespace, restrict_snapshot, select_harm, select_namespace
from featurestore.records.findings import Findings
from featurestore.records.hourly_loss import DAY, HOUR, RETENTION, floor_hour
from featurestore.snapshot import Snapshot
from pipeline.errors import BadInput
from pipeline.records import Period
from pipeline.times import format_time

if TYPE_CHECKING:
    from featurestore.store.database import Store


@dataclass(frozen=True, kw_only=True)
class Selection:
    """The data for one request.

    Attributes:
        snapshot: The snapshot, reduced to the namespace if there is one.
        cluster: The cluster's name.
        namespace: The selected namespace, if any.
        is_restricted: Whether the user has access to only that namespace.
        time_range: The range that the request names, if any.
        period: The period whose loss is reported: the range in whole hours, or the last day of the data.
        data_end: The time up to which the loss has been measured.
        trained: The end of the model's data. Only incidents can be newer.
    """

    snapshot: Snapshot
    cluster: str
    namespace: Namespace | None
    is_restricted: bool
    time_range: Period | None
    period: Period | None
    data_end: datetime | None
    trained: datetime | None

    def read_findings(self, *, with_neighbours: bool) -> Findings:
        """Return the findings of the period. A namespace's accounts hold only what its own workloads lost."""
        from remedies.delivery.commands import remove_kubeconfig

        period = self.period
        findings = self._read_published(with_neighbours=with_neighbours)
        if self.namespace:  # See `select_namespace`.
            saved = published.read_plan(self.snapshot, self.cluster) or Findings()
            findings = add_problems(findings.with_causes(saved.all_causes))
        if period and self.namespace and not self.is_restricted:
            own_loss = self.namespace.select_rows(self.snapshot["hourly_loss"], "victim")
            own = add_harm(Findings(), own_loss.drop_columns(["cluster"]), period)
            findings = replace(findings, lost_time=own.lost_time, waiting=own.waiting)
        if period and self.data_end and period.since >= self.data_end:
            findings = replace(findings, gaps=[(period.since, period.until)])
        risks = [replace(risk, action=risk.action and remove_kubeconfig(risk.action)) for risk in findings.risks]
        return replace(findings, plan=list(map(remove_kubeconfig, findings.plan)), risks=risks, team_plans={})

    def _read_published(self, *, with_neighbours: bool) -> Findings:
        """Rate the usual period once for each snapshot, because that takes more than half the time of a page."""
        key = ("findings", self.cluster, self.period, with_neighbours)
        if (rated := self.snapshot.derived.get(key)) is not None:
            return add_problems(rated)  # Their wording depends on the clock and on the reader's time zone.
        findings = published.read_findings(self.snapshot, self.cluster, self.period, with_neighbours=with_neighbours)
        if self.time_range is None:  # There is no end to the ranges that users can choose.
            self.snapshot.derived[key] = findings
        return findings

    def find_workload(self, name: str, parameter: str) -> str:
        """Return a selected workload's full name. Raise `BadInput` alike for unknown and for foreign ones."""
        names = set()
        for table in ("workload_summaries", "placements"):
            rows = self.snapshot[table].select(["cluster", "workload"]).filter(pc.field("cluster") == self.cluster)
            names.update(rows["workload"].unique().to_pylist())
        visible = {each for each in names if each and (self.namespace is None or self.namespace.owns(each))}
        for full, short in omit_kinds(visible).items():
            if name in (full, short):
                return full
        raise BadInput(f"{parameter}: there is no such workload; {suggest_workloads(name, visible)}")

    def explain_workload(self, findings: Findings, store: "Store", workload: str) -> Findings:
        """Apply `explain_range` to the selected findings, for a workload that the user may see.

        Raises:
            ColocationError: If the stored windows cannot be read.
        """
        from diagnosis.problems.breakdown import explain_range
        from diagnosis.problems.measured_range import add_reference, read_range_history

        if self.period is None or not store.path.exists():
            raise BadInput("there is no stored history here; ask the writer, which is the pod that collects data")
        requested = self.time_range or self.period
        period = Period(max(requested.since, self.period.since), requested.until)
        is_visible = self.namespace.owns if self.namespace and self.is_restricted else None
        history = store.read(
            lambda con: read_range_history(con, self.cluster, workload, period, findings, is_visible)
        )
        loss = published.read_loss(self.snapshot, self.cluster, add_reference(period))
        return explain_range(findings, history, workload, period, loss, self.trained)


def build_selection(
    snapshot: Snapshot,
    cluster: str,
    namespace: Namespace | None,
    time_range: Period | None,
    *,
    is_restricted: bool = False,
    length: timedelta = DAY,
) -> Selection:
    """Select a range, or else the last `length` of the data. Raise `BadInput` if the range precedes the history."""
    # A team's period must not date the incidents of other namespaces.
    history = select_harm(snapshot, namespace) if namespace and is_restricted else snapshot
    recent = published.find_recent_period(history, cluster, length)
    period = _fit_to_history(time_range, history, cluster) if time_range else recent
    trained = published.find_data_end(snapshot, cluster)
    if namespace and is_restricted:
        snapshot = restrict_snapshot(snapshot, namespace, period)
    elif namespace:
        snapshot = select_namespace(snapshot, namespace, period)
    return Selection(
        snapshot=snapshot,
        cluster=cluster,
        namespace=namespace,
        is_restricted=is_restricted,
        time_range=time_range,
        period=period,
        data_end=recent.until if recent else None,
        trained=trained,
    )


def complete_range(since: datetime | None, until: datetime | None, length: timedelta = DAY) -> Period | None:
    """Fill in the missing end of a range, or return None if both are missing."""
    if since is None and until is None:
        return None
    until = until or datetime.now(UTC)
    return Period(since or until - length, until)


def _fit_to_history(time_range: Period, snapshot: Snapshot, cluster: str) -> Period:
    history = published.find_recent_period(snapshot, cluster, RETENTION)
    if history is None:
        return time_range
    start = min([history.since, *(incident.start for incident in published.read_incidents(snapshot, cluster))])
    if time_range.until <= start:
        raise BadInput(f"until: the range is older than the history, which begins at {format_time(start)}")
    since = max(floor_hour(time_range.since), start)
    until = floor_hour(time_range.until)
    if until < time_range.until:
        until += HOUR
    return Period(since, min(until, history.until) if since < history.until else time_range.until)
