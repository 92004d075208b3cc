"""After days of history, an installation says what is true today, and says the same everywhere."""

import json
import re

import httpx
import numpy as np
import pandas as pd
import pytest

from benchmarks.accuracy.inputs import run_command
from benchmarks.accuracy.weeks import follow_installation
from colocation_advisor import analyze
from colocation_advisor.server.metrics.findings import finding_metrics
from dashboards.generate import documents
from interference.registry.snapshot_file import load_snapshot
from pipeline.formats import format_lost
from testbed.simulation.weeks import ARRIVAL, FIX, OUTAGE, THIRD_BURST, simulate_weeks
from tests.support.metrics import samples
from tests.support.service import FakeBackend, serve_app
from tests.support.window_model import pod, service, to_windows

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def weeks():
    return simulate_weeks(seed=3)


def copy_story(weeks, story, name):
    rows = weeks[weeks["story"] == story].copy()
    for column in ("story", "workload", "pod", "node"):
        rows[column] = name + rows[column].str.removeprefix(story)
    return rows


def summarize(reports):
    return (
        reports["state"] + np.where(reports["alerts"], " alert", "") + np.where(reports["is_planned"], " plan", "")
    ).to_dict()


@pytest.mark.extended
def test_four_days_after_the_fixes(weeks):
    deleted = copy_story(weeks, "calmed", "deleted").query("hour < @FIX or not workload.str.endswith('worker')")
    blind = copy_story(weeks, "weekdays", "blind")
    blind.loc[blind["hour"] >= FIX, ["requests", "latency_sum_s"]] = np.nan
    windows = pd.concat([weeks.query("story in ('raised', 'calmed', 'nightly')"), deleted, blind])
    reports = follow_installation(windows[windows["hour"] >= FIX - 34], (FIX + 96,)).set_index("story")
    assert summarize(reports) == {
        "raised": "fixed",
        "calmed": "quiet",
        "deleted": "fixed",
        "nightly": "active plan",
        "blind": "not_measured plan",
    }
    assert reports["request_s"].drop("blind").tolist() == pytest.approx(
        reports["true_s"].drop("blind").tolist(), rel=0.3
    )
    assert np.isnan(reports.loc["blind", "request_s"])
    assert reports["crowding_s_per_day"].sum() == 0


@pytest.mark.extended
def test_new_aggressors_and_a_relapse_at_half_the_traffic_are_warnings_but_a_busy_cache_is_not(weeks):
    relapse = weeks.query("story == 'relapse' and hour >= @FIX - 34").copy()
    relapse.loc[relapse["hour"] >= ARRIVAL, ["requests", "latency_sum_s", "lost_s"]] /= 2
    windows = pd.concat([weeks.query("story in ('arrived', 'released', 'login', 'cache')"), relapse])
    reports = follow_installation(windows, (THIRD_BURST + 1,)).set_index("story").sort_values("rank")
    assert reports["severity"].ne("info").tolist() == [True] * 4 + [False]
    # One of three replicas is slow for about half of the time, so twice the latency is an impact below 25 %.
    assert reports["alerts"].tolist() == [True] + [False] * 4
    assert (reports.index[0], reports.index[-1]) == ("login", "cache")
    assert reports["request_s"].tolist() == pytest.approx(reports["true_s"].tolist(), rel=0.3)


