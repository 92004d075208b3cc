"""Find out which workloads slow each other down on Kubernetes nodes, and what to do about it.

This package holds what users meet: the commands, the server, the reports, and the Python API in ``__all__``.
The API is imported on first use (PEP 562), so that commands and the server start without the numerical libraries.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from pipeline.package_names import qualify_module

if TYPE_CHECKING:
    from colocation_advisor import datasets
    from colocation_advisor._analysis import ScanOptions, analyze, scan
    from colocation_advisor._estimators import FunctionInterferenceModel, NoisyNeighbourModel
    from colocation_advisor._feature_store import FeatureStore
    from colocation_advisor._recommend import recommend
    from colocation_advisor._result import Result
    from featurestore.records.actions import Action, Change
    from featurestore.records.causes import Cause
    from featurestore.records.verdicts import Reason, Verdict
    from interference.classifier import InterferenceClassifier
    from pipeline.errors import BadInput, ColocationError, SourceError
    from rules.recommend import Recommendation

__all__ = [
    "Action",
    "BadInput",
    "Cause",
    "Change",
    "ColocationError",
    "FeatureStore",
    "FunctionInterferenceModel",
    "InterferenceClassifier",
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

_MODULE_BY_NAME = {
    "Action": "featurestore.records.actions",
    "BadInput": "pipeline.errors",
    "Cause": "featurestore.records.causes",
    "Change": "featurestore.records.actions",
    "ColocationError": "pipeline.errors",
    "FeatureStore": "colocation_advisor._feature_store",
    "FunctionInterferenceModel": "colocation_advisor._estimators",
    "InterferenceClassifier": "interference.classifier",
    "NoisyNeighbourModel": "colocation_advisor._estimators",
    "Reason": "featurestore.records.verdicts",
    "Recommendation": "rules.recommend",
    "Result": "colocation_advisor._result",
    "ScanOptions": "colocation_advisor._analysis",
    "SourceError": "pipeline.errors",
    "Verdict": "featurestore.records.verdicts",
    "analyze": "colocation_advisor._analysis",
    "recommend": "colocation_advisor._recommend",
    "scan": "colocation_advisor._analysis",
}


def __getattr__(name: str) -> object:
    if name == "datasets":
        return import_module(f"{__name__}.datasets")
    if name not in _MODULE_BY_NAME:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(qualify_module(_MODULE_BY_NAME[name])), name)


def __dir__() -> list[str]:
    return __all__
