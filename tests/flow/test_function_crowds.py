"""Test, through the commands, what is said about functions whose harm has no single culprit, and about odd input."""

import io
import json

import numpy as np
import pandas as pd
import pytest

from benchmarks.accuracy.inputs import run_command

pytestmark = pytest.mark.slow

START_S = 1_790_000_000


class Advisor:
    def __init__(self, folder, rows, **columns):
        self.folder = folder
        runs = pd.DataFrame(rows, columns=["function", "start", "end", "node"]).assign(**columns)
        runs[["start", "end"]] = (1000 * (START_S + runs[["start", "end"]])).round().astype("int64")
        runs.rename_axis("activation_id").to_csv(folder / "runs.csv")
        run_command(folder, "import", "activations", str(folder / "runs.csv"), "--cluster", "lab")
        run_command(folder, "learn")
        self.report = json.loads(run_command(folder, "findings", "-o", "json"))
        self.workloads = self.read("workloads").set_index("workload")

    def read(self, *command):
        return pd.read_csv(io.StringIO(run_command(self.folder, *command, "-o", "csv")))


def crowded_runs(n_culprits, rng):
    """Each run of any batch function lengthens a cache's run of 0.5 s by half. Return the runs and the effect."""
    rows, factors = [], []
    for node in ("n1", "n2"):
        starts = rng.uniform(0, 3000, 600)
        rows += [(f"w/batch{rng.integers(n_culprits)}", at, at + 3 * rng.lognormal(0, 0.02), node) for at in starts]
        for at in rng.uniform(0, 3000, 800):
            overlap = np.clip(np.minimum(starts + 3, at + 0.5) - np.maximum(starts, at), 0, None).sum() / 0.5
            factors.append(1 + 0.5 * overlap)
            rows.append((f"w/cache{rng.integers(2)}", at, at + 0.5 * factors[-1] * rng.lognormal(0, 0.05), node))
    return rows, np.mean(factors) - 1


@pytest.mark.extended
@pytest.mark.parametrize(("n_culprits", "are_found"), [(8, True), (60, False), (400, False)])
def test_many_small_culprits_are_one_problem_with_the_whole_loss(tmp_path, n_culprits, are_found):
    rows, truth = crowded_runs(n_culprits, np.random.default_rng(0))
    report = Advisor(tmp_path, rows).report
    [problem] = report["problems"]
    assert (problem["cause"], sorted(problem["victims"])) == ("crowding", ["w/cache0", "w/cache1"])
    assert problem["impact"] == pytest.approx(truth, rel=0.2)
    assert problem["culprits"] == []
    assert len([name for name in problem["crowd"] if "batch" in name]) >= 0.5 * n_culprits
    assert f"{len(problem['crowd'])} neighbours together" in problem["title"]
    assert bool(report["findings"]) == are_found
    assert report["plan"][problem["action"]]["kind"] == "enable_webhook"


@pytest.mark.extended
def test_a_pair_that_never_met_has_about_the_product_of_its_factors(tmp_path):
    rows, _ = crowded_runs(8, np.random.default_rng(0))
    rows = [
        (name.replace("batch0", f"only-{node}").replace("cache0", f"cache-{node}"), *rest, node)
        for name, *rest, node in rows
    ]
    advisor = Advisor(tmp_path, rows)
    query = "FROM pairs WHERE victim = 'w/cache-n1' AND aggressor = 'w/only-n2'"
    [pair] = advisor.read("sql", query).itertuples()
    product = advisor.workloads["sensitivity"]["w/cache-n1"] * advisor.workloads["pressure"]["w/only-n2"]
    assert (pair.verdict, pair.reason, pair.slowdown) == ("unknown", "predicted", pytest.approx(product, rel=0.15))
    assert pair.slowdown == pytest.approx(0.5, abs=0.1)
    [explained] = json.loads(run_command(tmp_path, "interference", "w/cache-n1", "w/only-n2", "-o", "json"))
    assert [explained[name] for name in ("slowdown", "low", "high")] == pytest.approx(
        [pair.slowdown, pair.low, pair.high]
    )


def share_cores(starts, work, cores):
    """Return the ends of runs that each need one core, and share the node's cores equally."""
    left, ends, now = {}, np.zeros(len(starts)), 0.0
    for index, until in enumerate([*starts, np.inf]):
        while left and now < until:
            speed = min(1, cores / len(left))
            step = min(min(left.values()) / speed, until - now)
            now += step
            left = {run: rest - step * speed for run, rest in left.items()}
            ends[list(left)] = now
            left = {run: rest for run, rest in left.items() if rest > 1e-9}
        now = until
        if index < len(starts):
            left[index] = work[index]
    return ends


