"""``colocate recommend -o kustomize`` writes patches that Kustomize applies to the manifests."""

import subprocess
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
import yaml

from colocation_advisor.cli import main
from interference.registry import snapshot_file
from testbed.fakes.scenarios import Scenario, node
from testbed.programs.renderers import find_program
from tests.support.scheduler_oracle import PREFERRED, REQUIRED

HOST, HOG = "kubernetes.io/hostname", "data/deployment/hog"
OWN_TERM = {"weight": 7, "podAffinityTerm": {"labelSelector": {"matchLabels": {"app": "db"}}, "topologyKey": HOST}}
LINUX = {"matchExpressions": [{"key": "kubernetes.io/os", "operator": "NotIn", "values": ["windows"]}]}
OWN_AFFINITY = {
    "nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [LINUX]}},
    "podAntiAffinity": {PREFERRED: [OWN_TERM]},
}
#: A slowdown of 100 % has the weight 50.
HOG_TERM = {
    "weight": 50,
    "podAffinityTerm": {
        "labelSelector": {"matchLabels": {"app": "hog"}},
        "namespaces": ["data"],
        "topologyKey": HOST,
    },
}
TEMPLATE = {
    "metadata": {"name": "web-v2", "labels": {"app": "web"}},
    "spec": {"containers": [{"name": "main", "image": "x"}], "affinity": OWN_AFFINITY},
}
KINDS = {
    "Deployment": ("apps/v1", {"template": TEMPLATE}),
    "CronJob": ("batch/v1", {"schedule": "@daily", "jobTemplate": {"spec": {"template": TEMPLATE}}}),
    "Service": ("serving.knative.dev/v1", {"template": TEMPLATE}),
}


def write_patches(directory: Path, capsys: pytest.CaptureFixture[str], hog_selector: Any) -> tuple[str, str]:
    """Write one manifest of each kind, and return the command's output and error output."""
    scenario = Scenario(
        [node(name) for name in "abc"],
        slowdowns={(f"shop/{kind.lower()}/web", HOG): {"slowdown": 1.0, "probability": 1.0} for kind in KINDS},
        selectors={HOG: hog_selector},
    )
    snapshot_file.write_snapshot(
        replace(scenario.snapshot(), created=datetime.now(UTC)), directory / "history.snapshot"
    )
    config, manifests = directory / "colocate.toml", directory / "web.yaml"
    config.write_text(f'[store]\npath = "{directory}/history.duckdb"\n[[clusters]]\nname = "c1"\n')
    documents = [
        {"apiVersion": version, "kind": kind, "metadata": {"name": "web"}, "spec": spec}
        for kind, (version, spec) in KINDS.items()
    ]
    manifests.write_text(yaml.safe_dump_all(documents))
    assert main(["--config", str(config), "recommend", "-f", str(manifests), "-n", "shop", "-o", "kustomize"]) == 0
    output = capsys.readouterr()
    return output.out, output.err


@pytest.mark.slow
def test_kustomize_adds_the_terms_and_keeps_those_of_the_manifest(tmp_path, capsys):
    patches, _ = write_patches(tmp_path, capsys, {"matchLabels": {"app": "hog"}})
    (tmp_path / "patch.yaml").write_text(patches)
    kustomization = {"namespace": "shop", "resources": ["web.yaml"], "patches": [{"path": "patch.yaml"}]}
    (tmp_path / "kustomization.yaml").write_text(yaml.safe_dump(kustomization))
    command = [str(find_program("kubectl")), "kustomize", str(tmp_path)]
    built = list(yaml.safe_load_all(subprocess.run(command, capture_output=True, check=True).stdout))
    assert {document["kind"] for document in built} == set(KINDS)
    for document in built:
        template = document["spec"].get("jobTemplate", document)["spec"]["template"]
        assert template["metadata"] == TEMPLATE["metadata"]
        assert template["spec"]["containers"] == [{"name": "main", "image": "x"}]
        affinity = template["spec"]["affinity"]
        assert affinity["nodeAffinity"] == OWN_AFFINITY["nodeAffinity"]
        own, hog, *among_replicas = affinity["podAntiAffinity"][PREFERRED]
        assert (own, hog) == (OWN_TERM, HOG_TERM)
        selectors = [term["podAffinityTerm"]["labelSelector"] for term in among_replicas]
        assert selectors == ([] if document["kind"] == "CronJob" else [{"matchLabels": {"app": "web"}}])


def test_missing_selector_gives_no_patch_and_a_reason(tmp_path, capsys):
    patches, errors = write_patches(tmp_path, capsys, None)
    assert patches == ""
    assert ["data/hog" in line and "selector" in line for line in errors.splitlines()] == [True] * len(KINDS)
