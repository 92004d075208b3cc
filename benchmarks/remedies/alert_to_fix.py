"""Follow a kill and a slowdown from the alert of an installed advisor to the fix, and record the run.

On the first node, stress-ng takes memory until the kernel kills Redis. On the second, xz slows down Caddy and
Prometheus, which may not leave that node. Each story runs the plan's commands as they are written, and repeats its
load. The advisor runs on the first node, where no latency is measured.

The benchmark needs a new cluster and the variables as for `real_nodes`, and also:

- 5,000 MiB for the pods of each node, and no eviction threshold, which would race with the kernel.
- The chart's default image, and the packages redis-server and stress-ng.
- A Prometheus at the chart's default address that honours the labels of the targets, and evaluates
  ``dashboards/prometheus/rules.yaml`` every few seconds.

``COLOCATION_OUTPUT`` receives a recording like that of `tools.service_recorder`. Its manifest also has the applied
commands. Further files hold the client's requests, each observation of the advisor, and the objects and the findings
at each step.
"""

import json
import math
import os
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import httpx
import numpy as np
import pandas as pd

from benchmarks.placement.cluster import require_disposable_cluster
from benchmarks.remedies import installation, real_nodes, state_metrics
from benchmarks.reporting import Figure
from colocation_advisor.demo.service_scan import load_service_recording
from featurestore.array_types import Floats
from featurestore.records.incidents import classify_resource
from tools.recorder.assemble import write_json, write_lines
from tools.service_recorder import pods
from tools.service_recorder.driver import SLOT_S
from tools.service_recorder.kubectl import kubectl, list_objects
from tools.service_recorder.measurement import measure_slowdown
from tools.service_recorder.pods import Json
from tools.service_recorder.prometheus_data import HISTORY_FILE, export_history
from tools.service_recorder.scenario import Interval

#: Training is rare, so that an action which waits for it comes visibly late.
_SETTINGS = {
    "schedule": {"collect": "60s", "learn": "6m", "step": "30s", "backfill": "20m"},
    "clusters": [{"prometheus": {"window_seconds": 15}}],
}
_LIMIT_S = 840
_CALM_S = 100
_BURST_S = 60
_PAUSE_S = 35
#: The longest wait for the advisor to notice a change before the load returns.
_NOTICE_S = 120
_POLL_S = 3

_REDIS = ("redis-server", "--save", "", "--enable-debug-command", "local")
#: About 1,800 MiB. A restarted Redis stays empty, so that it is killed only once.
_FILL_REDIS = "redis-cli debug populate 19000 key 98000"
#: Eight steps of 400 MiB. The kernel kills the largest process, which is then Redis.
_TAKE_MEMORY = f"""for step in 0 1 2 3 4 5 6 7; do
  stress-ng -q --temp-path /tmp --vm 1 --vm-bytes 400m --vm-method write64 --vm-hang 0 -t $(({_BURST_S} - 3 * step)) &
  sleep 3
done; wait"""
_TAKE_CPU = f"/usr/bin/timeout {_BURST_S} /usr/bin/xz -1 -T4 </dev/urandom >/dev/null; [ $? = 124 ]"
_RECORDED_SERIES = (
    '{__name__=~"up|(container|kube|machine)_.*|node_(cpu|disk|memory|pressure|vmstat)_.*"}',
    '{__name__=~".*_http_request.*",namespace="platform"}',
)


class _Observation(NamedTuple):
    """What the advisor says about a story at one time. Collections and trainings count from their start."""

    at: float
    collections: int
    trainings: int
    has_metric: bool
    alert_link: str
    clicks_to_action: int | None
    commands: list[str]
    culprits: list[str]
    states: list[str]

    @property
    def is_resolved(self) -> bool:
        return set(self.states) <= {"fixed", "apart"}


@dataclass(kw_only=True)
class _Story:
    """A load, and what happened with it. `bursts` counts its runs before and after the fix."""

    name: str
    resource: str
    victims: Sequence[str]
    aggressor: str
    load: str
    bursts: tuple[int, int]
    victim_setup: str = "true"
    before: list[Interval] = field(default_factory=list)
    after: list[Interval] = field(default_factory=list)
    exits: list[int] = field(default_factory=list)
    applied: list[Json] = field(default_factory=list)
    observations: list[_Observation] = field(default_factory=list)

    @property
    def namespace(self) -> str:
        return self.victims[0].partition("/")[0]

    def find_first(self, condition: Callable[[_Observation], object], since: float = 0) -> _Observation | None:
        return next((each for each in self.observations if each.at >= since and condition(each)), None)


