"""Read CPU limits from the files that the kernel documents for cgroup v1 and v2."""

import math
import os
from pathlib import Path

import pytest

from pipeline.process.cpu_limit import available_cpus, cgroup_cpu_limit, limit_thread_pools

V1 = "5:memory:/pod/main\n4:cpu,cpuacct:/pod/main\n0::/"


def write_files(root: Path, membership: str, files: dict[str, str]) -> None:
    contents = {"proc/self/cgroup": membership, **{f"sys/fs/cgroup/{name}": text for name, text in files.items()}}
    for name, text in contents.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")


@pytest.mark.parametrize(
    ("membership", "files", "cores"),
    [
        ("0::/", {"cpu.max": "150000 100000"}, 1.5),
        ("0::/", {"cpu.max": "max 100000"}, math.inf),
        ("0::/pod/main", {"pod/main/cpu.max": "max 100000", "pod/cpu.max": "25000 50000"}, 0.5),
        (V1, {"cpu/cpu.cfs_quota_us": "200000", "cpu/cpu.cfs_period_us": "100000"}, 2),
        (V1, {"cpu/pod/main/cpu.cfs_quota_us": "10000", "cpu/pod/main/cpu.cfs_period_us": "100000"}, 0.1),
        (V1, {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, math.inf),
        (V1, {}, math.inf),
    ],
)
def test_limit_is_quota_over_period(tmp_path: Path, membership: str, files: dict[str, str], cores: float) -> None:
    write_files(tmp_path, membership, files)
    assert cgroup_cpu_limit(tmp_path) == cores


def test_pools_follow_the_limit_unless_the_user_sized_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    environment = {"OPENBLAS_NUM_THREADS": "7"}
    monkeypatch.setattr(os, "environ", environment)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(64)), raising=False)
    limit_thread_pools(tmp_path)
    assert (available_cpus(tmp_path), environment) == (64, {"OPENBLAS_NUM_THREADS": "7"})
    write_files(tmp_path, "0::/", {"cpu.max": "150000 100000"})
    limit_thread_pools(tmp_path)
    assert available_cpus(tmp_path) == 2
    assert (environment["OMP_NUM_THREADS"], environment["OPENBLAS_NUM_THREADS"]) == ("2", "7")
