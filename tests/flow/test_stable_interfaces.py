"""The exit codes and fields that docs/reference/stability.md promises for the pipeline's commands."""

import io
import json
import re
from contextlib import chdir, redirect_stdout
from datetime import UTC, datetime
from pathlib import Path

import pandas as pd
import pytest

from colocation_advisor.cli import main
from testbed.fakes.plan_clusters import build_nodes
from testbed.programs.ports import free_port
from tests.support.services.pod_windows import simulate_windows

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
HPA = ROOT / "examples" / "hardware-intents"
HOSTS = ROOT / "examples" / "host-constraints"
EDGE = f"-f {HPA}/intents.yaml --cluster edge --nodes {HPA}/edge.yaml"
#: By the first cell of a promise: a command, its exit code, and the fields. ``a.b`` is the field b within a.
PROMISES = {
    "`collect`": ("--config down.toml collect", 3, "cluster source rows outcome reason"),
    "`learn`": ("learn", 0, "cluster model period_start period_end activations windows pairs"),
    "`workloads`": (
        "workloads",
        0,
        "cluster workload interference_class class_source class_basis sensitivity pressure",
    ),
    "`interference`": (
        "interference",
        0,
        "cluster victim aggressor node_type status verdict slowdown low high probability",
    ),
    "`recommend -f`": (
        "recommend -f pod.json",
        0,
        "affinity patch nodes.name outlook.workload outlook.answer outlook.fits outlook.is_safe outlook.replicas"
        " outlook.placed outlook.risks",
    ),
    "`hpa place`": (f"hpa place {EDGE}", 0, "fwall.replication-count fwall.allow"),
    "`streams plan`": (
        f"streams plan -f {HOSTS}/job.yaml --nodes {HOSTS}/nodes.yaml",
        0,
        "pods.pe pods.manifest nodes",
    ),
}


def run(command):
    with redirect_stdout(io.StringIO()) as output:
        code = main([*command.split(), "-o", "json"])
    return code, json.loads(output.getvalue() or "null")


def read_field(value, path):
    for name in path.split("."):
        value = (value[0] if isinstance(value, list) else value)[name]
    return value


def write_pod(file, cpu):
    container = {"name": "c", "image": "x", "resources": {"requests": {"cpu": cpu}}}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": {"containers": [container]}}
    Path(file).write_text(json.dumps(pod))


@pytest.fixture(scope="module", autouse=True)
def _work_on_a_trained_store(tmp_path_factory):
    with chdir(tmp_path_factory.mktemp("stable")):
        windows = simulate_windows(hours=3, slowdown=3.0).to_pandas().dropna(axis=1, how="all")
        windows["time"] += pd.Timestamp(datetime.now(UTC)).floor("h") - windows["time"].max()
        windows.to_csv("windows.csv", index=False)
        nodes = build_nodes(dict.fromkeys(windows["node"], "8"))
        Path("nodes.json").write_text(json.dumps({"kind": "List", "items": nodes}))
        Path("down.toml").write_text(
            f"[store]\npath = 'other.duckdb'\n[[clusters]]\nname = 'c'\nprometheus.url = 'http://127.0.0.1:{free_port()}'"
        )
        write_pod("pod.json", "1")
        write_pod("large.json", "9")
        for command in ("import windows windows.csv --cluster c", "import nodes nodes.json --cluster c", "learn"):
            assert run(command)[0] == 0
        yield


@pytest.mark.parametrize("promise", PROMISES)
def test_command_has_its_exit_code_and_its_documented_fields(promise):
    command, expected_code, fields = PROMISES[promise]
    code, output = run(command)
    assert code == expected_code
    for path in fields.split():
        read_field(output, path)
    page = (ROOT / "docs" / "reference" / "stability.md").read_text(encoding="utf-8")
    [row] = [line for line in page.splitlines() if line.startswith(f"| {promise} |")]
    assert set(re.findall(r"`([\w-]+)`", row.split("|")[2])) <= set(re.split(r"[ .]", fields))


@pytest.mark.parametrize(
    ("command", "code"),
    [
        ("collect --cluster none", 2),
        ("learn --cluster none", 2),
        ("workloads shop/none", 2),
        ("interference shop/none", 2),
        ("recommend shop/none", 2),
        ("recommend -f large.json", 1),
        ("recommend -f pod.json --fail-on unknown", 1),
        (f"hpa apply {EDGE} -m {HPA}/manifests.yaml", 0),
        (f"hpa place -f {HPA}/intents.yaml --cluster c --nodes empty.json", 1),
        (f"streams plan -f {HOSTS}/job.yaml --nodes empty.json", 1),
    ],
)
def test_exit_code(command, code):
    Path("empty.json").write_text(json.dumps({"kind": "List", "items": build_nodes({"tiny": "10m"})}))
    assert run(command)[0] == code
