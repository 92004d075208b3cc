"""Why one service was slow, given the verdicts on its neighbours."""

from datetime import UTC, datetime

import numpy as np
import pandas as pd
import pytest

from featurestore.windows.breakdown import Question, measure_rise
from featurestore.windows.cluster_fit import fit_cluster
from featurestore.windows.types import WindowOptions
from tests.support.window_model import (
    pod,
    service,
    to_panel,
)

BUSY = np.array([0.0] * 20 + [1, 1, 0, 0] * 5)
VERDICTS = {"hog": "found", "heavy": "unknown", "light": "unknown", "callee": "unknown", "idle": "cleared"}
PAIRS = pd.DataFrame(
    {
        "victim": "web",
        "aggressor": VERDICTS.keys(),
        "verdict": VERDICTS.values(),
        "status": ["observed", "observed", "observed", "related", "observed"],
        "resource": "disk",
        "signal": "latency",
        "slowdown": 0.25,
        "probability": np.nan,
    }
)


@pytest.fixture(scope="module")
def cluster():
    """In ten windows, ten requests take 3 s instead of 2 s."""
    usage = {"heavy": 2 * BUSY, "light": 0.1 * BUSY, "callee": BUSY, "idle": 1 + 0.1 * BUSY}
    pods = [pod(name, "a", cpu_cores=cores) for name, cores in usage.items()]
    pods += [
        pod("hog", "a", cpu_cores=1.0, disk_bytes_per_s=1e7 * BUSY),
        service("web", "a", np.log(2 + BUSY), node_cpu_cores=64.0),
    ]
    return fit_cluster(to_panel(*pods), WindowOptions())


@pytest.mark.slow
@pytest.mark.parametrize(("since", "rise"), [(datetime.fromtimestamp(6100, UTC), 0.5), (None, 0.25)])
def test_the_suspects_are_ranked(cluster, since, rise):
    suspects = measure_rise(cluster, PAIRS, Question("web", since)).suspects
    assert [suspect.workload for suspect in suspects] == ["hog", "heavy", "light"]
    hog = suspects[0]
    assert (hog.node, hog.usage_rise, hog.verdict) == ("a", rise, "found")


@pytest.mark.parametrize(
    "question",
    [
        Question("absent"),
        Question("hog"),
        *(Question("web", datetime(year, 1, 1, tzinfo=UTC)) for year in (1970, 2000)),
    ],
)
def test_there_is_no_answer_without_latency_on_both_sides(cluster, question):
    assert measure_rise(cluster, PAIRS, question) is None
