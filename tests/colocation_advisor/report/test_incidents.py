"""Incidents in the summary."""

from msgspec.structs import replace

from colocation_advisor.report.incidents import outline_incidents
from featurestore.findings.ranking import shorten_names
from featurestore.records.findings import Findings
from tests.support.sample_findings import UNTIL
from tests.support.sample_incidents import build_kill


def test_incidents_that_do_not_fit_still_name_the_resource_and_both_sides() -> None:
    [culprit] = build_kill().culprits
    incidents = [build_kill(culprits=[replace(culprit, workload=f"ci/job/build{number}")]) for number in range(9)]
    findings = Findings(until=UNTIL, incidents=incidents)
    *stories, rest = outline_incidents(findings, shorten_names(findings), 1, is_brief=True, named=7).blocks
    assert len(stories) == 7
    assert all(word in story.text for story in stories for word in ("memory", "ci/build", "shop/web"))
    assert "2 more" in rest.text
