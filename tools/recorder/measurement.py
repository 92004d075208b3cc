"""Measure each pair's slowdown directly from its sessions.

In a pair session, each function alternates between blocks alone and blocks together. Blocks are compared only within
a session, so drift between sessions cancels out.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
from scipy import stats

from tools.recorder.worker import COLUMNS

Array = npt.NDArray[np.float64]

#: An invocation counts as "together" if the other function ran for this share of it, and as "alone" if it never ran.
TOGETHER = 0.95
#: Confidence level of the intervals.
CONFIDENCE = 0.90


def measure_pairs(sessions: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return one row per ordered pair, with the slowdown, its 90 % interval and the sample sizes.

    The interval is Welch's t interval on the block means. The variance of blocks alone is pooled over all pair
    sessions of the victim, and the variance of blocks together over the sessions of the pair.
    """
    alone: dict[tuple[str, str], list[list[Array]]] = defaultdict(list)
    together_blocks: dict[tuple[str, str], list[list[Array]]] = defaultdict(list)
    for session in sessions:
        # On an overloaded machine, a worker may miss all its blocks and have only its cold invocation.
        has_warm_invocations = all(len(container["invocations"]) > 1 for container in session["containers"])
        if session["kind"] == "pair" and has_warm_invocations:
            for member, other in ((0, 1), (1, 0)):
                pair = (session["members"][member], session["members"][other])
                alone_blocks, overlapped_blocks = split_blocks(session, member, other)
                if alone_blocks and overlapped_blocks:
                    alone[pair].append(alone_blocks)
                    together_blocks[pair].append(overlapped_blocks)
    rows = []
    for pair in sorted(alone):
        victim_blocks = [blocks_ for key, sessions_ in alone.items() if key[0] == pair[0] for blocks_ in sessions_]
        rows.append(_row(pair, alone[pair], together_blocks[pair], victim_blocks))
    return rows


def split_blocks(session: Mapping[str, Any], member: int, other: int) -> tuple[list[Array], list[Array]]:
    """Return the log durations of a member's warm invocations per block: those alone and those together."""
    start, end = _times(session, member)
    shared = overlap(start, end, *_times(session, other))
    logs = np.log((end - start) / 1e6)
    begins = [at for at, _ in session["parts"][member]["blocks"]]
    began = start[0] - begins[0] * 1e6
    block = np.searchsorted(np.array(begins) * 1e6 + began - 1000, start, "right") - 1
    alone_blocks: list[Array] = []
    overlapped_blocks: list[Array] = []
    for number in range(len(begins)):
        for mask, target in ((shared == 0, alone_blocks), (shared >= TOGETHER, overlapped_blocks)):
            durations = logs[(block == number) & mask]
            if durations.size >= 3:
                target.append(durations)
    return alone_blocks, overlapped_blocks


def overlap(start: Array, end: Array, other_start: Array, other_end: Array) -> Array:
    """Return the fraction of each interval that the other intervals cover. Those must not overlap each other."""
    shared = np.minimum(end[:, None], other_end) - np.maximum(start[:, None], other_start)
    return np.asarray(np.clip(shared, 0, None).sum(axis=1) / (end - start))


def _times(session: Mapping[str, Any], member: int) -> tuple[Array, Array]:
    rows = np.array(session["containers"][member]["invocations"][1:], dtype=float)
    return rows[:, COLUMNS.index("start")], rows[:, COLUMNS.index("end")]


def _row(
    pair: tuple[str, str],
    alone: list[list[Array]],
    together_blocks: list[list[Array]],
    victim_blocks: list[list[Array]],
) -> dict[str, Any]:
    count = len(alone)
    differences = [_mean(b) - _mean(a) for a, b in zip(alone, together_blocks, strict=True)]
    difference = float(np.mean(differences))
    variance, freedom = 0.0, 0.0
    for sessions, pool in ((alone, victim_blocks), (together_blocks, together_blocks)):
        spread, degrees = _pooled(pool)
        part = spread * sum(1 / len(blocks_) for blocks_ in sessions) / count**2
        variance += part
        freedom += part**2 / degrees if degrees else float("inf")
    degrees_all = variance**2 / freedom if freedom else float("inf")
    half = float(stats.t.ppf(0.5 + CONFIDENCE / 2, degrees_all)) * variance**0.5 if degrees_all else float("nan")
    return {
        "victim": pair[0],
        "aggressor": pair[1],
        "alone_ms": round(1e3 * float(np.exp(np.mean([_mean(a) for a in alone]))), 3),
        "alone_mean_log_s": round(float(np.mean([_mean(a) for a in alone])), 5),
        "together_mean_log_s": round(float(np.mean([_mean(b) for b in together_blocks])), 5),
        "slowdown": round(float(np.expm1(difference)), 4),
        "low": round(float(np.expm1(difference - half)), 4),
        "high": round(float(np.expm1(difference + half)), 4),
        "alone": sum(block.size for blocks_ in alone for block in blocks_),
        "together": sum(block.size for blocks_ in together_blocks for block in blocks_),
        "sessions": count,
    }


def _mean(blocks_: list[Array]) -> float:
    return float(np.mean([block.mean() for block in blocks_]))


def _pooled(sessions: list[list[Array]]) -> tuple[float, int]:
    """Return the variance of block means within their session, and its degrees of freedom."""
    degrees = sum(len(blocks_) - 1 for blocks_ in sessions)
    squares = sum(sum((float(block.mean()) - _mean(blocks_)) ** 2 for block in blocks_) for blocks_ in sessions)
    return (squares / degrees if degrees else float("nan")), degrees
