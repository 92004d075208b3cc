"""Every command in the documentation parses, and most of them also run against a fake cluster.

``test_documented_changes.py`` runs the commands that change stream jobs. Spark commands are only parsed.
"""

import json
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import typer

from jobs.cli.main import app, main
from tests.support.disks import capacity, storage_classes
from tests.support.documented_commands import COMMANDS, DOCUMENTED, ROOT, split_command
from tests.support.fake_cluster import FakeCluster, activation, fake_cluster, node
from tools.docgen.commands import OUTPUT_FIELDS

#: Commands that work against the fake cluster.
RUNNABLE = {
    *("collect", "learn", "import", "doctor", "recommend", "interference", "workloads", "nodes", "decisions"),
    *("export parquet", "hpa place", "hpa apply", "disks plan"),
}
#: Values for the placeholders in the documentation.
PLACEHOLDERS = {
    "JOB": "ex",
    "REGION": "0",
    "A": "guest/alpha",
    "B": "guest/beta",
    "DIR": "state",
    "shop/journal": "guest/alpha",
    "media/transcode": "guest/beta",
    "shop/deployment/cart": "guest/alpha",
    "batch/cronjob/report": "guest/beta",
}
WEB = """
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec: {containers: [{name: web, image: example}]}
  volumeClaimTemplates:
  - metadata: {name: www}
    spec: {accessModes: [ReadWriteOnce], storageClassName: hdd, resources: {requests: {storage: 1Gi}}}
"""
INTENTS = re.compile(r"```yaml\n(path: projects/.*?)```", re.DOTALL)


@pytest.mark.parametrize(("page", "words"), DOCUMENTED, ids=[" ".join(words) for _, words in DOCUMENTED])
def test_documented_command_parses(page: str, words: list[str]) -> None:
    name, arguments = split_command(words)
    if not name:
        options = {option for item in typer.main.get_command(app).params for option in item.opts}
        assert words[0] in options, f"{page}: no such command"
        return
    COMMANDS[name].make_context(name, [PLACEHOLDERS.get(item, item) for item in arguments])


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FakeCluster]:
    """A fake cluster, with the files that the documentation mentions."""
    home = tmp_path_factory.mktemp("documented")
    with fake_cluster(home, records=300) as running:
        at = datetime.now(UTC) - timedelta(hours=2)
        times = [at + timedelta(seconds=number) for number in range(20)]
        length = timedelta(seconds=0.5)
        rows = [f"a{n},guest/x,{t.isoformat()},{(t + length).isoformat()}" for n, t in enumerate(times)]
        for name in ("history.csv", "h.csv"):
            (home / name).write_text("\n".join(["activation_id,function,start,end", *rows, ""]))
        (home / "profiles.csv").write_text("function,cpu_cores\nguest/x,0.5\n")
        listed = {"apiVersion": "v1", "kind": "List", "items": [{"kind": "Node", "apiVersion": "v1", **node("n0")}]}
        for name in ("nodes.yaml", "edge.yaml", "hub.yaml"):
            (home / name).write_text(json.dumps(listed))
        (home / "deploy").symlink_to(ROOT / "deploy")
        (home / "pod.yaml").symlink_to(ROOT / "deploy" / "samples" / "pod.yaml")
        [intents] = INTENTS.findall((ROOT / "docs/how-to/hardware-intents.md").read_text(encoding="utf-8"))
        (home / "intents.yaml").write_text(intents.replace("kind: StatefulSet", "kind: Deployment"))
        (home / "state").mkdir()
        objects = [capacity("ac-d1", "HDD", 100), *storage_classes()]
        metadata = {"name": "worker-1", "uid": "u1", "labels": {"nodes.csi-baremetal.dell.com/uuid": "n1"}}
        objects.append({"kind": "Node", "apiVersion": "v1", "metadata": metadata})
        (home / "state" / "all.json").write_text(json.dumps({"kind": "List", "items": objects}))
        (home / "web.yaml").write_text(WEB)
        container = {"name": "main", "image": "example"}
        template = {"metadata": {"labels": {"app": "core"}}, "spec": {"containers": [container]}}
        spec = {"replicas": 1, "selector": {"matchLabels": {"app": "core"}}, "template": template}
        manifest = {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "core"}, "spec": spec}
        for name in ("manifests.yaml", "deployment.yaml"):
            (home / name).write_text(json.dumps(manifest))
        _write_pod_history(home, times)
        assert running.colocate("collect").returncode == 0
        assert running.colocate("learn").returncode == 0
        yield running


