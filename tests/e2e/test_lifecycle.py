"""The life of an installation on a cluster with real nodes: ``make e2e``. CONTRIBUTING.md lists the settings.

The test needs at least two schedulable nodes and a default storage class. It deletes the namespace colocation-system.
"""

import base64
import json
import os
import re
import ssl
import subprocess
import time
import urllib.request
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from testbed.programs import ports
from testbed.programs.processes import terminating
from testbed.programs.renderers import DEPLOY, find_program
from tests.support.functions.traces import START, resource, span
from tests.support.functions.traces import request as encode_request
from tests.support.pages.alert_link import METRIC, check_link_leads_to_fix
from tests.support.services.pod_windows import REPORT, simulate_windows

pytestmark = pytest.mark.skipif("E2E_IMAGE" not in os.environ, reason="run the end-to-end test with `make e2e`")

IMAGE = os.environ.get("E2E_IMAGE", "")
RELEASE, SYSTEM, APPS = "colocation-advisor", "colocation-system", "colocation-e2e"
WRITER = f"sts/{RELEASE}"
TIMEOUT_S = 400
#: A service that reports the latency of a small task, as an instrumented application would.
SERVICE = """
import time, prometheus_client
latency = prometheus_client.Histogram("http_request_duration_seconds", "Latency of requests")
prometheus_client.start_http_server(8000)
while True:
    with latency.time():
        sum(range(50_000))
    time.sleep(0.2)
"""
#: Sends the spans in its third argument, as a Collector in another namespace would.
SENDER = f"""
import ssl, sys, urllib.request
token, ca, spans = sys.argv[1:]
headers = dict([("Authorization", "Bearer " + token), ("Content-Type", "application/json")])
request = urllib.request.Request("https://{RELEASE}.{SYSTEM}.svc:4318/v1/traces", spans.encode(), headers)
print(urllib.request.urlopen(request, context=ssl.create_default_context(cadata=ca), timeout=60).status)
"""
SLEEP = ["sleep", "3600"]


def attempt(program: str, *arguments: str, stdin: str | None = None) -> subprocess.CompletedProcess[str]:
    command = [str(find_program(program)), *arguments]
    return subprocess.run(command, input=stdin, capture_output=True, text=True, check=False, timeout=TIMEOUT_S + 60)


def run(program: str, *arguments: str, stdin: str | None = None) -> str:
    result = attempt(program, *arguments, stdin=stdin)
    assert result.returncode == 0, f"{program} {' '.join(arguments)}\n{result.stdout}{result.stderr}"
    return result.stdout


def kubectl(*arguments: str, namespace: str = SYSTEM, stdin: str | None = None) -> str:
    return run("kubectl", "-n", namespace, *arguments, stdin=stdin)


def helm(command: str, *arguments: str) -> str:
    return run("helm", command, RELEASE, "-n", SYSTEM, f"--timeout={TIMEOUT_S}s", *arguments)


def colocate(*arguments: str) -> Any:
    """Run a command in the writer's pod and return its JSON output."""
    return json.loads(kubectl("exec", WRITER, "--", "colocate", *arguments, "-o", "json"))


def attempt_colocate(*arguments: str) -> subprocess.CompletedProcess[str]:
    return attempt("kubectl", "-n", SYSTEM, "exec", WRITER, "--", "colocate", *arguments, "-o", "json")


def collects_windows() -> bool:
    """Collect, and return whether there were new windows.

    On a new cluster a collection can be partial (exit code 3), because a rate needs two samples of each pod.
    """
    result = attempt_colocate("collect")
    assert result.returncode in (0, 3), result.stderr
    return any(row["source"] == "windows" and row["rows"] for row in json.loads(result.stdout))


def get_pods(selector: str, namespace: str = SYSTEM) -> list[dict[str, Any]]:
    items = json.loads(kubectl("get", "pods", "-l", selector, "-o", "json", namespace=namespace))["items"]
    return [pod for pod in items if "deletionTimestamp" not in pod["metadata"]]


