"""``colocate interference`` and ``colocate workloads --functions`` on a trained model."""

import csv
import datetime as dt
import io
import itertools
import json
import math
import re
import sys
from bisect import bisect
from types import SimpleNamespace

import numpy as np
import pytest
import yaml

from colocation_advisor.cli import main
from featurestore.store.engine.database import Store
from featurestore.store.writes.ingest import ingest
from jobs.config import Settings, StoreSettings
from jobs.history import learn
from pipeline.records import Batch
from pipeline.schemas import TABLES
from tests.support.functions.history import BEGIN, simulate_history

NOW = BEGIN + dt.timedelta(hours=12)


@pytest.fixture(scope="module")
def history():
    return simulate_history(hours=12)


@pytest.fixture(scope="module")
def config(history, tmp_path_factory):
    return train(history, tmp_path_factory.mktemp("known"))


def train(history, home, nodes="", kind=None):
    """Store a history with node names and train on it. Return the settings file and the rows.

    `nodes` is a prefix for the node names. `kind` is the type of all nodes.
    """
    settings = Settings(store=StoreSettings(path=home / "history.duckdb"))
    where = {row["function"] + str(row["started"]): row["node"] for row in history.placements.to_pylist()}
    rows = history.activations.to_pylist()
    for row in rows:
        row["node_type"] = kind
        row["node"] = nodes + where[row["function"] + str(row["start"].replace(minute=0, second=0, microsecond=0))]
    table = TABLES["activations"].empty_table().from_pylist(rows, schema=TABLES["activations"])
    store = Store(settings.store.path)
    ingest(store, "c1", Batch("activations", rows=table), collected=NOW)
    learn.run_training(settings, "c1", now=lambda: NOW, store=store)
    file = home / "colocate.toml"
    file.write_text(f'[store]\npath = "{home}/history.duckdb"\n', encoding="utf-8")
    return file, rows


def run_command(capsys, config, *arguments):
    assert main(["--config", str(config), *arguments]) == 0
    return capsys.readouterr().out


def test_explanation_lists_overlaps_by_node(config, capsys):
    file, rows = config
    text = run_command(capsys, file, "interference", "guest/f0", "guest/f1")
    aggressors = [row for row in rows if row["function"] == "guest/f1"]
    counts = {}
    for row in rows:
        if row["function"] == "guest/f0" and overlaps(row, aggressors):
            counts[row["node"]] = counts.get(row["node"], 0) + 1
    assert counts
    below = text[text.index("Overlaps by node") :]
    for node, number in counts.items():
        assert any(line.split()[:1] == [node] and f"{number:,}" in line.split()[1:] for line in below.splitlines())


def overlaps(row, others):
    """Return whether an activation overlaps another on its node.

    `others` are sorted by start and last under 2 min.
    """
    first = bisect(others, row["start"] - dt.timedelta(minutes=2), key=lambda other: other["start"])
    return any(
        other["node"] == row["node"]
        and other["end"] > row["start"]
        and other["activation_id"] != row["activation_id"]
        for other in itertools.takewhile(lambda other: other["start"] < row["end"], others[first:])
    )


def test_explanation_matches_independent_count(config, capsys):
    file, rows = config
    [explanation] = json.loads(run_command(capsys, file, "interference", "guest/f0", "guest/f1", "-o", "json"))
    victim_rows = [row for row in rows if row["function"] == "guest/f0"]
    aggressor = [row for row in rows if row["function"] == "guest/f1"]
    overlapping = [row for row in victim_rows if overlaps(row, aggressor)]
    evidence = explanation["evidence"]
    assert evidence["runs"] == len(victim_rows)
    assert evidence["activations"] == len(overlapping) == sum(evidence["node_types"].values())
    assert explanation["baseline_ms"] == {
        "": pytest.approx(1000, rel=0.05)
    }  # No nodes were imported, so the type is unknown.


