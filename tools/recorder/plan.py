"""Plan the sessions of a recording.

A round-robin tournament records each function alone and each pair together. A function appears once per round, so the
sessions of a round can be shown at the same time on different nodes. Groups of three follow the affine plane of order
3, in which each pair of nine functions meets exactly once.
"""

import random
from collections.abc import Sequence
from dataclasses import dataclass

#: Lengths in seconds of a block together, a block alone, the gap between blocks, and a session of three.
TOGETHER, ALONE, GAP, THREE = 1.3, 0.55, 0.1, 6.0
REPEATS = 2


@dataclass(frozen=True, slots=True)
class Session:
    """One experiment on the whole machine.

    `kind` is "alone", "pair" or "three"; `table` is its index in the round.
    """

    key: str
    kind: str
    round: int
    table: int
    members: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Schedule:
    """When a function runs: blocks of (offset, length), and the mean pause between invocations, in seconds."""

    blocks: tuple[tuple[float, float], ...]
    think: float


def plan_sessions(functions: Sequence[str], repeats: int = REPEATS) -> tuple[Session, ...]:
    """Plan all sessions. Nine functions give 2 x 36 pairs, 2 x 9 alone and 12 groups of three."""
    planned: list[Session] = []
    number = 0
    for repeat in range(repeats):
        for tables in tournament(functions):
            for table, members in enumerate(tables):
                kind = "pair" if len(members) == 2 else "alone"
                key = f"{kind}-{repeat}-{'+'.join(name.split('/')[-1] for name in members)}"
                planned.append(Session(key, kind, number, table, members))
            number += 1
    for tables in triples(functions):
        for table, members in enumerate(tables):
            key = f"three-{'+'.join(name.split('/')[-1] for name in members)}"
            planned.append(Session(key, "three", number, table, members))
        number += 1
    return tuple(planned)


def tournament(functions: Sequence[str]) -> list[list[tuple[str, ...]]]:
    """Pair all functions once by the circle method. With an odd count, one function runs alone in each round."""
    seats: list[str | None] = [*functions]
    if len(seats) % 2:
        seats.append(None)
    rounds = []
    for _ in range(len(seats) - 1):
        half = len(seats) // 2
        pairs = [(seats[i], seats[-1 - i]) for i in range(half)]
        rounds.append([tuple(name for name in pair if name is not None) for pair in pairs])
        seats = [seats[0], seats[-1], *seats[1:-1]]
    return rounds


def triples(functions: Sequence[str]) -> list[list[tuple[str, ...]]]:
    """Return the lines of the affine plane of order 3 by parallel class, or [] unless there are nine functions."""
    if len(functions) != 9:
        return []
    classes = []
    for slope in (0, 1, 2):
        lines = [[(x, (slope * x + shift) % 3) for x in range(3)] for shift in range(3)]
        classes.append(lines)
    classes.append([[(x, y) for y in range(3)] for x in range(3)])
    return [[tuple(functions[3 * x + y] for x, y in line) for line in lines] for lines in classes]


def draw_schedules(session: Session, seed: int, scale: float = 1.0) -> tuple[Schedule, ...]:
    """Draw each member's schedule: shuffled blocks alone and together, or random pauses in a group of three."""
    rng = random.Random(f"{seed}/{session.key}")
    if session.kind == "three":
        return tuple(Schedule(((0.0, THREE * scale),), rng.uniform(0.02, 0.12)) for _ in session.members)
    phases: list[tuple[int, ...]]
    if session.kind == "alone":
        phases = [(0,)] * 4
    else:
        phases = [(0,), (0,), (1,), (1,), (0, 1), (0, 1), (0, 1)]
        rng.shuffle(phases)
    blocks: list[list[tuple[float, float]]] = [[] for _ in session.members]
    offset = 0.0
    for running in phases:
        length = (TOGETHER if len(running) > 1 else ALONE) * scale
        for member in running:
            blocks[member].append((offset, length))
        offset += length + GAP
    return tuple(Schedule(tuple(member_blocks), 0.0) for member_blocks in blocks)