@pytest.mark.extended
@pytest.mark.parametrize(("rate", "burst"), [(2.8, 0), (0.3, 40)])
def test_time_lost_on_full_nodes_is_listed_with_their_capacity(tmp_path, rate, burst):
    """Runs of 1 s share four cores. They arrive at random, or also in rare bursts."""
    rng = np.random.default_rng(0)
    rows, lost_s, work_s = [], 0.0, 0.0
    for node in ("n1", "n2"):
        bursts = np.repeat([500, 1500], burst) + rng.uniform(0, 0.5, 2 * burst)
        starts = np.sort(np.append(rng.uniform(0, 3000, round(3000 * rate)), bursts))
        work = rng.lognormal(0, 0.1, len(starts))
        ends = share_cores(starts, work, 4)
        rows += [(f"w/f{rng.integers(5)}", *times, node) for times in zip(starts, ends, strict=True)]
        lost_s += (ends - starts - work).sum()
        work_s += work.sum()
    report = Advisor(tmp_path, rows).report
    [problem] = report["problems"]
    assert "full nodes" in problem["title"] and "full at about 4 runs at once" in problem["details"]
    assert sum(each["request_s"] for each in report["other_causes"]) == pytest.approx(lost_s, rel=0.2)
    assert report["findings"] == []
    assert report["plan"][problem["action"]]["kind"] == "add_nodes"


@pytest.mark.extended
def test_the_noise_of_a_burst_on_a_slow_node_is_no_neighbours_fault(tmp_path):
    """Every pair meets in one burst on one node. Nodes differ in speed, and the runs of a burst share some noise."""
    rng = np.random.default_rng(0)
    usual_s = 0.2 * rng.lognormal(0, 0.5, 4)
    bursts = [([a], node) for a in range(10) for node in range(4)]
    bursts += [([a, b], rng.integers(4)) for a in range(10) for b in range(a)]
    rows = []
    for number, index in enumerate(rng.permutation(len(bursts))):
        functions, node = bursts[index]
        for function in functions:
            lengths = usual_s[node] * rng.lognormal(0, 0.02) * rng.lognormal(0, 0.02, 45)
            ends = 40 * number + np.cumsum(lengths + 0.002)
            rows += [
                (f"w/f{function}", end - length, end, f"n{node}") for end, length in zip(ends, lengths, strict=True)
            ]
    advisor = Advisor(tmp_path, rows, node_type=lambda runs: runs["node"])
    assert advisor.report["findings"] == advisor.report["problems"] == []
    assert set(advisor.workloads["interference_class"]) == {"neutral"}


def repeat(function, length_s, noise=0.1, every_s=5.0, delay_s=0.0):
    rng = np.random.default_rng(list(function.encode()))
    starts = delay_s + every_s * np.arange(300)
    return [(function, at, at + length_s * rng.lognormal(0, noise), "n1") for at in starts]


@pytest.mark.extended_cases
@pytest.mark.parametrize(
    ("rows", "columns", "reason"),
    [
        (repeat("w/a", 1), {}, "no_neighbours"),
        (repeat("w/a", 1, delay_s=1) + repeat("w/b", 4, noise=0.01), {}, "inseparable"),
        (repeat("w/a", 0.001, noise=0, delay_s=1) + repeat("w/b", 3, every_s=7), {}, "constant_duration"),
        (
            repeat("w/a", 1) + repeat("w/b", 3, every_s=7),
            {"status_code": lambda runs: 1 * runs["function"].eq("w/a")},
            "no_usable_runs",
        ),
    ],
    ids=["alone", "always the same neighbour", "one millisecond", "all fail"],
)
def test_odd_input_accuses_nobody_and_has_its_true_reason(tmp_path, rows, columns, reason):
    advisor = Advisor(tmp_path, rows, **columns)
    assert advisor.report["findings"] == advisor.report["problems"] == []
    assert advisor.workloads.loc["w/a", ["interference_class", "class_reason"]].tolist() == ["unknown", reason]


@pytest.mark.extended
def test_a_slower_version_and_twins_accuse_nobody(tmp_path):
    """Version 2 takes twice as long. Two neighbours that always run together appear at the same time."""
    victim = repeat("w/a", 1) + repeat("w/a", 2, delay_s=1500)
    twins = [row for name in ("w/b", "w/c") for row in repeat(name, 4, noise=0, every_s=7, delay_s=1500)]
    advisor = Advisor(tmp_path, victim + twins, version=lambda runs: np.where(runs["start"] < 1500, "1", "2"))
    [problem] = advisor.report["problems"]
    assert (problem["victims"], problem["culprits"], problem["suspects"]) == (["w/a"], [], [])
    assert advisor.report["findings"] == []
    assert "the version 1 → 2" in problem["details"]
    assert set(advisor.workloads["interference_class"]) == {"unknown"}


@pytest.mark.extended
def test_imported_usage_gives_a_resource_class(tmp_path):
    advisor = Advisor(tmp_path, repeat("w/a", 1) + repeat("w/b", 1) + repeat("w/c", 1))
    (tmp_path / "usage.csv").write_text("function,cpu_cores,memory_bytes\nw/a,1.5,2e8\nw/b,0.05,4e9\n")
    run_command(tmp_path, "import", "profiles", str(tmp_path / "usage.csv"), "--cluster", "lab")
    run_command(tmp_path, "learn")
    assert advisor.read("workloads")["dominant"].fillna("").tolist() == ["cpu", "memory", ""]
