"""``colocate collect`` is idempotent, can run concurrently, and isolates failing sources."""

import json
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from featurestore.store.engine.database import Store
from testbed.fakes.fake_cluster import KEY, FakeCluster, fake_cluster
from testbed.fakes.http_server import Reply
from testbed.fakes.kube_server import status

SOURCES = ("nodes", "workflows", "placements", "disks", "regions", "usage", "activations")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[FakeCluster]:
    with fake_cluster(tmp_path) as running:
        yield running


def count_rows(cluster: FakeCluster) -> dict[str, int]:
    """Count the rows of each history table, and the distinct activations."""

    def count(con: object) -> dict[str, int]:
        tables = ("node_specs", "placements", "usage", "activations")
        counts = {name: con.execute(f"SELECT count(*) FROM {name}").fetchone()[0] for name in tables}  # type: ignore[attr-defined]
        distinct = con.execute("SELECT count(DISTINCT activation_id) FROM activations").fetchone()[0]  # type: ignore[attr-defined]
        return {**counts, "distinct": distinct}

    return Store(cluster.database).read(count)


def outcomes(text: str) -> dict[str, dict[str, object]]:
    return {f"{row['source']}{'/' if row['scope'] else ''}{row['scope']}": row for row in json.loads(text)}


def test_the_second_collection_adds_nothing(cluster: FakeCluster) -> None:
    first = cluster.colocate("collect", "-o", "json")
    assert first.returncode == 0, first.stderr
    assert "new rows" not in first.stderr
    counts = count_rows(cluster)
    assert counts["node_specs"] == 2
    assert counts["placements"] == 6
    assert counts["activations"] == counts["distinct"] == 500
    assert set(outcomes(first.stdout)) == {
        "nodes", "workflows", "placements", "disks", "regions", "usage/node", "usage/drive",
        "activations/guest", "workloads", "windows",
    }  # fmt: skip
    second = cluster.colocate("collect", "nodes", "placements", "activations", "-o", "json")
    assert second.returncode == 0, second.stderr
    assert [row["rows"] for row in json.loads(second.stdout)] == [0, 0, 0]
    assert count_rows(cluster) == counts


@pytest.mark.slow
def test_concurrent_collections_store_each_row_once(cluster: FakeCluster) -> None:
    settings_file = cluster.home / "colocate.toml"
    # Processes that start together can be slow.
    settings_file.write_text(settings_file.read_text().replace('"3s"', '"60s"'))
    running = [cluster.start("collect") for _ in range(2)]
    for process in running:
        _, stderr = process.communicate(timeout=120)
        assert process.returncode == 0, stderr
    counts = count_rows(cluster)
    assert (counts["node_specs"], counts["placements"], counts["activations"], counts["distinct"]) == (2, 6, 500, 500)


@pytest.mark.slow
def test_next_collection_finds_late_records(cluster: FakeCluster) -> None:
    assert cluster.colocate("collect", "activations").returncode == 0
    late = {**cluster.records[-3], "activationId": "f" * 32}
    cluster.openwhisk.add([late])
    assert cluster.colocate("collect", "activations").returncode == 0
    assert count_rows(cluster)["activations"] == 501


@pytest.mark.extended
@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        (Reply("out of order", status=500), "status_500"),
        (Reply('{"status":"success","data":{"resultType":"matrix","result":[]}}'), "empty"),
    ],
    ids=["500", "empty"],
)
def test_prometheus_failure_affects_only_usage(cluster: FakeCluster, fault: Reply, reason: str) -> None:
    cluster.prometheus_faults.append(fault)
    result = cluster.colocate("collect", "-o", "json")
    assert result.returncode == 3
    by_source = outcomes(result.stdout)
    expected = {"windows"} if reason == "empty" else {"usage/node", "windows"}  # node-exporter is optional
    assert {name for name, row in by_source.items() if row["outcome"] != "ok"} == expected
    assert by_source["windows"]["reason"] == reason
    assert count_rows(cluster)["activations"] == 500
    assert "Traceback" not in result.stderr


@pytest.mark.slow
def test_api_server_failure_affects_only_its_objects(cluster: FakeCluster) -> None:
    cluster.kube.script.extend([status(500, "etcd")] * 40)
    result = cluster.colocate("collect", "nodes", "placements", "activations", "-o", "json")
    assert result.returncode == 3
    by_source = outcomes(result.stdout)
    assert {name: row["outcome"] for name, row in by_source.items()} == {
        "nodes": "failed", "placements": "failed", "activations/guest": "ok",
    }  # fmt: skip
    assert by_source["nodes"]["reason"] == "status_500"
    counts = count_rows(cluster)
    assert (counts["node_specs"], counts["placements"], counts["activations"]) == (0, 0, 500)


