"""Check that ``GET /v1/decisions`` includes the outcomes that the store joined to decisions."""

from pathlib import Path

import httpx

from colocation_advisor.server.webhook.decision_log import DecisionLog
from featurestore.store.engine.database import Store
from featurestore.store.tables import decisions
from featurestore.store.tables.decisions import Decision
from featurestore.store.writes import decision_spool as store_spool
from featurestore.store.writes.decision_spool import Spool
from jobs.config import Settings, StoreSettings
from testbed.fakes.snapshots import snapshot
from tests.support.functions.stores import NOON, minutes
from tests.support.service import FakeBackend, serve_app


def test_decision_includes_node_activations_and_median(tmp_path: Path) -> None:
    settings = Settings(store=StoreSettings(path=tmp_path / "s.duckdb"))
    store, spool = Store(settings.store.path), Spool(settings.store.spool)
    ranked = {"nodes": [{"name": "n1", "score": 90.0}, {"name": "n2", "score": 80.0}]}
    spool.append(
        Decision(name, NOON, "east", "apps", pod, "guest/hello", "prefer", "v1", True, "patched", ranked)
        for name, pod in (("d1", "hello-1"), ("d2", "hello-2"))
    )
    spool.close()
    store_spool.flush_spool(store, settings.store.spool)
    # d1's pod ran on the node ranked first, three times; d2's was never created.
    placement = ["east", "u1", "apps", "hello-1", "n1", "guest/hello", NOON + minutes(1), NOON + minutes(60)]
    runs = [["east", f"a{at}", NOON + minutes(at), "guest/hello", "n1", "hello-1", 10.0 * at] for at in (2, 3, 7)]
    store.write(
        lambda con: (
            con.execute(
                "INSERT INTO placements (cluster, uid, namespace, pod, node, function, started, last_seen, phase,"
                " labels) VALUES (?, ?, ?, ?, ?, ?, ?, ?, 'Running', '{}')",
                placement,
            ),
            con.executemany(
                'INSERT INTO activation_usage (cluster, activation_id, "start", function, node, pod, latency_ms)'
                " VALUES (?, ?, ?, ?, ?, ?, ?)",
                runs,
            ),
        )
    )
    assert store.write(lambda con: decisions.update_outcomes(con, NOON + minutes(60))) == 1
    backend = FakeBackend(snapshot(NOON, {}, clusters=("east",)))
    backend.history = DecisionLog(settings.store).read  # type: ignore[method-assign,assignment]
    with serve_app(backend.app()) as url, httpx.Client(base_url=url) as client:
        items = {row["decision"]: row for row in client.get("/v1/decisions").json()["items"]}
        limited = client.get("/v1/decisions", params={"function": "guest/hello", "limit": 1}).json()["items"]
        pages = [client.get(f"/v1/pages/placement?cluster=east&search={text}").text for text in ("hello-1", "zebra")]
    assert "hello-1" in pages[0] and "hello-2" not in pages[0] and "matches the search" in pages[1]
    outcomes = {
        name: [row[key] for key in ("node", "compliant", "activations", "p50_ms")] for name, row in items.items()
    }
    assert outcomes == {"d1": ["n1", True, 3, 30.0], "d2": [None, None, None, None]}
    assert len(limited) == 1
