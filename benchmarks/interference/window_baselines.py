"""Three simple ways to name a noisy neighbour, with which the window model is compared."""

from collections.abc import Iterator

import numpy as np
import pandas as pd
import pyarrow as pa
from scipy import special

from featurestore.verdict_rules import PairChecks, decide
from featurestore.windows.latency.prior import MIN_EFFECT
from featurestore.windows.panel.exposure import Activity
from featurestore.windows.panel.panel import Panel, build_panel

BASELINES = ("correlation", "top CPU user", "with and without")
_COLUMNS = ["method", "victim", "aggressor", "slowdown", "low", "high", "probability"]
_Z_90 = 1.645


def estimate_baselines(windows: pa.Table) -> pd.DataFrame:
    """Return each baseline's estimates, in the columns of the pair table and a column `method`.

    - *correlation* tests whether the victim's log latency correlates with the neighbour's CPU usage, after CPI2
      (Zhang et al., EuroSys 2013). It reports the correlation in place of a slowdown.
    - *top CPU user* blames the neighbour that used the most CPU in the victim's slowest tenth of the windows.
    - *with and without* compares the mean log latency next to the neighbour with that in the other windows.
    """
    panel = build_panel(windows)
    pairs = pd.DataFrame(list(_estimate(panel)) if panel else [], columns=_COLUMNS)
    reasons = decide(PairChecks(probability=pairs["probability"].to_numpy(np.float64)))
    return pairs.assign(verdict=[reason.verdict for reason in reasons])


def _estimate(panel: Panel) -> Iterator[tuple[str, str, str, float, float, float, float]]:
    activity = Activity(panel, cpu_inflation=np.ones_like(panel.presence))
    for code, victim in enumerate(panel.workloads):
        rows = panel.rows_of(code)
        rows = rows[panel.requests[rows] > 0]
        position, other = activity.find_co_located(rows) if len(rows) else (rows, rows)
        if not len(other):
            continue
        latency = np.log(panel.latency_sum[rows] / panel.requests[rows]).astype(np.float64)
        cpu = np.nan_to_num(panel.usage[other, 0])
        is_slow = latency >= np.quantile(latency, 0.9)
        top_user = np.bincount(panel.workload[other], cpu * is_slow[position]).argmax()
        yield BASELINES[1], victim, panel.workloads[top_user], 1.0, np.nan, np.nan, 1.0
        for neighbour in np.unique(panel.workload[other]):
            aggressor, is_its = panel.workloads[neighbour], panel.workload[other] == neighbour
            usage = np.bincount(position[is_its], cpu[is_its], len(rows))
            if usage.std() > 0:
                r = np.corrcoef(latency, usage)[0, 1]
                yield BASELINES[0], victim, aggressor, r, np.nan, np.nan, special.ndtr(r * np.sqrt(len(rows)))
            together = np.bincount(position[is_its], minlength=len(rows)) > 0
            if 1 < together.sum() < len(rows) - 1:
                difference = latency[together].mean() - latency[~together].mean()
                error = latency.std() * np.sqrt(1 / together.sum() + 1 / (~together).sum())
                slowdown, low, high = np.expm1(difference + error * np.array([0, -_Z_90, _Z_90]))
                probability = special.ndtr((difference - np.log1p(MIN_EFFECT)) / error)
                yield BASELINES[2], victim, aggressor, slowdown, low, high, probability
