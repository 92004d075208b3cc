"""Find out which workloads slow each other down on Kubernetes nodes, and what to do about it.

This package is the public Python API. Slowdowns are fractions: 0.25 means 25 % more latency.
"""

from colocation_advisor import _shadowing  # noqa: F401 (must come first)

# isort: split
from colocation_advisor import datasets
from colocation_advisor._analysis import ScanOptions, analyze, scan
from colocation_advisor._estimators import FunctionInterferenceModel, NoisyNeighbourModel
from colocation_advisor._recommend import recommend
from colocation_advisor._result import Result
from featurestore.finding_records import Action, Cause, Change
from featurestore.verdicts import Reason, Verdict
from pipeline.errors import BadInput, ColocationError, SourceError
from rules.recommend import Recommendation

__all__ = [
    "Action",
    "BadInput",
    "Cause",
    "Change",
    "ColocationError",
    "FunctionInterferenceModel",
    "NoisyNeighbourModel",
    "Reason",
    "Recommendation",
    "Result",
    "ScanOptions",
    "SourceError",
    "Verdict",
    "analyze",
    "datasets",
    "recommend",
    "scan",
]
