"""Read the hardware description and the system-wide counters from /proc."""

import os
import platform
import re
import resource
from pathlib import Path
from typing import Any

_TICK = os.sysconf("SC_CLK_TCK")
MODES = ("user", "nice", "system", "idle", "iowait", "irq", "softirq", "steal")


def read_counters(disk: str, interface: str = "lo") -> dict[str, float]:
    """Read CPU and pressure stall times in seconds, and memory, disk and network counters in bytes."""
    reading: dict[str, float] = {}
    for line in Path("/proc/stat").read_text().splitlines():
        core, *ticks = line.split()
        if core.startswith("cpu") and core != "cpu":
            reading.update((f"{core}_{mode}", int(t) / _TICK) for mode, t in zip(MODES, ticks, strict=False))
    for line in Path("/proc/diskstats").read_text().splitlines():
        fields = line.split()
        if fields[2] == disk:
            reading["disk_read"], reading["disk_written"] = int(fields[5]) * 512, int(fields[9]) * 512
    for line in Path("/proc/net/dev").read_text().splitlines():
        name, _, rest = line.partition(":")
        if name.strip() == interface:
            fields = rest.split()
            reading["network_received"], reading["network_sent"] = int(fields[0]), int(fields[8])
    memory = dict(re.findall(r"^(\w+):\s+(\d+) kB", Path("/proc/meminfo").read_text(), re.MULTILINE))
    reading["memory_total"], reading["memory_available"] = (
        int(memory[k]) * 1024 for k in ("MemTotal", "MemAvailable")
    )
    for kind in ("cpu", "memory", "io"):
        stalls = Path("/proc/pressure") / kind
        if stalls.exists() and (match := re.search(r"some .*total=(\d+)", stalls.read_text())):
            reading[f"pressure_{kind}"] = int(match[1]) / 1e6
    return reading


def busy_seconds(reading: dict[str, float]) -> float:
    """Sum the CPU time in a reading that was not idle, including steal time."""
    counted = [mode for mode in MODES if mode not in ("idle", "iowait")]
    return sum(value for name, value in reading.items() if name.startswith("cpu") and name.endswith(tuple(counted)))


def own_cpu() -> float:
    """Return the CPU seconds of this process and of the children that it has waited for."""
    kinds = (resource.getrusage(resource.RUSAGE_SELF), resource.getrusage(resource.RUSAGE_CHILDREN))
    return sum(used.ru_utime + used.ru_stime for used in kinds)


def kernel_cpu() -> float:
    """Return the CPU seconds of kernel threads, which do disk and network work for the processes."""
    total = 0.0
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            fields = stat.read_text().rpartition(")")[2].split()
        except OSError:  # The process has exited.
            continue
        if fields[1] == "2":
            total += (int(fields[11]) + int(fields[12])) / _TICK
    return total


def disk_of(path: Path) -> str:
    """Return the name in ``/proc/diskstats`` of the block device that holds a path, or "" if there is none."""
    number = path.stat().st_dev
    for line in Path("/proc/diskstats").read_text().splitlines():
        major, minor, name = line.split()[:3]
        if (int(major), int(minor)) == (os.major(number), os.minor(number)):
            return name
    return ""


def describe() -> dict[str, Any]:
    """Describe the processor, memory, kernel and Python version."""
    info = Path("/proc/cpuinfo").read_text()
    model = re.search(r"model name\s*:\s*(.*)", info)
    total = re.search(r"MemTotal:\s+(\d+)", Path("/proc/meminfo").read_text())
    return {
        "processor": model[1].strip() if model else platform.machine(),
        "architecture": platform.machine(),
        "cores": len(os.sched_getaffinity(0)),
        "memory_bytes": int(total[1]) * 1024 if total else 0,
        "virtual": "hypervisor" in info,
        "kernel": platform.release(),
        "python": platform.python_version(),
    }
