"""CPU time and peak memory of the commands, routes, pages and Python functions, on two sizes of input.

The usual input has 20,000 activations, and six hours of windows of 32 pods on 4 nodes. The large one has ten times
the activations, pods and nodes. Each row is compared with a baseline from the same run, which its note names.
A command or function runs in a new process. A route is requested once from a running server, so no cache answers it.
The benchmarks ``scan``, ``cycle`` and ``webhook`` measure the interfaces that need a cluster.
"""

import json
import os
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import httpx
import numpy as np
import pandas as pd

from benchmarks.processes import read_memory_mib
from benchmarks.reporting import Figure
from benchmarks.serving.webhook import start_server
from benchmarks.simulated import write_history
from benchmarks.simulation import cluster

SEED = 139
MAX_GROWTH = 13
_EXAMPLES = Path(__file__).parents[1] / "examples"
_START_MS = 1_767_571_200_000
_SERVICE = "shop/deployment/web-0"
_SETTINGS = '[store]\npath = "{0}/s.duckdb"\n[advice]\nstale_after = "36500d"\n'
#: A child inherits the peak memory of its parent, so a small process starts the measured one.
_LAUNCHER = """import os, subprocess, sys
_, status, usage = os.wait4(subprocess.Popen(sys.argv[1:], stdout=subprocess.DEVNULL).pid, 0)
print(os.waitstatus_to_exitcode(status), usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1024)"""

_DUCKDB = "import duckdb; con = duckdb.connect('s.duckdb', read_only=True); con.execute({!r}).fetchall()"
_BASELINES = {
    "DuckDB loads": "import duckdb; duckdb.connect('b.duckdb').sql('CREATE OR REPLACE TABLE t AS FROM \"a.csv\"')",
    "DuckDB copies": _DUCKDB.format("COPY activations TO 'copy.csv'"),
    "DuckDB counts": _DUCKDB.format("SELECT count(*) FROM activations"),
    "Arrow reads": "import pyarrow; pyarrow.memory_map('s.snapshot').read()",
    "pandas reads": "import pandas; pandas.read_csv('w.csv')",
}
#: The commands in the order in which they run, each with its baseline.
_COMMANDS = {
    "import activations a.csv --cluster c": "DuckDB loads",
    "import windows w.csv --cluster c": "DuckDB loads",
    "import placements p.csv --cluster c": "DuckDB loads",
    "import nodes nodes.json --cluster c": "DuckDB loads",
    "learn --full": "DuckDB copies",
    "learn": "DuckDB counts",
    "sql 'FROM activations' -o csv": "DuckDB copies",
    "export parquet export": "DuckDB copies",
    "store backup backup.tar": "DuckDB copies",
    **dict.fromkeys(("sql 'SELECT count(*) FROM activations'", "decisions", "trial status"), "DuckDB counts"),
    **dict.fromkeys(
        (
            *("findings", "findings -o json", "findings --html report.html", "workloads", "interference", "nodes"),
            "interference guest/f000 guest/f001",
            "recommend -f examples/release/release.yaml",
            "hpa place -f examples/hardware-intents/intents.yaml --cluster edge --nodes nodes.json",
            "streams plan -f examples/host-constraints/job.yaml --nodes nodes.json",
            "disks plan -f examples/disks/web.yaml --state examples/disks/state",
        ),
        "Arrow reads",
    ),
}
_WINDOWS = "pd.read_csv('w.csv')"
_FUNCTIONS = {
    "analyze": f"analyze({_WINDOWS})",
    "NoisyNeighbourModel.fit": f"NoisyNeighbourModel().fit({_WINDOWS})",
    "FunctionInterferenceModel.fit": "FunctionInterferenceModel().fit(pd.read_csv('a.csv').dropna(subset='node'))",
    "recommend": "recommend('examples/affinity/pod.yaml')",
    "FeatureStore.read": "FeatureStore().read('activations')",
}
_ROUTES = (
    *(f"/v1/{name}" for name in ("findings", "interference", "workloads", "functions", "nodes", "regions")),
    *(
        f"/v1/{name}"
        for name in ("decisions", "sources", "trials", "evidence?victim=guest/f000&aggressor=guest/f001")
    ),
    *(f"/v1/pages/{name}" for name in ("overview", "workloads", f"workload?name={_SERVICE}", "nodes")),
    *(f"/v1/pages/{name}" for name in ("node?name=node0", "placement", "requirements", "health", "api")),
    *("/metrics", "/openapi.json"),
)


class Cost(NamedTuple):
    """The resources of one run."""

    cpu_s: float
    peak_mib: float


def run(scale: float = 1.0) -> list[Figure]:
    """Measure every interface once on each input."""
    usual, large = (_measure_size(scale, factor) for factor in (1, 10))
    figures = []
    for name, (cost, baseline, baseline_name) in usual.items():
        grown = large[name][0]
        growth = max(grown.cpu_s / cost.cpu_s, grown.peak_mib / cost.peak_mib)
        note = f"{cost.peak_mib:.0f} MiB; large: {grown.cpu_s:.2g} s, {grown.peak_mib:.0f} MiB; {baseline_name}"
        ratio = cost.cpu_s / baseline.cpu_s
        goal = f"large <= {MAX_GROWTH} x"
        figures.append(Figure(name, cost.cpu_s, "s", baseline.cpu_s, ratio, None, goal, growth <= MAX_GROWTH, note))
    return figures


