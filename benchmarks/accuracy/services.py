"""The rows for the window model: recorded and simulated services."""

from functools import partial
from typing import Final

import numpy as np
import pandas as pd

from benchmarks.accuracy.inputs import (
    OWN_INPUTS,
    RECORDINGS,
    drop_kind,
    read_recording,
    scan_samples,
)
from benchmarks.accuracy.scoring import (
    PAIR,
    SEEDS,
    ScorecardRow,
    Scores,
    label_measured,
    label_simulated,
    read_accusations,
    score_pairs,
    score_share,
)
from colocation_advisor import Result, analyze, datasets, scan
from colocation_advisor.demo import service_scan
from featurestore.array_types import Floats
from pipeline.collectors.windows.survey import choose_window_length
from testbed.simulation.independent import servicesim
from testbed.simulation.services import Scenario, simulate_services
from testbed.simulation.situations import SITUATIONS, simulate_situation

#: A simulated pair should be found if it shared a node for this long.
MIN_SHARED_MINUTES: Final = 60
#: Monday, 2026-01-05 00:00 UTC.
_MONDAY_S: Final = 1_767_571_200


def score_simulation(result: Result, slowdowns: pd.DataFrame) -> Scores:
    """Score a result against each pair's true ``slowdown`` and ``shared_minutes``. Other pairs are harmless."""
    windows = result.windows
    slowdowns = slowdowns.assign(has_met=slowdowns["shared_minutes"] >= MIN_SHARED_MINUTES)
    truth = label_simulated(slowdowns, sorted(windows["workload"].unique()))
    return _score_result(result, truth)


def _score_result(result: Result, truth: pd.DataFrame) -> Scores:
    return score_pairs(result.verdicts, truth, result.windows, read_accusations(result.to_dict()))


def _measure_demo() -> Scores:
    with datasets.demo_cluster() as (url, options):
        result = scan(url, **options)
    truth = label_measured(pd.read_json(service_scan.DIRECTORY / "measured.json"))
    return _score_result(result, truth)


def _measure_pressure(name: str) -> Scores:
    directory = OWN_INPUTS / "pressure" / name
    result = analyze(pd.read_parquet(directory / "windows.parquet"))
    truth = label_measured(pd.read_csv(directory / "truth.csv"))
    return _score_result(result, truth)


def _measure_recording(name: str, timer: str) -> Scores:
    """Score sizes and targets by one `timer`. A finding is right if the server's or the client's timer shows it."""
    directory = RECORDINGS / name
    events = pd.read_csv(directory / "events.csv").set_index("event")["time"]
    since = int(events["history"])
    until = int(events["history_end"])
    result = scan_samples(read_recording(directory / "recording.jsonl.xz", since - 20, until), since, until)

    measured = pd.read_csv(directory / "truth.csv")
    by_timer = {
        each: label_measured(measured.assign(slowdown=measured[each], low=measured[f"{each}_low"]))
        for each in ("server", "client")
    }
    truth = by_timer[timer].assign(is_harmful=by_timer["server"]["is_harmful"] | by_timer["client"]["is_harmful"])
    if "together" in measured:
        truth["is_target"] &= measured["together"] == 1
    truth["is_target"] &= ~truth["victim"].str.startswith("batch/")  # Batch work has no clients.
    full_names = {drop_kind(workload): workload for workload in result.windows["workload"].unique()}
    return _score_result(result, truth.replace(dict.fromkeys(PAIR, full_names)))


