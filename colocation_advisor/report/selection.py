"""Select the findings of a namespace, a range of time or a workload, for ``colocate findings`` and the server.

A plain ``colocate findings`` needs neither DuckDB nor the remedies, so the methods that do import them.
"""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

import pyarrow.compute as pc
from msgspec.structs import replace

from diagnosis.findings.short_names import suggest_workloads
from diagnosis.problems import published
from diagnosis.problems.grouping import add_problems, hide_harmless
from diagnosis.problems.namespace_filter import select_findings
from diagnosis.team_access.namespaces import (
    Namespace,
    restrict_snapshot,
    select_harm,
    select_namespace,
    select_team_plan,
)
from featurestore.records.findings import Findings
from featurestore.records.hourly_loss import DAY, RETENTION
from featurestore.snapshot import Snapshot, read_subjects
from pipeline.errors import BadInput, BadRange
from pipeline.records import Period
from pipeline.times import format_time

if TYPE_CHECKING:
    from featurestore.store.engine.database import Store


@dataclass(frozen=True, kw_only=True)
class Selection:
    """The data for one request.

    Attributes:
        snapshot: The snapshot, reduced to the namespace if there is one.
        whole: The snapshot from which the findings are selected. Only a team's is reduced.
        cluster: The cluster's name.
        namespace: The selected namespace, if any.
        is_restricted: Whether the user has access to only that namespace.
        time_range: The range that the request names, if any.
        period: The period whose loss is reported: the part of the range that has data, or the last day of the data.
        data_end: The time up to which the loss has been measured.
        trained: The end of the model's data. Only incidents can be newer.
        has_team_plan: Whether an administrator gets the plan that the namespace's team sees.
    """

    snapshot: Snapshot
    whole: Snapshot
    cluster: str
    namespace: Namespace | None
    is_restricted: bool
    time_range: Period | None
    period: Period | None
    data_end: datetime | None
    trained: datetime | None
    has_team_plan: bool = False

    def read_findings(self, *, with_neighbours: bool) -> Findings:
        """Return the findings of the period. A namespace's accounts hold only what its own workloads lost."""
        period = self.period
        findings = self.read_selected(with_neighbours=with_neighbours)
        if period and self.data_end and period.since >= self.data_end:
            findings = replace(findings, gaps=[(period.since, period.until)])
        return hide_kubeconfig(findings)

    def read_selected(self, *, with_neighbours: bool) -> Findings:
        """Like `read_findings`, for a user who has the kubeconfig that the commands name."""
        findings = self._select_namespace(self._read_published(with_neighbours=with_neighbours))
        if self.time_range is None:
            return findings
        return hide_harmless(findings, published.read_plan(self.whole, self.cluster) or findings)

    def _select_namespace(self, findings: Findings) -> Findings:
        if self.namespace is None or self.is_restricted:
            return findings
        assessed = self.snapshot["workload_summaries"]["assessed"].to_pylist()
        selected = select_findings(findings, self.namespace.owns, with_culprits=True)
        if self.has_team_plan:
            team = Namespace(self.whole, self.cluster, self.namespace.name, is_strict=True)
            selected = select_findings(findings, team.owns, with_culprits=True)
            selected = add_problems(replace(selected, plan=select_team_plan(findings, team)))
        return replace(selected, workloads=len(assessed), assessed=assessed.count(True), team_plans={})

    def _read_published(self, *, with_neighbours: bool) -> Findings:
        """Rate the usual period once for each snapshot, because that takes more than half the time of a page."""
        key = ("findings", self.cluster, self.period, with_neighbours)
        if (rated := self.whole.derived.get(key)) is not None:
            return add_problems(rated)  # Their wording depends on the clock and on the reader's time zone.
        findings = published.read_findings(self.whole, self.cluster, self.period, with_neighbours=with_neighbours)
        if self.is_restricted:  # See `restrict_snapshot`.
            saved = published.read_plan(self.whole, self.cluster) or Findings()
            findings = add_problems(findings.with_causes(saved.all_causes))
        if self.time_range is None:  # There is no end to the ranges that users can choose.
            self.whole.derived[key] = findings
        return findings

    def find_workload(self, name: str, parameter: str) -> str:
        """Return a selected workload's full name. Raise `BadInput` alike for unknown and for foreign ones."""
        names = set()
        for table in ("workload_summaries", "placements"):
            rows = self.snapshot[table].select(["cluster", "workload"]).filter(pc.field("cluster") == self.cluster)
            names.update(rows["workload"].unique().to_pylist())
        visible = {each for each in names if each and (self.namespace is None or self.namespace.owns(each))}
        if workload := read_subjects(self.snapshot, self.cluster).find(name, visible):
            return workload
        scope = f" in the namespace {self.namespace.name}" if self.namespace else ""
        raise BadInput(f"{parameter}: there is no such workload{scope}; {suggest_workloads(name, visible)}")

    def explain_workload(self, store: Store, workload: str, findings: Findings | None = None) -> Findings:
        """Apply `explain_range` to a workload that the user may see. The namespace does not change the answer.

        The `findings` replace those of the snapshot.

        Raises:
            ColocationError: If the stored windows cannot be read.
        """
        from diagnosis.problems.breakdown import explain_range
        from diagnosis.problems.range_details import add_reference, read_range_history

        if self.period is None or not store.path.exists():
            raise BadInput("there is no stored history here; ask the writer, which is the pod that collects data")
        requested = self.time_range or self.period
        period = Period(max(requested.since, self.period.since), requested.until)
        is_visible = self.namespace.owns if self.namespace and self.is_restricted else None
        listed = findings or add_problems(
            published.read_assessed(self.whole, self.cluster, period, with_neighbours=True)
        )
        loss = published.read_loss(self.whole, self.cluster, add_reference(period))
        reference = add_reference(period, pc.min(loss["hour"]).as_py())
        history = store.read(
            lambda con: read_range_history(con, self.cluster, workload, reference, listed, is_visible)
        )
        answer = explain_range(listed, history, workload, period, loss, self.trained)
        is_after_data = self.data_end is not None and period.since >= self.data_end
        return replace(answer, gaps=[(period.since, period.until)]) if is_after_data and not findings else answer


def hide_kubeconfig(findings: Findings) -> Findings:
    """Prepare findings for a reader who has neither the server's kubeconfig nor a use for the teams' plans."""
    from remedies.delivery.commands import remove_kubeconfig

    risks = [replace(risk, action=risk.action and remove_kubeconfig(risk.action)) for risk in findings.risks]
    return replace(findings, plan=list(map(remove_kubeconfig, findings.plan)), risks=risks, team_plans={})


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
    return Selection(
        snapshot=select_namespace(snapshot, namespace) if namespace and not is_restricted else snapshot,
        whole=snapshot,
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
        raise BadRange(f"until: the range is older than the history, which begins at {format_time(start)}")
    since = max(time_range.since, start)
    return Period(since, min(time_range.until, history.until) if since < history.until else time_range.until)
