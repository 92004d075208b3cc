"""Join a finding's evidence, proof, rating and status into the one record that commands, pages and the JSON show."""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from diagnosis.findings.status import Case, FindingStatus, Grade, decide_grade
from diagnosis.harm.impact import Rating
from featurestore.records.findings import Finding, Findings
from featurestore.records.proofs import write_receipt


def join_statuses(cases: Iterable[Case], statuses: Mapping[str, FindingStatus]) -> list[Finding]:
    """Return the finding of each case with its proof, its rating and its status."""
    return [_join_status(case, statuses[case.finding.id]) for case in cases]


def join_ratings(findings: Findings, ratings: Mapping[str, Rating]) -> Findings:
    """Give joined findings the rating and the grade of another period. Their states and their plan stay the same."""
    joined = []
    for finding in findings.all_causes:
        rating = ratings.get(finding.id, Rating())
        case = Case(finding=finding, rating=rating, is_known=finding.stays_listed or finding.is_withdrawn)
        joined.append(_join_rating(finding, rating, decide_grade(case)))
    return findings.with_causes(joined)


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
