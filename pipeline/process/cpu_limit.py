"""The number of CPUs that this process may use, for sizing thread pools.

In a container, ``os.cpu_count`` reports the CPUs of the whole node. Threads beyond the CPU limit only get throttled.
``joblib.cpu_count`` cannot be used, because it imports NumPy, whose pools must be sized before that.
"""

import math
import os
from pathlib import Path, PurePosixPath
from typing import Final

#: Variables that size the pools of OpenMP, Arrow (which also reads the first), OpenBLAS and Numba.
THREAD_VARIABLES: Final = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "NUMBA_NUM_THREADS")


def available_cpus(root: Path = Path("/")) -> int:
    """Return the number of usable CPUs: the CPU affinity, or the cgroup's limit rounded up if that is lower.

    Args:
        root: Directory that contains ``proc`` and ``sys``.
    """
    cpus = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return math.ceil(min(cpus, cgroup_cpu_limit(root)))


def limit_thread_pools(root: Path = Path("/")) -> None:
    """Size the thread pools of native libraries by the CPU limit, unless the environment already does.

    This affects libraries that are imported afterwards, and child processes.
    """
    if cgroup_cpu_limit(root) < math.inf:
        for name in THREAD_VARIABLES:
            os.environ.setdefault(name, str(available_cpus(root)))


def cgroup_cpu_limit(root: Path = Path("/")) -> float:
    """Return the lowest CPU limit of this process's cgroup and its ancestors, in cores, or infinity.

    Both cgroup v1 and v2 are supported.
    """
    try:
        memberships = (root / "proc/self/cgroup").read_text(errors="replace").splitlines()
    except OSError:
        return math.inf
    limit = math.inf
    for _, controllers, group in (line.split(":", 2) for line in memberships):
        if not controllers:
            mount = root / "sys/fs/cgroup"
            files = ["cpu.max"]
        elif "cpu" in controllers.split(","):
            mount = root / "sys/fs/cgroup/cpu"
            files = ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
        else:
            continue
        # A container may see only its own cgroup, at the top of the mount, which is the last of these paths.
        path = PurePosixPath(group.lstrip("/"))
        limit = min(limit, *(_read_limit(mount / directory, files) for directory in (path, *path.parents)))
    return limit


def _read_limit(directory: Path, files: list[str]) -> float:
    """Divide a cgroup's quota by its period. A quota of "max" (v2) or -1 (v1) means that there is no limit."""
    try:
        quota, period = map(int, " ".join((directory / name).read_text() for name in files).split())
    except OSError, ValueError:
        return math.inf
    return quota / period if quota > 0 and period > 0 else math.inf
