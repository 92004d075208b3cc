"""Request and response bodies that several parts of the server share."""

from typing import Any, Literal

import msgspec

from rules.view.policy import Mode


class RecommendationRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A Pod, with the cluster to run it in and the mode to answer in."""

    pod: dict[str, Any]
    cluster: str | None = None
    mode: Mode | None = None


class Readiness(msgspec.Struct, frozen=True):
    """Whether requests can be answered, and from which snapshot.

    *unreadable*: there is a snapshot that cannot be used, and no former one.
    """

    status: Literal["ready", "starting", "unreadable"]
    snapshot: str
    live: bool