def _measure_calm_weekend(seed: int) -> Scores:
    """Scan on Monday. The aggressor is busy all week, but does no harm at the weekend's fifth of the traffic."""
    minutes = 7 * 1440
    times = _MONDAY_S + 60 * np.arange(minutes + 1)
    rng = np.random.default_rng(seed)
    hog_is_busy, decoy_is_busy = np.repeat(rng.random((2, minutes // 20)) < 1 / 3, 20, axis=1)
    is_weekday = np.arange(minutes) < 5 * 1440
    request_rate = np.where(is_weekday, 20.0, 4.0)
    samples: list[str] = []

    def add_counter(metric: str, rates: Floats, pod: str, node: int) -> None:
        series = f'{metric}{{namespace="shop",pod="{pod}",container="app",node="n{node}"}}'
        totals = np.r_[0.0, 60 * np.cumsum(rates)]
        samples.extend(f"{series} {total} {time}" for total, time in zip(totals, times, strict=True))

    cpu = "container_cpu_usage_seconds_total"
    add_counter(cpu, 3.0 * hog_is_busy, "hog-0", 0)
    add_counter(cpu, 3.0 * decoy_is_busy, "decoy-0", 1)
    for node, slowdown in enumerate((0.5, 0.0)):
        latency_s = 0.04 * (1 + slowdown * hog_is_busy * is_weekday) * rng.lognormal(0, 0.1, minutes)
        add_counter(cpu, request_rate / 100, f"web-{node}", node)
        add_counter("http_server_request_duration_seconds_count", request_rate, f"web-{node}", node)
        add_counter("http_server_request_duration_seconds_sum", request_rate * latency_s, f"web-{node}", node)
    truth = {"victim": "shop/statefulset/web", "aggressor": "shop/statefulset/hog", "slowdown": 0.5}
    result = scan_samples(samples, int(times[0]), int(times[-1]))
    return score_simulation(result, pd.DataFrame([truth]).assign(shared_minutes=minutes))


def _measure_situation(name: str, seed: int) -> Scores:
    situation = simulate_situation(name, seed)
    result = analyze(situation.windows.to_pandas())
    windows = result.windows
    slowdowns = pd.Series(situation.slowdowns, name="slowdown").rename_axis(PAIR).reset_index()
    truth = label_simulated(slowdowns.assign(has_met=True), sorted(windows["workload"].unique()))
    if situation.targets:
        truth["is_target"] = pd.MultiIndex.from_frame(truth[PAIR]).isin(list(situation.targets))
        truth["is_harmful"] |= truth["is_target"]  # An aggressor of the tail can add less than 5 % to the mean.
    scores = _score_result(result, truth)
    if situation.nodes:
        causes = result.other_causes
        causes = causes[causes["cause"].isin(["slow_node", "overcommitted_node"])]
        causes = causes[~causes["node"].isin(situation.borderline_nodes)]
        is_right = causes["node"].map(situation.nodes).eq(causes["cause"])
        scores["precision of nodes"] = score_share(is_right)
        scores["recall of nodes"] = score_share(pd.Series(list(situation.nodes)).isin(causes["node"][is_right]))
    if name in ("steady", "incident", "scanner"):
        targets = truth[truth["is_target"]].merge(result.verdicts, "left", PAIR)
        scores["found or suspected"] = score_share(targets["verdict"].isin(["found", "suspected"]))
    return scores


def _measure_mixed_cluster(harmful_share: float, seed: int) -> Scores:
    history = simulate_services(Scenario(seed=seed, window_s=300, harmful_share=harmful_share))
    return score_simulation(analyze(history.windows.to_pandas()), history.truth)


def _measure_short_bursts(seed: int) -> Scores:
    """Analyse bursts of 90 s on average, in the windows that a scan chooses for one day of 1,000 pods.

    Only twelve nodes are simulated, because a victim's fit depends on its own nodes and on the length of the windows.
    """
    day_s = 86_400
    window_s = choose_window_length(1_000 * day_s, resolution_s=30, samples_per_pod_second=1.0)
    scenario = Scenario(seed=seed, duration_s=day_s, window_s=window_s, step_s=30, burst_s=90)
    history = simulate_services(scenario)
    result = analyze(history.windows.to_pandas())
    # Services harm each other too, but their load changes slowly, so they would hide the loss of the bursts.
    has_bursts = history.truth["aggressor"].str.startswith(("worker", "job"))
    has_met = history.truth["shared_minutes"] >= MIN_SHARED_MINUTES
    truth = label_simulated(
        history.truth.assign(has_met=has_met & has_bursts), sorted(result.windows["workload"].unique())
    )
    return _score_result(result, truth)


def _measure_servicesim(seed: int) -> Scores:
    windows, truth = servicesim.simulate(seed)
    return score_simulation(analyze(windows), truth)


ROWS: Final = (
    ScorecardRow("services, recorded: demo", _measure_demo),
    ScorecardRow("services, recorded: two nodes", partial(_measure_pressure, "two-nodes")),
    ScorecardRow("services, recorded: two cores", partial(_measure_pressure, "two-cores")),
    ScorecardRow("services, recorded: threads", partial(_measure_pressure, "threads")),
    ScorecardRow("services, recorded: application", partial(_measure_recording, "application", "client")),
    ScorecardRow("services, recorded: six programs", partial(_measure_recording, "real-programs", "server")),
    ScorecardRow("services, recorded: decoys", partial(_measure_recording, "decoys", "client")),
    ScorecardRow("services: calm weekend", _measure_calm_weekend, SEEDS),
    *(
        ScorecardRow(f"services: {name.replace('_', ' ')}", partial(_measure_situation, name), SEEDS)
        for name in SITUATIONS
    ),
    ScorecardRow("services: mixed cluster", partial(_measure_mixed_cluster, 0.2), SEEDS),
    ScorecardRow("services: harmless cluster", partial(_measure_mixed_cluster, 0.0), SEEDS),
    ScorecardRow("services: short bursts in a large scan", _measure_short_bursts, SEEDS),
    ScorecardRow("services: servicesim", _measure_servicesim, SEEDS),
)
