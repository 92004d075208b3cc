"""All rows of the scorecard."""

from typing import Final

from benchmarks.accuracy import (
    busy_nodes,
    first_day,
    function_advice,
    functions,
    incidents,
    monitoring_setups,
    public_functions,
    rollouts,
    services,
    weeks,
)
from benchmarks.accuracy.results import Summaries, summarize
from benchmarks.accuracy.scoring import ScorecardRow

ROWS: Final = (
    *services.ROWS,
    *busy_nodes.ROWS,
    *rollouts.ROWS,
    *weeks.ROWS,
    *functions.ROWS,
    *function_advice.ROWS,
    *first_day.ROWS,
    *public_functions.ROWS,
    *incidents.ROWS,
    *monitoring_setups.ROWS,
)


def measure_row(row: ScorecardRow) -> Summaries:
    """Measure a recording once, or a simulation with each of its seeds."""
    if not row.seeds:
        return summarize([row.measure()])
    return summarize([row.measure(seed) for seed in row.seeds])
