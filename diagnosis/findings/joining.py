"""Join a finding's evidence, proof, rating and status into the one record that commands, pages and the JSON show."""

from collections.abc import Iterable, Mapping
from datetime import timedelta
from typing import Final

from msgspec.structs import replace

from diagnosis.findings.status import Case, FindingStatus, Grade, decide_grade
from diagnosis.harm.impact import Rating
from featurestore.records.findings import Finding, Findings
from featurestore.records.proofs import write_receipt
from pipeline.records import Period

#: The loss is dated by the end of its minute.
_ROUNDING: Final = timedelta(minutes=1)


def join_statuses(cases: Iterable[Case], statuses: Mapping[str, FindingStatus]) -> list[Finding]:
    """Return the finding of each case with its proof, its rating and its status."""
    return [_join_status(case, statuses[case.finding.id]) for case in cases]


def join_ratings(findings: Findings, ratings: Mapping[str, Rating], assessed: Period | None) -> Findings:
    """Give joined findings the rating of the period that they report. Their states and their plan stay the same.

    So does their grade, if that period lies within the one for which they were `assessed`. Any other period can add
    harm that the assessment did not rate, so it can raise a grade, but never lowers one.
    """
    assert findings.since and findings.until
    is_within = assessed and assessed.since <= findings.since and findings.until <= assessed.until + _ROUNDING
    joined = []
    for finding in findings.all_causes:
        rating = ratings.get(finding.id, Rating())
        case = Case(finding=finding, rating=rating, is_known=finding.stays_listed or finding.is_withdrawn)
        grade = decide_grade(case)
        listed = Grade(finding.severity, not finding.is_background)
        if is_within or finding.is_uncertain:
            grade = listed
        elif assessed:
            grade = max(grade, listed, key=lambda each: (each.severity.level, each.is_listed))
        joined.append(_join_rating(finding, rating, grade))
    return limit_durations(findings.with_causes(joined))


def limit_durations(findings: Findings) -> Findings:
    """Let no harm outlast the reported period, which can cut its first and its last minute."""
    if findings.since is None or findings.until is None:
        return findings
    length_s = (findings.until - findings.since).total_seconds()
    causes = []
    for finding in findings.all_causes:
        if (finding.harm.seconds or 0.0) > length_s:
            finding = replace(finding, harm=replace(finding.harm, seconds=length_s))
        if finding.worst_times and (finding.worst_times.seconds or 0.0) > length_s:
            finding = replace(finding, worst_times=replace(finding.worst_times, seconds=length_s))
        causes.append(finding)
    return findings.with_causes(causes)


def _join_status(case: Case, status: FindingStatus) -> Finding:
    finding = _join_rating(case.finding, case.rating, status.grade)
    proof = case.proof
    return replace(
        finding,
        proof=proof,
        before=case.reference,
        change=proof.change if proof else None,
        receipt=write_receipt(proof, finding.victim, finding.harm.latency_s) if proof and case.is_fixed else None,
        first_seen=case.course.first_seen,
        last_seen=case.course.last_seen,
        stays_listed=case.stays_listed,
        state=status.state,
        since=status.since,
        needs_action=status.needs_action,
        may_alert=status.may_alert,
        obstacle=status.obstacle,
    )


def _join_rating(finding: Finding, rating: Rating, grade: Grade) -> Finding:
    harm = finding.harm
    if slowdown := rating.own:
        harm = replace(harm, seconds=slowdown.seconds, request_share=slowdown.request_share)
        if slowdown.latency_s:
            usual_s, slowed_s = slowdown.latency_s
            harm = replace(harm, usual_latency_s=usual_s, latency_s=slowed_s, slowdown=slowed_s / usual_s - 1)
    return replace(
        finding,
        harm=harm,
        impact=rating.impact,
        worst_times=rating.worst_times,
        severity=grade.severity,
        is_background=not grade.is_listed,
    )
