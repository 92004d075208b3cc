"""At startup, the supervisor rebuilds the snapshot only if it is unreadable and a store exists."""

import json
import sys
from datetime import UTC, datetime
from pathlib import Path

import httpx
import pytest

from colocation_advisor.cli import main
from interference.registry import snapshot_file
from jobs.config import load_settings
from jobs.scheduler import republish
from testbed.fakes.kube_objects import node
from testbed.fakes.snapshots import snapshot
from testbed.programs.waiting import wait_until
from tests.support.pages.serving import TIMEOUT_S, run_supervisor, write_config
from tests.support.service import AT

pytestmark = pytest.mark.skipif(not sys.platform.startswith("linux"), reason="reads /proc")


@pytest.fixture
def config(tmp_path: Path) -> Path:
    """Return the settings file of an installation with two imported nodes and no collection."""
    file = write_config(tmp_path)
    nodes = {"kind": "NodeList", "apiVersion": "v1", "items": [node("n1"), node("n2")]}
    (tmp_path / "nodes.json").write_text(json.dumps(nodes))
    assert main(["--config", str(file), "import", "nodes", str(tmp_path / "nodes.json"), "--cluster", "files"]) == 0
    return file


@pytest.mark.extended
def test_unreadable_snapshot_is_rebuilt(config: Path) -> None:
    (config.parent / "store.snapshot").write_bytes(b"COLOSNP1 of a former version")
    with run_supervisor(config) as served:
        served.wait()
        wait_until(lambda: httpx.get(served.url + "/v1/nodes").json()["total"] == 2, TIMEOUT_S)
        assert served.log().count("rebuilt the unreadable snapshot") == 1


@pytest.mark.extended
def test_snapshot_is_kept_if_readable_or_without_a_store(config: Path) -> None:
    path = config.parent / "store.snapshot"
    snapshot_file.write_snapshot(snapshot(AT, {}, version="mine"), path)
    with run_supervisor(config) as served:
        served.wait()
        assert httpx.get(served.url + "/readyz").json()["snapshot"] == "mine"
    assert snapshot_file.load_snapshot(path).version == "mine"
    path.write_bytes(b"damaged")
    (config.parent / "store.duckdb").unlink()
    with run_supervisor(config) as served:
        wait_until(lambda: served.address() is not None, TIMEOUT_S)
        address = f"http://127.0.0.1:{served.address()}"
        wait_until(lambda: _status(address) == "unreadable", TIMEOUT_S)
    assert path.read_bytes() == b"damaged"


def test_concurrently_published_snapshot_is_kept(config: Path) -> None:
    settings = load_settings(config)
    snapshot_file.write_snapshot(snapshot(AT, {}, version="learned"), settings.store.snapshot)
    assert not republish.republish_snapshot(settings, datetime.now(UTC))
    assert snapshot_file.load_snapshot(settings.store.snapshot).version == "learned"


def _status(url: str) -> str:
    try:
        return str(httpx.get(url + "/readyz").json()["status"])
    except httpx.TransportError:
        return ""
