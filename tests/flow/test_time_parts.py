"""Test, through the commands, where the time of a function's runs went, and which of its rises are problems."""

import json
from datetime import UTC, datetime, timedelta
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from tests.support.functions.traced_cluster import TracedCluster
from tests.support.functions.traces import CLIENT, START, request, resource, span

pytestmark = pytest.mark.slow

NAME = "shop/resize"
STAGED = Path(__file__).parents[1] / "inputs" / "staged_faults"


def draw_runs(hours, seed=0):
    """A run every ten seconds waits 5 ms and takes 200 ms, half of it on a CPU. One in a hundred starts cold."""
    rng = np.random.default_rng(seed)
    second = np.sort(rng.uniform(0, 3600 * hours, 360 * hours))
    columns = {
        "wait_ms": 5.0,
        "init_ms": 400.0 * (rng.random(len(second)) < 0.01),
        "cpu_ms": 100.0,
        "other_ms": 100.0,
    }
    return pd.DataFrame(
        {"second": second, "hour": second / 3600, "noise": rng.lognormal(0, 0.1, len(second)), **columns}
    )


def learn(home, runs):
    cluster = TracedCluster(home)
    start = (1000 * (START.timestamp() + runs["second"])).round().astype("int64")
    duration = (runs["init_ms"] + (runs["cpu_ms"] + runs["other_ms"]) * runs["noise"]).round().astype("int64")
    table = runs[["wait_ms", "init_ms"]].assign(start=start, end=start + duration, function=NAME, node="n1", pod="p1")
    cluster.import_text("activations", table.rename_axis("activation_id").to_csv())
    cores = (runs["cpu_ms"] * runs["noise"]).groupby(start // 60_000 * 60_000).sum() / 60_000
    windows = cores.rename("cpu_cores").rename_axis("time").reset_index().assign(workload=NAME, pod="p1", node="n1")
    cluster.import_text("windows", windows.to_csv(index=False))
    cluster.run("learn")
    return cluster


def ask(cluster, since_h, until_h, workload=NAME, start=START):
    since, until = ((start + timedelta(hours=hours)).isoformat() for hours in (since_h, until_h))
    answer = cluster.read_json("findings", "--workload", workload, "--since", since, "--until", until)["breakdown"]
    own = [step for step in answer["steps"] if step["depth"] == 0]
    assert all(step["usual_s"] >= 0 and step["actual_s"] >= 0 for step in answer["steps"])
    for column, total in (("usual_s", "usual_latency_s"), ("actual_s", "mean_latency_s")) if own else ():
        assert sum(step[column] for step in own) == pytest.approx(answer[total])
    rises = pd.Series([step["actual_s"] - step["usual_s"] for step in own], [step["kind"] for step in own], float)
    return answer, rises.groupby(level=0).sum()


def list_causes(cluster):
    return [problem["cause"] for problem in cluster.read_findings()["problems"]]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("column", "part", "cause", "words", "advice"),
    [
        ("wait_ms", "waiting_to_start", "queue", "ms more waiting to start, mainly because of", "concurrency"),
        ("init_ms", "cold_start", "cold_starts", "ms more in cold starts, mainly because more runs started", "warm"),
        ("cpu_ms", "own_work", "own_work", "ms more of its own work, mainly because of more CPU time", "Profile"),
        ("other_ms", "itself", "unexplained", "ms more that no metric shows, mainly for an unknown reason", "inside"),
    ],
)
def test_a_rise_in_any_part_is_named_and_listed_without_an_alert(tmp_path, column, part, cause, words, advice):
    runs = draw_runs(6)
    runs.loc[runs["hour"].between(3, 3.5), column] += 600
    cluster = learn(tmp_path, runs)
    answer, rises = ask(cluster, 3, 3.5)
    assert rises.pop(part) == pytest.approx(0.6, rel=0.1)
    assert rises.abs().max() < 0.05
    assert (answer["main_cause"], words in answer["summary"]) == (cause, True)
    findings = cluster.read_findings()
    [problem] = findings["problems"]
    assert (problem["cause"], findings["alerts"]) == (cause, [])
    assert advice in findings["plan"][problem["action"]]["title"]
    assert "not notably slower" in ask(cluster, 1, 2)[0]["summary"]

    cluster.store.write(
        lambda con: con.execute("DELETE FROM windows; DELETE FROM activations; DELETE FROM activation_usage")
    )
    assert ask(cluster, 3, 3.5)[1][part] == pytest.approx(0.3, rel=0.2), "the record has the mean of the hour"
    cluster.store.write(lambda con: con.execute("DELETE FROM hourly_loss WHERE source = 'parts'"))
    answer, rises = ask(cluster, 3, 3.5)
    assert rises.empty and answer["mean_latency_s"], "an older release stored no parts"


