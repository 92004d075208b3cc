"""Tests of ``colocate store purge``."""

import shutil
from datetime import UTC, datetime
from pathlib import Path

import pytest

from featurestore.store.engine.database import Store
from featurestore.store.tables.queries import list_stored_clusters
from interference.registry import snapshot_file
from jobs.config import ClusterSettings, Settings
from jobs.history import importing, learn
from pipeline.errors import BadInput
from tests.support.functions.history import ingest_history, simulate_history

pytestmark = pytest.mark.slow

NOW = datetime(2024, 5, 4, tzinfo=UTC)


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with a store of two trained clusters."""
    directory = tmp_path_factory.mktemp("trained")
    settings = Settings(store={"path": directory / "colocation.duckdb"})
    for cluster in ("edge", "trial"):
        ingest_history(Store(settings.store.path), simulate_history(hours=24, an_hour=8), cluster)
        learn.run_training(settings, cluster, now=lambda: NOW)
    return directory


@pytest.fixture
def settings(trained: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Settings:
    monkeypatch.chdir(shutil.copytree(trained, tmp_path / "copy"))
    return Settings()


def rows(settings: Settings, cluster: str) -> dict[str, int]:
    def counted(con: object) -> dict[str, int]:
        execute = con.execute  # type: ignore[attr-defined]
        tables = execute("SELECT table_name FROM information_schema.columns WHERE column_name = 'cluster'").fetchall()
        statements = {name: f"SELECT count(*) FROM {name} WHERE cluster = ?" for (name,) in tables}
        return {name: execute(text, [cluster]).fetchone()[0] for name, text in statements.items()}

    return Store(settings.store.path).read(counted)


def test_deletes_only_the_named_cluster(settings: Settings) -> None:
    before, other = rows(settings, "trial"), rows(settings, "edge")
    deleted = importing.purge_cluster(settings, "trial", now=lambda: NOW)
    assert {purged.table: purged.rows for purged in deleted} == {
        name: count for name, count in before.items() if count
    }
    assert {"activations", "placements", "models", "pairs", "runs"} <= {purged.table for purged in deleted}
    assert not any(rows(settings, "trial").values())
    assert rows(settings, "edge") == other
    assert Store(settings.store.path).read(list_stored_clusters) == ["edge"]
    assert set(snapshot_file.load_snapshot(settings.store.snapshot)["functions"]["cluster"].to_pylist()) == {"edge"}


def test_rejects_configured_or_unknown_cluster(settings: Settings) -> None:
    with pytest.raises(BadInput, match="cluster 'moon': not found in the store; stored clusters: edge, trial"):
        importing.purge_cluster(settings, "moon", now=lambda: NOW)
    configured = settings.model_copy(update={"clusters": [ClusterSettings(name="edge")]})
    before = rows(settings, "edge")
    with pytest.raises(BadInput, match="cluster 'edge': still configured"):
        importing.purge_cluster(configured, "edge", now=lambda: NOW)
    assert rows(settings, "edge") == before


@pytest.mark.extended
def test_forgotten_cluster_can_be_imported_again(settings: Settings) -> None:
    file = Path("h.csv")
    file.write_text("activation_id,function,start,end\na,ns/f,1714521600000,1714521601000\n", "utf-8")
    for _ in range(2):
        assert importing.import_files(settings, "activations", [file], cluster="new", now=lambda: NOW).rows == 1
        assert {purged.table for purged in importing.purge_cluster(settings, "new", now=lambda: NOW)} >= {
            "activations"
        }
