"""Answer why one workload was slow in a range of time. The scan, the commands, the API and the web UI share this.

The latency comes from the range's windows. Incidents and rollouts have exact times. All other loss is known only by
hour, so an hour that reaches beyond the range gets no more than those two leave unexplained. Nothing is fitted here.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final

import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
from duckdb import DuckDBPyConnection
from msgspec.structs import replace

from featurestore.arrow_conversion import to_frame
from featurestore.findings.harm import add_harm, select_loss
from featurestore.findings.problems.grouping import add_problems
from featurestore.findings.ranking import omit_kinds, shorten_names
from featurestore.incidents import loss as incident_loss
from featurestore.incidents.occurrences import select_period, select_victims
from featurestore.records.causes import CAUSES, Cause
from featurestore.records.finding_parts import Action, Breakdown, FindingState, SlowRevision, Suspect
from featurestore.records.findings import Finding, Findings, NodeFinding, ServiceSlowdown, SlowRollout
from featurestore.records.hourly_loss import AFFECTED, HOUR, Remainder, floor_hour, to_loss_table
from featurestore.store.timelines import read_requests, read_rollouts
from pipeline.formats import format_change, format_duration
from pipeline.records import Period
from pipeline.times import format_period, format_time, is_past

#: The name of each key of `Breakdown.lost_s`.
LOSS_NAMES: Final = {
    "neighbours": "noisy neighbours",
    **{cause.value: row.name for cause, row in CAUSES.items()},
    "unexplained": "unexplained",
}
#: The causes of the hourly loss behind those keys.
_ACCOUNT_CAUSES: Final[Mapping[str, list[str]]] = {
    "neighbours": [Cause.NEIGHBOUR],
    "slow_node": [Cause.SLOW_NODE],
    "slow_replica": [Cause.SLOW_REPLICA],
    "overcommitted_node": [Cause.OVERCOMMITTED_NODE, Remainder.CROWDING],
    "outside_pods": [Cause.OUTSIDE_PODS],
    "cpu_limit": [Cause.CPU_LIMIT],
    "rollout": [Cause.ROLLOUT],
}
#: A range was slower if its mean latency is this much above the usual one.
_MIN_SLOWDOWN: Final = 0.1
#: The usual latency is the median of the means of such blocks, so that an earlier incident does not raise it.
_BLOCK_S: Final = 600
_SCALED: Final = ["request_s", "wait_s", *AFFECTED]


@dataclass(frozen=True)
class RangeLatency:
    """A workload's latency in a range.

    Attributes:
        workload: Its name.
        period: The range.
        windows: The result of `read_requests` in the range.
        usual_s: The usual latency, or None without any windows in the range.
        has_reference: Whether that comes from the time before the range, and not from its fastest quarter.
        revisions: The slow revisions that ran in the range.
        notes: Sentences on what limits the answer.
    """

    workload: str
    period: Period
    windows: pd.DataFrame
    usual_s: float | None
    has_reference: bool
    revisions: Sequence[SlowRevision]
    notes: list[str]

    @property
    def mean_s(self) -> float | None:
        """The mean latency, if it was measured."""
        if self.windows.empty:
            return None
        return float(self.windows["latency_s"].sum() / self.windows["requests"].sum())

    @property
    def is_slower(self) -> bool:
        """Whether the mean latency is clearly above the usual one."""
        return (self.mean_s or 0.0) > (1 + _MIN_SLOWDOWN) * (self.usual_s or 0.0)

    def select(self, since: datetime, until: datetime) -> pd.DataFrame:
        """Return the windows that start between two times."""
        return self.windows[self.windows["start_s"].between(since.timestamp(), until.timestamp(), "left")]

    def sum_added(self, revision: SlowRevision) -> float:
        """Return the request time that a slow revision added in the range."""
        return revision.added_s * float(self.select(revision.start, revision.end)["requests"].sum())

    def sum_excess(self, windows: pd.DataFrame) -> float:
        """Return the request time above the usual latency in some windows, or 0 if the range was not slower."""
        if not self.is_slower:
            return 0.0
        return max(float(windows["latency_s"].sum() - self.usual_s * windows["requests"].sum()), 0.0)


def choose_reference(length: timedelta) -> timedelta:
    """Return how much time before a range is compared with it. That includes any rollout that can be its cause."""
    return max(3 * length, SlowRevision.BLAMED + SlowRevision.COMPARED)


def read_range_latency(
    con: DuckDBPyConnection, cluster: str, workload: str, period: Period, findings: Findings
) -> RangeLatency:
    """Read a workload's latency in the windows that end in a period, and compare it with the time before."""
    since_s = period.since.timestamp()
    until_s = period.until.timestamp()
    reference_s = choose_reference(period.until - period.since).total_seconds()
    rows = read_requests(con, cluster, workload, since_s - reference_s, until_s)
    inside = rows[(rows["end_s"] > since_s) & (rows["end_s"] <= until_s)]
    rollouts = [each for each in findings.other_causes if isinstance(each, SlowRollout) and each.victim == workload]
    revisions = [
        each for rollout in rollouts for each in rollout.revisions if _overlaps(period, each.start, each.end)
    ]
    if inside.empty:
        return RangeLatency(workload, period, inside, None, False, revisions, [_explain_absence(rows, period)])

    before = rows[rows["end_s"] <= min([since_s, *(each.start.timestamp() for each in revisions)])]
    if len(before):
        blocks = before.groupby(before["start_s"] // _BLOCK_S).sum()
        usual_s = (blocks["latency_s"] / blocks["requests"]).median()
    else:
        means_s = inside["latency_s"] / inside["requests"]
        fastest = inside[means_s <= means_s.quantile(0.25)]
        usual_s = fastest["latency_s"].sum() / fastest["requests"].sum()
    notes = []
    blamed = {each.revision for each in revisions}
    for rollout in read_rollouts(con, cluster, workload, since_s, until_s)[-1:]:
        if rollout.revision not in blamed:
            start = format_time(_to_time(rollout.start_s))
            notes.append(f"A rollout began at {start}. It was neither confirmed nor ruled out as a cause.")
    return RangeLatency(workload, period, inside, float(usual_s), len(before) > 0, revisions, notes)


def _to_time(epoch_s: float) -> datetime:
    return datetime.fromtimestamp(epoch_s, UTC)


def _overlaps(period: Period, start: datetime, end: datetime) -> bool:
    return start < period.until and end > period.since


def _explain_absence(rows: pd.DataFrame, period: Period) -> str:
    if rows.empty:
        return "No requests are stored for that time. It may have no latency metric, or the time is outside the data."
    start_s, end_s = rows[["start_s", "end_s"]].iloc[-1]
    if (period.until - period.since).total_seconds() < end_s - start_s:
        return f"The range is shorter than a window. Choose a range of at least {format_duration(end_s - start_s)}."
    return f"Its last stored requests before then ended at {format_time(_to_time(end_s))}."


def _cut_loss(findings: Findings, latency: RangeLatency, loss: pa.Table) -> pd.DataFrame:
    """Return the workload's part of `HOURLY_LOSS` in the range. `is_estimate` flags the rows of a longer time."""
    period = latency.period
    rows = to_frame(select_loss(loss, period).filter(pc.field("victim") == latency.workload))
    rows = rows[rows["cause"] != Remainder.TRAFFIC]
    is_whole = (rows["hour"] >= period.since) & (rows["hour"] + HOUR <= period.until)
    rows = rows.assign(is_estimate=~is_whole & rows["cause"].ne(Cause.ROLLOUT))
    # The snapshot has the hourly loss of old incidents for longer than their records.
    if incidents := select_victims(findings.incidents, lambda name: name == latency.workload):
        exact = to_frame(incident_loss.tabulate_loss(incidents, period.since, period.until))
        is_replaced = rows["source"].eq(incident_loss.SOURCE) & (rows["hour"] >= floor_hour(incidents[0].start))
        rows = pd.concat([rows[~is_replaced], exact.assign(is_estimate=False)], ignore_index=True)
    rows = rows[~(rows["last_seen"] <= period.since)].copy()
    if latency.windows.empty:
        return rows

    def limit(is_selected: "pd.Series[bool]", most_s: float) -> float:
        total_s = float(rows.loc[is_selected, "request_s"].sum())
        if most_s <= 0:
            rows.loc[is_selected, _SCALED] *= 0.0
            rows.loc[is_selected, "last_seen"] = None
        elif total_s > most_s:
            rows.loc[is_selected, _SCALED] *= most_s / total_s
        return min(total_s, max(most_s, 0.0))

    is_rollout = rows["cause"] == Cause.ROLLOUT
    added_s = sum(map(latency.sum_added, latency.revisions))
    whole_hours = rows["hour"].between(period.since, period.until - HOUR)
    left_s = latency.sum_excess(latency.windows) - rows.loc[~rows["is_estimate"] & ~is_rollout, "request_s"].sum()
    left_s -= limit(is_rollout, min(added_s, max(left_s, rows.loc[is_rollout & whole_hours, "request_s"].sum())))
    if latency.has_reference:
        limit(rows["is_estimate"], left_s)
    return rows


def build_breakdown(
    findings: Findings,
    latency: RangeLatency,
    loss: pa.Table,
    own_s: Mapping[str, float],
    suspects: Sequence[Suspect] = (),
) -> Breakdown:
    """Give each cause what it has in the range.

    Args:
        findings: The findings, with the incidents of the hours that the range touches.
        latency: The workload's latency in the range.
        loss: Rows of `HOURLY_LOSS`.
        own_s: The request time of the causes within the service, which `loss` lacks. They share what it leaves.
        suspects: The neighbours that were busier in the range.
    """
    rows = _cut_loss(findings, latency, loss)
    lost_s = {}
    for label, causes in _ACCOUNT_CAUSES.items():
        lost_s[label] = float(rows.loc[rows["cause"].isin(causes), "request_s"].sum())
    rest_s = max(latency.sum_excess(latency.windows) - sum(lost_s.values()), 0.0)
    total_own_s = sum(own_s.values())
    scale = rest_s / total_own_s if total_own_s > rest_s else 1.0
    lost_s |= {cause.value: scale * own_s.get(cause, 0.0) for cause in (Cause.OWN_LOAD, Cause.SHARED_BACKEND)}
    lost_s["unexplained"] = max(rest_s - total_own_s, 0.0)
    main_cause = max(lost_s, key=lost_s.__getitem__) if any(lost_s.values()) else None

    by_aggressor = rows.groupby("aggressor")["request_s"].sum()
    suspects = [replace(each, lost_s=float(by_aggressor.get(each.workload, 0.0))) for each in suspects]
    names = omit_kinds({latency.workload, *by_aggressor.index, *shorten_names(findings)})
    measured = latency.period
    if len(latency.windows):
        measured = Period(_to_time(latency.windows["start_s"].min()), _to_time(latency.windows["end_s"].max()))
    verdict = _describe_latency(latency, _name_cause(main_cause, latency, rows, names))
    subject = names[latency.workload] if len(latency.windows) else f"the latency of {names[latency.workload]}"
    return Breakdown(
        workload=latency.workload,
        summary=f"From {format_period(measured.since, measured.until)}, {subject} {verdict}.",
        since=measured.since,
        until=measured.until,
        mean_latency_s=latency.mean_s,
        usual_latency_s=latency.usual_s,
        main_cause=main_cause,
        lost_s=lost_s,
        suspects=suspects if main_cause else [],
        notes=latency.notes,
    )


def _name_cause(cause: str | None, latency: RangeLatency, rows: pd.DataFrame, names: Mapping[str, str]) -> str:
    if cause is None:
        return ""
    if cause == "unexplained":
        return "mainly for an unknown reason"
    name = LOSS_NAMES[cause]
    if cause == "neighbours":
        worst = rows[rows["cause"] == Cause.NEIGHBOUR].groupby("aggressor")["request_s"].sum().idxmax()
        name = "its other replicas" if worst == latency.workload else names[str(worst)]
    elif cause == Cause.ROLLOUT and latency.revisions:
        name = f"the rollout at {format_time(max(latency.revisions, key=latency.sum_added).start)}"
    return f"mainly because of {name}"


def _describe_latency(latency: RangeLatency, reason: str) -> str:
    """Return the predicate of the first sentence."""
    if latency.mean_s is None or latency.usual_s is None:
        return "was not measured"
    mean = f"{format_duration(latency.mean_s)} per request"
    usual = format_duration(latency.usual_s)
    usual = f"the usual {usual}" if latency.has_reference else f"{usual} in the fastest quarter of that time"
    comparison = f"took {mean} against {usual} ({format_change(latency.mean_s / latency.usual_s - 1)})"
    if latency.is_slower:
        return f"{comparison}, {reason}"
    if reason:
        return f"{comparison}, and some requests were delayed, {reason}"
    return f"was not notably slower: it {comparison}" if latency.has_reference else comparison


def explain_range(findings: Findings, latency: RangeLatency, loss: pa.Table, trained: datetime | None) -> Findings:
    """Reduce the service's findings to what harmed one workload in a range, and add the `Breakdown`.

    `trained` is the end of the model's data. See `build_breakdown` for the other arguments.
    """
    workload = latency.workload
    period = latency.period
    causes = [each for each in findings.all_causes if workload in each.victims and not each.is_withdrawn]
    causes = [replace(each, victims=[workload]) if isinstance(each, NodeFinding) else each for each in causes]
    own_s: dict[str, float] = {}
    for finding in causes:
        if isinstance(finding, ServiceSlowdown) and finding.cause is not Cause.SHARED_CAUSE:
            own_s[finding.cause] = sum(latency.sum_excess(latency.select(*each)) for each in finding.periods)
    breakdown = build_breakdown(findings, latency, loss, own_s)
    rows = _cut_loss(findings, latency, loss)
    notes = list(breakdown.notes)
    if (rows["is_estimate"] & rows["last_seen"].notna() & rows["cause"].ne(Remainder.UNEXPLAINED)).any():
        notes.append(
            "Some causes come from the hourly loss, so they may have acted at another time of the same hour."
        )
    if trained is None or trained < (breakdown.until or period.until):
        after = f"after {format_time(trained)}" if trained else "yet"
        notes.append(f"No data has been learned {after}, so causes other than incidents may be missing.")

    findings = add_harm(findings.with_causes(causes), _with_range_totals(rows, latency), period)
    harmful = [each for each in findings.all_causes if each.harm.has_loss or own_s.get(each.cause)]
    incidents = select_victims(select_period(findings.incidents, period.since), lambda name: name == workload)
    findings = replace(
        findings.with_causes([_rewind_state(each, period.until) for each in harmful]),
        workload=workload,
        breakdown=replace(breakdown, notes=notes),
        is_past=is_past(period.until),
        plan_as_of=trained,
        plan=_select_actions(findings.plan, {each.id for each in harmful}),
        team_plans={},
        alerts=[],
        incidents=[each for each in incidents if each.start < period.until],
        risks=[each for each in findings.risks if each.workload == workload],
        neighbours=[each for each in findings.neighbours if each.victim == workload],
        not_assessed=[each for each in findings.not_assessed if each.workload == workload],
    )
    return add_problems(findings)


def _with_range_totals(rows: pd.DataFrame, latency: RangeLatency) -> pa.Table:
    """Replace the requests of whole hours with those of the range, from which the severity follows."""
    if latency.windows.empty:
        return to_loss_table(rows)
    totals = {name: latency.windows[name].sum() for name in ("requests", "latency_s", "pod_s")}
    names = {"source": "traffic", "cause": Remainder.TRAFFIC.value, "victim": latency.workload}
    traffic = pd.DataFrame([{"hour": floor_hour(latency.period.since), **names, **totals}])
    return pa.concat_tables([to_loss_table(rows.drop(columns=list(totals))), to_loss_table(traffic)])


def _rewind_state(finding: Finding, until: datetime) -> Finding:
    """Return a finding that did harm in a range as it was at the end. What needs an action stays as it is now."""
    if finding.harm.last_seen and finding.last_seen and finding.last_seen > until:
        finding = replace(finding, last_seen=min(finding.harm.last_seen, until))
    if finding.since and finding.since >= until:
        return replace(finding, state=FindingState.ACTIVE, since=finding.first_seen)
    return finding


def _select_actions(plan: Sequence[Action], finding_ids: set[str]) -> list[Action]:
    """Return the actions for some findings, with those that must be applied first."""
    ranks: set[int] = set()
    for action in reversed(plan):
        if action.rank in ranks or finding_ids.intersection(action.finding_ids):
            ranks.update([action.rank, *action.requires])
    return [action for action in plan if action.rank in ranks]
