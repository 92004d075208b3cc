"""Measure how often ``scan --baseline`` calls a finding fixed, in simulated clusters with and without a fix.

The first part of each history is scanned, and the rest is compared with it. Nothing changes in between, although
load, backends, slow nodes and the placement of Jobs keep varying. For the fix, the same history continues without
harm.
"""

from collections import Counter
from dataclasses import replace
from datetime import datetime, timedelta

import pyarrow.compute as pc

from benchmarks.reporting import Figure
from benchmarks.simulation.services import Scenario, simulate_services
from featurestore.arrow_conversion import to_frame
from featurestore.findings.ranking import Evidence, build_findings
from featurestore.proofs.course import Course
from featurestore.proofs.measurements import History, add_measurements, read_history
from featurestore.proofs.retest import RetestInputs, run_retest
from featurestore.records.findings import CpuLimit, Finding
from featurestore.windows.analysis import analyze_windows

CLUSTERS, _SEED = 30, 500
_SCENARIO = Scenario(nodes=6, services=10, workers=3, jobs=2, duration_s=24 * 3600, harmful_share=0.4)
_BEFORE = timedelta(hours=12)


def run(scale: float) -> list[Figure]:
    """Count the verdicts on the true findings of all clusters."""
    verdicts: dict[str, Counter[str]] = {}
    for seed in range(_SEED, _SEED + max(round(CLUSTERS * scale), 1)):
        # In every other cluster pods move, and the API shows that no rule keeps them apart. The others have no API.
        scenario, rule = replace(_SCENARIO, seed=seed, moves_per_day=seed % 2), False if seed % 2 else None
        history = simulate_services(scenario)
        until = pc.min(history.windows["time"]).as_py() + _BEFORE
        earlier = history.windows.filter(pc.field("time") < until)
        analysis = analyze_windows(earlier, history.calls)
        findings = build_findings(
            Evidence(pairs=to_frame(analysis.pairs), workloads=to_frame(analysis.workload_assessments))
        )
        before = add_measurements(findings, read_history(findings, earlier))
        limits = [each for each in before.other_causes if isinstance(each, CpuLimit) and each.reference]
        cases = {
            "nothing changed, after 1 h": history.windows.filter(pc.field("time") < until + timedelta(hours=1)),
            "nothing changed, after 12 h": history.windows,
            "harm removed, after 12 h": simulate_services(replace(scenario, harmful_share=0.0)).windows,
        }
        for case, windows in cases.items():
            later = read_history(before, windows)
            counted: list[Finding] = [*before.findings, *(limits if case.startswith("nothing") else ())]
            verdicts.setdefault(case, Counter()).update(_retest(each, later, until, rule) for each in counted)
    figures = []
    for case, counts in verdicts.items():
        fixed, is_null = 100 * counts["fixed"] / max(counts.total(), 1), case.startswith("nothing")
        note = f"{counts.total()} findings; {counts['still_there']} still there, {counts['too_early']} too early"
        goal, met = ("at most 5 %", fixed <= 5) if is_null else ("", None)
        figures.append(Figure(f"called fixed: {case}", fixed, "%", goal=goal, met=met, note=note))
    return figures


def _retest(finding: Finding, history: History, scanned: datetime, is_kept_apart: bool | None) -> str:
    inputs = RetestInputs(Course(), history, earlier=finding, scanned=scanned)
    result = run_retest(finding, inputs, lambda victim, aggressor: is_kept_apart)
    assert result is not None
    return result.verdict
