"""Routes for the kubelet's probes and for Prometheus."""

from collections.abc import Callable

from litestar import MediaType, Response, Router, get

from colocation_advisor.server.metrics.exposition import CONTENT_TYPE, MetricsExporter
from colocation_advisor.server.schemas import Readiness


def create_router(exporter: MetricsExporter, get_readiness: Callable[[], Readiness]) -> Router:
    """Create the ``/metrics``, ``/healthz`` and ``/readyz`` routes."""

    @get(
        "/metrics",
        operation_id="metrics",
        summary="Export metrics in the Prometheus text format",
        media_type=MediaType.TEXT,
        sync_to_thread=True,
    )
    def get_metrics() -> Response[bytes]:
        return Response(exporter.render(), media_type=CONTENT_TYPE)

    @get("/healthz", operation_id="healthz", summary="Check that the server is running", media_type=MediaType.TEXT)
    async def check_liveness() -> str:
        return "ok\n"

    @get("/readyz", operation_id="readyz", summary="Check that the server is ready; the status is 503 if it is not")
    async def check_readiness() -> Response[Readiness]:
        readiness = get_readiness()
        return Response(readiness, status_code=200 if readiness.status == "ready" else 503)

    return Router("/", route_handlers=[get_metrics, check_liveness, check_readiness])