def test_explanation_lists_covariates_and_missing_data(config, capsys):
    file, _ = config
    [explanation] = json.loads(run_command(capsys, file, "interference", "guest/f0", "guest/f1", "-o", "json"))
    assert {"cold start", "load of the node", "node"} <= set(explanation["covariates"])
    assert abs(explanation["placebo"]["effect"]) < 3 * explanation["placebo"]["error"]
    assert explanation["estimate"]["beyond_chance"] is True
    assert explanation["model"]["number"] == 1
    wide = np.log((1 + explanation["high"]) / (1 + explanation["low"])) / (2 * 1.645) > 2 * 0.016
    assert any(("would halve" if wide else "cannot halve") in item for item in explanation["missing"])
    assert any("within one day" in item for item in explanation["missing"])


@pytest.mark.extended
def test_node_type_without_own_estimate_uses_the_overall_one(history, tmp_path, capsys):
    file, _ = train(history, tmp_path, kind="m5.large")
    pair = ("interference", "guest/f0", "guest/f1")
    [whole] = json.loads(run_command(capsys, file, *pair, "-o", "json"))
    assert whole["evidence"]["activations"] > 0
    [specific] = json.loads(run_command(capsys, file, *pair, "--node-type", "m5.large", "-o", "json"))
    assert specific == whole
    assert main(["--config", str(file), *pair, "--node-type", "m5"]) == 2
    message = "node type 'm5': not found in cluster c1; available node types: m5.large"
    assert capsys.readouterr().err == f"colocate: {message}\n"


def test_reverse_direction_matches_its_own_explanation(config, capsys):
    file, _ = config
    [forward] = yaml.safe_load(run_command(capsys, file, "interference", "guest/f0", "guest/f1", "-o", "yaml"))
    [reverse] = json.loads(run_command(capsys, file, "interference", "guest/f1", "guest/f0", "-o", "json"))
    columns = ("victim", "aggressor", "status", "slowdown", "low", "high", "effective_overlaps")
    assert {name: forward["other_direction"][name] for name in columns} == {name: reverse[name] for name in columns}


def test_predicted_pair_states_the_data_needed(config, capsys):
    file, _ = config
    pairs = json.loads(run_command(capsys, file, "interference", "-o", "json"))
    unknown = next(row for row in pairs if row["status"] == "predicted")
    text = " ".join(run_command(capsys, file, "interference", unknown["victim"], unknown["aggressor"]).split())
    assert f"it is not known whether {unknown['aggressor']} slows down {unknown['victim']}" in text
    assert f"about {math.ceil(30 - unknown['effective_overlaps'])} more runs side by side" in text


@pytest.mark.parametrize(
    "arguments",
    [
        ["interference", "guest/f0", "guest/f99"],
        ["interference", "guest/f99"],
        ["interference", "guest/f0", "guest/f99", "-o", "csv"],
        ["workloads", "--functions", "guest/f99"],
    ],
)
def test_unknown_function_is_named(config, capsys, arguments):
    file, _ = config
    message = "workload 'guest/f99': no such workload"
    assert main(["--config", str(file), *arguments]) == 2
    assert capsys.readouterr() == ("", f"colocate: {message} (colocate workloads lists them)\n")
    assert main(["--config", str(file), *arguments, "--cluster", "c1"]) == 2
    assert capsys.readouterr().err == f"colocate: {message} in cluster c1 (colocate workloads lists them)\n"


def test_known_function_may_have_no_matching_rows(config, capsys):
    file, _ = config
    assert run_command(capsys, file, "interference", "guest/f0", "--status", "shared_cause", "-o", "json") == "[]\n"


COLUMNS = [
    "victim", "aggressor", "node_type", "status", "slowdown", "low", "high", "probability", "verdict", "reason",
    "effective_overlaps",
    "activations", "period_start", "period_end", "slowdown_p95", "signal", "cluster",
]  # fmt: skip