@pytest.mark.extended
def test_openwhisk_failure_affects_only_activations(tmp_path: Path) -> None:
    with fake_cluster(tmp_path, faults=["error"] * 200) as cluster:
        result = cluster.colocate("collect", "-o", "json")
        assert result.returncode == 3
        by_source = outcomes(result.stdout)
        assert {name for name, row in by_source.items() if row["outcome"] != "ok"} == {"activations/guest"}
        assert by_source["activations/guest"]["reason"]
        counts = count_rows(cluster)
        assert (counts["node_specs"], counts["placements"], counts["activations"]) == (2, 6, 0)
        assert "Traceback" not in result.stderr
        doctor = cluster.colocate("doctor", "-o", "json")
        assert doctor.returncode == 3
        failed = {row["source"] for row in json.loads(doctor.stdout) if row["verdict"] == "failed"}
        assert failed == {"openwhisk", "learning"}, "activations are this cluster's only signal"


@pytest.mark.slow
def test_wrong_key_is_reported_but_not_printed(tmp_path: Path) -> None:
    extra = '[[clusters.openwhisk.namespaces]]\nname = "other"\nkey = "user-of-guest:wordOfGuest"\n'
    with fake_cluster(tmp_path, extra=extra) as cluster:
        result = cluster.colocate("-v", "collect", "activations", "-o", "json")
        by_source = outcomes(result.stdout)
        assert result.returncode == 3
        assert (by_source["activations/guest"]["outcome"], by_source["activations/other"]["outcome"]) == (
            "ok",
            "failed",
        )
        assert by_source["activations/other"]["reason"] == "status_403"
        assert "other" in str(by_source["activations/other"]["message"])
        assert KEY.split(":")[1] not in result.stdout + result.stderr
        assert count_rows(cluster)["activations"] == 500


@pytest.mark.slow
def test_failed_source_keeps_its_watermark(cluster: FakeCluster) -> None:
    cluster.prometheus_faults.append(Reply("out of order", status=500))
    assert cluster.colocate("collect", "usage").returncode == 3
    cluster.prometheus_faults.clear()
    assert cluster.colocate("collect", "usage").returncode == 0
    steps = Store(cluster.database).read(
        lambda con: con.execute("SELECT count(DISTINCT \"at\") FROM usage WHERE scope = 'node'").fetchone()
    )
    assert steps is not None
    assert steps[0] in (288, 289), "the whole first window of a day in steps of five minutes"


@pytest.mark.slow
def test_sigkill_leaves_no_partial_batch(tmp_path: Path) -> None:
    with fake_cluster(tmp_path, records=4000) as cluster:
        killed = 0
        for number in range(5):
            child = cluster.start("collect", "activations", "placements", "nodes")
            time.sleep(0.1 + 0.3 * number)
            child.kill()
            child.communicate()
            killed += child.returncode == -signal.SIGKILL
            if cluster.database.exists():
                counts = count_rows(cluster)
                assert counts["activations"] == counts["distinct"]
                assert counts["placements"] in (0, 6), "no half batch"
                assert counts["node_specs"] in (0, 2), "no half batch"
        assert killed, "at least one process must have been killed before it finished"
        result = cluster.colocate("collect", "activations", "placements", "nodes")
        assert result.returncode == 0, result.stderr
        counts = count_rows(cluster)
        assert (counts["activations"], counts["distinct"], counts["placements"], counts["node_specs"]) == (
            4000,
            4000,
            6,
            2,
        )


def test_invalid_arguments_print_one_line(cluster: FakeCluster) -> None:
    for arguments, expected in (
        (("collect", "nodse"), "nodse"),
        (("collect", "--cluster", "nowhere"), "nowhere"),
        (("-c", "nowhere.toml", "collect"), "nowhere.toml"),
        (("collekt",), "collekt"),
    ):
        result = cluster.colocate(*arguments)
        assert result.returncode == 2
        assert expected in result.stderr
        assert result.stderr.count("\n") == 1


@pytest.mark.slow
def test_times_are_utc_in_any_time_zone(tmp_path: Path) -> None:
    with fake_cluster(tmp_path, records=10) as cluster:
        child = cluster.start("collect", "activations", TZ="Asia/Kathmandu")
        _, stderr = child.communicate(timeout=120)
        assert child.returncode == 0, stderr
        starts = Store(cluster.database).read(
            lambda con: con.execute('SELECT epoch_ms("start") FROM activations ORDER BY "start"').fetchall()
        )
        assert [row[0] for row in starts] == [record["start"] for record in cluster.records]