def webhook_pods() -> dict[str, dict[str, Any]]:
    return {pod["metadata"]["name"]: pod for pod in get_pods("app.kubernetes.io/component=webhook")}


def poll(condition: Callable[[], Any]) -> Any:
    """Return the first result that is true. Each attempt starts a process, so attempts are seconds apart."""
    deadline = time.monotonic() + TIMEOUT_S
    while not (result := condition()):
        assert time.monotonic() < deadline, "timed out"
        time.sleep(3)
    return result


def pod_template(app: str, command: list[str], labels: dict[str, str] | None = None, **spec: Any) -> dict[str, Any]:
    """Describe a pod that runs the advisor's image, so that the test needs no other."""
    resources = {"requests": {"cpu": "10m", "memory": "16Mi"}, "limits": {"cpu": "100m"}}
    container = {"name": "main", "image": IMAGE, "command": command, "resources": resources}
    if SERVICE in command:
        container["ports"] = [{"name": "metrics", "containerPort": 8000}]
    return {
        "metadata": {"name": app, "labels": {"app": app, **(labels or {})}},
        "spec": {"terminationGracePeriodSeconds": 0, "containers": [container], **spec},
    }


def create_pod(template: dict[str, Any], *options: str) -> dict[str, Any]:
    manifest = json.dumps({"apiVersion": "v1", "kind": "Pod", **template})
    return dict(json.loads(kubectl("create", "-f", "-", "-o", "json", *options, namespace=APPS, stdin=manifest)))


