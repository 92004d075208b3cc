"""From windows through training, a real Prometheus and a real Alertmanager to a receiver."""

import json
import re
import shutil
import subprocess
import time
from contextlib import closing
from datetime import timedelta
from urllib.parse import parse_qs, urlsplit

import pyarrow as pa
import pyarrow.compute as pc
import pytest

from colocation_advisor.server.metrics.exposition import CONTENT_TYPE, MetricsExporter
from dashboards.generate import RULES
from diagnosis.problems.published import read_findings
from diagnosis.team_access.namespaces import make_alias
from featurestore.records.findings import NoisyNeighbour
from featurestore.store.engine.database import Store
from interference.registry.snapshot_file import load_snapshot
from jobs.config import Settings
from jobs.history.learn import run_training
from jobs.runtime.request_counters import ServerCounters
from pipeline.clients.prometheus import PrometheusClient
from pipeline.records import Period
from testbed.fakes.http_server import Reply, serve_http
from testbed.programs import ports
from testbed.programs.processes import terminating
from testbed.programs.prometheus import needs_prometheus, start_prometheus
from testbed.programs.waiting import wait_until
from tests.support.functions.history import BEGIN, ingest_rows
from tests.support.services.pod_windows import CART, REPORT, simulate_windows

ALERTMANAGER = shutil.which("prometheus-alertmanager") or shutil.which("alertmanager")
pytestmark = [
    pytest.mark.slow,
    needs_prometheus,
    pytest.mark.skipif(ALERTMANAGER is None, reason="not installed: prometheus-alertmanager"),
]

#: In the rules, one minute becomes this many milliseconds.
MINUTE_MS = 100
HOURS_PER_FIT = 3


@pytest.fixture
def exporter():
    return MetricsExporter(ServerCounters(), None, 100)


@pytest.fixture
def received(exporter, tmp_path):
    """The alerts that reach the receiver of the namespace shop, from the shipped rules at a faster pace."""
    alerts = []

    def reply(request):
        if request.path == "/metrics":
            return Reply(exporter.render(), headers={"Content-Type": CONTENT_TYPE})
        alerts.extend(json.loads(request.body)["alerts"])
        return Reply()

    rules = re.sub(r"\b(\d+)m\b", lambda match: f"{int(match[1]) * MINUTE_MS}ms", RULES.read_text())
    (tmp_path / "rules.yaml").write_text(rules.replace("\n  rules:", "\n  interval: 200ms\n  rules:"))
    address = f"127.0.0.1:{ports.free_port()}"
    config = f"rule_files: [{tmp_path}/rules.yaml]\n"
    config += f"alerting: {{alertmanagers: [{{static_configs: [{{targets: ['{address}']}}]}}]}}\n"
    with serve_http(reply) as url:
        to_shop = {
            "receiver": "shop",
            "matchers": ['namespace="shop"'],
            "group_wait": "0s",
            "group_interval": "200ms",
        }
        receivers = [{"name": "nobody"}, {"name": "shop", "webhook_configs": [{"url": url}]}]
        routing = tmp_path / "alertmanager.json"
        routing.write_text(json.dumps({"route": {"receiver": "nobody", "routes": [to_shop]}, "receivers": receivers}))
        flags = [f"--config.file={routing}", f"--storage.path={tmp_path}", f"--web.listen-address={address}"]
        with (
            terminating(subprocess.Popen([ALERTMANAGER, *flags, "--cluster.listen-address="])),
            start_prometheus(scrape=[f"{url}/metrics"], interval="500ms", config=config) as prometheus,
            closing(PrometheusClient(prometheus)) as client,
        ):
            wait_until(lambda: client.instant("up == 1"), 60)
            yield alerts


@pytest.mark.extended
def test_a_new_aggressor_alerts_once_and_resolves_after_the_fix(exporter, received, tmp_path):
    settings = Settings(store={"path": tmp_path / "history.duckdb"})

    def fit(number, has_aggressor=True, request=0.1, **changes):
        windows = simulate_windows(HOURS_PER_FIT, seed=number, day=number * HOURS_PER_FIT / 24, **changes)
        requests = pc.if_else(pc.equal(windows["workload"], CART), request, 0.1)
        windows = pa.table({**windows.to_pydict(), "cpu_request_cores": requests})
        if not has_aggressor:
            windows = windows.filter(pc.not_equal(windows["workload"], REPORT))
        now = BEGIN + timedelta(hours=(number + 1) * HOURS_PER_FIT)
        ingest_rows(Store(settings.store.path), "windows", windows, now)
        run_training(settings, "c1", now=lambda: now)
        exporter.update_snapshot(load_snapshot(settings.store.snapshot))
        time.sleep(40 * MINUTE_MS / 1000)  # A wrong state would have the time to raise or end the alert.

    fit(0, has_aggressor=False, slowdown=0.0)
    assert received == []
    for number in (1, 2, 3):
        fit(number, slowdown=3.0)
    wait_until(lambda: received, 60)
    [alert] = received
    assert (alert["labels"]["aggressor"], alert["labels"]["aggressor_namespace"]) == (REPORT, "batch")
    assert "shop/cart" in alert["annotations"]["summary"]
    alias = make_alias(load_snapshot(settings.store.snapshot), REPORT)
    assert parse_qs(urlsplit(alert["annotations"]["runbook_url"]).query) == {
        "cluster": ["c1"],
        "name": [NoisyNeighbour(victim=CART, aggressor=alias).id],
        "namespace": ["shop"],
    }

    for number in (4, 5, 14):  # The last fit checks a day without any data from before the fix.
        fit(number, slowdown=0.0, request=1.0)
    wait_until(lambda: len(received) > 1, 60)
    assert [alert["status"] for alert in received] == ["firing", "resolved"]

    snapshot = load_snapshot(settings.store.snapshot)
    [record] = read_findings(snapshot, "c1").findings
    assert (record.state, record.since - BEGIN) == ("fixed", timedelta(hours=12))
    # For a third of nine hours, ten requests a second lose 60 ms each.
    [finding] = read_findings(snapshot, "c1", Period(BEGIN, BEGIN + timedelta(days=2))).findings
    assert finding.request_s == pytest.approx(3 * 3600 * 10 * 0.06, rel=0.3)
