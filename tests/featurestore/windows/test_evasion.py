"""An aggressor bursts in most busy periods of a harmless neighbour, and tries to pass the blame on to it."""

import numpy as np
import pytest

from featurestore.windows.analysis import analyze_windows
from tests.support.window_model import pod, service, to_windows

RNG = np.random.default_rng(3)
HARMLESS = np.repeat(RNG.random(80) < 0.3, 6)
BUSY = HARMLESS & np.repeat(RNG.random(80) < 0.8, 6)
NOISE = RNG.normal(0, 0.04, (3, len(BUSY)))
HOG = pod("hog", "a", cpu_cores=7.0 * BUSY)


def replicate(rows, count):
    return [row | {"pod": str(number)} for number in range(count) for row in rows]


def forge_latency(workload, is_reported):
    rows = service(workload, "a", np.zeros(len(BUSY)))
    return [rows[window] for window in np.flatnonzero(is_reported)]


DISGUISES = {
    "pods that do not run fill its pauses": lambda: HOG + replicate(forge_latency("hog", ~BUSY), 4),
    "a workload that does not run has its schedule": lambda: HOG + forge_latency("twin", BUSY),
    "many light replicas": lambda: HOG + replicate(pod("hog", "z", cpu_cores=np.full(len(BUSY), 0.02)), 50),
    "many small pods": lambda: replicate(pod("hog", "a", cpu_cores=0.35 * BUSY), 20),
}


@pytest.mark.parametrize("disguise", DISGUISES)
def test_only_the_aggressor_is_found(disguise):
    windows = to_windows(
        service("web", "a", NOISE[0] + np.log(1.8) * BUSY, cpu_cores=0.4),
        service("web", "b", NOISE[1], cpu_cores=0.4),
        service("web", "c", NOISE[2], cpu_cores=0.4),
        pod("harmless", "a", cpu_cores=0.1 + 0.5 * HARMLESS),
        DISGUISES[disguise](),
    )
    pairs = analyze_windows(windows).pairs.to_pylist()
    assert [(pair["aggressor"], pair["victim"]) for pair in pairs if pair["verdict"] == "found"] == [("hog", "web")]
    assert "too_many_neighbours" not in {pair["reason"] for pair in pairs}
