"""The share of prewarmed pods, and what they save."""

import pandas as pd

from featurestore.records.finding_parts import PodStarts
from featurestore.store.pod_starts import summarize_pods


def test_half_a_day_with_one_prewarmed_start_that_saved_three_seconds():
    rows = [
        (128, "wsk0-1-a-f", 500, 1, 4.0, 0, 10),
        (256, "wsk0-2-a-f", 25, 1, 4.0, 20, 30),
        (256, "wsk0-3-prewarm-nodejs20", 50, 1, 1.0, 40, 50),
        (256, "", 25, 0, None, 60, 43_200),
    ]
    pods = pd.DataFrame(rows, columns=["memory_mb", "pod", "activations", "starts", "start_s", "first", "last"])
    expected = PodStarts(
        own_share=0.25, prewarmed_share=0.5, memory_mb=256, unshared_memory_mb=288, saved_s_per_day=6
    )
    assert summarize_pods(pods.assign(function="a/f", kind="nodejs:20"), {272}) == {"a/f": expected}
