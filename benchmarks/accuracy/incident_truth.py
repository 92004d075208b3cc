"""Compare the incidents of a scan with the events of a recording.

An event is right if an incident on its node has its resource, cause and culprit and one of its victims, and nobody
else is accused then. Half of that incident must lie within the event, so that one long incident cannot explain all.
"""

import csv
from collections.abc import Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, Final, NamedTuple

from benchmarks.accuracy.inputs import drop_kind

#: The cause can lead the harm, and samples can trail it.
_LEAD_S: Final = 65
_LAG_S: Final = 60

_Incident = Mapping[str, Any]


class Event(NamedTuple):
    """What happened on a node. Without a culprit, the victims failed by themselves."""

    node: str
    start: float
    end: float
    resource: str
    culprit: str
    victims: set[str]


def read_events(path: Path) -> list[Event]:
    """Read a recording's truth, and widen each event to the time in which it may be reported."""
    events = []
    for row in csv.DictReader(path.read_text(encoding="utf-8").splitlines()):
        start = float(row["start"]) - _LEAD_S
        end = float(row["end"]) + _LAG_S
        events.append(Event(row["node"], start, end, row["resource"], row["culprit"], set(row["victims"].split())))
    return events


def score_incidents(events: Sequence[Event], incidents: Sequence[_Incident]) -> tuple[list[Event], int]:
    """Return the events that are right, and the number of culprits that caused no event at that node and time."""
    last_end = max(event.end for event in events)

    def measure_overlap(incident: _Incident, event: Event) -> float:
        if incident["node"] != event.node:
            return 0.0
        start = datetime.fromisoformat(incident["start"]).timestamp()
        end = datetime.fromisoformat(incident["end"]).timestamp() if incident["end"] else last_end
        end = max(end, start + 1)
        return (min(end, event.end) - max(start, event.start)) / (end - start)

    def count_innocent(incident: _Incident) -> int:
        guilty = {event.culprit for event in events if measure_overlap(incident, event) > 0}
        return len(_list_names([incident], "culprits") - guilty)

    right = []
    for event in events:
        during = [incident for incident in incidents if measure_overlap(incident, event) >= 0.5]
        if _is_explained(event, during) and not any(map(count_innocent, during)):
            right.append(event)
    return right, sum(map(count_innocent, incidents))


def _is_explained(event: Event, incidents: Sequence[_Incident]) -> bool:
    if not event.victims:
        return True
    cause = "neighbour" if event.culprit else "own"
    fitting = [each for each in incidents if each["cause"] == cause and event.resource in ("none", each["resource"])]
    has_culprit = not event.culprit or event.culprit in _list_names(fitting, "culprits")
    return has_culprit and not event.victims.isdisjoint(_list_names(fitting, "victims"))


def _list_names(incidents: Sequence[_Incident], role: str) -> set[str]:
    return {drop_kind(each["workload"]) for incident in incidents for each in incident[role]}
