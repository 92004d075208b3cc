"""The interference profiles of the nine recorded functions agree with the slowdowns that were measured directly."""

import numpy as np
import pandas as pd
import pytest

from colocation_advisor.demo import replay_environment, run
from colocation_advisor.demo.recording import load_recording
from featurestore.arrow_conversion import to_frame
from jobs import config
from testbed.locations import NINE_FUNCTIONS

pytestmark = pytest.mark.slow


@pytest.mark.extended
def test_profiles_agree_with_the_direct_measurements(tmp_path):
    recording = load_recording(directory=NINE_FUNCTIONS)
    with replay_environment.replay(recording, tmp_path) as settings:
        _, snapshot = run.collect_and_learn(recording, config.load_settings(settings))
    profiles = (
        to_frame(snapshot["workload_summaries"]).set_index("workload").loc[sorted(recording.manifest["functions"])]
    )
    assert profiles["class_source"].tolist() == ["measured"] * 9
    expected = {"data/backup": "disk", "media/stream": "network", "media/thumbnail": "cpu", "media/transcode": "cpu"}
    assert profiles["dominant"][list(expected)].to_dict() == expected

    pairs = pd.DataFrame(recording.measured)
    pairs["squared_margin"] = ((pairs["slowdown"] - pairs["low"]) / 8) ** 2
    for role, score, name in (
        ("aggressor", "slowdown_caused", "noisy"),
        ("victim", "slowdown_suffered", "sensitive"),
    ):
        truth = pairs.groupby(role)["slowdown"].mean()
        assert profiles[score].corr(truth, method="spearman") >= 0.8
        # The measurements decide a class unless the interval of their mean includes the threshold.
        is_decided = (truth - 0.05).abs() > np.sqrt(pairs.groupby(role)["squared_margin"].sum())
        has_class = profiles["interference_class"].isin([name, "both"])
        assert is_decided.sum() >= 8
        assert has_class[is_decided].to_dict() == (truth[is_decided] > 0.05).to_dict()
