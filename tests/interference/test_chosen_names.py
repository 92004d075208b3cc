"""Neither a name that a tenant chooses nor the number of its pods spares it from blame or wins it a function."""

from pathlib import Path

import msgspec
import pytest

from diagnosis.team_access.namespaces import Namespace
from featurestore.records.verdicts import Reason, Verdict
from featurestore.store.engine import migrations
from featurestore.store.engine.database import Store
from interference.registry.snapshot_builder import build_snapshot
from interference.verdict_rules import spare_unidentified
from pipeline.collectors.placements import placement_row
from pipeline.function_names import FUNCTION_LABELS, FunctionIndex, is_unidentified, name_unidentified
from pipeline.objects import parse_pod
from pipeline.schemas import PLACEMENTS
from testbed.fakes import kube_objects
from tests.support.functions.stores import NOON, put, put_pages, record, select, write_page

RESERVED_NAMES = ["unidentified-actions", name_unidentified("evil").rpartition("/")[2]]


def collect_pod(namespace: str, number: int, owner: str = "", suffix: str = "other-action") -> dict:
    """Return the placement of a pod that is named like an action's. OpenWhisk runs in two namespaces."""
    pod = kube_objects.pod(f"wsk0-{number}-{suffix}", "n1", namespace)
    pod["metadata"]["ownerReferences"] = [{"kind": "Pods", "name": owner, "controller": True}] if owner else []
    index = FunctionIndex(["guest/hello"], namespaces=["openwhisk", "second"])
    row = placement_row(parse_pod(msgspec.json.encode(pod)), NOON, FUNCTION_LABELS, index)
    return dict(zip(PLACEMENTS.names, row, strict=True))


def list_owners(directory: Path, pods: list[dict]) -> set[str]:
    """Return the teams that may see the function guest/hello."""
    store = Store(directory / "store.duckdb")
    put_pages(store, write_page(directory / "page.json", [record(1)]))
    put(store, "placements", *pods)
    snapshot = store.read(lambda con: build_snapshot(con, NOON))
    teams = [Namespace(snapshot, "east", name, is_strict=True) for name in ("openwhisk", "second", "evil", "guest")]
    return {team.name for team in teams if team.owns("guest/hello")}


@pytest.mark.parametrize("owner", RESERVED_NAMES)
def test_no_owner_spares_a_pod_from_blame(owner: str) -> None:
    found = next(reason for reason in Reason if reason.verdict is Verdict.FOUND)
    aggressors = [collect_pod("evil", 1, owner)["workload"], collect_pod("openwhisk", 1)["workload"]]
    assert spare_unidentified([found] * 2, ["shop/web"] * 2, aggressors) == [found, Reason.UNIDENTIFIED_PODS]


@pytest.mark.slow
@pytest.mark.parametrize("owner", RESERVED_NAMES)
def test_no_owner_wins_a_function(tmp_path: Path, owner: str) -> None:
    impostors = [collect_pod("evil", number, owner) for number in range(4)]
    assert list_owners(tmp_path, [collect_pod("openwhisk", 1), *impostors]) == {"openwhisk"}


@pytest.mark.slow
@pytest.mark.parametrize("suffix", ["other-action", "guest-hello"])
def test_no_majority_wins_a_function(tmp_path: Path, suffix: str) -> None:
    majority = [collect_pod("second", number, suffix=suffix) for number in range(4)]
    assert list_owners(tmp_path, [collect_pod("openwhisk", 1, suffix=suffix), *majority]) == set()


def test_action_pods_of_an_older_store_stay_unidentified(tmp_path: Path) -> None:
    store = Store(tmp_path / "store.duckdb")
    action = collect_pod("openwhisk", 1) | {"workload": "openwhisk/pods/unidentified-actions"}
    impostor = collect_pod("evil", 1, "unidentified-actions") | {"pod": "hog"}
    put(store, "placements", action, impostor)
    add_windows = """
        INSERT INTO windows BY NAME SELECT cluster, workload, namespace || '/' || pod AS pod, node, '' AS node_type,
            started AS "time", 60 AS seconds, started AS collected FROM placements
    """
    script = next(script for _, script in migrations.load_scripts() if "unidentified-actions" in script)
    store.write(lambda con: con.execute(add_windows).execute(script))
    for table in ("placements", "windows"):
        names = select(store, f"SELECT workload FROM {table} ORDER BY 1")
        assert [is_unidentified(name) for [name] in names] == [False, True]
