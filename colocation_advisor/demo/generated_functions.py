"""Generate a load of functions for the classifier, which needs more of them than the recording has.

The load is invented. An *encoder* slows down each *api* function on its node, and a *notifier* neither harms nor
suffers. Each kind has a typical usage, around which its functions vary. Most functions run too rarely to be measured.
"""

from pathlib import Path
from typing import Final

import numpy as np
import pandas as pd

from featurestore.array_types import Floats

#: The typical CPU cores and MiB of memory of each kind.
_USAGE: Final = {"encoder": (1.5, 300), "api": (0.4, 600), "notifier": (0.1, 100)}
#: The standard deviation of a function's log usage around that of its kind.
_USAGE_SPREAD: Final = 0.4
#: The number of calls of each function of one kind.
_CALLS: Final = [600] * 10 + [2] * 20
#: The slowdown of an api function by one encoder that runs all the time.
_SLOWDOWN: Final = 0.5
_NODES: Final = 3
#: Monday, 2026-01-05 00:00 UTC.
_START_MS: Final = 1_767_571_200_000
_PERIOD_MS: Final = 1_800_000
_DURATION_MS: Final = 500
#: The rare function with this number of each kind has a running pod.
_RUNNING: Final = 20
_NODE: Final = """apiVersion: v1
kind: Node
metadata:
  name: {0}
  labels: {{kubernetes.io/hostname: {0}}}
status:
  allocatable: {{cpu: "16", memory: 64Gi, pods: "110"}}
  conditions: [{{type: Ready, status: "True"}}]
"""
_NEW_POD: Final = """apiVersion: v1
kind: Pod
metadata:
  name: new
  namespace: openwhisk
  labels: {openwhisk/namespace: generated, openwhisk/action: new}
spec:
  containers: [{name: main, image: example}]
"""


def write_load(directory: Path) -> None:
    """Write the activations, profiles, placements and nodes for ``colocate import``, and a new function's pod."""
    random = np.random.default_rng(0)
    functions = pd.DataFrame(
        [(f"generated/{kind}-{number:02d}", kind, calls) for kind in _USAGE for number, calls in enumerate(_CALLS)],
        columns=["function", "kind", "calls"],
    )
    directory.mkdir(parents=True, exist_ok=True)
    _draw_profiles(functions, random).to_csv(directory / "profiles.csv", index=False)
    _draw_activations(functions, random).to_csv(directory / "activations.csv", index_label="activation_id")
    nodes = [f"node-{number}" for number in range(1, _NODES + 1)]
    running = [f"{kind}-{_RUNNING:02d}" for kind in _USAGE]
    placements = pd.DataFrame({"pod": running, "node": nodes, "workload": [f"generated/{name}" for name in running]})
    placements.assign(start=_START_MS).to_csv(directory / "placements.csv", index=False)
    (directory / "nodes.yaml").write_text("---\n".join(map(_NODE.format, nodes)), encoding="utf-8")
    (directory / "pod.yaml").write_text(_NEW_POD, encoding="utf-8")


def _draw_profiles(functions: pd.DataFrame, random: np.random.Generator) -> pd.DataFrame:
    typical = np.array([_USAGE[kind] for kind in functions["kind"]])
    cores, mebibytes = (typical * random.lognormal(0, _USAGE_SPREAD, typical.shape)).T
    return functions[["function"]].assign(cpu_cores=cores.round(2), memory_bytes=mebibytes.astype(int) * 2**20)


def _draw_activations(functions: pd.DataFrame, random: np.random.Generator) -> pd.DataFrame:
    calls = functions.loc[functions.index.repeat(functions["calls"])].reset_index(drop=True)
    node = random.integers(1, _NODES + 1, len(calls))
    start = _START_MS + random.integers(0, _PERIOD_MS, len(calls))
    duration = _DURATION_MS * random.lognormal(0, 0.05, len(calls))
    is_encoder = (calls["kind"] == "encoder").to_numpy()
    for victim in np.flatnonzero(calls["kind"] == "api"):
        is_culprit = is_encoder & (node == node[victim])
        offsets = start[is_culprit] - start[victim]
        duration[victim] = _slow_down(duration[victim], offsets, offsets + duration[is_culprit])
    end = start + duration.astype(int)
    return calls[["function"]].assign(start=start, end=end, node=[f"node-{number}" for number in node])


def _slow_down(usual_ms: float, starts: Floats, ends: Floats) -> float:
    """Return the duration of an activation that starts at 0, given the starts and ends of its culprits."""
    duration = usual_ms
    for _ in range(3):  # A longer activation meets further culprits.
        overlap = np.clip(np.minimum(ends, duration) - np.maximum(starts, 0), 0, None).sum()
        duration = usual_ms * (1 + _SLOWDOWN) ** (overlap / duration)
    return duration