def run(scale: float) -> list[Figure]:
    """Play both stories side by side, in at most 15 minutes. `scale` stretches that limit."""
    require_disposable_cluster()
    deadline = time.time() + _LIMIT_S * scale
    kill = _Story(
        name="kill",
        resource="memory",
        victims=["shop/deployment/sessions"],
        aggressor="batch/deployment/importer",
        load=_TAKE_MEMORY,
        bursts=(1, 1),
        victim_setup=_FILL_REDIS,
    )
    slowdown = _Story(
        name="slowdown",
        resource="cpu",
        victims=[f"platform/deployment/{name}" for name in real_nodes.PATHS],
        aggressor="batch/deployment/archiver",
        load=_TAKE_CPU,
        bursts=(3, 2),
    )
    nodes = sorted(node["metadata"]["name"] for node in list_objects("nodes"))
    with tempfile.TemporaryDirectory() as directory:
        lab = Path(directory)
        _deploy(lab, nodes[1])
        _run_in(kill.victims[0], kill.victim_setup)
        state_metrics.publish_metrics(lab)
        with installation.install(nodes[0], _SETTINGS) as api:
            experiment = _Experiment(api, lab, [kill, slowdown], deadline)
            manifest = experiment.play()
        requests = _read_requests()
        _save_recording(experiment.output, manifest, requests, slowdown)

    figures = [Figure("idle share of the cores", 100 * manifest["idle_share"], "%")]
    for story in (kill, slowdown):
        figures += [*_judge_alert(story), *_judge_fix(story)]
    for phase, exits in zip(("before", "after"), kill.exits, strict=False):
        figures.append(Figure(f"kill: kills and evictions {phase} the fix", exits, ""))
    for phase, bursts in (("before", slowdown.before), ("after", slowdown.after)):
        for pair in _measure_pairs(requests, slowdown, bursts):
            figures.append(Figure(f"slowdown: {pair['victim']} {phase} the fix", 100 * pair["slowdown"], "%"))
    return figures


def _deploy(lab: Path, second_node: str) -> None:
    real_nodes.prepare_files(lab)
    for namespace in ("shop", "platform", "batch"):
        kubectl("create", "namespace", namespace)

    kubectl("cordon", second_node)  # A node selector would keep the plan from moving these two.
    pods.deploy("shop", pods.build_pod(lab, "sessions", _REDIS, "100m"))
    importer = pods.build_pod(lab, "importer", ["sleep", "infinity"], "50m")
    importer["spec"]["containers"][0]["resources"]["requests"]["memory"] = "64Mi"
    pods.deploy("batch", importer)
    kubectl("wait", "-A", "--for=condition=Available", "deployments", "--all", "--timeout=60s")
    kubectl("uncordon", second_node)

    state_metrics.deploy_exporter(lab, second_node)
    pods.deploy("batch", pods.build_pod(lab, "archiver", ["sleep", "infinity"], "100m", second_node))
    for name in real_nodes.PATHS:
        pods.deploy("platform", real_nodes.build_server(lab, name, name, second_node))
        pods.create("platform", "v1", "Service", {"name": name}, {"clusterIP": "None", "selector": {"app": name}})
    load = json.dumps([[name, path, 6, 1, []] for name, path in real_nodes.PATHS.items()])
    command = ["/usr/bin/python3", "-u", "/lab/client.py", load]
    pods.deploy("platform", pods.build_pod(lab, "client", command, "100m", second_node))


def _run_in(workload: str, script: str) -> None:
    kubectl("exec", "-n", *workload.split("/", 1), "--", "sh", "-c", script)


def _count_exits(namespace: str) -> int:
    statuses = [pod["status"] for pod in list_objects("pods", "-n", namespace)]
    restarts = sum(each["restartCount"] for status in statuses for each in status.get("containerStatuses", ()))
    return int(restarts + sum(status.get("reason") == "Evicted" for status in statuses))


