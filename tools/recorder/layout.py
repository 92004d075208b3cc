"""Assign each session a node and a time shift in the recording.

Sessions were recorded one at a time, so they did not affect each other. The sessions of one round appear on different
nodes at the same time. Time differences within a session are preserved. All times are in microseconds.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

#: Start of the recording. The date is arbitrary.
ANCHOR = int(datetime(2026, 1, 5, 8, tzinfo=UTC).timestamp()) * 1_000_000
#: Length of a round. It is a multiple of the collectors' step, so a step never spans two rounds.
SLOT = 300_000_000
SCRAPE = 15_000_000
#: A container starts this long before a scrape, so that its counters are first seen near zero.
BEFORE_SCRAPE = 50_000
#: Nodes are scraped late in each interval, so the last scrape is near the end of a round.
_PHASE, _PHASE_STEP = 12_000_000, 600_000


@dataclass(frozen=True, slots=True)
class Placed:
    """A session with its position in the recording.

    Attributes:
        session: The recorded data.
        node: Index of the node.
        shift: Offset to add to the recorded times.
        begin: Start of the round.
        until: Time at which the containers stop, or None in the last round, where they keep running.
    """

    session: Mapping[str, Any]
    node: int
    shift: int
    begin: int
    until: int | None


def node_count(sessions: Sequence[Mapping[str, Any]]) -> int:
    """Return the number of nodes, which is the largest number of sessions in a round."""
    return 1 + max(int(session["table"]) for session in sessions)


def place(sessions: Sequence[Mapping[str, Any]]) -> tuple[Placed, ...]:
    """Place the sessions. The assignment of sessions to nodes rotates by one in each round."""
    count = node_count(sessions)
    last = max(session["round"] for session in sessions)
    placed = []
    for session in sorted(sessions, key=lambda item: (item["round"], item["table"])):
        node = (session["table"] + session["round"]) % count
        begin = ANCHOR + session["round"] * SLOT
        first = min(container["spawned"] for container in session["containers"])
        shift = begin + scrape_offset(node) - BEFORE_SCRAPE - first
        until = None if session["round"] == last else begin + SLOT
        placed.append(Placed(session, node, shift, begin, until))
    return tuple(placed)


def scrape_offset(node: int) -> int:
    """Return the time within each scrape interval at which a node is scraped."""
    return _PHASE + _PHASE_STEP * (node % 5)


def end_time(placed: Sequence[Placed]) -> int:
    """Return the end of the last round."""
    return max(item.begin for item in placed) + SLOT


def node_name(node: int) -> str:
    """Return the name of the node with this index."""
    return f"worker-{node + 1}"


def pod_name(placed: Placed, position: int) -> str:
    """Return the name that OpenWhisk would give the pod of a session's container."""
    namespace, action = placed.session["containers"][position]["function"].split("/")
    number = placed.session["round"] * 10 + position + 1
    return f"wskrecorded-invoker-{placed.node:02d}-{number}-{namespace}-{action}"
