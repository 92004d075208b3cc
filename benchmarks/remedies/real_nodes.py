"""Scan real programs on two real nodes, apply the first action exactly as it is written, and measure the result.

Caddy compresses a file and Prometheus evaluates a query for each request. The aggressor is xz. The situations are:

- ``cpu``: one replica of each service next to a worker, with the second node free.
- ``jobs``: two replicas of each, and Jobs without an owner that run on the nodes in turn.
- ``limit``: Caddy has a CPU limit that throttles it while requests arrive in clumps. A twin has no limit.
- ``replicas``: two replicas of each on the two nodes, and a worker on the first.

The client measures the latency during the bursts, before and after the action. Running *apart* is measured on nodes
without a busy aggressor, or on the twin.

A second batch pod on each node is idle during the history. It is busy for a while before and after each action, to
measure both batch pods when they compete: their units of work, and their CPU time, which depends less on the speed
that a shared host has at that moment.

To save time, ``cpu``, ``replicas`` and ``limit`` share one history, and the first two share the worker. Each has its
own namespace and its own scan. Their actions are applied in turn, and a change to the worker is undone in between.

The benchmark needs a disposable cluster with two nodes of one core that can mount this machine's files, the image
``busybox:local``, and the Debian packages caddy, prometheus and xz-utils. ``COLOCATION_PROMETHEUS`` names a server
that scrapes cAdvisor every 5 s, and likewise the targets that the benchmark writes to ``COLOCATION_TARGETS``, a
file for ``file_sd_configs``. ``COLOCATION_SITUATIONS`` selects situations, separated by commas. The outputs of the
scans are kept in ``COLOCATION_OUTPUT``, if that is set.
"""

import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import numpy as np
import pandas as pd

from benchmarks.placement.cluster import require_disposable_cluster
from benchmarks.remedies import client
from benchmarks.reporting import Figure
from colocation_advisor.report.render.terminal import render_summary
from featurestore.records.actions import Action
from featurestore.records.findings import Findings
from featurestore.records.proofs import FixVerdict
from jobs.history.window_collection import SCRAPE_DELAY
from tools.service_recorder import pods
from tools.service_recorder.kubectl import kubectl, list_objects
from tools.service_recorder.scenario import Interval

#: The situations that share a history.
PHASES = (("limit", "replicas", "cpu"), ("jobs",))
#: Seconds of history before the scan, and of measurement after the action.
HISTORY_S, AFTER_S = 360, 95
PATHS = {"web": "/bundle.js", "query": "/api/v1/query_range?query=max(sin(vector(time())))&start=0&end=1500&step=1"}
_CADDYFILE = """{\n admin :2019\n auto_https off\n servers {\n metrics\n }\n}
:8080 {\n root * /lab\n encode gzip\n file_server\n}\n"""
_COMMANDS = {
    "web": "/lab/caddy run --config /lab/Caddyfile",
    "query": "/lab/prometheus --config.file /dev/null --storage.tsdb.path /tmp/data --web.listen-address :8080",
}
_THROUGHPUT_S = 40
#: Does one unit of batch work, and logs the time and its user and system CPU seconds.
_UNIT_SCRIPT = 'TIMEFORMAT="$EPOCHREALTIME %U %S"; time head -c 1000000 /lab/caddy | /usr/bin/xz -1 >/dev/null'
_UNIT = "/usr/bin/bash /lab/unit.sh"
_SECOND_WORKER = f"while :; do if [ -e /lab/busy ]; then {_UNIT}; else sleep 1; fi; done"
#: Runs xz in the part of each burst that has not passed. The arguments are pairs of start and end.
WORKER = """while [ $# -gt 0 ]; do
  now=$(date +%s); [ $1 -le $now ] || { sleep $(($1 - now)); now=$1; }
  [ $2 -le $now ] || /usr/bin/timeout $(($2 - now)) sh -c 'while :; do UNIT; done'
  shift 2
done; true""".replace("UNIT", _UNIT)