class _Experiment:
    """Plays each story in a thread, and observes the advisor meanwhile."""

    def __init__(self, api: httpx.Client, lab: Path, stories: Sequence[_Story], deadline: float) -> None:
        self.output = Path(os.environ.get("COLOCATION_OUTPUT") or lab)
        self._api = api
        self._lab = lab
        self._stories = stories
        self._deadline = deadline
        self._report: Json = {}
        self._applying = threading.Lock()

    def play(self) -> Json:
        """Return the recording's manifest. A story that fails does not end the other."""
        self.output.mkdir(parents=True, exist_ok=True)
        start = time.time()
        cpu_times = pods.read_cpu_times()
        with ThreadPoolExecutor() as pool:
            futures = [pool.submit(self._play_story, story) for story in self._stories]
            while not all(future.done() for future in futures):
                self._observe()
                time.sleep(_POLL_S)
        for error in filter(None, (future.exception() for future in futures)):
            print(f"A story ended early: {error!r}", flush=True)
        idle, total = np.subtract(pods.read_cpu_times(), cpu_times)
        self._save_step("end")
        observations = {story.name: [each._asdict() for each in story.observations] for story in self._stories}
        write_json(self.output / "observations.json.gz", observations)
        return {
            "period": [datetime.fromtimestamp(round(at), UTC).isoformat() for at in (start, time.time())],
            "idle_share": round(idle / total, 3),
            "bursts": {story.aggressor.rpartition("/")[2]: story.before + story.after for story in self._stories},
            "commands": {story.name: story.applied for story in self._stories},
        }

    def _play_story(self, story: _Story) -> None:
        time.sleep(_CALM_S)
        self._run_load(story, story.bursts[0], story.before)
        self._wait(story, lambda seen: seen.commands)
        self._wait(story, lambda seen: seen.clicks_to_action is not None, 20)
        self._apply_plan(story)
        _run_in(story.victims[0], story.victim_setup)
        time.sleep(_PAUSE_S)
        self._wait(story, lambda seen: seen.is_resolved or set(seen.states) == {"changed"}, _NOTICE_S - _PAUSE_S)
        self._save_step(f"{story.name}-changed")
        self._run_load(story, story.bursts[1], story.after)
        self._wait(story, lambda seen: seen.is_resolved)

    def _run_load(self, story: _Story, count: int, bursts: list[Interval]) -> None:
        exits = _count_exits(story.namespace)
        for pause_s in [0] + (count - 1) * [_PAUSE_S]:
            start = time.time() + pause_s
            if start + _BURST_S > self._deadline:
                raise TimeoutError(f"no time is left for the load of the {story.name}")
            time.sleep(pause_s)
            _run_in(story.aggressor, story.load)
            bursts.append((round(start, 1), round(time.time(), 1)))
            print(f"{time.strftime('%X')} {story.name}: a burst has ended", flush=True)
        story.exits.append(_count_exits(story.namespace) - exits)

    def _wait(self, story: _Story, condition: Callable[[_Observation], object], seconds: float = math.inf) -> None:
        start = time.time()
        while time.time() < min(start + seconds, self._deadline) and not story.find_first(condition, start):
            time.sleep(1)

    def _apply_plan(self, story: _Story) -> None:
        with self._applying:
            commands = story.observations[-1].commands
            self._save_step(f"{story.name}-before")
            if not commands:
                raise TimeoutError(f"the plan has no command for the {story.name}")
            environment = os.environ | {"CONTEXT": kubectl("config", "current-context").strip()}
            for command in commands:
                print(f"{time.strftime('%X')} {story.name}: {command}", flush=True)
                story.applied.append({"time": round(time.time(), 1), "command": command})
                subprocess.run(["sh", "-c", command], env=environment, check=True, timeout=60)
            for workload in (*story.victims, story.aggressor):
                kubectl("rollout", "status", "-n", *workload.split("/", 1), "--timeout=60s")
            time.sleep(_POLL_S)  # The old pods are still ending.

    def _save_step(self, step: str) -> None:
        pods.save_objects(self.output / f"objects-{step}.json.gz")
        write_json(self.output / f"findings-{step}.json.gz", self._report)

    def _observe(self) -> None:
        metrics = ""
        try:
            metrics = self._api.get("/metrics").raise_for_status().text
            self._report = self._api.get("/v1/findings").raise_for_status().json()
            response = httpx.get(f"{os.environ['COLOCATION_PROMETHEUS']}/api/v1/alerts", trust_env=False)
            for story in self._stories:
                seen = self._observe_story(story, metrics, response.raise_for_status().json()["data"]["alerts"])
                if not story.observations or seen[1:] != story.observations[-1][1:]:
                    shortened = seen._replace(commands=[command[-50:] for command in seen.commands])
                    print(f"{time.strftime('%X')} {story.name}: {shortened}", flush=True)
                story.observations.append(seen)
        except httpx.HTTPError as error:  # A new installation has no findings yet.
            print(f"{time.strftime('%X')} {error!r}", flush=True)
        state_metrics.publish_metrics(self._lab, metrics)

    def _observe_story(self, story: _Story, metrics: str, alerts: Sequence[Json]) -> _Observation:
        report = self._report
        labels = {"victim_namespace": story.namespace, "kind": classify_resource(story.resource).value}
        firing = [each for each in alerts if each["state"] == "firing" and labels.items() <= each["labels"].items()]
        link = min((alert["annotations"]["runbook_url"] for alert in firing), default="")
        n_alerts = installation.sum_metric(metrics, "colocation_alert", **labels)
        culprits = set[str]()
        for incident in report["incidents"]:
            if any(victim["workload"] in story.victims for victim in incident["victims"]):
                culprits.update(culprit["workload"] for culprit in incident["culprits"])
        findings = report["findings"]
        states = {each["victim"]: each["state"] for each in findings if each["aggressor"] == story.aggressor}
        return _Observation(
            at=round(time.time(), 1),
            collections=installation.count_started_jobs(metrics, "windows"),
            trainings=installation.count_started_jobs(metrics, "learn"),
            has_metric=n_alerts > 0,
            alert_link=link,
            clicks_to_action=installation.count_clicks_to_action(self._api, link, story.victims) if link else None,
            commands=installation.list_commands(report, story.victims),
            culprits=sorted(culprits),
            states=[states.get(victim, "no finding") for victim in story.victims],
        )


