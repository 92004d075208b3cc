"""Compare the slowdowns learned from the demo's recording with those that the recorder measured directly.

The recorder ran each ordered pair alone and together on a real machine, within seconds of each other. The model
learns from the records of those and other sessions. The baseline is a constant
slowdown, the median of all measurements.
"""

import tempfile
from pathlib import Path

import numpy as np
from scipy import stats

from benchmarks.reporting import Figure
from colocation_advisor.demo import recording as demo_recording
from colocation_advisor.demo.replay_environment import replay
from colocation_advisor.demo.results import PairComparison, count_consistent
from colocation_advisor.demo.run import run_pipeline
from jobs import config


def run(scale: float = 1.0) -> list[Figure]:
    """Return the coverage of the learned intervals and the mean error of the learned slowdowns."""
    recording = demo_recording.load_recording(None)
    with tempfile.TemporaryDirectory() as home, replay(recording, Path(home)) as path:
        settings = config.load_settings(path)
        findings = [finding for finding in run_pipeline(recording, settings).pairs if finding.measured is not None]
    inside, compared = count_consistent(findings)
    required = int(stats.binom.ppf(0.01, compared, 0.9))
    truth = np.log1p([_measured(finding, "slowdown") for finding in findings])
    ours = np.log1p([finding.evidence.slowdown for finding in findings])
    errors = {name: float(np.mean(np.abs(truth - estimates))) for name, estimates in (("ours", ours),)}
    constant = float(np.mean(np.abs(truth - np.median(truth))))
    strict = sum(
        finding.evidence.low <= _measured(finding, "slowdown") <= finding.evidence.high for finding in findings
    )
    return [
        Figure(
            "demo: measured slowdowns covered by the 90 % intervals",
            inside / compared,
            "",
            goal=f">= {required} of {compared} (1 % quantile at .90)",
            met=inside >= required,
            note=f"{inside} of {compared}; {strict} if the measurements are treated as exact",
        ),
        Figure(
            "demo: mean absolute error of log(1 + slowdown)",
            errors["ours"],
            "",
            constant,
            errors["ours"] / constant,
            goal="< constant",
            met=errors["ours"] < constant,
        ),
    ]


def _measured(finding: PairComparison, name: str) -> float:
    """Return a measured value, counting a speed-up as no slowdown."""
    assert finding.measured is not None
    return max(0.0, float(finding.measured[name]))
