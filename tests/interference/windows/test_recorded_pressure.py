"""The window model on real programs with the kernel's pressure, against the slowdowns that their clients measured."""

import pandas as pd
import pyarrow.parquet as pq
import pytest

from interference.windows.analysis import analyze_windows, fit_slice

pytestmark = pytest.mark.slow

PAIR = ["victim", "aggressor"]


@pytest.mark.parametrize(
    ("recording", "aggressors"),
    # On two cores, the steady neighbour `packer` is missed for one victim.
    [("two-nodes", "simulator|signer|packer"), ("two-cores", "signer"), ("threads", "indexer|encoder")],
)
def test_finds_the_aggressors_but_not_the_heavy_user_of_low_weight(own_inputs, recording, aggressors):
    directory = own_inputs / "pressure" / recording
    verdicts = analyze_windows(pq.read_table(directory / "windows.parquet")).pairs.select([*PAIR, "verdict"])
    pairs = pd.read_csv(directory / "truth.csv").merge(verdicts.to_pandas(), "left", PAIR)
    strong = pairs[pairs["slowdown"] >= 0.25]
    expected = strong[strong["aggressor"].str.contains(aggressors)]
    found = pairs[pairs["verdict"] == "found"]

    assert set(expected["verdict"]) == {"found"}
    assert "cleared" not in set(strong["verdict"])
    assert found["slowdown"].min() >= 0.05
    # The client of this pair measured +13 %, with an interval from 1 to 27 %.
    is_slight = found["victim"].eq("shop/deployment/cache") & found["aggressor"].eq("batch/deployment/encoder")
    assert found["low"][~is_slight].min() > 0.05
    assert "batch/deployment/scavenger" not in set(found["aggressor"])


def test_only_the_pod_of_eight_threads_waits_for_its_own(own_inputs):
    """With all aggressors paused, the renderer waited for 6.3 % of the time, and the others for 0.5 % at most."""
    windows = pq.read_table(own_inputs / "pressure" / "threads" / "windows.parquet")
    loss = fit_slice(windows).other_loss.query("cause == 'own_threads' and not victim.str.startswith('batch')")
    shares = loss.groupby("victim")["wait_s"].sum() / (15 * len(windows["time"].unique()))
    assert shares.to_dict() == pytest.approx({"shop/deployment/renderer": 0.063}, rel=0.25)