def _judge_alert(story: _Story) -> Iterator[Figure]:
    """Yield the delays up to the action. NaN means that something never happened."""
    culprits = sorted({culprit for seen in story.observations for culprit in seen.culprits})
    is_right = culprits == [story.aggressor]
    yield Figure(
        f"{story.name}: culprits", len(culprits), "", goal="the true one", met=is_right, note=" ".join(culprits)
    )

    metric = story.find_first(lambda seen: seen.has_metric)
    if metric and story.before:
        yield Figure(f"{story.name}: from the load to the alert's metric", metric.at - story.before[0][0], "s")
    action = metric and story.find_first(lambda seen: seen.commands, metric.at)
    delay = action.at - metric.at if metric and action else math.nan
    yield Figure(f"{story.name}: from the metric to an action in the API", delay, "s", goal="0", met=delay == 0)

    alert = story.find_first(lambda seen: seen.alert_link)
    page = story.find_first(lambda seen: seen.clicks_to_action is not None)
    delay = page.at - alert.at if alert and page else math.nan
    note = f"clicks: {page.clicks_to_action}" if page else ""
    name = f"{story.name}: from the alert to an action on its page"
    yield Figure(name, delay, "s", goal="0", met=delay == 0, note=note)


def _judge_fix(story: _Story) -> Iterator[Figure]:
    """Count the collections that started between the end of the repeated load and the good news."""
    collections = math.nan
    note = "the load was not repeated"
    if story.after:
        untested = [seen for seen in story.observations if seen.at < story.after[0][0]][-1]
        tested = [seen for seen in story.observations if seen.at < story.after[-1][1]][-1]
        last = story.observations[-1]
        if resolved := story.find_first(lambda seen: seen.is_resolved, tested.at):
            collections = resolved.collections - tested.collections
        note = f"before the repeat: {', '.join(untested.states)}; at the end: {', '.join(last.states)}"
        remaining = len(last.commands)
        yield Figure(f"{story.name}: commands still offered", remaining, "", goal="0", met=not remaining)
    name = f"{story.name}: collections until fixed or apart"
    yield Figure(name, collections, "", goal="at most 2", met=collections <= 2, note=note)


def _read_requests() -> pd.DataFrame:
    lines = kubectl("logs", "-n", "platform", "deployment/client").splitlines()
    requests = pd.DataFrame([line.split() for line in lines], columns=["time", "service", "address", "latency"])
    return requests.astype({"time": float, "latency": float})


def _measure_pairs(requests: pd.DataFrame, story: _Story, bursts: Sequence[Interval]) -> Iterator[Json]:
    """Compare the client's latency in the bursts with that in the pauses before them."""
    if not bursts:
        return
    pauses = [(start - _PAUSE_S, start) for start, _ in bursts]
    for victim in story.victims:
        own = requests[requests["service"] == victim.rpartition("/")[2]].dropna()
        slowdown, low, high = np.round(measure_slowdown([(_sum_slots(own, bursts), _sum_slots(own, pauses))]), 4)
        yield {"victim": victim, "aggressor": story.aggressor, "slowdown": slowdown, "low": low, "high": high}


def _sum_slots(requests: pd.DataFrame, periods: Sequence[Interval]) -> Floats:
    inside = pd.concat(requests[requests["time"].between(start + 1, end - 1)] for start, end in periods)
    return inside.groupby(inside["time"] // SLOT_S)["latency"].agg(["sum", "count"]).to_numpy(float)


def _save_recording(output: Path, manifest: Json, requests: pd.DataFrame, slowdown: _Story) -> None:
    (output / "manifest.json").write_text(json.dumps(manifest) + "\n", encoding="utf-8")
    (output / "objects-end.json.gz").replace(output / "objects.json.gz")
    write_lines(output / "requests.csv.gz", [requests.to_csv(index=False)])
    measured = list(_measure_pairs(requests, slowdown, slowdown.before))
    (output / "measured.json").write_text(json.dumps(measured, indent=1) + "\n", encoding="utf-8")
    history = export_history(load_service_recording(output), os.environ["COLOCATION_PROMETHEUS"], _RECORDED_SERIES)
    write_lines(output / HISTORY_FILE, history)