def test_csv_has_stable_columns_and_strongest_pair_first(config, capsys):
    file, _ = config
    text = run_command(capsys, file, "interference", "-o", "csv")
    assert next(csv.reader(io.StringIO(text))) == COLUMNS
    rows = list(csv.DictReader(io.StringIO(text)))
    order = [(row["status"] == "observed", float(row["slowdown"])) for row in rows if row["slowdown"]]
    assert order == sorted(order, reverse=True)
    assert rows[0]["victim"] == "guest/f0"
    forward = run_command(capsys, file, "interference", "guest/f0", "guest/f1", "-o", "csv")
    assert list(csv.DictReader(io.StringIO(forward))) == [
        row for row in rows if (row["victim"], row["aggressor"]) == ("guest/f0", "guest/f1")
    ]


@pytest.mark.parametrize("options", [[], ["guest/f0"], ["--limit", "1"]])
def test_table_fits_terminal_and_wide_adds_columns(config, capsys, monkeypatch, options):
    monkeypatch.delenv("COLUMNS", raising=False)  # Parallel test workers can inherit it.
    file, _ = config
    assert headers(run_command(capsys, file, "interference", *options)) == [
        "victim",
        "culprit",
        "slowdown",
        "low",
        "high",
    ]
    wide = headers(run_command(capsys, file, "interference", *options, "--wide"))
    assert wide == [name for name in COLUMNS if name not in ("node_type", "signal")]  # empty columns
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    lines = run_command(capsys, file, "interference", "--all", *options).splitlines()
    assert max(map(len, lines)) <= 80
    assert re.match(r"guest/f0 +guest/f1 .* %", lines[3])  # A table, not one block per row.


def headers(table):
    return table.splitlines()[1].split()


def test_table_has_the_found_pairs_and_counts_the_others(config, capsys):
    file, _ = config
    pairs = json.loads(run_command(capsys, file, "interference", "-o", "json"))
    found = [(row["victim"], row["aggressor"]) for row in pairs if row["verdict"] == "found"]
    text = run_command(capsys, file, "interference")
    assert re.findall(r"^(guest/\S+) +(\S+)", text, re.MULTILINE) == found
    assert sum(map(int, re.findall(r"\d+", text.partition("Use --all")[2]))) == len(pairs) - len(found) > 0
    listed = re.findall(r"^(guest/\S+) +(\S+)", run_command(capsys, file, "interference", "--all"), re.MULTILINE)
    assert (listed[: len(found)], len(listed)) == (found, len(pairs))


@pytest.mark.parametrize("command", ["findings", "interference", "workloads"])
def test_namespace_selects_its_workloads_and_a_misspelt_one_is_rejected(config, capsys, command):
    file, _ = config
    assert "guest/f0" in run_command(capsys, file, command, "-n", "guest")
    assert main([command, "-n", "gust", "-c", str(file)]) == 2
    assert "did you mean guest" in capsys.readouterr().err


@pytest.mark.extended
def test_findings_and_workloads_agree_on_what_was_checked(history, tmp_path, capsys):
    """A function that ran only three times has a profile, but no fit."""
    activations = history.activations
    rare = [index for index, name in enumerate(activations["function"].to_pylist()) if name == "guest/f2"]
    kept = sorted(set(range(len(activations))) - set(rare[3:]))
    file, _ = train(SimpleNamespace(activations=activations.take(kept), placements=history.placements), tmp_path)
    workloads = json.loads(run_command(capsys, file, "workloads", "-o", "json"))
    findings = json.loads(run_command(capsys, file, "findings", "-o", "json"))
    assert [row["workload"] for row in workloads if not row["assessed"]] == ["guest/f2"]
    assert [row["workload"] for row in findings["not_assessed"]] == ["guest/f2"]
    assert findings["assessed"] == len(workloads) - 1


