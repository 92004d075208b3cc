"""Let the history of a traced function follow its new name after an upgrade."""

from datetime import UTC, datetime, timedelta

import pytest

from featurestore.store.engine import migrations
from featurestore.store.tables import queries
from tests.support.functions.traced_cluster import TracedCluster
from tests.support.functions.traces import CULPRIT, VICTIM, Run, name_pod, resource, simulate_runs

pytestmark = pytest.mark.slow
HOUR_MS = 3_600_000


def describe_pod(function, node):
    namespace, name = function.split("/")
    return resource(name, namespace=namespace, pod=name_pod(function, node), node=node)


def upgrade(cluster):
    """Repeat the step of the migration that lists the stored functions."""
    [script] = [script for _, script in migrations.load_scripts() if "INSERT INTO former_functions" in script]
    cluster.store.write(lambda con: con.execute(script[script.index("INSERT INTO former_functions") :]))


def import_route(cluster, function, route, first):
    runs = [Run(first + n, function, "node-1", HOUR_MS + 1000 * n, HOUR_MS + 1000 * n + 900) for n in range(30)]
    cluster.import_runs(runs, describe_pod, lambda run: {"attributes": {"http.route": route}})


@pytest.mark.extended
@pytest.mark.parametrize("has_expired", [False, True], ids=["stored runs", "only slices"])
def test_history_pairs_and_profile_follow_a_single_successor(tmp_path, has_expired):
    cluster = TracedCluster(tmp_path)
    cluster.import_runs(simulate_runs(minutes=20), describe_pod, lambda run: {"name": "/size/720p"})
    cluster.import_text("profiles", f"function,cpu_cores\n{CULPRIT}.size_id,3\n")
    cluster.run("learn")
    if has_expired:
        later = datetime.now(UTC) + timedelta(days=40)
        cluster.store.write(lambda con: queries.apply_retention(con, later, queries.Retention()))
    upgrade(cluster)
    import_route(cluster, CULPRIT, "/size/720p", 100)
    import_route(cluster, "shop/price", "/size/720p", 200)
    import_route(cluster, "shop/price", "/size/1080p", 300)
    cluster.run("learn")

    assert cluster.query("SELECT victim, aggressor FROM pairs WHERE verdict = 'found'") == [
        (f"{VICTIM}.size_id", f"{CULPRIT}.size_720p")
    ]
    query = " UNION ".join(
        f"SELECT function FROM {name}" for name in ("declared_profiles", "traced_pods", "activations")
    )
    names = {name for (name,) in cluster.store.read(lambda con: con.execute(query).fetchall())}
    assert {name for name in names if name.startswith((CULPRIT, "shop/price"))} == {
        f"{CULPRIT}.size_720p",
        *(f"shop/price.size_{size}" for size in ("id", "720p", "1080p")),
    }


def test_stored_revisions_become_versions_of_one_function(tmp_path):
    cluster = TracedCluster(tmp_path)
    cluster.import_runs([Run(1, "shop/one", "node-1", 0, 9), Run(2, "shop/two", "node-1", 10, 19)], describe_pod)
    name = "if(function = 'shop/one.run', 'shop/resize-00001-deployment.run', 'shop/resize-00002-deployment.run')"
    for table in ("activations", "traced_pods"):
        cluster.store.write(lambda con, table=table: con.execute(f"UPDATE {table} SET function = {name}"))
    upgrade(cluster)
    cluster.run("learn")
    assert cluster.query("SELECT function, version FROM activations") == [
        ("shop/resize.run", "resize-00001"),
        ("shop/resize.run", "resize-00002"),
    ]
