"""The wheel trains on Spark in a project with its own ``jobs``, ``pipeline`` and ``rules``."""

import csv
from pathlib import Path

import pytest

from colocation_advisor import datasets
from tests.support.wheels import LAYOUTS, activate, build_wheel, install_wheel, run, write_project


@pytest.fixture(scope="module")
def installed(repository: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    wheel = build_wheel(repository, tmp_path_factory.mktemp("wheel"))
    return install_wheel(wheel, tmp_path_factory.mktemp("environment"), "spark")


@pytest.mark.parametrize("layout", LAYOUTS)
def test_training_finds_the_simulated_pair(layout: str, installed: Path, tmp_path: Path, monkeypatch) -> None:
    activate(installed, monkeypatch)
    monkeypatch.setenv("PYTHONPATH", str(write_project(tmp_path, layout)))
    datasets.make_activations(slowdown=0.5).to_parquet(tmp_path / "runs.parquet")
    run("colocate", "import", "activations", "runs.parquet", "--cluster", "edge", cwd=tmp_path)
    run("colocate", "learn", "--engine", "spark", "--master", "local[1]", cwd=tmp_path)
    pairs = csv.DictReader(run("colocate", "interference", "-o", "csv", cwd=tmp_path).splitlines())
    [pair] = (pair for pair in pairs if pair["verdict"] == "found")
    assert (pair["victim"], pair["aggressor"]) == ("guest/resize", "guest/train")
    assert float(pair["slowdown"]) == pytest.approx(0.5, abs=0.1)