def run(scale: float) -> list[Figure]:
    """Run the selected situations, in about 24 minutes for all. `scale` stretches their history."""
    require_disposable_cluster()
    figures = []
    with tempfile.TemporaryDirectory() as directory:
        lab = Path(directory)
        prepare_files(lab)
        selected = os.environ.get("COLOCATION_SITUATIONS", "limit,cpu,replicas,jobs").split(",")
        phases = [[_Situation(name, lab) for name in names if name in selected] for names in PHASES]
        for situations in filter(None, phases):
            try:
                figures += _run_phase(situations, HISTORY_S * scale)
            finally:
                for situation in situations:
                    situation.close()
        time.sleep(SCRAPE_DELAY.total_seconds())
        figures += [each.check_baseline() for situations in phases for each in situations if each.applied]
    return sorted(figures, key=lambda figure: figure.name.partition(":")[0])


def prepare_files(lab: Path) -> None:
    """Fill the directory that the pods mount as ``/lab``."""
    for program in ("caddy", "prometheus"):
        shutil.copy(shutil.which(program) or f"/usr/bin/{program}", lab)
    (lab / "unit.sh").write_text(_UNIT_SCRIPT)
    (lab / "Caddyfile").write_text(_CADDYFILE)
    (lab / "bundle.js").write_bytes(Path(pd.__file__).with_name("core").joinpath("frame.py").read_bytes()[:200_000])
    shutil.copy(client.__file__, lab)


def build_server(lab: Path, name: str, program: str, node: str | None) -> pods.Json:
    """Return the pod template of a server. `program` is a key of `PATHS`."""
    pod = pods.build_pod(lab, name, _COMMANDS[program].split(), "50m", node)
    container = pod["spec"]["containers"][0]
    container["ports"] = [{"name": "metrics", "containerPort": 2019 if program == "web" else client.PORT}]
    container["readinessProbe"] = {"tcpSocket": {"port": client.PORT}, "periodSeconds": 2}
    return pod


def _run_phase(situations: Sequence[_Situation], history_s: float) -> list[Figure]:
    targets = Path(os.environ["COLOCATION_TARGETS"])
    for situation in situations:
        situation.deploy_services()
    pods.publish_targets(targets)
    start, first = time.time() + 12, pods.read_cpu_times()
    neighbours = [each for each in situations if each.name != "limit"]
    for situation in situations:
        situation.start_load(start, history_s, with_aggressor=situation in neighbours[:1])
    history_end = start + history_s
    time.sleep(history_end - time.time())
    idle, total = np.subtract(pods.read_cpu_times(), first)
    figures = [Figure(f"{each.name}: idle share of the cores", 100 * idle / total, "%") for each in situations]
    throughput = _measure_throughput(situations, neighbours[:1])
    time.sleep(max(history_end + SCRAPE_DELAY.total_seconds() - time.time(), 0))
    actions = {situation: situation.choose_action(history_end) for situation in situations}
    for group in filter(None, ([each for each in situations if each not in neighbours[1:]], neighbours[1:])):
        chosen = {each: action for each in group if (action := actions[each])}
        for situation, action in chosen.items():
            situation.apply(action)
        pods.publish_targets(targets)
        time.sleep(AFTER_S if chosen else 0)
        for situation, action in chosen.items():
            figures += situation.measure(action, history_end)
        for name, after in _measure_throughput(list(chosen), neighbours[:1]).items():
            loss = 100 * (1 - after / throughput[name])
            figures.append(Figure(name, loss, "%", goal="at most 15 %", met=loss <= 15))
        for workload in (name for action in chosen.values() for name in action.restarts if name.endswith("/worker")):
            kubectl("rollout", "undo", "-n", *workload.split("/", 1))
        for situation in (each for each in group if each.name == "limit"):
            situation.close()  # Services that move to its node would otherwise meet its load.
    missing = (each.name for each, action in actions.items() if not action)
    return figures + [Figure(f"{name}: actions with a command", 0, "", goal="one", met=False) for name in missing]


