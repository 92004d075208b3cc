"""Take hand-written findings and incidents through the stages of `jobs.assessment`."""

from collections.abc import Sequence

import pyarrow as pa

from colocation_advisor.scanner.connection import ClusterView
from diagnosis.facts.circumstances import add_measurements, read_history
from diagnosis.findings.joining import join_statuses
from diagnosis.findings.ranking import Evidence, build_findings
from diagnosis.findings.status import Case, decide_status, decide_statuses
from diagnosis.harm.impact import Rating
from featurestore.records.findings import Findings, NoisyNeighbour
from featurestore.records.incidents import Incident
from featurestore.records.proofs import FixVerdict, Proof
from jobs import assessment
from pipeline.schemas import WINDOWS
from remedies.known_changes import describe_removal, find_remedy
from remedies.model.cluster import Cluster
from remedies.plan import add_plan, build_state

NO_WINDOWS = WINDOWS.empty_table()
NO_API = ClusterView().read_state


def complete_findings(
    findings, windows=NO_WINDOWS, read_state=NO_API, read_throttling=lambda *_: {}, evidence=None, **options
):
    """Add the measurements, the states and the plan."""
    settings = assessment.AssessmentOptions(read_state=read_state, read_throttling=read_throttling, **options)
    return assessment.complete_findings(findings, evidence or Evidence(), windows, settings)


def measure(findings: Findings, windows: pa.Table) -> Findings:
    return add_measurements(findings, read_history(findings, windows))


def list_incident_findings(incidents: Sequence[Incident]) -> list[NoisyNeighbour]:
    """Return the findings of some incidents, as the planner gets them."""
    findings = build_findings(Evidence(incidents=incidents))
    return measure(findings, NO_WINDOWS).findings


def judge(case: Case):
    """Return the finding of one case with its status."""
    [finding] = join_statuses([case], {case.finding.id: decide_status(case)})
    return finding


def judge_all(cases: list[Case], findings: Findings | None = None) -> Findings:
    """Return the findings of some cases with their statuses."""
    return (findings or Findings()).with_causes(join_statuses(cases, decide_statuses(cases)))


def judge_and_plan(findings: Findings, cluster: Cluster | None, at_harm=None, **options) -> Findings:
    """Plan for measured findings, after looking for the remedies that the cluster already has."""
    state = build_state(findings, cluster, options.get("memory_peaks"))
    judged = []
    for finding in findings.all_causes:
        remedy = find_remedy(state, finding, at_harm or {}, at_harm or {})
        proof = remedy and Proof(change=remedy, verdict=FixVerdict.TOO_EARLY, reason="")
        rating = Rating(finding.impact, finding.severity)
        judged.append(
            judge(Case(finding=finding, proof=proof, rating=rating, obstacle=describe_removal(state, finding)))
        )
    return add_plan(findings.with_causes(judged), cluster, **options)
