"""The share of unfixed findings that a daily check calls fixed in four weeks, while pods move and are rolled out.

Each cluster is analysed once, and then assessed with ever longer parts of its hourly loss. An installation knows a
little less, because it measures the newest hours before their slice is complete.
"""

from dataclasses import replace
from typing import Final

import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc

from benchmarks.reporting import Figure
from benchmarks.simulation.services import Scenario, simulate_services
from colocation_advisor.scanner.connection import ClusterView
from diagnosis.findings.ranking import Evidence, build_findings
from featurestore.arrow_conversion import to_frame
from featurestore.records.finding_parts import FindingState
from featurestore.records.findings import Findings
from featurestore.records.hourly_loss import DAY, HOUR
from interference.loss.attribution import list_causes
from interference.loss.windows import measure_windows
from interference.windows.analysis import fit_slice, pool_slices
from jobs.assessment import AssessmentOptions, complete_findings
from pipeline.records import Period

CLUSTERS: Final = 15
_FIRST_SEED: Final = 9301
_SCENARIO: Final = Scenario(
    nodes=6, services=10, workers=3, jobs=2, duration_s=28 * 86_400, window_s=300, harmful_share=0.4
)
_SLICE: Final = 2 * DAY
#: The checks fall on every hour of the day in turn.
_CHECK_INTERVAL: Final = 23 * HOUR


def run(scale: float) -> list[Figure]:
    """Follow the findings of 15 clusters times the scale."""
    n_findings = 0
    n_fixed = 0
    for seed in range(_FIRST_SEED, _FIRST_SEED + max(round(CLUSTERS * scale), 1)):
        findings, loss, windows = _learn(seed)
        n_findings += len(findings.findings)
        n_fixed += _count_fixed(findings, loss, windows)
    percent = 100 * n_fixed / n_findings
    note = f"{n_fixed} of {n_findings} findings"
    return [Figure("called fixed in four weeks", percent, "%", goal="at most 1 %", met=percent <= 1, note=note)]


def _learn(seed: int) -> tuple[Findings, pa.Table, pa.Table]:
    """Return the noisy neighbours of a simulated cluster, its hourly loss and its windows."""
    windows = simulate_services(replace(_SCENARIO, seed=seed)).windows
    time = pc.field("time")
    starts = pd.date_range(pc.min(windows["time"]).as_py(), pc.max(windows["time"]).as_py(), freq=_SLICE)
    slices = [windows.filter((time >= start) & (time < start + _SLICE)) for start in starts]
    fits = list(filter(None, map(fit_slice, slices)))
    analysis = pool_slices(fits)
    pairs = to_frame(analysis.pairs)
    workloads = to_frame(analysis.workload_assessments)
    causes = list_causes(pairs, workloads)
    loss = pa.concat_tables(measure_windows(rows, fit, causes) for rows, fit in zip(slices, fits, strict=True))
    findings = build_findings(Evidence(pairs=pairs, workloads=workloads))
    return Findings(findings=findings.findings), loss, windows


def _count_fixed(findings: Findings, loss: pa.Table, windows: pa.Table) -> int:
    hours = loss["hour"].to_pandas()
    fixed_ids: set[str] = set()
    for until in pd.date_range(hours.min() + DAY, hours.max(), freq=_CHECK_INTERVAL):
        evidence = Evidence(loss=loss.filter(pc.field("hour") < until), period=Period(until - DAY, until))
        recent = windows.filter((pc.field("time") >= until - _SLICE) & (pc.field("time") < until))
        options = AssessmentOptions(read_state=ClusterView().read_state)
        records = complete_findings(findings, evidence, recent, options).findings
        fixed_ids.update(record.id for record in records if record.state is FindingState.FIXED)
    return len(fixed_ids)