def deploy(template: dict[str, Any], replicas: int) -> list[dict[str, Any]]:
    """Create a Deployment, wait until it runs, and return its pods."""
    app = template["metadata"]["name"]
    spec = {"replicas": replicas, "selector": {"matchLabels": {"app": app}}, "template": template}
    manifest = {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": app}, "spec": spec}
    kubectl("create", "-f", "-", namespace=APPS, stdin=json.dumps(manifest))
    kubectl("rollout", "status", f"deploy/{app}", f"--timeout={TIMEOUT_S}s", namespace=APPS)
    return get_pods(f"app={app}", APPS)


def function_pod(name: str, **spec: Any) -> dict[str, Any]:
    return pod_template(name, SLEEP, {"openwhisk/namespace": "guest", "openwhisk/action": name}, **spec)


def is_function_patched() -> bool:
    """Return whether the webhook gives a new function the preference to run alone."""
    return "affinity" in create_pod(function_pod("probe"), "--dry-run=server")["spec"]


def replicas_per_node(pods: list[dict[str, Any]]) -> list[int]:
    return sorted(Counter(pod["spec"]["nodeName"] for pod in pods).values())


def decided_pods() -> str:
    return " ".join(decision["pod"] for decision in colocate("decisions", "--limit", "100"))


@contextmanager
def step(title: str) -> Iterator[None]:
    """Report the duration of a step, and the state of the pods if it fails."""
    start = time.monotonic()
    try:
        yield
    except AssertionError:
        print(
            run("kubectl", "get", "pods", "-A", "-o", "wide"),
            kubectl("get", "events", "--field-selector=type=Warning"),
        )
        raise
    print(f"{time.monotonic() - start:5.0f} s  {title}", flush=True)


@pytest.fixture
def prometheus_url() -> Iterator[str]:
    """The URL of the cluster's Prometheus, or else of a temporary one."""
    if url := os.environ.get("E2E_PROMETHEUS_URL"):
        yield url
        return
    manifests = str(Path(__file__).with_name("prometheus.yaml"))
    run("kubectl", "apply", "-f", manifests)
    kubectl("rollout", "status", "deploy/prometheus", f"--timeout={TIMEOUT_S}s", namespace=f"{APPS}-monitoring")
    yield f"http://prometheus.{APPS}-monitoring:9090"
    run("kubectl", "delete", "-f", manifests)


@pytest.fixture
def chart_options(prometheus_url: str) -> Iterator[list[str]]:
    """The chart and its values. The release and the namespaces are deleted afterwards."""
    assert SYSTEM not in run("kubectl", "get", "namespaces"), f"{SYSTEM} exists; use a cluster without the advisor"
    run("kubectl", "create", "namespace", APPS)
    repository, _, tag = IMAGE.rpartition(":")
    values = f"image.repository={repository},image.tag={tag},prometheus.url={prometheus_url}"
    values += f",settings.advice.function_namespaces[0]={APPS}"
    # The default step of five minutes is longer than the history of a new cluster.
    yield [
        str(DEPLOY / "chart"),
        "--set-string",
        f"{values},settings.schedule.step=30s",
        "--set",
        "traces.receive=true",
    ]
    helm("uninstall", "--ignore-not-found")
    run("kubectl", "delete", "namespace", SYSTEM, APPS, "--ignore-not-found")


def test_install_upgrade_and_reinstall(chart_options: list[str]) -> None:
    with step("start a service, a CPU hog and functions"):
        service = deploy(pod_template("service", ["python", "-c", SERVICE]), replicas=2)
        nodes = sorted({pod["spec"]["nodeName"] for pod in service})
        assert len(nodes) == 2, "the cluster needs two schedulable nodes"
        create_pod(pod_template("hog", ["sh", "-c", "while :; do :; done"], nodeName=nodes[0]))
        # Equal nodes need no terms, so these must stay unequal when a new function joins the other one.
        for name in ("resident", "second-resident", "third-resident"):
            create_pod(function_pod(name, nodeName=nodes[1]))

    with step("install"):
        helm("install", *chart_options, "--create-namespace", "--wait")
        assert replicas_per_node(list(webhook_pods().values())) == [1, 1]
        assert not is_function_patched(), "a new installation only observes"
        volume = kubectl("get", "pvc", RELEASE, "-o", "jsonpath={.spec.volumeName}")

    with step("collect from Prometheus and learn"):
        poll(collects_windows)
        colocate("learn")
        assert f"{APPS}/deployment/service" in json.dumps(colocate("workloads"))

    with step("send spans"):
        check_spans_arrive(service[0])

    with step("helm test"):
        poll(lambda: attempt_colocate("doctor").returncode == 0)  # It fails until the new pods have usage.
        assert "Succeeded" in helm("test", "--logs")

    with step("open the web UI"), sign_in() as get:
        assert "<html" in get("/")
        assert "/v1/decisions" in get("/openapi.json")

    with step("upgrade with invalid settings"):
        check_invalid_settings(chart_options)

    with step("upgrade to prefer"):
        helm("upgrade", *chart_options, "--set", "mode=prefer", "--wait")
        assert replicas_per_node(list(webhook_pods().values())) == [1, 1]
        poll(is_function_patched)

    with step("create six replicas, without and with the webhook"):
        ignored = deploy(pod_template("ignored", SLEEP, {"colocation.internal/ignore": "true"}), replicas=6)
        kubectl("delete", "deploy/ignored", "--cascade=foreground", namespace=APPS)
        advised = deploy(pod_template("ordinary", SLEEP), replicas=6)
        assert [pod["spec"].get("affinity") for pod in advised] == [None] * 6
        assert replicas_per_node(advised) == replicas_per_node(ignored) != [6]
        assert "affinity" in create_pod(function_pod("newcomer"))["spec"]
        poll(lambda: "ordinary" in (pods := decided_pods()) and "newcomer" in pods)

    with step("delete the writer's pod"):
        kubectl("delete", "pod", f"{RELEASE}-0")
        assert is_function_patched(), "the replicas serve without the writer"
        # The StatefulSet's status can still describe the deleted pod.
        poll(lambda: attempt("kubectl", "-n", SYSTEM, "exec", f"{RELEASE}-0", "--", "true").returncode == 0)
        kubectl("rollout", "status", WRITER, f"--timeout={TIMEOUT_S}s")
        assert "newcomer" in decided_pods()

    with step("uninstall"):
        helm("uninstall")
        poll(lambda: "Terminating" not in (pods := kubectl("get", "pods")) and "Running" not in pods)
        assert not is_function_patched()

    with step("reinstall and find the history"):
        helm("install", *chart_options, "--set", "mode=prefer", "--wait")
        assert kubectl("get", "pvc", RELEASE, "-o", "jsonpath={.spec.volumeName}") == volume
        assert "newcomer" in decided_pods()
        poll(is_function_patched)

    with step("follow an alert to the fix"), sign_in() as get:
        # The pods above have not run for long enough to give a finding.
        windows = simulate_windows(hours=3, slowdown=3.0).to_pandas().dropna(axis=1, how="all").to_csv(index=False)
        kubectl("exec", "-i", WRITER, "--", "sh", "-c", "cat > /tmp/windows.csv", stdin=windows)
        colocate("import", "windows", "/tmp/windows.csv", "--cluster", "imported")
        colocate("learn", "--cluster", "imported")
        poll(lambda: f'{METRIC}{{aggressor="{REPORT}"' in get("/metrics"))
        check_link_leads_to_fix(get, "imported")

    with step("train with the image's kernels"):
        log = kubectl("exec", WRITER, "--", "env", "NUMBA_DEBUG_CACHE=1", "colocate", "demo")
        assert "data loaded from" in log and "data saved to" not in log


@contextmanager
def sign_in() -> Iterator[Callable[[str], str]]:
    """Forward the writer's port, and yield a function that gets a path as a viewer who may also read the metrics."""
    account = f"viewer-{uuid.uuid4().hex[:8]}"
    kubectl("create", "serviceaccount", account)
    for role in ("viewer", "metrics-reader"):
        options = (f"--clusterrole={RELEASE}-{role}", f"--serviceaccount={SYSTEM}:{account}")
        kubectl("create", "clusterrolebinding", f"{account}-{role}", *options)
    token = kubectl("create", "token", account, "--audience=colocation-advisor").strip()
    port, headers = ports.free_port(), {"Authorization": f"Bearer {token}"}
    context = ssl._create_unverified_context()  # The certificate is not for localhost.

    def get(path: str) -> str:
        request = urllib.request.Request(f"https://127.0.0.1:{port}{path}", headers=headers)
        with urllib.request.urlopen(request, context=context, timeout=60) as response:
            return str(response.read().decode())

    command = [str(find_program("kubectl")), "-n", SYSTEM, "port-forward", WRITER, f"{port}:8443"]
    with terminating(process := subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)):
        assert process.stdout is not None and b"Forwarding" in process.stdout.readline()
        yield get


