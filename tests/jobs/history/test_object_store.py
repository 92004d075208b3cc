"""The Parquet export to an S3-compatible server."""

import sys
from subprocess import DEVNULL, Popen

import httpx
import pytest
from pyarrow import dataset, fs

from colocation_advisor.cli import main
from featurestore.store.engine.database import Store
from testbed.programs import ports
from testbed.programs.processes import terminating
from tests.support.functions.history import BEGIN, ingest_rows
from tests.support.functions.stores import put_pages, record, write_page
from tests.support.services.pod_windows import simulate_windows

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def options():
    """The options with which a URL reaches a server that has the bucket ``history``."""
    port = ports.free_port()
    command = [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(port)]
    with (
        terminating(Popen(command, stderr=DEVNULL)),
        httpx.Client(transport=httpx.HTTPTransport(retries=8)) as client,
    ):
        client.put(f"http://127.0.0.1:{port}/history", timeout=60).raise_for_status()
        yield f"?scheme=http&endpoint_override=127.0.0.1:{port}&region=us-east-1"


@pytest.fixture(autouse=True)
def store(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "test")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "test")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    store = Store(tmp_path / "colocation.duckdb")
    ingest_rows(store, "windows", simulate_windows(1), BEGIN)
    put_pages(store, write_page(tmp_path / "page.json", [record(1)]))
    return store


@pytest.mark.extended
def test_a_second_export_replaces_the_first(options, store, tmp_path):
    url = f"s3://history/tables{options}"
    assert main(["export", "parquet", url]) == 0
    store.write(lambda con: con.execute("UPDATE windows SET node = 'n 9' WHERE node = 'n0'"))
    assert main(["export", "parquet", url]) == 0

    files, root = fs.FileSystem.from_uri(url)
    windows = dataset.dataset(f"{root}/windows", filesystem=files, partitioning="hive").to_table().to_pandas()
    assert windows["node"].value_counts().to_dict() == {"n 9": 180, "n1": 120, "n2": 120}
    activations = dataset.dataset(f"{root}/activations/cluster=east", filesystem=files).to_table()
    assert activations["function"].to_pylist() == ["guest/hello"]
    assert not (tmp_path / "s3:").exists()


@pytest.mark.extended
def test_rows_that_have_left_the_store_stay_in_the_bucket(options, store):
    url = f"s3://history/archive{options}"
    assert main(["export", "parquet", url]) == 0
    store.write(lambda con: con.execute("DELETE FROM windows WHERE node = 'n0' OR minute(time) < 30"))
    assert main(["export", "parquet", url]) == 0

    files, root = fs.FileSystem.from_uri(url)
    windows = dataset.dataset(f"{root}/windows", filesystem=files, partitioning="hive").to_table().to_pandas()
    assert windows["node"].value_counts().to_dict() == {"n0": 180, "n1": 120, "n2": 120}


@pytest.mark.parametrize("url", ["s3://missing/tables", "s3a://history/tables", "s3://key:hunter/2@history/tables"])
def test_a_bad_url_fails_with_one_line(url, options, capsys):
    assert main(["export", "parquet", url + options]) == 2
    [line] = capsys.readouterr().err.splitlines()
    assert "URL" in line and "hunter" not in line
