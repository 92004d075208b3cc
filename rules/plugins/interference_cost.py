"""What functions that run beside each other lose by it on each node, weighed by how busy they are."""

from dataclasses import dataclass
from typing import Final

import numpy as np
import numpy.typing as npt

from rules.framework.candidates import Ids, Scores
from rules.view.functions import Rows
from rules.view.view import View

_EMPTY: Final[Rows] = np.zeros(0, dtype=np.int64)


@dataclass(frozen=True, slots=True, eq=False)
class FunctionPairs:
    """The known pairs of one function: the first *suffered* rows are those that it suffers by, its own kind among
    them, the others those by which others suffer from it. Each with the function on the other side, and what one of
    the aggressor's activations costs. *general* where all are of all node types together.
    """

    rows: Rows
    other: Rows
    cost: Scores
    victim_count: int
    all_types: bool


@dataclass(frozen=True, slots=True, eq=False)
class CoRunners:
    """Who of some `Sides` runs where now: *pair* numbers the rows, *busy* says how many activations run at once.

    The first *suffered* entries are of the rows that the function suffers by.
    """

    node: Rows
    concurrency: Scores
    pair: Rows
    victim_count: int

    def total_cost(self, cost: Scores, nodes: int) -> Scores:
        """Return the sum over each of so many *nodes*, with the *cost* of each pair."""
        return np.bincount(self.node, self.concurrency * cost.take(self.pair), nodes).astype(np.float64, copy=False)

    def victim_cost(self, cost: Scores, nodes: int) -> Scores:
        """Return the same of the rows that the function suffers by."""
        first = slice(self.victim_count)
        found = np.bincount(self.node[first], self.concurrency[first] * cost.take(self.pair[first]), nodes)
        return found.astype(np.float64, copy=False)


def get_pairs(view: View, function: int) -> FunctionPairs:
    """Return what is known of *function*; it holds for as long as the snapshot."""
    return view.pairs.memo.get_or_compute(("sides", function), lambda: _collect_pairs(view, function))


def _collect_pairs(view: View, function: int) -> FunctionPairs:
    pairs = view.pairs
    suffers, causes = pairs.rows_as_victim(function), pairs.rows_as_aggressor(function)
    suffers = suffers[pairs.usable[suffers]]
    causes = causes[(pairs.victim[causes] != function) & pairs.usable[causes]]
    rows = np.concatenate((suffers, causes))
    other = np.concatenate((pairs.aggressor[suffers], pairs.victim[causes])).astype(np.int64)
    return FunctionPairs(
        rows, other, pairs.expected_slowdown(rows), len(suffers), bool((pairs.type_of[rows] == -1).all())
    )


def get_co_runners(view: View, function: int) -> CoRunners:
    """Return who of the pairs of *function* runs where in *view*.

    A row for the node's own type takes the place of the row for all types.
    """
    return view.memo.get_or_compute(("met", function), lambda: _find_co_runners(view, get_pairs(view, function)))


def _find_co_runners(view: View, known: FunctionPairs) -> CoRunners:
    if not len(known.rows):
        return CoRunners(_EMPTY, np.zeros(0), _EMPTY, 0)
    counts, at, busy = view.running.for_functions(known.other)
    pair = np.repeat(np.arange(len(counts)), counts)
    suffered = sum(counts[: known.victim_count])
    if not known.all_types:
        keep = _matches_node_type(view, known, view.pairs.type_of[known.rows], pair, at)
        at, busy, pair, suffered = at[keep], busy[keep], pair[keep], int(np.count_nonzero(keep[:suffered]))
    return CoRunners(at, busy, pair, suffered)


def _matches_node_type(view: View, known: FunctionPairs, kind: Ids, pair: Rows, at: Rows) -> npt.NDArray[np.bool_]:
    """Return which entries count: their pair's row is the one for the type of their node."""
    here, types = view.nodes.type_of[at], len(view.nodes.types)
    # Each direction by itself: the same other function may stand on either side.
    cell = (2 * known.other + (np.arange(len(kind)) < known.victim_count)) * types
    special = kind >= 0
    replaced = np.isin(cell[pair] + here, cell[special] + kind[special])
    keep: npt.NDArray[np.bool_] = (kind[pair] == here) | ((kind[pair] == -1) & ~replaced)
    return keep