def _write_pod_history(home: Path, times: list[datetime]) -> None:
    """Write the windows, placements, activations and invoker log of one pod."""
    rows = [f"{at.isoformat()},guest/x,x-1,n0,0.5" for at in times[::10]]
    for name in ("windows.csv", "pod-usage.csv"):
        (home / name).write_text("\n".join(["time,workload,pod,node,cpu_cores", *rows, ""]))
    (home / "pods.csv").write_text(f"pod,node,workload,start\nx-1,n0,guest/x,{times[0].isoformat()}\n")
    record = activation(1, "x", times[1], 0.2)
    (home / "activations.json").write_text(json.dumps([record]))
    prefix = f"[{times[1]:%Y-%m-%dT%H:%M:%S}.000Z] [INFO] [#tid_1]"
    (home / "invoker.log").write_text(
        f"{prefix} [ContainerPool] containerStart containerState: cold action: x namespace: guest"
        f" activationId: {record['activationId']}\n"
        f"{prefix} [KubernetesContainer] sending arguments to /guest/x at ContainerId(x-1)\n"
    )


def runnable_commands() -> Iterator[list[str]]:
    """Yield each runnable command once, with its placeholders filled in."""
    for words in {tuple(words): list(words) for _, words in DOCUMENTED}.values():
        needs_server = "spark" in words or "--url" in words
        if (split_command(words)[0] in RUNNABLE and not needs_server) or words == ["--version"]:
            yield [PLACEHOLDERS.get(item, item) for item in words]


@pytest.mark.slow
@pytest.mark.parametrize("words", list(runnable_commands()), ids=" ".join)
def test_documented_command_succeeds(words: list[str], cluster: FakeCluster) -> None:
    result = cluster.colocate(*words)
    assert result.returncode == 0, result.stderr
    if words[-1] == "kustomize":  # Nothing interferes with the fake cluster's Deployment.
        assert "no patch" in result.stderr
    else:
        assert result.stdout
    if words[-2:] == ["-o", "json"]:
        json.loads(result.stdout)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "name"),
    [
        ("collect nodes", "collect"),
        ("learn", "learn"),
        ("learn --list", "learn"),
        ("import nodes nodes.yaml --cluster edge", "import"),
        ("doctor", "doctor"),
        ("recommend -f pod.yaml", "recommend"),
        ("workloads --functions", "workloads"),
        ("nodes", "nodes"),
        ("export parquet tables", "export parquet"),
    ],
)
def test_json_has_the_documented_fields(words: str, name: str, cluster: FakeCluster) -> None:
    result = cluster.colocate(*words.split(), "-o", "json")
    assert result.returncode == 0, result.stderr
    document = json.loads(result.stdout)
    rows = document if isinstance(document, list) else [document]
    fields = OUTPUT_FIELDS[name][next((option for option in ("--list", "--functions") if option in words), "")]
    assert rows
    assert {tuple(row) for row in rows} == {tuple(fields)}


@pytest.mark.slow
@pytest.mark.parametrize("page", ["README.md", "tutorial-trial.md", "trial.md"])
def test_trial_commands_succeed_in_their_order(page: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    commands = [words for name, words in DOCUMENTED if name == page and words[0] == "trial"]
    assert commands
    for words in commands:
        assert main(words) == 0, words


@pytest.mark.slow
def test_completion_can_be_installed(tmp_path: Path) -> None:
    program = Path(sys.executable).with_name("colocate")
    environment = {**os.environ, "HOME": str(tmp_path)}
    result = subprocess.run(
        ["bash", "-c", f"{shlex.quote(str(program))} --install-completion; exit $?"],
        env=environment, capture_output=True, text=True, check=False, timeout=60,
    )  # fmt: skip
    assert result.returncode == 0, result.stderr
    [script] = re.findall(r"installed in (\S+)", result.stdout)
    script_check = f"source {shlex.quote(script)}; complete -p colocate"
    check = subprocess.run(["bash", "-c", script_check], env=environment, capture_output=True, text=True, check=False)
    assert check.stdout.startswith("complete ")


def test_most_of_the_documentation_is_run() -> None:
    assert len(list(runnable_commands())) > 20
