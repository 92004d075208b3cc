"""Import a simulated history, train on it, and list the interfering pairs."""

import csv
import io

import numpy as np
import pytest

from benchmarks.simulated import function_name, write_history
from colocation_advisor.cli import main
from testbed.simulation import cluster

SETTING = cluster.ScenarioConfig(functions=10, nodes=3, activations=6_000, hosts=2, renewed=0.0, throttled=0.0)


@pytest.mark.slow
def test_import_learn_and_interference_find_the_true_pairs(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    scenario = cluster.draw_scenario(5, SETTING)
    with (tmp_path / "history.csv").open("w", encoding="utf-8") as out:
        count = write_history(scenario, out)
    assert main(["import", "activations", "history.csv", "--cluster", "sim"]) == 0
    assert main(["learn", "--cluster", "sim"]) == 0
    stdout, stderr = capsys.readouterr()
    # Standard error contains only progress lines and the usable share, because some records lack a node.
    expected = ("learning sim: ", "colocate: sim: usable share 97 %")
    assert all(line.startswith(expected) for line in stderr.splitlines()), stderr
    assert f"{count:,}" in stdout
    assert main(["interference", "-o", "csv"]) == 0
    rows = list(csv.DictReader(io.StringIO(capsys.readouterr().out)))
    truth = {
        (function_name(a), function_name(b)): bool(scenario.interferes[a, b])
        for a in range(SETTING.functions)
        for b in range(SETTING.functions)
    }
    often = [row for row in rows if row["status"] == "observed" and float(row["effective_overlaps"]) >= 100]
    assert len(often) >= 10
    probabilities = np.array([float(row["probability"]) for row in often])
    true = np.array([truth[row["victim"], row["aggressor"]] for row in often])
    assert true.any()
    assert not true.all()
    # Interfering pairs nearly always get a higher probability than the others (Mann-Whitney).
    above = (probabilities[true][:, None] > probabilities[~true]).mean()
    assert above >= 0.95
