"""Cut inherited delay at the border of a namespace, for `diagnosis.team_access.namespaces`.

A caller can report any address. Its team must not learn whether a workload has that address, or what harms it. So
all delay behind the address of a foreign callee becomes one finding, which looks like that of an external backend.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence

import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from diagnosis.findings.joining import join_statuses
from diagnosis.findings.status import Case, decide_status
from diagnosis.harm.course import Course
from featurestore.records.actions import Action
from featurestore.records.causes import Cause
from featurestore.records.findings import Dependency, Finding, Findings, Subject, identify_slow_callee, show_path
from pipeline.workload_names import WorkloadName

#: Returns a digest of a text that a tenant cannot compute.
Disguise = Callable[[str], str]


def identify_for_caller(finding: Dependency, disguise: Disguise) -> Subject:
    """Return the subject by which the victim's team knows a dependency."""
    path = _cut_path(finding)
    origin_id = finding.origin_id if _is_own(path) else identify_slow_callee(path[-1]).id
    return finding.subject._replace(source=disguise(origin_id))


def _cut_path(finding: Dependency) -> list[str]:
    namespace = WorkloadName.parse(finding.victim).namespace
    return show_path(finding.path, finding.address, lambda name: WorkloadName.parse(name).namespace == namespace)


def _is_own(cut_path: Sequence[str]) -> bool:
    return "/" in cut_path[-1]


def hide_callees(findings: Findings, loss: pa.Table, disguise: Disguise) -> tuple[Findings, pa.Table]:
    """Rewrite the dependencies among a namespace's findings, their rows of `HOURLY_LOSS`, and their IDs in its plan.

    The harm of the result must be summed again.
    """
    causes: list[Finding] = [each for each in findings.all_causes if not isinstance(each, Dependency)]
    groups = defaultdict[Subject, list[Dependency]](list)
    for finding in findings.other_causes:
        if isinstance(finding, Dependency):
            groups[identify_for_caller(finding, disguise)].append(finding)
    merged = {subject: _merge(group, subject.source) for subject, group in groups.items()}
    causes += merged.values()
    shown = {finding.subject: merged[subject] for subject, group in groups.items() for finding in group}
    ids = {old.id: new.id for old, new in shown.items()}

    def rename(action: Action) -> Action:
        return replace(action, finding_ids=list(dict.fromkeys(ids.get(name, name) for name in action.finding_ids)))

    findings = replace(findings.with_causes(causes), plan=list(map(rename, findings.plan)))
    return findings, _rename_rows(loss, shown)


def _merge(group: Sequence[Dependency], origin_id: str) -> Dependency:
    """Return what the team sees of the dependencies that have the same subject for it."""
    path = _cut_path(group[0])
    if _is_own(path):
        return replace(group[0], origin_id=origin_id)
    if all(each.is_uncertain for each in group):
        return replace(group[0], path=path, origin_id=origin_id, address=path[-1], is_confirmed=True)
    first_seen = min((each.first_seen for each in group if each.first_seen), default=None)
    periods = sorted({period for each in group for period in each.periods})
    merged = Dependency(victim=group[0].victim, path=path, origin_id=origin_id, address=path[-1], periods=periods)
    course = Course(
        first_seen=first_seen,
        last_seen=max((each.last_seen for each in group if each.last_seen), default=None),
        since=first_seen,
        is_calm=not any(each.state.is_open for each in group),
        is_forgotten=not any(each.needs_action for each in group),
    )
    case = Case(finding=merged, course=course, is_known=any(each.stays_listed for each in group))
    [shown] = join_statuses([case], {merged.id: decide_status(case)})
    assert isinstance(shown, Dependency)
    return shown


def _rename_rows(loss: pa.Table, shown: dict[Subject, Dependency]) -> pa.Table:
    """Give the rows of dependencies the team's origins and paths. Those without a finding are left out."""
    is_inherited = pc.field("cause") == Cause.DEPENDENCY.value
    rows = []
    for row in loss.filter(is_inherited).to_pylist():
        if finding := shown.get(Subject(Cause.DEPENDENCY, row["victim"], source=row["origin"])):
            row |= {"origin": finding.origin_id, "path": " ".join(finding.path[1:]), "aggressor": ""}
            rows.append(row | {"address": finding.address, "is_confirmed": finding.is_confirmed})
    return pa.concat_tables([loss.filter(~is_inherited), pa.Table.from_pylist(rows, loss.schema)])
