"""The direct measurement of slowdowns, on worked cases and simulated effects."""

import numpy as np
import pytest

from tools.recorder import measurement


def _session(rng: np.random.Generator, factor: float, noise: float) -> dict[str, object]:
    """Simulate a pair session.

    Function a takes 50 ms alone and `factor` times that with b. Function b takes 40 ms.
    """
    phases = [(0,), (0, 1), (1,), (0, 1), (0,), (1,), (0, 1)]
    rows: list[list[list[int]]] = [[[0, 1_000]], [[0, 1_000]]]
    blocks: list[list[tuple[float, float]]] = [[], []]
    for number, running in enumerate(phases):
        for member in running:
            at = number * 2_000_000 + 10_000
            blocks[member].append((number * 2.0, 1.0))
            while at < number * 2_000_000 + 1_000_000:
                took = 50_000.0 * (factor if len(running) == 2 else 1.0) if member == 0 else 40_000.0
                end = at + round(took * float(np.exp(rng.normal(0, noise))))
                rows[member].append([at, end])
                at = end
    padded = [[[*row, *[0] * 9] for row in member_rows] for member_rows in rows]
    return {
        "kind": "pair",
        "members": ("n/a", "n/b"),
        "parts": [{"blocks": member_rows} for member_rows in blocks],
        "containers": [{"invocations": member_rows} for member_rows in padded],
    }


def test_without_noise_the_slowdown_is_exact() -> None:
    rows = measurement.measure_pairs([_session(np.random.default_rng(0), 1.5, 0.0)])
    assert [(row["victim"], row["aggressor"]) for row in rows] == [("n/a", "n/b"), ("n/b", "n/a")]
    assert rows[0]["slowdown"] == pytest.approx(0.5, abs=1e-4)
    assert rows[1]["slowdown"] == pytest.approx(0.0, abs=1e-4)
    assert rows[0]["alone_ms"] == pytest.approx(50.0)
    assert rows[0]["alone"] == 40  # Two blocks of one second, each with 20 invocations.


@pytest.mark.slow
def test_the_interval_covers_the_truth_about_nine_times_in_ten() -> None:
    covered = []
    for seed in range(300):
        rng = np.random.default_rng(seed)
        row = measurement.measure_pairs([_session(rng, 1.3, 0.1), _session(rng, 1.3, 0.1)])[0]
        covered.append(row["low"] <= 0.3 <= row["high"])
    # 300 draws of probability .9: three standard deviations are .052
    assert np.mean(covered) == pytest.approx(0.9, abs=0.052)


def test_overlap_is_the_share_of_each_run() -> None:
    start, end = np.array([0.0, 10.0, 30.0]), np.array([10.0, 20.0, 40.0])
    shared = measurement.overlap(start, end, np.array([5.0, 12.0]), np.array([11.0, 14.0]))
    assert shared.tolist() == [0.5, 0.3, 0.0]
