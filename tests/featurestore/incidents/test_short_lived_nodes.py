"""A node is examined only while it exists."""

import numpy as np

from featurestore.incidents.screening import find_clues
from pipeline.node_timeline import NodeSeries, NodeTimeline


def test_clues_of_a_short_lived_node_stay_near_its_life():
    scraped = np.full(1440, np.nan)
    scraped[600:630] = 1
    overview = NodeTimeline("spot", 0.0, 60.0, 1440, node_series={NodeSeries.SCRAPED: scraped})
    clues = find_clues(overview, NodeTimeline("spot", 0.0, 1.0, 1), since=0)
    # Both its life and the clue get a margin of four minutes.
    assert {(clue.steps.start, clue.steps.stop) for clue in clues} == {(592, 638)}
