"""CPU time and peak memory of the commands, routes, pages and Python functions, on two sizes of input.

The usual input has 20,000 activations, and six hours of windows of 32 pods on 4 nodes. The large one has ten times
the activations, pods and nodes. Each row is compared with a baseline from the same run, which its note names.
A command or function runs in a new process. A route's value is the median of five requests after its first, which
also pays for imports and for what the server computes once for each snapshot.

The benchmarks ``scan``, ``cycle``, ``webhook``, ``trial`` and ``regions`` measure the interfaces that need a cluster.
The routes that only store or return one object, such as a hardware intent, are left out.
"""

import json
import os
import re
import shlex
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import duckdb
import httpx
import numpy as np
import pandas as pd

from benchmarks.processes import read_memory_mib
from benchmarks.reporting import Figure
from benchmarks.serving.webhook import start_server
from benchmarks.simulated import write_history
from testbed.simulation import cluster

SEED = 139
MAX_GROWTH = 13
MAX_UNCHANGED_SHARE = 0.35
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
_INTENTS = "-f examples/hardware-intents/intents.yaml --cluster edge --nodes examples/hardware-intents/edge.yaml"
#: The commands in the order in which they run, each with its baseline.
COMMANDS = {
    "import activations a.csv --cluster c": "DuckDB loads",
    "import windows w.csv --cluster c": "DuckDB loads",
    "import placements p.csv --cluster c": "DuckDB loads",
    "import nodes nodes.json --cluster c": "DuckDB loads",
    "import profiles examples/imports/profiles.csv --cluster c": "DuckDB loads",
    "import invoker-logs examples/imports/invoker.log --cluster c": "DuckDB loads",
    "learn --full": "DuckDB copies",
    "learn": "DuckDB counts",
    "sql 'FROM activations' -o csv": "DuckDB copies",
    "export parquet export": "DuckDB copies",
    "export duckdb views.duckdb": "DuckDB copies",
    "store backup backup.tar": "DuckDB copies",
    "store restore backup.tar": "DuckDB copies",
    **dict.fromkeys(
        ("sql 'SELECT count(*) FROM activations'", "learn --list", "decisions", "trial status"), "DuckDB counts"
    ),
    **dict.fromkeys(
        (
            *("findings", "findings -o json", "findings --html report.html", f"findings --workload {_SERVICE}"),
            *("workloads", "interference", "interference guest/f000 guest/f001", "nodes"),
            "recommend -f examples/release/release.yaml",
            "hpa place -f examples/hardware-intents/intents.yaml --cluster edge --nodes nodes.json",
            f"hpa apply {_INTENTS} -m examples/hardware-intents/manifests.yaml",
            "streams plan -f examples/host-constraints/job.yaml --nodes nodes.json",
            "disks plan -f examples/disks/web.yaml --state examples/disks/state",
        ),
        "Arrow reads",
    ),
}
_WINDOWS = "pd.read_csv('w.csv')"
_ACTIVATIONS = "pd.read_csv('a.csv').dropna(subset='node')"
FUNCTIONS = {
    "analyze": f"analyze({_WINDOWS})",
    "NoisyNeighbourModel.fit": f"NoisyNeighbourModel().fit({_WINDOWS})",
    "FunctionInterferenceModel.fit": f"FunctionInterferenceModel().fit({_ACTIVATIONS})",
    "InterferenceClassifier.fit": f"InterferenceClassifier().fit((w := {_WINDOWS})[['cpu_cores']], w.requests > 0)",
    "recommend": "recommend('examples/affinity/pod.yaml')",
    "FeatureStore.read": "FeatureStore().read('activations')",
    "FeatureStore.add_features": (
        f"FeatureStore().add_features({_ACTIVATIONS}[['function', 'node']].assign(time=pd.Timestamp.now('UTC')))"
    ),
}
_PAIR = "victim=guest/f000&aggressor=guest/f001"
_OPENS_STORE = "DuckDB opens"
#: The routes, each with its baseline. ``{problem}`` stands for the worst problem.
ROUTES = {
    "/v1/pages/overview": _OPENS_STORE,  # As for a user, it comes first and rates the findings for all pages.
    **{
        f"/v1/{name}": "/healthz"
        for name in (
            *("findings", "interference", "workloads", "functions", "nodes", "regions", "sources", "trials"),
            *("recommendations", "disk-plans", "replication/snapshot", "replication/control"),
            *("pages/workloads", "pages/recommendations", "pages/requirements", "pages/health", "pages/api"),
        )
    },
    **{
        f"/v1/{name}": _OPENS_STORE
        for name in (
            *("decisions", f"evidence?{_PAIR}", "pages/problem?name={problem}"),
            *(f"pages/workload?name={_SERVICE}", f"pages/pair?{_PAIR}", "pages/nodes", "pages/node?name=node0"),
            "pages/placement",
        )
    },
    **dict.fromkeys(("/metrics", "/openapi.json"), "/healthz"),
}
_BODIES = {
    "/v1/recommendations": "release/release.yaml",
    "/v1/pages/recommendations": "release/release.yaml",
    "/v1/disk-plans": "disks/web.yaml",
}
_REPEATS = 5


