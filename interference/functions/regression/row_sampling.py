"""Choose the activations on which a frequent victim is fitted in one part of a busy slice.

Its frequent pairs are known precisely after a few thousand runs, and further runs need only show a change. An even
sample serves them. It would miss most overlaps with a rare co-runner, so all of those are added. In a large
cluster, the even sample comes from the nodes whose co-runners run on the fewest others.
"""

from dataclasses import replace
from typing import Final

import numpy as np

from interference.functions.regression.covariates import rank_codes
from interference.functions.types import VictimDesign

_EVEN_ROWS: Final = 4_000
#: Long runs overlap more often. A larger share of these rows would therefore raise the victim's baseline.
_RARE_ROWS: Final = 1_000
MAX_ROWS: Final = _EVEN_ROWS + _RARE_ROWS
#: Each node is a column of the regression, and a few runs there cannot tell a slow node from a neighbour.
_MAX_NODES: Final = 200


def sample_rows(design: VictimDesign) -> VictimDesign:
    """Hide the durations of all but `MAX_ROWS` activations. The counts of overlaps still cover all."""
    n_rows = len(design.execution)
    if n_rows <= MAX_ROWS:
        return design
    overlaps = np.bincount(design.indices, minlength=design.functions)
    rarest_first = np.argsort(overlaps, kind="stable")
    is_rare = np.zeros(design.functions, np.bool_)
    is_rare[rarest_first] = np.cumsum(overlaps[rarest_first]) <= _RARE_ROWS
    row_of_entry = np.repeat(np.arange(n_rows), np.diff(design.indptr))
    nodes, node = rank_codes(design.node)
    has_met = np.zeros((len(nodes), design.functions), np.bool_)
    has_met[node[row_of_entry], design.indices] = True
    spread = np.where(has_met, has_met.sum(axis=0), len(nodes)).min(axis=1)
    rows = np.flatnonzero(np.isin(node, np.argsort(spread, kind="stable")[:_MAX_NODES]))
    is_chosen = np.zeros(n_rows, np.bool_)
    is_chosen[rows[np.linspace(0, len(rows) - 1, _EVEN_ROWS).astype(np.int64)]] = True
    is_chosen[row_of_entry[is_rare[design.indices]]] = True
    return replace(design, execution=np.where(is_chosen, design.execution, np.nan))