@pytest.mark.extended
@pytest.mark.parametrize("seed", [1, 2])
def test_what_repeats_each_day_is_routine_unless_it_is_much_worse(tmp_path, seed):
    """Each day has a cold hour, an hour of heavy work and one of large inputs. They begin a few minutes apart."""
    runs = draw_runs(72, seed)
    clock = (runs["hour"] + np.random.default_rng(seed).uniform(-0.1, 0.1, 3)[(runs["hour"] // 24).astype(int)]) % 24
    runs.loc[clock.between(3, 4), ["init_ms", "wait_ms"]] = 700.0
    runs.loc[clock.between(9, 10), "cpu_ms"] *= 6
    runs.loc[clock.between(15, 16), "other_ms"] *= 6
    for name in ("routine", "worse"):
        (tmp_path / name).mkdir()
    cluster = learn(tmp_path / "routine", runs)
    assert list_causes(cluster) == []
    assert ask(cluster, 57, 58)[1].idxmax() == "own_work"

    runs.loc[runs["hour"].between(57, 58), "cpu_ms"] *= 4
    assert list_causes(learn(tmp_path / "worse", runs)) == ["own_work"]


@pytest.mark.extended
@pytest.mark.parametrize(("node_type", "causes"), [("small", []), ("large", ["unexplained"])])
def test_runs_on_a_slower_type_of_node_are_routine(tmp_path, node_type, causes):
    """For an hour, the runs are on a second node, and take three times as long."""
    runs = draw_runs(6)
    has_moved = runs["hour"].between(3, 4)
    start = (1000 * (START.timestamp() + runs["second"])).round().astype("int64")
    end = start + (200 * runs["noise"] * (1 + 2 * has_moved)).astype("int64")
    places = {"node": np.where(has_moved, "n2", "n1"), "node_type": np.where(has_moved, node_type, "large")}
    table = pd.DataFrame({"function": NAME, "start": start, "end": end, **places})
    cluster = TracedCluster(tmp_path)
    cluster.import_text("activations", table.rename_axis("activation_id").to_csv())
    cluster.run("learn")
    assert list_causes(cluster) == causes
    assert ask(cluster, 3, 4)[1]["itself"] == pytest.approx(0.4, rel=0.1)


@pytest.mark.extended
def test_parallel_calls_count_once_and_end_with_their_run(tmp_path):
    """A run of 100 ms makes two calls at once for 60 ms. For a while, the database takes 500 ms longer.

    One call outlasts each run, and the clock of the callee's node is a minute ahead.
    """
    lines = []
    for number in range(1, 2_000):
        at = 3_000 * number
        added = 500 * (3_600_000 <= at < 4_800_000)
        spans = [span(1, at, at + 100 + added, trace=number)]
        for child, host, since, until in (
            (2, "db", 10, 70 + added),
            (3, "cache", 10, 70),
            (4, "log", 99 + added, 5_000),
        ):
            fields = {
                "trace": number,
                "parent": 1,
                "kind": CLIENT,
                "attributes": {"server.address": f"{host}.example"},
            }
            spans.append(span(child, at + since, at + until, **fields))
        lines.append(request(resource("resize"), *spans))
        lines.append(
            request(resource("audit", node="node-2"), span(5, at + 60_000, at + 60_020, trace=number, parent=4))
        )
    cluster = TracedCluster(tmp_path)
    cluster.import_text("activations", "".join(lines))
    cluster.run("learn")
    answer, rises = ask(cluster, 1, 4 / 3)
    assert rises["calls"] == pytest.approx(0.5, rel=0.05)
    assert sum(step["usual_s"] for step in answer["steps"] if step["kind"] == "calls") == pytest.approx(0.061)
    assert (answer["place"], list_causes(cluster)) == ("db.example", ["dependency"])


@pytest.mark.extended
def test_three_runs_without_a_wait_or_a_pod_say_what_was_not_measured(tmp_path):
    cluster = TracedCluster(tmp_path)
    at = round(1000 * START.timestamp())
    rows = [f"{n},{NAME},{at + 600_000 * n},{at + 600_000 * n + length}" for n, length in enumerate([100, 100, 900])]
    cluster.import_text("activations", "\n".join(["activation_id,function,start,end", *rows]))
    cluster.run("learn")
    answer, rises = ask(cluster, 0.3, 0.4)
    assert rises.to_dict() == {"itself": pytest.approx(0.8)}
    assert all(metric in " ".join(answer["notes"]) for metric in ("wait_ms", "client spans", "container_cpu_usage"))
    assert list_causes(cluster) == []


def test_the_staged_faults_of_real_programs_are_named_with_their_size(tmp_path):
    truth = json.loads((STAGED / "truth.json").read_text())
    cluster = TracedCluster(tmp_path)
    cluster.run("import", "activations", str(STAGED / "spans.jsonl.gz"), "--cluster", "c")
    cluster.run("import", "windows", str(STAGED / "windows.csv"), "--cluster", "c")
    cluster.run("learn")
    since = datetime.fromtimestamp(truth["since"], UTC)
    for name, fault in truth["faults"].items():
        answer, rises = ask(cluster, 0, (truth["until"] - truth["since"]) / 3600, name, since)
        assert rises.idxmax() == fault["part"], answer["summary"]
        assert rises.max() == pytest.approx(fault["added_s"], rel=1 / 3)
    findings = cluster.read_findings()
    [cold] = [problem for problem in findings["problems"] if problem["cause"] == "cold_starts"]
    assert "warm" in findings["plan"][cold["action"]]["title"], "another fault at that time is not its cause"