def write_input(directory: Path, n_activations: int, n_nodes: int) -> None:
    """Write the files to import. On each node, the bursts of one batch pod slow down the first of seven services."""
    with (directory / "a.csv").open("w", encoding="utf-8", newline="") as out:
        write_history(cluster.draw_scenario(SEED, cluster.ScenarioConfig(activations=n_activations)), out)
    rng = np.random.default_rng(SEED)
    times = _START_MS + 60_000 * np.arange(360)
    pods = []
    for node in range(n_nodes):
        is_busy = np.repeat(rng.random(36) < 0.3, 10)
        shared = {"time": times, "node": f"node{node}"}
        batch = {"workload": f"batch/cronjob/report-{node}", "pod": f"report-{node}", "cpu_cores": 0.1 + 6 * is_busy}
        pods.append(pd.DataFrame(shared | batch))
        for slot in range(7):
            requests = rng.poisson(600, len(times))
            latency_s = 0.02 * rng.lognormal(0, 0.05, len(times)) * (1 + 0.5 * is_busy * (slot == 0))
            names = {"workload": f"shop/deployment/web-{node // 2 * 7 + slot}", "pod": f"web-{node}-{slot}"}
            usage = {"requests": requests, "latency_sum_s": requests * latency_s, "cpu_cores": requests / 3000}
            pods.append(pd.DataFrame(shared | names | usage))
    windows = pd.concat(pods)
    windows.to_csv(directory / "w.csv", index=False)
    placements = windows[["pod", "node", "workload"]].drop_duplicates().assign(start=_START_MS)
    placements.to_csv(directory / "p.csv", index=False)
    status = {"capacity": {"cpu": "8", "memory": "32Gi"}, "conditions": [{"type": "Ready", "status": "True"}]}
    nodes = [{"kind": "Node", "metadata": {"name": f"node{node}"}, "status": status} for node in range(n_nodes)]
    (directory / "nodes.json").write_text(json.dumps({"kind": "List", "items": nodes}), encoding="utf-8")
    (directory / "colocate.toml").write_text(_SETTINGS.format(directory), encoding="utf-8")
    (directory / "examples").symlink_to(_EXAMPLES)


def _measure_size(scale: float, factor: int) -> dict[str, tuple[Cost, Cost, str]]:
    """Return the cost of each interface, and the cost and name of its baseline."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        write_input(directory, factor * round(20_000 * scale), factor * max(2, round(4 * scale)))
        costs = {
            f"`{command}`": (_run(directory, "-m", "colocation_advisor.cli", *shlex.split(command)), baseline)
            for command, baseline in _COMMANDS.items()
        }
        for function, call in _FUNCTIONS.items():
            program = f"import pandas as pd, colocation_advisor; colocation_advisor.{call}"
            costs[f"Python `{function}`"] = (_run(directory, "-c", program), "pandas reads")
        baselines = {baseline: _run(directory, "-c", program) for baseline, program in _BASELINES.items()}
        routes = dict(_request_routes(directory))
    baselines["/healthz"] = routes.pop("/healthz")
    costs |= {f"`{route}`": (cost, "/healthz") for route, cost in routes.items()}
    return {row: (cost, baselines[baseline], baseline) for row, (cost, baseline) in costs.items()}


def _run(directory: Path, *arguments: str) -> Cost:
    # An installed package has its bytecode.
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    command = [sys.executable, "-S", "-c", _LAUNCHER, sys.executable, *arguments]
    result = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=True)
    code, cpu_s, peak_mib = result.stdout.split()
    if code not in ("0", "1") or "Traceback" in result.stderr:  # 1 is a negative answer, such as "no node fits".
        raise RuntimeError(f"{shlex.join(arguments)}: {result.stderr}")
    return Cost(float(cpu_s), float(peak_mib))


def _request_routes(directory: Path) -> Iterator[tuple[str, Cost]]:
    release = (_EXAMPLES / "release" / "release.yaml").read_bytes()
    with start_server(directory / "colocate.toml") as server, httpx.Client(timeout=120, trust_env=False) as client:
        server.wait_until_idle()
        clock = ~server.pid << 3 | 2  # Linux's ID of a process's CPU clock, which is finer than /proc
        for route in ("/healthz", "/healthz", *_ROUTES, "/v1/recommendations"):
            url = f"http://127.0.0.1:{server.port}{route}"
            before = time.clock_gettime(clock)
            response = client.post(url, content=release) if route == "/v1/recommendations" else client.get(url)
            response.raise_for_status()
            yield route, Cost(time.clock_gettime(clock) - before, read_memory_mib("VmHWM", server.pid))
