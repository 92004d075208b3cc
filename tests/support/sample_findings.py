"""A small model with one case of each kind of finding."""

from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
import numpy as np

from featurestore.findings.pair_plots import build_plot
from featurestore.snapshot import Snapshot
from tests.support.snapshots import snapshot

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


def assessment(workload: str, reason: str = "", **more: Any) -> dict[str, Any]:
    return {"cluster": "c1", "workload": workload, "assessed": not reason, "reason": reason, **more}


def build_snapshot(web: str = WEB, encode: str = ENCODE) -> Snapshot:
    """Build the model, optionally with other names for the first victim and its aggressor."""
    pairs = [
        pair(CART, BACKUP, 0.8, 0.99, latency_cost_s_per_day=90.0, affected_share=0.02, remote_slowdown=0.2),
        pair(web, encode, 0.3, 0.95, latency_cost_s_per_day=7560.0, affected_share=0.34, baseline_latency_s=0.02),
        pair(CACHE, LOGS, 0.9, 0.99, wait_s_per_day=86_400.0, added_wait=1.8, signal="cpu_pressure"),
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
        assessment(CART, cpu_limit_slowdown=0.6, shared_backend_slowdown=0.1),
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
    return snapshot(UNTIL, tables)
