"""The list of dashboards, keyed by file name."""

from collections.abc import Callable, Mapping
from typing import Final

from grafana_foundation_sdk.models.dashboard import Dashboard

from dashboards.disks import disks
from dashboards.functions import functions
from dashboards.interference import interference
from dashboards.overview import overview
from dashboards.recommendations import recommendations
from dashboards.regions import regions
from dashboards.requirements import requirements
from dashboards.trial import trial
from dashboards.workloads import workloads

DASHBOARDS: Final[Mapping[str, Callable[[], Dashboard]]] = {
    "overview": overview,
    "interference": interference,
    "workloads": workloads,
    "functions": functions,
    "recommendations": recommendations,
    "trial": trial,
    "requirements": requirements,
    "disks": disks,
    "regions": regions,
}
