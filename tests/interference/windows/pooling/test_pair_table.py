"""From the pooled evidence on a pair to its size and verdict."""

import numpy as np
import pandas as pd
import pytest

from interference.windows.pooling.pair_table import judge_pairs
from interference.windows.types import WindowOptions
from tests.support.services.sample_incidents import HOG, WEB, build_kill
from tests.support.window_model import evidence_row, waiting_row


def measured(comparison, slowdown, error=0.01):
    return {f"{comparison}_information_cpu": error**-2, f"{comparison}_shift_cpu": slowdown / error**2}


def judge(rows, window_s=300, incidents=()):
    evidence = pd.DataFrame(rows)
    latency = pd.DataFrame([row for row in rows if "stretch" not in row])
    waiting = pd.DataFrame([row for row in rows if "stretch" in row])
    pairs = judge_pairs(latency, waiting, [("web", "web")], window_s, WindowOptions(), incidents)
    return pairs.set_index("aggressor").loc[evidence["aggressor"].unique()]


@pytest.mark.slow
def test_each_kind_of_evidence_gets_its_reason():
    cases = [
        ("clear_effect", evidence_row(0.3, remote_slowdown=0.2)),
        ("clear_effect", evidence_row(0.3, aggressor="web")),
        ("no_effect", evidence_row(0.0, 0.058)),  # 1.645 standard errors are just below 10 %.
        ("brief_overlap", evidence_row(0.0, 0.063)),
        ("brief_overlap", evidence_row(0.0, **measured("levels", 0.0, 0.13))),
        ("levels_disagree", evidence_row(0.0, **measured("levels", 0.15, 0.05))),
        ("levels_only", evidence_row(0.0, **measured("levels", 0.3))),
        ("levels_only", evidence_row(0.0, **measured("pods", 0.3))),
        ("levels_only", evidence_row(0.0, varies_cpu=0, **measured("pods", 1.5, 0.25))),
        ("too_little_evidence", evidence_row(0.0, 0.063, effective_overlaps=10)),
        ("no_control", evidence_row(0.3, varies_cpu=0)),
        ("steady_usage", evidence_row(0.3, varies_cpu=0, **measured("pods", 0.0))),
        ("shared_cause", evidence_row(0.0, remote_slowdown=0.2)),
        ("too_many_neighbours", evidence_row(0.0, usable_cpu=0)),
        ("cpu_pressure_only", waiting_row(0.0, victim="db")),
        ("adds_load", evidence_row(0.0, load_slowdown=0.06, load_error=0.02)),
        ("adds_load", evidence_row(0.0, load_slowdown=0.02, load_error=0.02)),
        ("no_effect", evidence_row(0.0, load_slowdown=0.02, load_error=0.01)),
        ("brief_overlap", evidence_row(-0.1, 0.07)),
        ("light_user", evidence_row(0.2, usage_cpu=0.24)),
        ("clear_effect", evidence_row(0.2, usage_cpu=0.26)),
        ("clear_effect", evidence_row(0.2, usage_cpu=0.24, usage_disk=0.6)),
        ("usage_too_small", evidence_row(0.2, usage_cpu=0.1)),
        *[("no_effect", evidence_row(0.0, 0.002))] * 40,
    ]
    rows = [row | {"aggressor": row["aggressor"].replace("hog", str(index))} for index, (_, row) in enumerate(cases)]
    pairs = judge(rows)
    assert pairs["reason"].tolist() == [reason for reason, _ in cases]
    assert pairs["slowdown"].notna().equals(pairs["status"] == "observed")


@pytest.mark.slow
def test_agreeing_levels_change_the_verdict_but_not_the_probability():
    agreed = judge([evidence_row(0.17, 0.05, **measured("levels", 0.15))]).iloc[0]
    alone = judge([evidence_row(0.17, 0.05, **measured("levels", 0.15, 0.1))]).iloc[0]
    assert (agreed["reason"], alone["reason"]) == ("levels_agree", "likely")
    assert agreed["probability"] == alone["probability"]


@pytest.mark.parametrize(
    ("aggressor", "rose_in_incidents", "reason"),
    [
        (WEB, True, "bystander"),
        (WEB, False, "clear_effect"),
        (HOG, True, "clear_effect"),
        ("job", True, "clear_effect"),
    ],
)
def test_a_victim_that_was_busy_mainly_during_incidents_is_not_accused(aggressor, rose_in_incidents, reason):
    row = evidence_row(0.3, victim="db", aggressor=aggressor, rose_in_incidents=rose_in_incidents)
    assert judge([row], incidents=[build_kill()]).query("victim == 'db'")["reason"].tolist() == [reason]


def test_the_load_curve_raises_a_size_but_never_lowers_one():
    rows = [evidence_row(0.3, aggressor=str(size), load_slowdown=size, load_error=0.01) for size in (0.1, 0.6)]
    assert judge(rows)["slowdown"].tolist() == pytest.approx([0.3, 0.6], rel=0.03)


def test_waiting_decides_only_what_latency_leaves_open():
    rows = []
    for name, error in (("clear", 0.01), ("noisy", 0.5)):
        rows += [evidence_row(0.3, error, aggressor=name), waiting_row(0.9, aggressor=name)]
    assert judge(rows)["reason"].tolist() == ["clear_effect", "wait_rises"]


def test_the_tail_can_blame_but_not_clear():
    cases = {
        "tail": (evidence_row(0.0, remote_slowdown=0.1), evidence_row(0.2), "found"),
        "mean": (evidence_row(0.3), evidence_row(0.0), "found"),
        "noisy mean": (evidence_row(0.0, 0.5), evidence_row(0.2), "found"),
        "harmless tail": (evidence_row(0.0, 0.5), evidence_row(0.0), "unknown"),
        "open tail": (evidence_row(0.0), evidence_row(0.045), "unknown"),
        "steady": (evidence_row(0.0), evidence_row(0.0, varies_cpu=0, **measured("pods", 0.3)), "cleared"),
        "small": (evidence_row(0.3, usage_cpu=0.1), evidence_row(0.2), "unknown"),
    }
    rows = []
    for name, (mean, tail, _) in cases.items():
        rows += [mean | {"aggressor": name}, tail | {"aggressor": name, "signal": "slow_requests"}]
    pairs = judge(rows)
    assert pairs["verdict"].to_dict() == {name: case[2] for name, case in cases.items()}
    assert pairs.loc["tail", ["slowdown", "slow_request_increase"]].tolist() == pytest.approx([0, 1], abs=0.03)


def test_the_levels_give_the_size_if_they_are_larger():
    rows = [evidence_row(0.4, aggressor=str(size), **measured("levels", size)) for size in (0.3, 0.55)]
    assert judge(rows)["slowdown"].tolist() == pytest.approx([0.4, 0.55], rel=0.03)


def test_short_bursts_raise_the_size():
    pairs = judge([evidence_row(0.4, burst_windows=2)], window_s=60)
    assert pairs["slowdown"].tolist() == pytest.approx([0.4 * 17 / 16], rel=0.015)
    assert pairs["high"].to_numpy() == pytest.approx(0.4 * np.exp(1.645 * 0.15) * 1.5, rel=0.03)
