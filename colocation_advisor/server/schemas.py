"""Request and response types that the routes share with the advisor and the snapshot loader."""

from typing import Any, Literal

import msgspec

from rules.view.policy_settings import Mode


class RecommendationRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A Pod, a workload or a List of them to recommend a placement for, with an optional cluster and advice mode."""

    pod: dict[str, Any]
    cluster: str | None = None
    mode: Mode | None = None


class Readiness(msgspec.Struct, frozen=True):
    """Whether the server is ready, the version of its snapshot, and whether its cluster watches are in sync.

    The status `unreadable` means that the snapshot file cannot be loaded and no earlier snapshot is in memory.
    """

    status: Literal["ready", "starting", "unreadable"]
    snapshot: str
    live: bool
