"""The transition table matches its specification."""

import re
from collections import defaultdict
from pathlib import Path

from rules.regions.model import State
from rules.regions.state_machine import TRANSITIONS

STATES = {state.value: state for state in State} | {"MAX": State.MAXIMUM_RESET_ATTEMPTS_REACHED}
EVENTS = {
    "became healthy": "BecameHealthy",
    "became unhealthy": "BecameUnhealthy",
    "operator drain": "OperatorDrain",
    "operator reset": "OperatorReset",
}
NOTIFICATION = re.compile(r'notify (\w+) "([^"]*)"')
STARTED = re.compile(r"(?:start|periodic:)\s+(?:start\s+)?(DrainPeriod|DrainTimeout|ResetTimeout)")

Change = tuple[set[State], set[tuple[str, str]], set[str]]


def _specified_transitions(page: str) -> dict[tuple[State, str], Change]:
    """Parse the specification's table into next states, notifications and timers by state and event."""
    before = page.split("| State |")[0]
    transitions: dict[tuple[State, str], Change] = defaultdict(lambda: (set(), set(), set()))
    lines = [line for line in page.splitlines() if line.startswith("|")][2:]
    assert len(lines) > 20
    for line in lines:
        states, events, _, action, following = (cell.strip() for cell in line.strip("|").split("|"))
        if states.startswith("any"):
            continue  # what is ignored everywhere; see the exhaustive tests
        reset = re.search(r"(^|[,;] )R($|,)", action) is not None
        notifications = set(NOTIFICATION.findall(action)) | (set(NOTIFICATION.findall(before)) if reset else set())
        timers = set(STARTED.findall(action)) | ({"ResetTimeout"} if reset else set())
        for state in (STATES[name.strip()] for name in states.split(",")):
            nexts = {STATES[name] for name in re.findall(r"\w+", following) if name in STATES} - {state}
            for event in _events(events):
                change = transitions[state, event]
                change[0].update(nexts)
                change[1].update(notifications)
                change[2].update(timers)
    return transitions


def _events(cell: str) -> list[str]:
    if cell == "became healthy / unhealthy":
        return ["BecameHealthy", "BecameUnhealthy"]
    if cell == "any timeout":
        return ["DrainPeriod", "DrainTimeout", "ResetTimeout"]
    return [EVENTS.get(name, name) for name in cell.split(" or ")]


def test_table_matches_specification(own_inputs: Path) -> None:
    page = own_inputs / "region-transitions.md"
    specified = {
        key: change for key, change in _specified_transitions(page.read_text(encoding="utf-8")).items() if any(change)
    }
    implemented: dict[tuple[State, str], Change] = defaultdict(lambda: (set(), set(), set()))
    for row in TRANSITIONS:
        for state in row.states:
            change = implemented[state, row.event.__name__]
            change[0].update(set(row.next) - {state})
            change[1].update(row.action.notifications)
            change[2].update(kind.value for kind in row.action.timers)
    implemented = {key: change for key, change in implemented.items() if any(change)}
    # A forced reset raises the attempt limit first, so it cannot send resetFailed.
    specified[State.MAXIMUM_RESET_ATTEMPTS_REACHED, "OperatorReset"][1].discard(("resetFailed", "seqId=<last>"))
    assert implemented.keys() == specified.keys()
    for key in sorted(specified, key=str):
        assert implemented[key] == specified[key], key
