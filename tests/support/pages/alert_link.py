"""Evaluate the shipped rules in Prometheus, and follow the link of a noisy-neighbour alert as its receiver would."""

import html
import json
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import httpx

from dashboards.generate import RULES
from featurestore.records.finding_parts import Severity
from testbed.programs.prometheus import start_prometheus

METRIC = "colocation_alert"
_TIMEOUT_S = 60


class Alert(NamedTuple):
    """An alert. Its `link` has no host."""

    labels: dict[str, str]
    link: str


def list_alerts(metrics: str, cluster: str) -> list[Alert]:
    """Return a cluster's alerts, the most severe first."""
    series = [line.rpartition(" ")[0] for line in metrics.splitlines() if line.startswith(f"{METRIC}{{")]
    samples = [f"{name} 1 {int(time.time()) - 1}\n" for name in series]
    with tempfile.TemporaryDirectory() as directory:
        history = Path(directory, "history.txt")
        history.write_text("".join(samples) + "# EOF\n")
        rules = Path(directory, "rules.yaml")
        rules.write_text(
            RULES.read_text().replace("colocation-findings\n", "colocation-findings\n  interval: 500ms\n")
        )
        with start_prometheus(history, config=f"rule_files: [{rules}]\n") as url:
            deadline = time.monotonic() + _TIMEOUT_S
            alerts = []
            while not alerts and time.monotonic() < deadline:
                time.sleep(0.2)
                alerts = httpx.get(f"{url}/api/v1/alerts", timeout=_TIMEOUT_S).json()["data"]["alerts"]
                alerts = [alert for alert in alerts if alert["labels"].get("cluster") == cluster]
    alerts.sort(
        key=lambda alert: (-Severity(alert["labels"]["severity"]).level, alert["labels"].get("aggressor", ""))
    )
    return [
        Alert(alert["labels"], httpx.URL(alert["annotations"]["runbook_url"]).raw_path.decode()) for alert in alerts
    ]


def check_link_leads_to_fix(get: Callable[[str], str], cluster: str) -> None:
    """Check the page of a cluster's worst alert. `get` returns the server's response to an operator for a path."""
    alert = list_alerts(get("/metrics"), cluster)[0]
    link = alert.link
    assert "<html" in get(link)

    content = html.unescape(get(link.replace("/ui/", "/v1/pages/")))
    query = httpx.URL(link).params
    report = json.loads(get(f"/v1/findings?cluster={cluster}"))
    [problem] = [each for each in report["problems"] if f"{each['title']}</h1>" in content]
    assert problem["culprits"] == list(filter(None, [alert.labels.get("aggressor")]))
    by_label = query.set("name", alert.labels["problem"])
    assert f"{problem['title']}</h1>" in html.unescape(get(f"/v1/pages/problem?{by_label}"))
    action = report["plan"][problem["action"]]
    # The page shortens the names of workloads.
    assert all(word in content for word in action["title"].split() if "/" not in word)
    assert all(change["command"] in content for change in action["changes"])
