"""Parse ConsistentRegion resources, each a part of a stream job that checkpoints and recovers as a unit."""

from typing import Annotated, Any

import msgspec

from pipeline.errors import JSON_ERRORS, BadInput

# A tenant can write these objects. A number that the store cannot hold would fail the batch of all namespaces.
_Int32 = Annotated[int, msgspec.Meta(ge=-(2**31), le=2**31 - 1)]
_Int64 = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]
_EpochMilliseconds = Annotated[int, msgspec.Meta(ge=0, le=2**43)]  # until the year 2248


class _Meta(msgspec.Struct):
    name: str
    namespace: str = ""
    labels: dict[str, str] | None = None


class _Spec(msgspec.Struct, rename="camel"):
    region_index: _Int32
    trigger: str = ""
    pes_in_region: list[_Int32] = []


class CollectedSpan(msgspec.Struct, frozen=True, rename="camel"):
    """A completed checkpoint (drain) or reset of a stream job, with its start and duration in milliseconds."""

    seq_id: _Int64
    started_at: _EpochMilliseconds
    milliseconds: _Int32


class RegionState(msgspec.Struct, frozen=True, rename="camel"):
    """The ``status`` of a ConsistentRegion resource. The defaults describe a newly created region."""

    state: str = "STARTED"
    region_healthy: bool = False
    current_seq_id: _Int64 = msgspec.field(default=1, name="currentSeqID")
    last_completed_seq_id: _Int64 = msgspec.field(default=0, name="lastCompletedSeqID")
    current_reset_attempt: _Int64 = 0
    current_max_reset_attempts: _Int64 = 0
    avg_drain_time_metric: _Int64 = 0
    avg_reset_time_metric: _Int64 = 0
    last_consistent_state_time: int = 0
    last_reset_time: int = 0
    last_completed_drain: _Int64 = -1
    last_completed_reset: _Int64 = -1
    recent_drains: tuple[CollectedSpan, ...] = ()
    recent_resets: tuple[CollectedSpan, ...] = ()


class _Object(msgspec.Struct):
    metadata: _Meta
    spec: _Spec
    status: RegionState | None = None


class CollectedRegion(msgspec.Struct, frozen=True):
    """A consistent region: the processes (`pes`) of a stream job that checkpoint and recover together."""

    namespace: str
    name: str
    stream_job: str
    index: int
    trigger: str
    pes: tuple[int, ...]
    state: RegionState


_DECODER = msgspec.json.Decoder(_Object)
_JOB_LABEL = "streams.ibm.com/job"


def parse_region(raw: msgspec.Raw | bytes) -> CollectedRegion:
    """Parse a ConsistentRegion resource from JSON. Raises `BadInput` if it is malformed."""
    try:
        resource: Any = _DECODER.decode(raw)
    except JSON_ERRORS as error:
        raise BadInput(str(error).split("\n")[0]) from None
    meta = resource.metadata
    spec = resource.spec
    job = (meta.labels or {}).get(_JOB_LABEL) or meta.name.rpartition("-cr")[0]
    return CollectedRegion(
        meta.namespace,
        meta.name,
        job,
        spec.region_index,
        spec.trigger,
        tuple(sorted(set(spec.pes_in_region))),
        resource.status or RegionState(),
    )
