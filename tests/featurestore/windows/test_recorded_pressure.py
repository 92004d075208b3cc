"""The window model on real programs with the kernel's pressure, against the slowdowns that their clients measured."""

import pandas as pd
import pyarrow.parquet as pq
import pytest

from featurestore.windows.analysis import analyze_windows

PAIR = ["victim", "aggressor"]


@pytest.mark.parametrize(
    ("recording", "aggressors"),
    # On two cores, the steady neighbour `packer` is mostly missed.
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
    assert found["low"].min() > (0.0 if recording == "threads" else 0.05)  # There, one true pair has only +13 %.
    assert "batch/deployment/scavenger" not in set(found["aggressor"])