@pytest.mark.parametrize(
    ("options", "column", "value"),
    [
        (["guest/f2"], "victim", "guest/f2"),
        (["--status", "predicted"], "status", "predicted"),
        (["--cluster", "c1"], "cluster", "c1"),
    ],
)
def test_filters_select_matching_rows(config, capsys, options, column, value):
    file, _ = config
    all_rows = json.loads(run_command(capsys, file, "interference", "-o", "json"))
    filtered = json.loads(run_command(capsys, file, "interference", *options, "-o", "json"))
    assert filtered == [row for row in all_rows if row[column] == value]
    assert list(filtered[0]) == COLUMNS


def test_limit_keeps_strongest_pairs(config, capsys):
    file, _ = config
    all_rows = json.loads(run_command(capsys, file, "interference", "-o", "json"))
    assert main(["--config", str(file), "interference", "--limit", "2", "-o", "json"]) == 0
    out, err = capsys.readouterr()
    assert json.loads(out) == all_rows[:2]
    assert f"2 of {len(all_rows)} rows are shown" in err
    assert main(["--config", str(file), "interference", "--limit", str(len(all_rows)), "-o", "json"]) == 0
    assert "rows are shown" not in capsys.readouterr().err


def test_wide_inserts_columns_before_the_last_two(config, capsys):
    file, _ = config
    usual = next(csv.reader(io.StringIO(run_command(capsys, file, "workloads", "--functions", "-o", "csv"))))
    assert usual == [
        "function", "dominant", "cpu", "memory", "network", "disk", "source", "activations", "p50_ms", "p95_ms",
        "interference_class", "class_source", "class_basis", "version", "earlier_class", "declared_otherwise",
        "cluster",
    ]  # fmt: skip
    wide = next(csv.reader(io.StringIO(run_command(capsys, file, "workloads", "--functions", "--wide", "-o", "csv"))))
    classes = {
        row["function"]: row["interference_class"]
        for row in json.loads(run_command(capsys, file, "workloads", "--functions", "-o", "json"))
    }
    assert classes == {
        row["workload"]: row["interference_class"]
        for row in json.loads(run_command(capsys, file, "workloads", "-o", "json"))
    }
    assert len(set(classes.values())) > 1
    assert wide[: len(usual) - 2] == usual[:-2]
    assert wide[-2:] == usual[-2:]
    assert {"cpu_seconds_per_run", "memory_bytes_p95", "network_bytes_per_run", "disk_bytes_per_run"} < set(wide)


def test_minimum_slowdown_and_probability(config, capsys):
    file, _ = config
    all_rows = list(csv.DictReader(io.StringIO(run_command(capsys, file, "interference", "-o", "csv"))))
    strong = [row for row in all_rows if row["slowdown"] and float(row["slowdown"]) >= 0.01]
    probable = [row for row in strong if float(row["probability"]) >= 0.9]
    assert len(all_rows) > len(strong) > len(probable) > 0
    for bounds, expected in ([], strong), (["--min-probability", "0.9"], probable):
        text = run_command(capsys, file, "interference", "--min-slowdown", ".01", *bounds, "-o", "csv")
        assert list(csv.DictReader(io.StringIO(text))) == expected
    pair = ("interference", probable[0]["victim"], probable[0]["aggressor"], "--min-slowdown", "0", "-o", "json")
    assert [set(row) for row in json.loads(run_command(capsys, file, *pair))] == [
        set(all_rows[0])
    ]  # listed, not explained
    assert main(["--config", str(file), "interference", "--min-probability", "90"]) == 2
    assert capsys.readouterr().err == "colocate: min_probability: '90.0' is not a number from 0 to 1\n"


@pytest.mark.parametrize("command", ["interference", "nodes", "workloads", "decisions"])
def test_unknown_cluster_is_rejected(config, capsys, command):
    file, _ = config
    assert main(["--config", str(file), command, "--cluster", "nope"]) == 2
    assert (
        capsys.readouterr().err
        == "colocate: cluster 'nope': neither configured nor imported; available clusters: c1\n"
    )
