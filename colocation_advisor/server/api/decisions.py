"""Routes that read admission decisions, from the store and from this worker's memory."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol

import pyarrow as pa
from litestar import Response, Router, get
from litestar.exceptions import NotFoundException
from litestar.params import FromPath

from colocation_advisor.report.name_lookup import expand_subject
from colocation_advisor.report.tables import DECISION_SCHEMA
from colocation_advisor.server.api.response_types import DECISION, DECISIONS_PAGE
from colocation_advisor.server.api.tables import PAGING_PARAMETERS, parse_paging, table_response
from colocation_advisor.server.selection import RANGE_PARAMETERS, parse_range
from colocation_advisor.server.webhook.handler import AdmissionResult
from featurestore.snapshot import Snapshot
from jobs.config.cluster_names import require_known_cluster
from jobs.runtime.litestar_setup import HttpRequest, as_problem, read_query, with_query
from pipeline.errors import ColocationError, SourceError
from pipeline.records import Period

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


@dataclass(frozen=True)
class DecisionReader:
    """Reads the stored and the recent decisions. A stored one counts, because only the store knows the outcome."""

    stored: StoredDecisions
    queue: RecentDecisions

    def find(
        self, filters: Mapping[str, str], limit: int, period: Period | None = None, search: str = ""
    ) -> list[Mapping[str, Any]]:
        """Return the recent and at most `limit` stored decisions that match all filters, newest first.

        Only the stored ones are selected by `search`; see `featurestore.store.writes.decision_spool.list_decisions`.
        """
        recent = [_to_row(result.decision) for result in self.queue.recent]
        bounds = {"until": period.until.isoformat()} if period else {}
        if search:
            bounds["search"] = search
        rows: dict[object, Mapping[str, Any]] = {
            row["decision"]: row
            for row in (*recent, *self.stored.read({**filters, **bounds}, limit))
            if all(row[name] == value for name, value in filters.items())
            and (period is None or period.since <= row["at"] < period.until)
        }
        return sorted(rows.values(), key=lambda row: row["at"], reverse=True)

    def get(self, decision: str) -> dict[str, Any]:
        """Return one decision with its document, or raise `NotFoundException`."""
        recent = {result.decision.decision: result.decision for result in self.queue.recent}.get(decision)
        try:
            if (row := self.stored.get(decision)) is not None:
                return dict(row)
        except ColocationError:
            if recent is None:
                raise
        if recent is None:
            raise NotFoundException(f"decision {decision!r} not found")
        return {**_to_row(recent), "document": recent.document}


def create_router(
    reader: DecisionReader, get_snapshot: Callable[[], Snapshot], configured_clusters: Collection[str]
) -> Router:
    """Create the ``/v1/decisions`` routes."""

    @get(
        "/",
        operation_id="decisions",
        summary="List admission decisions, newest first",
        response_type=DECISIONS_PAGE,
        sync_to_thread=True,
    )
    def list_decisions(request: HttpRequest) -> Response[Any]:
        query = read_query(request)
        filters = {name: value for name, value in query.items() if name in _FILTERS}
        limit, offset = parse_paging(query)
        rows = reader.find(filters, limit + offset, parse_range(query))
        snapshot = get_snapshot()
        if "function" in filters and not rows:
            filters["function"] = expand_subject(filters["function"], snapshot, filters.get("cluster"))
            rows = reader.find(filters, limit + offset, parse_range(query))
        # Old decisions may belong to a cluster that has since been removed.
        if "cluster" in filters and not rows:
            require_known_cluster(filters["cluster"], configured_clusters, snapshot.clusters)
        table = pa.Table.from_pylist([dict(row) for row in rows], DECISION_SCHEMA)
        return table_response(table, snapshot.version, query)

    @get(
        "/{decision:str}",
        operation_id="decision",
        summary="Get one decision with its full recommendation, reasons and outcome",
        response_type=DECISION,
        problems=(404, 503),
        exception_handlers={SourceError: as_problem(503)},
        sync_to_thread=True,
    )
    def get_decision(decision: FromPath[str]) -> dict[str, Any]:
        return reader.get(decision)

    routes = with_query(list_decisions, {**_FILTERS, **RANGE_PARAMETERS, **PAGING_PARAMETERS})
    return Router("/v1/decisions", route_handlers=[routes, get_decision])


def _to_row(decision: object) -> dict[str, Any]:
    return {column: getattr(decision, column, None) for column in DECISION_SCHEMA.names}
