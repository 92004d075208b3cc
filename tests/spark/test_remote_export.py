"""Spark reads an export from a URL."""

from pathlib import Path

import pytest

from featurestore.registry import snapshot_file
from featurestore.store.database import Store
from jobs.cli import main
from jobs.cli.common import EXIT_BAD_INPUT, EXIT_OK
from jobs.history.parquet_export import export_parquet
from tests.spark.test_same_result import assert_same
from tests.spark.webhdfs import serve_directory
from tests.support.history import ingest_history, simulate_history


def learn_on_spark(home: Path, name: str, tables: str) -> int:
    """Run `colocate learn` on Spark with a store and a snapshot of the given name."""
    config = home / f"{name}.toml"
    config.write_text(f'[store]\npath = "{home}/{name}.duckdb"\n', "utf-8")
    command = ["learn", "--engine", "spark", "--master", "local[2]", "--from", tables]
    return main(["--config", str(config), *command])


def test_url_and_path_give_the_same_model(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for name in ("path", "url"):
        ingest_history(Store(tmp_path / f"{name}.duckdb"), simulate_history(slowdown=0.6, hours=12, an_hour=40))
    bucket = tmp_path / "bucket"
    export_parquet(Store(tmp_path / "path.duckdb"), bucket / "tables")
    assert learn_on_spark(tmp_path, "path", str(bucket / "tables")) == EXIT_OK
    with serve_directory(bucket) as server:
        assert learn_on_spark(tmp_path, "url", f"{server.address}/tables/") == EXIT_OK
        files = {str(path.relative_to(bucket)) for path in bucket.rglob("*.parquet")}
        assert server.read <= files
        activation_files = {path for path in files if path.startswith("tables/activations/")}
        assert activation_files
        assert activation_files <= server.read

        capsys.readouterr()
        assert learn_on_spark(tmp_path, "url", f"{server.address}/elsewhere") == EXIT_BAD_INPUT
        message = capsys.readouterr().err.splitlines()[-1]
        assert f"{server.address}/elsewhere: no activations of cluster 'c1'" in message
    by_path, by_url = (snapshot_file.load_snapshot(tmp_path / f"{name}.snapshot") for name in ("path", "url"))
    for table in ("pairs", "functions", "latencies"):
        assert_same(by_url[table], by_path[table])
    assert any(row["status"] == "observed" for row in by_url["pairs"].to_pylist())
