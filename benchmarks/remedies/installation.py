"""Install the advisor by Helm, and read what it shows to the receiver of an alert."""

import html
import json
import re
import subprocess
from collections.abc import Collection, Iterator
from contextlib import contextmanager

import httpx
from prometheus_client.parser import text_string_to_metric_families

from testbed.programs import ports
from testbed.programs.processes import terminating
from testbed.programs.renderers import DEPLOY
from tools.service_recorder.kubectl import kubectl
from tools.service_recorder.pods import HOSTNAME, Json

RELEASE = "colocation-advisor"
NAMESPACE = "colocation-system"
WRITER = f"statefulset/{RELEASE}"


@contextmanager
def install(node: str, settings: Json) -> Iterator[httpx.Client]:
    """Install the chart on one node, and yield a client that may read all findings and metrics."""
    values = {"replicaCount": 1, "nodeSelector": {HOSTNAME: node}, "settings": settings}
    command = ["helm", "install", RELEASE, str(DEPLOY / "chart"), "-n", NAMESPACE, "--create-namespace"]
    command += ["--wait", "--timeout=180s", "--values=-"]
    subprocess.run(command, input=json.dumps(values), text=True, stdout=subprocess.DEVNULL, check=True)

    kubectl("create", "-n", NAMESPACE, "serviceaccount", "operator")
    for role in ("viewer", "metrics-reader"):
        options = (f"--clusterrole={RELEASE}-{role}", f"--serviceaccount={NAMESPACE}:operator")
        kubectl("create", "clusterrolebinding", f"operator-{role}", *options)
    token = kubectl("create", "-n", NAMESPACE, "token", "operator").strip()

    port = ports.free_port()
    forward = ["kubectl", "port-forward", "-n", NAMESPACE, WRITER, f"{port}:8443"]
    transport = httpx.HTTPTransport(verify=False, retries=5)  # The certificate is not for localhost.
    headers = {"Authorization": f"Bearer {token}"}
    with (
        terminating(subprocess.Popen(forward, stdout=subprocess.DEVNULL)),
        httpx.Client(base_url=f"https://127.0.0.1:{port}", headers=headers, transport=transport, timeout=20) as api,
    ):
        yield api


def sum_metric(metrics: str, name: str, **labels: str) -> float:
    """Add up the samples that have a name and some labels."""
    lines = "\n".join(line for line in metrics.splitlines() if line.startswith(name + "{"))
    samples = [sample for family in text_string_to_metric_families(lines) for sample in family.samples]
    return sum(sample.value for sample in samples if labels.items() <= sample.labels.items())


def count_started_jobs(metrics: str, task: str) -> int:
    """Return how often a scheduled job has started."""
    finished = sum_metric(metrics, "colocation_job_runs_total", task=task)
    return round(finished + sum_metric(metrics, "colocation_job_running", task=task))


def list_commands(report: Json, victims: Collection[str]) -> list[str]:
    """Return the commands of the actions that help some victims, and of the actions that those require."""
    ranks = set()
    for action in reversed(report["plan"]):
        if action["rank"] in ranks or set(action["victims"]).intersection(victims):
            ranks.update([action["rank"], *action["requires"]])
    changes = [change for action in report["plan"] if action["rank"] in ranks for change in action["changes"]]
    return [change["command"] for change in changes if change["command"]]


def count_clicks_to_action(api: httpx.Client, link: str, victims: Collection[str]) -> int | None:
    """Return 0 if an alert's page has a command for the victims, 1 if a linked page has, and otherwise None."""
    url = httpx.URL(link)
    team = {name: url.params[name] for name in ("cluster", "namespace") if name in url.params}
    commands = []
    for selection in ({}, team):
        commands += list_commands(api.get("/v1/findings", params=selection).raise_for_status().json(), victims)

    page = _read_page(api, url)
    if any(command in page for command in commands):
        return 0
    for target in set(re.findall(r'href="((?:[^"]*/)?problem\?[^"]*)"', page)):
        linked_page = _read_page(api, url.join(target))
        if any(command in linked_page for command in commands):
            return 1
    return None


def _read_page(api: httpx.Client, url: httpx.URL) -> str:
    return html.unescape(api.get(url.raw_path.decode().replace("/ui/", "/v1/pages/")).text)
