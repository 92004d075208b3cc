"""Doctor checks that the advisor's alerts can fire: Prometheus must scrape the advisor, and have its rules.

Each check first looks for the resulting series, because a server that only answers queries may have no targets or
rules of its own. Without the series, the APIs for targets and rules show what is missing.
"""

from collections.abc import Iterator
from datetime import datetime
from functools import partial
from typing import Final

from colocation_advisor.doctor.check_result import CheckResult
from jobs.config import PrometheusSettings
from pipeline.clients.failures import redact
from pipeline.clients.prometheus import PrometheusClient
from pipeline.errors import SourceError
from pipeline.monitoring.promql import build_selector, quote_string

#: An alert of the advisor, and a series that its rules always record.
ALERT: Final = "ColocationNoisyNeighbour"
RECORDED_SERIES: Final = "colocation:rules:loaded"

_SELECT: Final = (
    "set the chart's monitoringLabels to the labels in the {0}Selector of `kubectl get prometheus -A -o yaml`,"
    " such as monitoringLabels.release=kube-prometheus-stack, and check that its {0}NamespaceSelector includes the"
    " advisor. After an installation or a change, Prometheus can need three minutes"
)
_SELECT_MONITOR: Final = _SELECT.format("serviceMonitor")
_SELECT_RULES: Final = _SELECT.format("rule")


def check_alerts(
    cluster: str, client: PrometheusClient, settings: PrometheusSettings, now: datetime
) -> Iterator[CheckResult]:
    """Check the scrape job and the rules that the settings expect."""
    if settings.advisor_job:
        yield _check_job(cluster, client, settings, now)
    if settings.advisor_rules:
        yield _check_rules(cluster, client, settings, now)


def _check_job(cluster: str, client: PrometheusClient, settings: PrometheusSettings, now: datetime) -> CheckResult:
    report = partial(CheckResult, cluster, "prometheus", "advisor's metrics")
    job = settings.advisor_job
    up = client.instant(build_selector("up", settings.match, f"job={quote_string(job)}"), now)
    if any(series.values[-1] == 1 for series in up):
        return report("ok", f"the job {job} is scraped")
    try:
        targets = [target for target in client.list_targets() if target.labels.get("job") == job]
    except SourceError as error:
        message = f"cannot check whether the job {job} is scraped: it is not up, and targets are not listed ({error})"
        return report("warning", message, f"if no other server scrapes it, {_SELECT_MONITOR}")
    if not targets:
        return report("failed", f"the job {job} has no target, so no alert can fire", _SELECT_MONITOR)
    if not all(target.last_error for target in targets):
        return report("warning", f"the job {job} has a target, but no samples yet", "run this again in a minute")
    message = f"scrapes of the job {job} fail, so no alert can fire: {redact(targets[0].last_error, ())}"
    return report("failed", message, "check that Prometheus can reach the advisor, and is among any allowedClients")


def _check_rules(cluster: str, client: PrometheusClient, settings: PrometheusSettings, now: datetime) -> CheckResult:
    report = partial(CheckResult, cluster, "prometheus", "advisor's rules")
    if client.instant(build_selector(RECORDED_SERIES, settings.match), now):
        return report("ok", "they are evaluated")
    try:
        names = client.list_alerting_rules()
    except SourceError as error:
        message = f"cannot check whether they are loaded: they record nothing, and rules are not listed ({error})"
        return report("warning", message, f"if no other server evaluates them, {_SELECT_RULES}")
    if ALERT in names:
        return report("ok", "they are loaded")
    return report("failed", f"{ALERT} is not loaded, so it cannot fire", _SELECT_RULES)
