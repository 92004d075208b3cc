"""Tests that commands accept the files and variables that other tools produce."""

import json
from pathlib import Path

import pytest

from colocation_advisor.cli.main import main
from featurestore.store.engine.database import Store
from jobs.config import load_settings
from jobs.release_input import read_release
from pipeline.errors import BadInput

RELEASE = """
kind: ConfigMap
data: {9000: default/db:5432, on: x}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
spec:
  enum:
  - =
---
# An empty template of a Helm chart.
---
{apiVersion: batch.volcano.sh/v1alpha1, kind: Job, spec: {tasks: []}}
---
{apiVersion: v1, kind: Pod, metadata: {name: web}, spec: {containers: [{name: main, image: x}]}}
"""


@pytest.fixture(autouse=True)
def _work_in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def record(number: int, status: str = "success") -> str:
    response = {"status": status, "statusCode": 0, "result": {} if status == "success" else {"error": "thrown"}}
    fields = {"activationId": f"{number:032x}", "namespace": "guest", "name": "hello", "statusCode": 0}
    return json.dumps({**fields, "start": 1700000000000, "end": 1700000000011, "response": response}, indent=4)


def import_statuses(file: Path) -> list[int]:
    assert main(["import", "activations", str(file), "--cluster", "c"]) == 0
    query = "SELECT status_code FROM activations ORDER BY activation_id"
    return [code for (code,) in Store(Path("colocation.duckdb")).read(lambda con: con.execute(query).fetchall())]


@pytest.mark.parametrize("line", ["\x1b[32mok:\x1b[0m got activation 01\n", "activations\n", ""])
def test_imports_several_records_printed_by_wsk(line):
    Path("wsk.txt").write_text(f"{line}{record(1)}\n{line}{record(2, 'action developer error')}\n")
    assert import_statuses(Path("wsk.txt")) == [0, 2]


@pytest.mark.parametrize(
    ("text", "advice"),
    [("Datetime            Activation ID   Kind\n", "--full"), (f"ok: got activation 1\n{record(1)[:-9]}", "line 2")],
)
def test_unusable_wsk_output_is_rejected(text, advice, capsys):
    Path("wsk.txt").write_text(text)
    assert main(["import", "activations", "wsk.txt", "--cluster", "c"]) == 2
    assert advice in capsys.readouterr().err


@pytest.mark.parametrize(("prompt", "encoding"), [("$ wsk activation get 1\n", "utf-8"), ("", "utf-16")])
def test_imports_wsk_output_from_a_terminal_or_powershell(prompt, encoding):
    Path("wsk.txt").write_text(f"{prompt}ok: got activation 1\n{record(1)}", encoding=encoding)
    assert len(import_statuses(Path("wsk.txt"))) == 1


@pytest.mark.parametrize(("name", "status"), [("developer-error-status.json", 2), ("wsk-activation-get.json", 0)])
def test_imports_reported_records(own_inputs, name, status):
    assert import_statuses(own_inputs / "reported" / name) == [status]


def test_release_keeps_its_pod_and_names_its_custom_resource():
    Path("release.yaml").write_text(RELEASE)
    release = read_release([Path("release.yaml")])
    assert [each.source.manifest.name for each in release.workloads] == ["web"]
    assert [each.kind for each in release.unchecked] == ["Job"]


def test_reads_the_reported_manifest(own_inputs):
    release = read_release([own_inputs / "reported" / "manifest-with-other-kinds.yaml"])
    assert [each.source.manifest.name for each in release.workloads] == ["db"]


@pytest.mark.parametrize("service", ["COLOCATE", "COLOCATE_SERVE", "COLOCATE_WEBHOOK_2"])
def test_ignores_variables_that_kubernetes_derives_from_services(service, monkeypatch):
    links = {"SERVICE_HOST": "10.96.0.7", "SERVICE_PORT": "443", "SERVICE_PORT_HTTP_METRICS": "80"}
    links |= {"PORT": "tcp://10.96.0.7:443", "PORT_443_TCP": "tcp://10.96.0.7:443", "PORT_53_UDP_PROTO": "udp"}
    for suffix, value in links.items():
        monkeypatch.setenv(f"{service}_{suffix}", value)
    load_settings(None)
    monkeypatch.setenv("COLOCATE_SERVE_PORT", "8443")  # a mistake for COLOCATE_SERVE__PORT
    with pytest.raises(BadInput, match="COLOCATE_SERVE_PORT"):
        load_settings(None)


@pytest.mark.extended
def test_functions_explains_blank_percentiles_and_nodes_gives_its_time(capsys):
    Path("wsk.txt").write_text(record(1))
    import_statuses(Path("wsk.txt"))
    status = {"capacity": {"cpu": "4", "memory": "8Gi"}}
    Path("node.json").write_text(json.dumps({"kind": "Node", "metadata": {"name": "n"}, "status": status}))
    assert main(["import", "nodes", "node.json", "--cluster", "c"]) == main(["learn"]) == 0
    capsys.readouterr()
    assert main(["workloads", "--functions"]) == main(["nodes"]) == 0
    text = " ".join(capsys.readouterr().out.split())
    assert "ran on a known node" in text and "8.0 GiB" in text and "when colocate learn last" in text
