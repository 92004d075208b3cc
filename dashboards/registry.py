"""The list of dashboards, keyed by file name."""

from collections.abc import Callable, Mapping
from typing import Final

from grafana_foundation_sdk.models.dashboard import Dashboard

from dashboards.findings import findings
from dashboards.health import health
from dashboards.placement import placement
from dashboards.requirements import requirements
from dashboards.workloads import workloads

DASHBOARDS: Final[Mapping[str, Callable[[], Dashboard]]] = {
    "findings": findings,
    "workloads": workloads,
    "placement": placement,
    "requirements": requirements,
    "health": health,
}
