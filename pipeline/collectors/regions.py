"""Collect the status and the recent checkpoints (drains) and resets of the consistent regions of stream jobs."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

from pipeline.clients import api_paths
from pipeline.collectors.kubernetes_helpers import canonical_json, parse_items, rows_to_table
from pipeline.errors import SourceError
from pipeline.objects.regions import CollectedRegion, CollectedSpan, parse_region
from pipeline.records import Batch
from pipeline.schemas import REGIONS
from pipeline.source_interfaces import ListObjects

PATH = api_paths.REGIONS.path()
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def collect(list_objects: ListObjects, at: datetime) -> Batch:
    """List the ConsistentRegion resources of stream jobs. The result is empty if their CRD is not installed.

    Raises:
        SourceError: If the request fails for any other reason.
    """
    try:
        items = list_objects(PATH).items
    except SourceError as error:
        if error.reason != "status_404":
            raise
        items = ()
    regions, rejected = parse_items("streamscrs", items, parse_region)
    return Batch(
        "regions", rows_to_table(REGIONS, [_row(region) for region in regions]), rejected=rejected, watermark=at
    )


def _row(region: CollectedRegion) -> tuple[object, ...]:
    state = region.state
    return (
        region.namespace,
        region.name,
        region.stream_job,
        region.index,
        region.trigger,
        state.state,
        state.region_healthy,
        state.current_seq_id,
        state.last_completed_seq_id,
        state.current_reset_attempt,
        state.current_max_reset_attempts,
        state.avg_drain_time_metric,
        state.avg_reset_time_metric,
        _from_epoch_ms(state.last_consistent_state_time),
        _from_epoch_ms(state.last_reset_time),
        state.last_completed_drain,
        state.last_completed_reset,
        len(region.pes),
        canonical_json(region.pes),
        canonical_json([*_spans("drain", state.recent_drains), *_spans("reset", state.recent_resets)]),
    )


def _spans(kind: str, spans: tuple[CollectedSpan, ...]) -> Iterator[dict[str, object]]:
    for span in spans:
        yield {"kind": kind, "seq": span.seq_id, "started": span.started_at, "milliseconds": span.milliseconds}


def _from_epoch_ms(milliseconds: int) -> datetime | None:
    """Convert epoch milliseconds to a timestamp. Zero and out-of-range values mean never."""
    try:
        return _EPOCH + timedelta(milliseconds=milliseconds) if milliseconds > 0 else None
    except OverflowError:
        return None
