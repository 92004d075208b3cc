"""Test, through the commands, the class of a function with few runs: what it rests on, and what it lacks."""

import io
import json

import numpy as np
import pandas as pd
import pytest

from benchmarks.accuracy.inputs import run_command

pytestmark = pytest.mark.slow

START_S = 1_790_000_040
WINDOW_S = 15
#: The CPU usage of a pod's runtime between runs.
IDLE_CORES = 0.004


def runs_of(function, cores, starts, version="0.0.1", **more):
    """Runs of two seconds in one pod for each version."""
    columns = {"function": function, "pod": f"{function[2:]}-{version}", "node": "n1", "version": version}
    return pd.DataFrame({"start": np.array(starts, float), "cores": cores, **columns, **more})


def count_windows(runs, node_cores, lag_s):
    """Return what the counters of the pods show, from a minute before the first run to a minute after the last."""
    ends = np.arange(-4, runs["start"].max() // WINDOW_S + 6) * WINDOW_S
    windows = []
    for (pod, function), own in runs.dropna(subset="cores").groupby(["pod", "function"]):
        starts = own["start"].to_numpy()[:, None] + lag_s
        busy = (np.minimum(starts + 2, ends) - np.maximum(starts, ends - WINDOW_S)).clip(0).sum(axis=0)
        cores = IDLE_CORES + own["cores"].iloc[0] * busy / WINDOW_S
        columns = {"seconds": WINDOW_S, "workload": function, "pod": pod, "node": "n1", "node_cpu_cores": node_cores}
        windows.append(
            pd.DataFrame({"time": 1000 * (START_S + ends.astype(int) - WINDOW_S), "cpu_cores": cores, **columns})
        )
    return pd.concat(windows)


def learn(folder, *parts, node_cores=1, declared=None, lag_s=0):
    """Import the runs, and return the table of workloads. No run overlaps another, so nobody may be accused."""
    runs = pd.concat(parts, ignore_index=True)
    times = {name: (1000 * (START_S + runs["start"] + s)).astype("int64") for name, s in (("start", 0), ("end", 2))}
    tables = {
        "activations": runs.assign(**times).drop(columns="cores").rename_axis("activation_id").reset_index(),
        "placements": runs[["pod", "node"]]
        .assign(workload=runs["function"], start=1000 * (START_S - 90))
        .drop_duplicates(),
        "windows": count_windows(runs, node_cores, lag_s),
    }
    if declared:
        tables["profiles"] = pd.DataFrame(declared.items(), columns=["function", "cpu_cores"])
    for kind, table in tables.items():
        table.to_csv(folder / f"{kind}.csv", index=False)
        run_command(folder, "import", kind, str(folder / f"{kind}.csv"), "--cluster", "lab")
    run_command(folder, "learn", "--full")
    assert json.loads(run_command(folder, "findings", "-o", "json"))["problems"] == []
    assert "found" not in run_command(folder, "interference", "-o", "csv")
    table = run_command(folder, "workloads", "-o", "csv")
    return pd.read_csv(io.StringIO(table), index_col="workload", keep_default_na=False)


BUSY = pd.concat(runs_of(f"w/busy{i}", 1.0, np.arange(2 * i, 900, 30)) for i in range(3))


def test_the_only_function_lacks_neighbours(tmp_path):
    row = learn(tmp_path, runs_of("w/once", 0.9, [20])).loc["w/once"]
    assert (row["interference_class"], row["class_reason"]) == ("unknown", "no_neighbours")


@pytest.mark.extended_cases
@pytest.mark.parametrize("lag_s", [0, 9, 14, -6])
def test_one_run_gives_a_class_in_whichever_window_the_counter_shows_it(tmp_path, lag_s):
    rows = learn(tmp_path, BUSY, runs_of("w/once", 0.9, [20]), lag_s=lag_s)
    assert rows.loc["w/busy0", "class_basis"] == "predicted from 1 core in 30 runs"
    row = rows.loc["w/once"]
    assert (row["interference_class"], row["class_basis"]) == ("both", "predicted from 0.9 cores in 1 run")


def test_each_class_says_what_it_rests_on_or_what_is_missing(tmp_path):
    rows = learn(
        tmp_path,
        BUSY,
        runs_of("w/waits", 0.002, [10, 100, 400]),
        runs_of("w/no-counter", np.nan, [14, 200, 500]),
        runs_of("w/cold", 0.5, [18, 260, 560], init_ms=1500),
        runs_of("w/declared", np.nan, [22]),
        runs_of("w/understated", 1.0, [26, 320, 620]),
        declared={"w/declared": 0.8, "w/understated": 0.01},
    )
    assert rows[["interference_class", "class_reason"]].apply(tuple, axis=1).to_dict() == {
        **{f"w/busy{i}": ("both", "") for i in range(3)},
        "w/waits": ("neutral", ""),
        "w/no-counter": ("unknown", "no_usage"),
        "w/cold": ("unknown", "no_usage"),
        "w/declared": ("both", ""),
        "w/understated": ("both", ""),
    }
    assert rows.loc["w/declared", "class_basis"] == "predicted from its declared 0.8 cores and 1 run"
    assert rows.loc["w/understated", "class_basis"] == "predicted from 1 core in 3 runs"
    table = " ".join(run_command(tmp_path, "workloads").split())
    assert "w/cold, w/no-counter: class unknown: its runs do not tell yet, and its usage is unknown" in table


@pytest.mark.extended
@pytest.mark.parametrize(("node_cores", "reason"), [(np.nan, "no_node_size"), (64, "in_doubt")])
def test_a_busy_function_is_never_neutral_for_lack_of_a_small_node(tmp_path, node_cores, reason):
    row = learn(tmp_path, BUSY, runs_of("w/rare", 1.0, [10, 100]), node_cores=node_cores).loc["w/rare"]
    assert (row["interference_class"], row["class_reason"]) == ("unknown", reason)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("old", "new", "classes"),
    [(0.002, 1.0, ("both", "neutral")), (1.0, 0.002, ("neutral", "both")), (1.0, 0.8, ("both", ""))],
)
def test_a_new_version_starts_from_its_own_usage(tmp_path, old, new, classes):
    earlier = runs_of("w/app", old, np.arange(10, 600, 30))
    learn(tmp_path, BUSY, earlier)
    row = learn(tmp_path, BUSY, earlier, runs_of("w/app", new, [700, 760, 820], "0.0.2")).loc["w/app"]
    assert (row["interference_class"], row["earlier_class"]) == classes
    assert row["version"] == "0.0.2"
