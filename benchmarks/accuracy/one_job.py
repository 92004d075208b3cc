"""A Job runs on one node and makes that node's replica five times slower. The other replicas do not change."""

import numpy as np
import pandas as pd

from colocation_advisor import analyze


def is_job_blamed(replicas: int, runs: int) -> bool:
    """Return whether the Job is found or suspected, and no shared cause is reported."""
    result = analyze(_simulate_windows(replicas, runs))
    is_named = len(result.findings) > 0 or "suspected" in set(result.verdicts["verdict"])
    return is_named and not any("shared" in str(row.cause) for row in result.other_causes.itertuples())


def _simulate_windows(replicas: int, runs: int) -> pd.DataFrame:
    rng = np.random.default_rng(10 * replicas + runs)
    minutes = np.arange(360)
    times = pd.DataFrame({"time": pd.Timestamp("2026-01-01", tz="UTC") + pd.to_timedelta(minutes, unit="min")})
    run, phase = np.divmod(minutes, 120)
    is_running = (phase >= 40) & (phase < 85) & (run < runs)
    job = times.assign(workload="batch/job/migrate", pod=[f"migrate-{number}" for number in run], node="n0")
    job["cpu_cores"] = 3.2 * rng.lognormal(0, 0.05, minutes.size)
    parts = [job[is_running]]
    for number in range(replicas):
        requests = rng.poisson(1200, minutes.size)
        latency_s = 0.02 * rng.lognormal(0, 0.06, minutes.size)
        if number == 0:
            latency_s[is_running] *= 5
        pod = times.assign(workload="shop/deployment/checkout", pod=f"checkout-{number}", node=f"n{number}")
        parts.append(pod.assign(requests=requests, latency_sum_s=requests * latency_s, cpu_cores=requests / 3000))
    return pd.concat(parts, ignore_index=True).assign(node_cpu_cores=4.0)