@pytest.mark.extended
def test_all_outputs_have_the_same_loss_despite_a_gap_and_repeated_and_late_windows(weeks, tmp_path):
    windows = weeks.query(f"story == 'relapse' and {OUTAGE[0] - 24} <= hour < {OUTAGE[1] + 12}")
    for part in (windows[windows["hour"] % 6 >= 1], windows):
        part.drop(columns=["story", "hour", "lost_s"]).to_parquet(tmp_path / "windows.parquet", index=False)
        run_command(tmp_path, "import", "windows", str(tmp_path / "windows.parquet"), "--cluster", "c1")
        run_command(tmp_path, "learn")
    document = json.loads(run_command(tmp_path, "findings", "-o", "json"))
    lost_s = document["findings"][0]["request_s"]
    assert lost_s == pytest.approx(windows.query(f"hour >= {OUTAGE[1]}")["lost_s"].sum(), rel=0.1)

    query = f"""SELECT sum(request_s) AS s FROM hourly_loss
        WHERE cause = 'neighbour' AND hour >= '{document["since"]}'
        UNION ALL SELECT sum(time_lost_s) FROM findings WHERE cause = 'neighbour'"""
    assert json.loads(run_command(tmp_path, "sql", query, "-o", "json")) == [{"s": pytest.approx(lost_s)}] * 2
    assert re.search(rf"% +{format_lost(lost_s)}\n", run_command(tmp_path, "findings", "--verbose"))
    snapshot = load_snapshot(next(tmp_path.glob("*.snapshot")))
    with serve_app(FakeBackend(snapshot).app()) as url:
        assert f'"number">{format_lost(lost_s)}<' in httpx.get(f"{url}/v1/pages/overview").text
    metrics = samples(finding_metrics(snapshot, 100))
    exported = {name: value for (name, labels), value in metrics.items() if "unexplained" not in str(labels)}
    names = re.findall(r"colocation_\w*time_lost_seconds", documents()["findings.json"])
    assert {round(exported[name] / lost_s, 6) for name in names} == {1}
    week = " ".join(run_command(tmp_path, "findings", "--days", "7").split())
    assert "gap in the data: 2026-01-12 05:00 to 2026-01-15 05:00 UTC (3 d)" in week


def analyze_pods(*pods):
    windows = to_windows(*pods).to_pandas()
    return analyze(windows.assign(time=windows["time"] + pd.Timedelta(days=20_000)))


@pytest.mark.extended
@pytest.mark.parametrize(("days", "state"), [([0, 0, 1, 1], "active"), ([1, 1, 0, 0], "quiet")])
def test_calm_days_change_only_the_state_of_a_steady_neighbour(days, state):
    wait = 0.004 + 0.2 * np.repeat(days, 288)
    web = pod("web", "a", cpu_cores=0.2, cpu_pressure=wait, node_cpu_cores=4.0)
    result = analyze_pods(web, pod("hog", "a", cpu_cores=np.full_like(wait, 3.5)))
    assert (result.verdicts["verdict"].item(), result.to_dict()["findings"][0]["state"]) == ("found", state)


@pytest.mark.extended
def test_a_slow_hypervisor_and_a_log_shipper_are_neither_neighbours_nor_crowding():
    rng = np.random.default_rng(0)
    pods = []
    for node in "abcd":
        steal, fault, batch = np.repeat(rng.random((3, 30)) < 0.25, 4, axis=1)
        slow = 1 + 0.5 * steal * (node == "a")
        machine = {"node_cpu_cores": 4.0, "node_steal_ratio": 1 - 1 / slow}
        pods += [service(name, node, np.log(slow), cpu_cores=slow, **machine) for name in ("cart", "search")]
        large = f"large-{node}"
        pods.append(service("web", large, 0.4 * fault, cpu_cores=0.5, cpu_pressure=0.2 * fault, node_cpu_cores=32.0))
        pods += [pod("shipper", large, cpu_cores=0.02 + 0.18 * fault), pod("batch", large, cpu_cores=4.0 * batch)]
    result = analyze_pods(*pods)
    assert result.findings.empty
    assert set(result.hourly_loss["cause"]) == {"slow_node", "unexplained"}


@pytest.mark.extended
def test_the_report_names_a_victims_own_gap(weeks):
    windows = weeks.query("story == 'relapse' and hour < 24").copy()
    windows.loc[windows["hour"].between(6, 9, "left"), ["requests", "latency_sum_s"]] = np.nan
    is_missing = windows["hour"].between(9, 14, "left") & windows["workload"].str.endswith("web")
    result = analyze(windows[~is_missing])
    assert result.to_dict()["findings"][0]["measured_hours"] == 16
    assert "relapse/web (8 h)" in " ".join(repr(result).split())


@pytest.mark.extended
def test_one_hour_of_long_windows_is_called_too_short(weeks, tmp_path, capsys):
    weeks.query("story == 'relapse' and hour < 1").to_parquet(tmp_path / "windows.parquet", index=False)
    run_command(tmp_path, "import", "windows", str(tmp_path / "windows.parquet"), "--cluster", "c1")
    run_command(tmp_path, "learn")
    for text in (capsys.readouterr().err, run_command(tmp_path, "findings")):
        assert "history is too short" in " ".join(text.split())