class Cost(NamedTuple):
    """The resources of one run. Only a route has the CPU time of a first request."""

    cpu_s: float
    peak_mib: float
    first_cpu_s: float = 0.0


def run(scale: float = 1.0) -> list[Figure]:
    """Measure every interface on each input."""
    usual, large = (measure_size(scale, factor) for factor in (1, 10))
    figures = []
    growths = {}
    for name, (cost, baseline, baseline_name) in usual.items():
        grown = large[name][0]
        growths[name] = max(after / before for before, after in zip(cost, grown, strict=True) if before)
        first = f"first: {cost.first_cpu_s:.2g} s; " if cost.first_cpu_s else ""
        note = (
            f"{cost.peak_mib:.0f} MiB; {first}large: {grown.cpu_s:.2g} s, {grown.peak_mib:.0f} MiB; {baseline_name}"
        )
        value, floor = (float(f"{each.cpu_s:.2g}") for each in (cost, baseline))
        figures.append(Figure(name, value, "s", floor, cost.cpu_s / baseline.cpu_s, note=note))
    worst = max(growths, key=growths.__getitem__)
    share = max(size["`learn`"][0].cpu_s / size["`learn --full`"][0].cpu_s for size in (usual, large))
    return [
        _compare("largest growth for ten times the input", growths[worst], MAX_GROWTH, worst),
        _compare("`learn` without new data, over `learn --full`", share, MAX_UNCHANGED_SHARE, "the worse input"),
        *figures,
    ]


def _compare(name: str, value: float, limit: float, note: str) -> Figure:
    return Figure(name, round(value, 2), "", goal=f"at most {limit}", met=value <= limit, note=note)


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


def measure_size(scale: float, factor: int) -> dict[str, tuple[Cost, Cost, str]]:
    """Return the cost of each interface, and the cost and name of its baseline."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        write_input(directory, factor * round(20_000 * scale), factor * max(2, round(4 * scale)))
        costs = {
            _name_command(command): (_run(directory, "-m", "colocation_advisor.cli", *shlex.split(command)), baseline)
            for command, baseline in COMMANDS.items()
        }
        for function, call in FUNCTIONS.items():
            program = f"import pandas as pd, colocation_advisor; colocation_advisor.{call}"
            costs[f"Python `{function}`"] = (_run(directory, "-c", program), "pandas reads")
        baselines = {baseline: _run(directory, "-c", program) for baseline, program in _BASELINES.items()}
        baselines[_OPENS_STORE] = _open_store(directory)
        routes = dict(_request_routes(directory))
    baselines["/healthz"] = routes.pop("/healthz")
    costs |= {f"`{route}`": (cost, ROUTES[route]) for route, cost in routes.items()}
    return {row: (cost, baselines[baseline], baseline) for row, (cost, baseline) in costs.items()}


def _name_command(command: str) -> str:
    """Leave out the input files and the cluster."""
    return (
        "`" + re.sub(r"( -f| -m| --nodes| --state)? (examples/\S+|\w+\.(csv|json))| --cluster \w+", "", command) + "`"
    )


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
    with duckdb.connect(directory / "s.duckdb", read_only=True) as con:
        [[problem]] = con.execute("SELECT id FROM problems ORDER BY rank LIMIT 1").fetchall()
    with start_server(directory / "colocate.toml") as server, httpx.Client(timeout=120, trust_env=False) as client:
        server.wait_until_idle()
        clock = ~server.pid << 3 | 2  # Linux's ID of a process's CPU clock, which is finer than /proc

        def request(route: str) -> float:
            url = f"http://127.0.0.1:{server.port}{route.format(problem=problem)}"
            body = (_EXAMPLES / _BODIES[route]).read_bytes() if route in _BODIES else None
            before = time.clock_gettime(clock)
            client.request("POST" if body else "GET", url, content=body).raise_for_status()
            return time.clock_gettime(clock) - before

        for route in ("/healthz", *ROUTES):
            first, *later = (request(route) for _ in range(1 + _REPEATS))
            yield route, Cost(statistics.median(later), read_memory_mib("VmHWM", server.pid), first)


def _open_store(directory: Path) -> Cost:
    """Measure how long a running process needs to open the store and count the windows."""
    times = []
    with duckdb.connect() as con:
        for _ in range(_REPEATS):
            before = time.process_time()
            con.execute("ATTACH ? AS store (READ_ONLY)", [str(directory / "s.duckdb")])
            con.execute("SELECT count(*) FROM store.windows").fetchall()
            con.execute("DETACH store")
            times.append(time.process_time() - before)
    return Cost(statistics.median(times), 0.0)