def _measure_throughput(situations: Sequence[_Situation], owners: Sequence[_Situation]) -> dict[str, float]:
    """Switch on the second batch pods of the `owners`, and return the rates by the name of their figure."""
    throughput = {}
    for owner in owners:
        switch = owner.lab / "busy"
        switch.touch()
        start = time.time() + 2
        time.sleep(_THROUGHPUT_S)
        switch.unlink()
        period = (start, time.time())
        for situation in situations:
            node = owner.nodes[1] if situation.name == "limit" else None
            for (pod, measure), rate in owner.read_throughput(period, node).items():
                throughput[f"{situation.name}: {measure} that the batch pod {pod} loses"] = rate
    return throughput


class _Situation:
    def __init__(self, name: str, lab: Path) -> None:
        self.name, self.namespace, self.lab = name, f"{name}-{int(time.time()) % 1000}", lab
        self.output = Path(os.environ.get("COLOCATION_OUTPUT") or lab)
        self.nodes = sorted(node["metadata"]["name"] for node in list_objects("nodes"))
        self.services = ("web", "twin") if name == "limit" else ("web", "query")
        self.bursts: list[Interval] = []
        #: The node of each pod address, and the node of each burst.
        self.node_of: dict[str, str] = {}
        self.burst_nodes: dict[Interval, str] = {}
        self.closed = threading.Event()
        #: The start of the history, and the start and the end of the measurement after the action.
        self.start = self.applied = self.end = 0.0

    def choose_action(self, until: float) -> Action | None:
        """Scan, and return the first action if it has commands."""
        self._locate_pods()
        plan = self._scan("before", "--until", datetime.fromtimestamp(until, UTC).isoformat()).plan
        return plan[0] if plan and plan[0].changes and all(each.command for each in plan[0].changes) else None

    def apply(self, action: Action) -> None:
        """Run an action's commands, and wait for the rollouts."""
        for change in action.changes:
            subprocess.run(["sh", "-c", change.command], check=True)
        for workload in action.restarts:
            kubectl("rollout", "status", "-n", *workload.split("/", 1), "--timeout=40s", exit_codes=(0, 1))
        self.applied = time.time() + 5

    def check_baseline(self) -> Figure:
        """Compare the time up to the end of the measurement with the first scan."""
        until = datetime.fromtimestamp(self.end, UTC).isoformat()
        after = self._scan("after", "--until", until, "--baseline", str(self.output / f"{self.name}-before.json"))
        outcomes = after.baseline.outcomes if after.baseline else []
        verdicts = [each.verdict for each in outcomes if each.cause in ("neighbour", "cpu_limit")]
        return Figure(
            f"{self.name}: fixed according to --baseline",
            verdicts.count(FixVerdict.FIXED),
            "",
            note=", ".join(verdicts),
        )

    def measure(self, action: Action, scanned: float) -> list[Figure]:
        """Compare the client's requests before the time `scanned` with those since the action."""
        self._locate_pods()
        pending = [pod for pod in list_objects("pods", "--all-namespaces") if not pod["spec"].get("nodeName")]
        requests, start, self.end = self._read_requests(), self.start, time.time()
        earlier, later = requests[requests["time"].between(start, scanned)], requests[requests["time"] > self.applied]
        means = self._compare(earlier, later)
        print(f"{self.name}: mean latency at the client in ms\n{(1000 * means).round(2)}", flush=True)
        slowed = means.loc[["web"] if self.name == "limit" else list(self.services)]
        lost, recovered = ((slowed["before"] - slowed[column]).sum() for column in ("apart", "after"))
        # The plan's gain is a mean over the history, in which only some requests were exposed.
        exposed = earlier[earlier["is_exposed"]].groupby("service").size()
        measured = (slowed["before"] - slowed["after"]).mul(exposed).sum() * 86_400 / (scanned - start)
        ratio, worst = (action.gain_s_per_day or 0.0) / measured, self._find_worst_change(earlier, later)
        return [
            Figure(
                f"{self.name}: share of the slowdown removed",
                100 * recovered / lost,
                "%",
                goal="at least 70 %",
                met=bool(recovered >= 0.7 * lost > 0),
                note=f"{action.kind}; slowdown {lost / slowed['apart'].sum():.0%}; plan {action.gain_share or 0:.0%}",
            ),
            Figure(
                f"{self.name}: predicted gain against the measured one",
                action.gain_s_per_day or 0.0,
                "s/day",
                baseline=measured,
                ratio=ratio,
                goal="within a factor of 2",
                met=bool(0.5 <= ratio <= 2),
            ),
            Figure(f"{self.name}: Pending pods", len(pending), "", goal="none", met=not pending),
            Figure(
                f"{self.name}: worst change of a service", 100 * worst, "%", goal="at most 10 %", met=worst <= 0.1
            ),
        ]

    def read_throughput(self, period: tuple[float, float], node: str | None) -> dict[tuple[str, str], float]:
        """Return each batch program's work and CPU time per second in the bursts, on `node` or else on theirs."""
        overlaps = {burst: (max(burst[0] + 2, period[0]), min(burst[1], period[1])) for burst in self.bursts}
        seconds = sum(max(end - start, 0) for start, end in overlaps.values())
        totals = defaultdict[tuple[str, str], float](float)
        for pod in list_objects("pods", "-n", self.namespace):
            program = pod["metadata"]["labels"]["app"].partition("-")[0]
            if program not in ("worker", "build", "second") or pod["status"]["phase"] == "Pending":
                continue
            log = kubectl("logs", "-n", self.namespace, pod["metadata"]["name"])
            units = np.array([line.split() for line in log.splitlines() if line[:1].isdigit()], float).reshape(-1, 3)
            for burst, (start, end) in overlaps.items():
                if pod["spec"]["nodeName"] == (node or self.burst_nodes.get(burst, self.nodes[0])):
                    done = units[(start <= units[:, 0]) & (units[:, 0] < end)]
                    totals[program, "throughput"] += len(done)
                    totals[program, "CPU time"] += done[:, 1:].sum()
        return {key: total / seconds for key, total in totals.items()}

    def close(self) -> None:
        """Stop the load and delete the pods."""
        self.closed.set()
        kubectl("delete", "deployments,jobs,pods", "--all", "-n", self.namespace, "--wait=false")
        kubectl("delete", "namespace", self.namespace, "--wait=false", "--ignore-not-found")

    def deploy_services(self) -> None:
        """Start the services, and wait until they are ready."""
        kubectl("create", "namespace", self.namespace)
        if self.name == "cpu":
            kubectl("cordon", self.nodes[1])
        for name in self.services:
            program = "web" if name == "twin" else name
            node = self.nodes[1] if self.name == "limit" else None
            pod = build_server(self.lab, name, program, node)
            if (self.name, name) == ("limit", "web"):
                pod["spec"]["containers"][0]["resources"]["limits"] = {"cpu": "150m"}
            pods.deploy(self.namespace, pod, 2 if self.name in ("jobs", "replicas") else 1)
            pods.create(
                self.namespace, "v1", "Service", {"name": name}, {"clusterIP": "None", "selector": {"app": name}}
            )
        kubectl("wait", "-n", self.namespace, "--for=condition=Available", "deployments", "--all", "--timeout=90s")
        kubectl("uncordon", self.nodes[1])

    def start_load(self, start: float, history_s: float, *, with_aggressor: bool) -> None:
        """Start the client and the bursts."""
        self.start, rng, begin = start, random.Random(self.name == "limit"), round(start) + 12
        while begin < start + history_s + 600:
            # The measurement after the action is short, so it is nearly all bursts.
            is_history = begin < start + history_s - 40
            self.bursts.append((begin, end := begin + (rng.randint(28, 42) if is_history else 55)))
            begin = end + (rng.randint(24, 38) if is_history else 6)
        clump = 6 if self.name == "limit" else 1
        load = [[name, PATHS.get(name, PATHS["web"]), 6, clump, self.bursts] for name in self.services]
        command = ["/usr/bin/python3", "-u", "/lab/client.py", json.dumps(load)]
        pods.deploy(self.namespace, pods.build_pod(self.lab, "client", command, "50m", self.nodes[1]))
        for index, node in enumerate(self.nodes if with_aggressor else ()):
            second = pods.build_pod(self.lab, f"second-{index}", ["sh", "-c", _SECOND_WORKER], "100m", node)
            pods.deploy(self.namespace, second)
        if self.name == "jobs":
            threading.Thread(target=self._run_jobs, daemon=True).start()
        elif with_aggressor:
            command = ["sh", "-c", WORKER, "sh", *(str(time) for burst in self.bursts for time in burst)]
            pods.deploy(self.namespace, pods.build_pod(self.lab, "worker", command, "100m", self.nodes[0]))

    def _run_jobs(self) -> None:
        for index, burst in enumerate(self.bursts):
            if self.closed.wait(burst[0] - 2 - time.time()):
                return
            self.burst_nodes[burst] = node = self.nodes[index % 2]
            pod = pods.build_pod(self.lab, "build", ["sh", "-c", WORKER, "sh", *map(str, burst)], "100m", node)
            pods.start_job(self.namespace, pod)

    def _locate_pods(self) -> None:
        running = list_objects("pods", "-n", self.namespace)
        self.node_of |= {pod["status"].get("podIP"): pod["spec"].get("nodeName") for pod in running}

    def _scan(self, label: str, *options: str) -> Findings:
        command = [str(Path(sys.executable).with_name("colocate")), "scan", "-o", "json", "-n", self.namespace]
        command += ["--prometheus", os.environ["COLOCATION_PROMETHEUS"], "--cache-dir", str(self.lab / label)]
        command += ["--since", datetime.fromtimestamp(self.start, UTC).isoformat(), *options]
        document = subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout
        findings = msgspec.json.decode(document, type=Findings)
        (self.output / f"{self.name}-{label}.json").write_bytes(document)
        (self.output / f"{self.name}-{label}.txt").write_text(render_summary(findings))
        return findings

    def _read_requests(self) -> pd.DataFrame:
        """Return the client's requests, without those at the edges of bursts."""
        lines = kubectl("logs", "-n", self.namespace, "deployment/client").splitlines()
        rows = pd.DataFrame([line.split() for line in lines], columns=["time", "service", "address", "latency"])
        rows = rows.astype({"time": float, "latency": float}).assign(node=rows["address"].map(self.node_of))
        rows = rows.assign(in_burst=False, is_exposed=False, is_edge=False)
        for burst in self.bursts:
            inside = rows["time"].between(*burst)
            node = self.burst_nodes.get(burst, self.nodes[0])
            rows["in_burst"] |= inside
            rows["is_exposed"] |= inside & (
                rows["service"].eq("web") if self.name == "limit" else rows["node"].eq(node)
            )
            rows["is_edge"] |= (rows["time"] - burst[0]).abs().lt(1) | (rows["time"] - burst[1]).abs().lt(1)
        rows.to_csv(self.output / f"{self.name}-requests.csv", index=False)
        return rows[~rows["is_edge"]].dropna()

    def _compare(self, earlier: pd.DataFrame, later: pd.DataFrame) -> pd.DataFrame:
        """Return each service's mean latency `apart`, and in the bursts `before` and `after` the action."""

        def average(rows: pd.DataFrame) -> pd.Series[float]:
            return rows.groupby("service")["latency"].mean()

        in_bursts = average(earlier[earlier["in_burst"] & ~earlier["is_exposed"]])
        apart = in_bursts.combine_first(average(earlier[~earlier["is_exposed"]]))
        if self.name == "limit":
            apart["web"] = apart["twin"]
        # A service that has moved away is no longer exposed.
        after = average(later[later["is_exposed"]]).combine_first(average(later[later["in_burst"]]))
        return pd.DataFrame({"apart": apart, "before": average(earlier[earlier["is_exposed"]]), "after": after})

    @staticmethod
    def _find_worst_change(earlier: pd.DataFrame, later: pd.DataFrame) -> float:
        """Return the largest change in a service's mean latency, with bursts and pauses weighted as in `later`."""
        before = earlier.groupby(["service", "in_burst"])["latency"].mean().rename("before")
        totals = later.join(before, on=["service", "in_burst"]).groupby("service")[["latency", "before"]].sum()
        return float((totals["latency"] / totals["before"]).max() - 1)
