"""Routes that read admission decisions, from the store and from this worker's memory."""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final, Protocol

import pyarrow as pa
from litestar import Response, Router, get
from litestar.exceptions import NotFoundException
from litestar.params import FromPath

from featurestore.snapshot import Snapshot
from jobs.config.client_factories import require_known_cluster
from jobs.report.tables import DECISION_SCHEMA
from jobs.runtime.litestar_setup import HttpRequest, as_problem, read_query, with_query
from jobs.server.api.tables import PAGING_PARAMETERS, Page, parse_paging, table_response, without_paging
from jobs.server.webhook.handler import AdmissionResult
from pipeline.errors import ColocationError, SourceError

_FILTERS: Final = {
    name: f"Only decisions with this {name}" for name in ("cluster", "namespace", "function", "mode", "outcome")
}


class StoredDecisions(Protocol):
    """Read access to the decisions in the store."""

    def read(self, filters: Mapping[str, str], limit: int, /) -> Sequence[Mapping[str, object]]:
        """Return the newest decisions that match all filters."""

    def get(self, decision: str, /) -> Mapping[str, object] | None:
        """Return one admission decision with its full recommendation, or None if it is not stored."""


class RecentDecisions(Protocol):
    """The latest decisions of this worker, which may not have reached the store yet."""

    @property
    def recent(self) -> Sequence[AdmissionResult]:
        """The latest admission decisions in this worker's memory, oldest first."""


def create_router(
    stored: StoredDecisions,
    queue: RecentDecisions,
    get_snapshot: Callable[[], Snapshot],
    configured_clusters: Collection[str],
) -> Router:
    """Create the ``/v1/decisions`` routes."""

    @get("/", operation_id="decisions", summary="List admission decisions, newest first", sync_to_thread=True)
    def list_decisions(request: HttpRequest) -> Response[Page]:
        query = read_query(request)
        filters = without_paging(query)
        limit, offset = parse_paging(query)
        recent = [_to_row(result.decision) for result in queue.recent]
        # A stored row replaces the recent one, because only the store knows the outcome.
        rows: dict[object, Mapping[str, Any]] = {
            row["decision"]: row
            for row in (*recent, *stored.read(filters, limit + offset))
            if all(row[name] == value for name, value in filters.items())
        }
        snapshot = get_snapshot()
        # Old decisions may belong to a cluster that has since been removed.
        if "cluster" in filters and not rows:
            require_known_cluster(filters["cluster"], configured_clusters, snapshot.clusters)
        newest_first = sorted(rows.values(), key=lambda row: row["at"], reverse=True)
        table = pa.Table.from_pylist([dict(row) for row in newest_first], DECISION_SCHEMA)
        return table_response(table, snapshot.version, query)

    @get(
        "/{decision:str}",
        operation_id="decision",
        summary="Get one decision with its full recommendation, reasons and outcome",
        problems=(404, 503),
        exception_handlers={SourceError: as_problem(503)},
        sync_to_thread=True,
    )
    def get_decision(decision: FromPath[str]) -> dict[str, Any]:
        recent = next((result for result in reversed(queue.recent) if result.decision.decision == decision), None)
        try:
            if (row := stored.get(decision)) is not None:
                return dict(row)
        except ColocationError:
            if recent is None:
                raise
        if recent is None:
            raise NotFoundException(f"decision {decision!r} not found")
        record = recent.decision
        return {**_to_row(record), "document": record.document}

    routes = with_query(list_decisions, {**_FILTERS, **PAGING_PARAMETERS})
    return Router("/v1/decisions", route_handlers=[routes, get_decision])


def _to_row(decision: object) -> dict[str, Any]:
    return {column: getattr(decision, column, None) for column in DECISION_SCHEMA.names}
