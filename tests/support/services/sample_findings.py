"""A small model with one case of each kind of finding."""

from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
import numpy as np

from diagnosis.findings.pair_plots import build_plot
from featurestore.snapshot import Snapshot
from testbed.fakes.snapshots import snapshot
from tests.support.services.sample_snapshot import node_row

UNTIL = datetime(2026, 3, 1, 12, tzinfo=UTC)
WEB, CART, CACHE = "shop/deployment/web", "shop/deployment/cart", "shop/statefulset/cache"
ENCODE, BACKUP, LOGS = "batch/cronjob/encode", "batch/job/backup", "ops/daemonset/logs"


def pair(
    victim: str, aggressor: str, slowdown: float | None, probability: float | None, **more: Any
) -> dict[str, Any]:
    """Return a row with the columns of both ``pairs`` and ``window_pairs``."""
    return {
        "cluster": "c1", "victim": victim, "aggressor": aggressor, "node_type": "", "status": "observed",
        "slowdown": slowdown, "low": slowdown and 0.8 * slowdown, "high": slowdown and 1.25 * slowdown,
        "probability": probability, "activations": 500, "effective_overlaps": 100.0, "signal": "latency",
        "resource": "cpu", "period_start": UNTIL - timedelta(days=7), "period_end": UNTIL, **more,
    }  # fmt: skip


def hour_row(victim: str, aggressor: str, hours_ago: int = 1, **more: Any) -> dict[str, Any]:
    """Return a row of ``hourly_loss`` in which the aggressor did harm until the end of the hour."""
    return {
        "cluster": "c1", "source": "windows", "cause": "neighbour", "victim": victim, "aggressor": aggressor,
        "node": "", "resource": "cpu", "hour": UNTIL - timedelta(hours=hours_ago),
        "last_seen": UNTIL - timedelta(hours=hours_ago - 1), "is_measured": True,
        "slowdown_error": 0.01, **more,
    }  # fmt: skip


def loss_row(
    victim: str,
    aggressor: str,
    lost_s: float,
    usual_s: float = 0.01,
    slowdown: float = 1.0,
    share: float = 0.5,
    **more: Any,
) -> dict[str, Any]:
    """Return an hour in which a `share` of the requests, which usually take `usual_s`, was slowed down."""
    total_s = lost_s / slowdown
    return hour_row(
        victim, aggressor, request_s=lost_s, requests=total_s / usual_s / share, latency_s=total_s / share + lost_s,
        affected_requests=total_s / usual_s, usual_latency_s=total_s, affected_latency_s=total_s + lost_s,
        slowdown=slowdown, **more,
    )  # fmt: skip


def wait_row(victim: str, aggressor: str, wait_s: float, **more: Any) -> dict[str, Any]:
    """Return an hour in which half of the pods waited for 30 % of the time instead of 10 %."""
    return hour_row(
        victim, aggressor, wait_s=wait_s, pod_s=10 * wait_s, affected_pod_s=5 * wait_s, usual_wait_s=0.5 * wait_s,
        affected_wait_s=1.5 * wait_s, slowdown=0.9, slowdown_weight=5 * wait_s, **more,
    )  # fmt: skip


def assessment(workload: str, reason: str = "", **more: Any) -> dict[str, Any]:
    return {"cluster": "c1", "workload": workload, "assessed": not reason, "reason": reason, **more}


def build_snapshot(web: str = WEB, encode: str = ENCODE, *, has_node: bool = False) -> Snapshot:
    """Build the model, optionally with other names for the first victim and its aggressor."""
    pairs = [
        pair(CART, BACKUP, 0.8, 0.99, affected_share=0.02, remote_slowdown=0.2),
        pair(web, encode, 0.3, 0.95, affected_share=0.34, baseline_latency_s=0.02),
        pair(CACHE, LOGS, 0.9, 0.99, added_wait=1.8, signal="cpu_pressure"),
        pair(web, LOGS, 0.0, 0.02),
        pair(web, BACKUP, 0.2, 0.89),
        pair(web, CACHE, None, None, status="unknown", reason="steady_usage"),
        pair(web, CART, None, None, status="related"),
        pair(CART, CACHE, 0.01, 0.1, status="shared_cause", remote_slowdown=0.4),
        pair(CART, encode, 0.04, 0.3),
        pair(CART, LOGS, 0.5, 0.95, status="predicted", activations=0),
        pair(CACHE, encode, 0.0, 0.01, signal="cpu_pressure"),
    ]
    assessments = [
        assessment(web, own_load_slowdown=0.15),
        assessment(CART, cpu_limit_slowdown=0.6),
        assessment(CACHE, signal="cpu_pressure"),
        *(assessment(name, "no_latency_signal") for name in (encode, BACKUP, LOGS)),
    ]
    minute = np.arange(7 * 1440)
    usage = np.where(minute % 700 < 4, 2.0, 0.1)
    elsewhere = 0.02 + 0.001 * np.sin(minute)
    times = UNTIL.timestamp() - 60.0 * minute[::-1]
    plot = build_plot("latency", "cpu", times, elsewhere * (1 + 0.15 * usage), elsewhere, usage)
    plots = [{"cluster": "c1", "victim": web, "aggressor": encode, "document": msgspec.json.encode(plot).decode()}]
    tables = {"pairs": pairs, "window_pairs": pairs, "workload_assessments": assessments, "pair_plots": plots}
    tables["hourly_loss"] = [
        loss_row(CART, BACKUP, 90.0, 0.1, 0.8, 0.02, minutes=bytes(45 * [0] + 15 * [255])),
        loss_row(web, encode, 7560.0, 0.02, 0.3, 0.34),
        wait_row(CACHE, LOGS, 86_400.0),
    ]
    tables["nodes"] = [node_row("n1")] if has_node else []
    return snapshot(UNTIL, tables)
