"""The ``GET /v1/findings`` route."""

import dataclasses
from collections.abc import Callable
from datetime import UTC, datetime, timedelta

import msgspec
from litestar import Router, get
from litestar.exceptions import ServiceUnavailableException

from colocation_advisor.report.pair_evidence import require_namespace
from colocation_advisor.report.selection import Selection, hide_kubeconfig
from colocation_advisor.server.api.sources import MAX_DATA_DELAY
from colocation_advisor.server.selection import (
    HISTORY_TIMEOUT,
    NAMESPACE_PARAMETER,
    RANGE_PARAMETERS,
    select,
    select_cluster,
)
from featurestore.records.findings import Findings
from featurestore.snapshot import Snapshot
from featurestore.store.engine.database import Store
from jobs.config import Settings, client_factories
from jobs.runtime.litestar_setup import HttpRequest, read_query, with_query
from pipeline.errors import BadInput, ColocationError
from rules.webhook_status import WebhookStatus, check_webhook


class ClusterFindings(Findings, frozen=True, kw_only=True):
    """The findings of one cluster.

    `stale` says that the data behind them should have been replaced by now. `webhook` says for the ID of each
    finding whether the webhook acts on it.
    """

    snapshot: str
    cluster: str
    stale: bool
    webhook: dict[str, WebhookStatus]


def create_router(get_snapshot: Callable[[], Snapshot], settings: Settings) -> Router:
    """Create the route."""

    @get(
        "/v1/findings",
        operation_id="findings",
        summary="List the noisy neighbours by the latency that they cost, with a plan and what could not be checked",
        problems=(503,),
        sync_to_thread=True,
    )
    def get_findings(request: HttpRequest) -> ClusterFindings:
        query = read_query(request)
        selection = select(request, get_snapshot(), settings)
        snapshot = selection.snapshot
        if select_cluster(query.get("cluster"), snapshot, settings) is None:
            raise BadInput(f"cluster: parameter is required; choose one of {', '.join(snapshot.clusters)}")
        if selection.namespace and not selection.is_restricted:  # The error names other namespaces.
            has_results = any(len(selection.snapshot[name]) for name in ("workload_summaries", "incidents"))
            if not has_results and not selection.read_findings(with_neighbours=False).all_causes:
                require_namespace(get_snapshot(), selection.cluster, selection.namespace.name, "namespace")
        if name := query.get("workload"):
            workload = selection.find_workload(name, "workload")
            try:
                findings = hide_kubeconfig(
                    selection.explain_workload(Store(settings.store.path, HISTORY_TIMEOUT), workload)
                )
            except ColocationError:  # Its message can name files, which teams may not see.
                raise ServiceUnavailableException(
                    "the history cannot be read; try again, or ask the writer"
                ) from None
        else:
            findings = selection.read_findings(with_neighbours=True)
        now = datetime.now(UTC)
        return ClusterFindings(
            snapshot=snapshot.version,
            cluster=selection.cluster,
            stale=is_stale(selection.data_end, settings, now),
            webhook=check_own_webhook(findings, selection, settings, now),
            **msgspec.structs.asdict(findings),
        )

    return with_query(
        get_findings,
        {
            "cluster": "The default is the only cluster, or the one that the webhook serves",
            "workload": "Say why this workload was slow in the range, and list only what harmed it",
            **NAMESPACE_PARAMETER,
            **RANGE_PARAMETERS,
        },
    )


def is_stale(data_end: datetime | None, settings: Settings, now: datetime) -> bool:
    """Return whether a newer fit is overdue. A long history may be fitted only once a day."""
    interval = max(settings.schedule.learn, timedelta(days=1))
    return data_end is not None and now - data_end > interval + MAX_DATA_DELAY


def check_own_webhook(
    findings: Findings, selection: Selection, settings: Settings, now: datetime
) -> dict[str, WebhookStatus]:
    """Apply `check_webhook` to this server, whose webhook serves only one cluster. Only operators see that."""
    if selection.is_restricted:
        return {}
    snapshot = selection.snapshot
    cluster = selection.cluster
    served = client_factories.ServedCluster.from_settings(settings).resolve(snapshot.clusters)
    policy = dataclasses.replace(client_factories.build_policy(settings, cluster), is_served=cluster == served)
    return check_webhook(findings.all_causes, snapshot, cluster, policy, now, findings.plan)
