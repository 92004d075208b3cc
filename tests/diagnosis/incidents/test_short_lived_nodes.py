"""A node is examined only while it exists."""

import numpy as np
import pytest

from diagnosis.incidents.screening import find_clues
from pipeline.node_timeline import NodeSeries, NodeTimeline


@pytest.mark.parametrize(("minutes", "expected"), [(slice(600, 630), {(596, 634)}), (slice(0), set())])
def test_clues_stay_within_four_minutes_of_a_nodes_life(minutes, expected):
    scraped = np.full(1440, np.nan)
    scraped[minutes] = 1
    overview = NodeTimeline("spot", 0.0, 60.0, 1440, node_series={NodeSeries.SCRAPED: scraped})
    clues = find_clues(overview, NodeTimeline("spot", 0.0, 1.0, 1), since=0)
    assert {(clue.steps.start, clue.steps.stop) for clue in clues} == expected
