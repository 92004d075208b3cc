"""The parts of the lost time add up."""

import pandas as pd

from featurestore.finding_records import LostTime
from featurestore.findings.lost_time import account_for_latency, account_for_waiting
from featurestore.findings.records import NoisyNeighbour
from featurestore.windows.pooling.pair_table import add_losses
from featurestore.windows.pooling.slices import LOSSES


def test_crowding_is_what_the_found_aggressors_leave():
    seconds = {"latency_pods_s": [20, 100], "latency_unexplained_s": 2, "wait_pods_s": [0, 30], "wait_memory_s": 4}
    workloads = pd.DataFrame(seconds, pd.Index(["api", "web"], name="workload")).reindex(columns=LOSSES)
    pairs = {"victim": "web", "signal": "latency", "verdict": ["found", "unknown"], "load_s": [60, 40], "wait_s": 10}
    assessments = add_losses(workloads, pd.DataFrame(pairs), observed_s=2 * 86_400).reset_index()
    costs = {"latency_cost_s_per_day": 30, "wait_s_per_day": 5}
    findings = [NoisyNeighbour(rank=1, victim="web", aggressor="hog", slowdown=1, **costs)]

    account = account_for_latency(findings, assessments)
    assert list(account.victims.items()) == [
        ("web", LostTime(51, {"hog": 30}, 20, 1)),
        ("api", LostTime(11, {}, 10, 1)),
    ]
    assert account.cluster == LostTime(62, {"hog": 30}, 30, 2)
    assert account_for_waiting(findings, assessments).cluster == LostTime(15, {"hog": 5}, 10, 0, {"memory": 4})
    assert account_for_waiting([], assessments[["workload"]]) is None
