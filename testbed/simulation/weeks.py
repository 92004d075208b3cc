"""Four weeks of small stories, each in its own namespace: a service on three nodes, and a worker on the first.

All stories have daily cycles, weekends with a third of the traffic, a rollout every five days, a slow backend, a
harmless heavy neighbour on the second node, and an outage of all metrics. Times are hours after `START`.
"""

import math
from dataclasses import dataclass
from typing import Final

import numpy as np
import pandas as pd
from scipy import signal

#: A Monday.
START: Final = pd.Timestamp("2026-01-05", tz="UTC")
END: Final = 28 * 24
OUTAGE: Final = (7 * 24 + 5, 10 * 24 + 5)
#: The fixes happen on a Tuesday morning, and the new aggressors and the relapse eight days later.
FIX: Final = 15 * 24 + 10
ARRIVAL: Final = 23 * 24 + 9
#: A new aggressor's third burst has ended by this time.
THIRD_BURST: Final = ARRIVAL + 1.5
_PER_HOUR: Final = 12

_Span = tuple[float, float]
_NEVER: Final = (0, 0)
_AFTER_FIX: Final = (FIX, math.inf)
_THIRD_WEEK: Final = (14 * 24, 21 * 24)
_LAST_WEEK: Final = (21 * 24, END)


@dataclass(frozen=True, kw_only=True)
class Story:
    """What the worker does. The spans say when it is harmless, idle, absent or on another node.

    To save time, some stories have a `lifetime` of only a few days around their event.
    """

    slowdown: float = 1.0
    is_nightly: bool = False
    has_calm_weekends: bool = False
    raises_request: bool = False
    request_rate: float = 20.0
    latency_s: float = 0.02
    lifetime: _Span = (0, END)
    harmless: _Span = _NEVER
    idle: _Span = _NEVER
    absent: _Span = _NEVER
    elsewhere: _Span = _NEVER


STORIES: Final = {
    "weekdays": Story(slowdown=0.5, has_calm_weekends=True),
    "nightly": Story(is_nightly=True),
    "cache": Story(slowdown=0.1, request_rate=2000, latency_s=0.001, lifetime=_LAST_WEEK),
    "login": Story(slowdown=3, request_rate=0.1, latency_s=0.05, lifetime=_LAST_WEEK),
    "raised": Story(harmless=_AFTER_FIX, raises_request=True, lifetime=_THIRD_WEEK),
    "tuned": Story(harmless=_AFTER_FIX, is_nightly=True, lifetime=(OUTAGE[1], FIX + 30)),
    "moved": Story(elsewhere=_AFTER_FIX, is_nightly=True, lifetime=(OUTAGE[1], FIX + 30)),
    "relapse": Story(harmless=(FIX, ARRIVAL)),
    "calmed": Story(idle=_AFTER_FIX, lifetime=_THIRD_WEEK),
    "arrived": Story(absent=(0, ARRIVAL), lifetime=_LAST_WEEK),
    "released": Story(idle=(0, ARRIVAL), lifetime=_LAST_WEEK),
}


def simulate_weeks(seed: int) -> pd.DataFrame:
    """Return the windows of all stories, with their `story`, their `hour`, and the request time that was `lost_s`."""
    rng = np.random.default_rng(seed)
    rows = pd.concat([_simulate(name, story, rng) for name, story in STORIES.items()], ignore_index=True)
    rows["time"] = START + pd.to_timedelta((3600 * rows["hour"]).round(), unit="s")
    return rows[~rows["hour"].between(*OUTAGE, "left")].assign(seconds=3600 / _PER_HOUR, node_cpu_cores=4.0)


def _simulate(name: str, story: Story, rng: np.random.Generator) -> pd.DataFrame:
    hour = pd.Series(np.arange(END * _PER_HOUR) / _PER_HOUR)
    count = len(hour)

    def during(span: _Span) -> pd.Series[bool]:
        return hour.between(*span, "left")

    def drift(sd: float) -> pd.Series[float]:
        return pd.Series(np.exp(signal.lfilter([sd * 0.44], [1, -0.9], rng.normal(size=count))))

    def pod(workload: str, node: int, revision: object = "", **values: object) -> pd.DataFrame:
        rows = pd.DataFrame(
            {"story": name, "hour": hour, "workload": f"{name}/{workload}", "pod": revision, **values}
        )
        return rows.assign(node=f"{name}-{node}", pod=f"{name}/{workload}-{node}-" + rows["pod"].astype(str))

    draws = np.repeat(rng.random((2, count // 2)), 2, axis=1)
    decoy_is_busy = draws[1] < 0.3
    is_busy = pd.Series(draws[0]).lt(0.3)
    is_busy = is_busy.mask(during((ARRIVAL, THIRD_BURST)), pd.Series(hour.index % 6).ge(4))
    exists = ~during(story.absent)
    if story.is_nightly:
        exists = (hour % 24).between(2.25, 3.2)
        is_busy = exists
    is_busy = is_busy & exists & ~during(story.idle)
    kind = "cronjob" if story.is_nightly else "deployment"
    run = (hour // 24).astype(int) * story.is_nightly
    usage = {"cpu_cores": (0.05 + 3.3 * is_busy) * rng.lognormal(0, 0.05, count), "cpu_request_cores": 1.0}
    is_away = during(story.elsewhere)
    pods = [pod(f"{kind}/worker", node, run, **usage)[exists & (is_away == bool(node))] for node in (0, 3)]
    pods.append(pod("deployment/decoy", 1, cpu_cores=0.05 + 3.3 * decoy_is_busy))

    is_weekend = hour % 168 >= 120
    traffic = (1 - 0.4 * np.cos(2 * np.pi * hour / 24)) * np.where(is_weekend, 1 / 3, 1.0)
    is_harmed = is_busy & ~is_away & ~during(story.harmless) & ~(is_weekend & story.has_calm_weekends)
    revision = ((hour + int(rng.integers(120))) // 120).astype(int)
    common = story.latency_s * drift(0.1) * rng.lognormal(0, 0.1, 8)[revision] * (1 + 0.03 * traffic)
    cpu_request = np.where(during(_AFTER_FIX) & story.raises_request, 1.0, 0.1)
    for node in range(3):
        requests = rng.poisson(story.request_rate * traffic * 3600 / _PER_HOUR)
        usual_s = common * drift(0.04) * rng.lognormal(0, 0.05, count) * rng.gamma(4 * requests, 1 / 4)
        lost_s = usual_s * story.slowdown * drift(0.25) * is_harmed * (node == 0)
        served = {"requests": requests, "latency_sum_s": usual_s + lost_s, "lost_s": lost_s}
        pods.append(
            pod("deployment/web", node, revision, **served, cpu_cores=0.3 * traffic, cpu_request_cores=cpu_request)
        )
    windows = pd.concat(pods)
    return windows[windows["hour"].between(*story.lifetime, "left")]