def check_spans_arrive(pod: dict[str, Any]) -> None:
    """A pod sends a span to the writer's Service, with the token and the CA that the guide names."""
    token, ca = (
        base64.b64decode(
            json.loads(kubectl("get", "secret", f"{RELEASE}-{name}", "-o", "json"))["data"][key]
        ).decode()
        for name, key in (("tokens", "traces"), ("tls", "ca.crt"))
    )
    name = pod["metadata"]["name"]
    origin = resource("service", namespace=APPS, pod=name, node=pod["spec"]["nodeName"])
    start_ms = 1000 * (time.time() - START.timestamp() - 1)
    spans = encode_request(origin, span(1, start_ms, start_ms + 50))
    assert kubectl("exec", name, "--", "python", "-c", SENDER, token, ca, spans, namespace=APPS).strip() == "200"
    colocate("collect", "traces")
    assert colocate("sql", "SELECT function FROM activations") == [{"function": f"{APPS}/service.run"}]


def check_invalid_settings(chart_options: list[str]) -> None:
    """The new replica stops with one line, and the old ones stay ready."""
    old = set(webhook_pods())
    helm("upgrade", *chart_options, "--set", "settings.learn.windw=7d")

    def error_of_new_pod() -> str:
        statuses = [
            status for pod in webhook_pods().values() for status in pod["status"].get("containerStatuses", ())
        ]
        return "".join(status["lastState"].get("terminated", {}).get("message", "") for status in statuses)

    assert re.fullmatch(r".*learn\.windw: unknown setting.*\n", poll(error_of_new_pod))
    pods = webhook_pods()
    assert all(pods[name]["status"]["containerStatuses"][0]["ready"] for name in old)
