"""``colocate recommend`` merges its rules into real manifests, or says why it skips them."""

import json
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import jsonpatch
import pytest
import yaml

from colocation_advisor.cli import main
from interference.registry import snapshot_file
from testbed.fakes.scenarios import Scenario, node
from tests.support.pod_validation import assert_valid_pod
from tests.support.scheduler_oracle import PREFERRED, REQUIRED

#: For each pod in a file, the cause for skipping it, or "".
FILES = {
    "admission_v1_pod_named.json": [""],
    "cronjob_no_template_metadata.yaml": [""],
    "ow_action_pod_reconstructed.yaml": ["", "prewarm", "pinned"],
    "pod_aks_coredns_required_and_preferred.json": ["namespace"],
    "pod_aks_daemonset_matchfields.json": ["namespace"],
    "pod_static_mirror_etcd.json": ["mirror"],
    "statefulset_nginx_csi_baremetal.yaml": [""],
    "affinity_three_terms_control_plane.yaml": [""],
}
INVOKER = {"openwhisk-role": "invoker"}
NODES = [
    node("A", {**INVOKER, "node-role.kubernetes.io/master": ""}, kind="t1"),
    node("B", INVOKER, kind="t2"),
    node("C", kind="t2"),
]


@pytest.fixture
def config(tmp_path: Path) -> Path:
    """Settings with a snapshot of three nodes. The real OpenWhisk action is faster on two of them."""
    scenario = Scenario(
        NODES, medians={("guest/video-processing", "t1"): 100.0, ("guest/video-processing", "t2"): 50.0}
    )
    snapshot_file.write_snapshot(replace(scenario.snapshot(), created=datetime.now(UTC)), tmp_path / "s.snapshot")
    file = tmp_path / "colocate.toml"
    file.write_text(f'[store]\npath = "{tmp_path}/s.duckdb"\n[[clusters]]\nname = "c1"\n', encoding="utf-8")
    return file


def manifest_path(real: Path, name: str, directory: Path) -> Path:
    """Return the path of a manifest. A bare affinity is first wrapped in a pod."""
    text = (real / name).read_text(encoding="utf-8")
    if name.startswith("ow_action"):  # It shows one pod at two times, and a release cannot have a name twice.
        pods = list(yaml.safe_load_all(text))
        pods[-1]["metadata"]["name"] += "-later"
        (directory / name).write_text(yaml.safe_dump_all(pods), encoding="utf-8")
        return directory / name
    if not name.startswith("affinity"):
        return real / name
    pod = {
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"},
        "spec": {**yaml.safe_load(text), "containers": [{"name": "c", "image": "i"}]},
    }  # fmt: skip
    file = directory / name
    file.write_text(json.dumps(pod), encoding="utf-8")
    return file


def template(document: Any) -> Any:
    """Extract the pod or the pod template from a document."""
    if document.get("kind") == "AdmissionReview":
        return document["request"]["object"]
    if document.get("kind") == "CronJob":
        document = document["spec"]["jobTemplate"]
    return document["spec"].get("template") or document


def terms(affinity: Any, kind: str, strength: str) -> list[Any]:
    matching: list[Any] = ((affinity or {}).get(kind) or {}).get(strength) or []
    return matching


@pytest.mark.parametrize("name", FILES)
def test_real_manifest_is_patched_or_skipped_with_reason(
    name: str, real: Path, config: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = manifest_path(real, name, tmp_path)
    assert main(["--config", str(config), "recommend", "-f", str(file), "-o", "json"]) in (0, 1)
    recommendations = json.loads(capsys.readouterr().out)
    documents = list(yaml.safe_load_all(file.read_text(encoding="utf-8")))
    assert [
        recommendation["cause"] if recommendation["outcome"] == "skipped" else ""
        for recommendation in recommendations
    ] == FILES[name]
    for recommendation, document in zip(recommendations, documents, strict=True):
        pod = template(document)
        assert recommendation["reasons"]
        if recommendation["outcome"] == "skipped":
            assert recommendation["patch"] == []
            assert any(reason["rule"] == "skipped" and reason["sentence"] for reason in recommendation["reasons"])
            continue
        before = pod["spec"].get("affinity") or {}
        result = jsonpatch.apply_patch({"metadata": {}, **pod}, recommendation["patch"])
        assert_valid_pod(result)
        after = result["spec"].get("affinity") or {}
        assert after == recommendation["affinity"]
        for kind in ("nodeAffinity", "podAffinity", "podAntiAffinity"):
            assert terms(after, kind, PREFERRED)[: len(terms(before, kind, PREFERRED))] == terms(
                before, kind, PREFERRED
            )
        required = (before.get("nodeAffinity") or {}).get(REQUIRED)
        assert ((after.get("nodeAffinity") or {}).get(REQUIRED)) == required, (
            "the user's required terms are unchanged"
        )
        assert recommendation["nodes"] or not recommendation["satisfiable"]


def test_real_action_prefers_faster_node(real: Path, config: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = manifest_path(real, "ow_action_pod_reconstructed.yaml", config.parent)
    main(["--config", str(config), "recommend", "-f", str(file), "-o", "json"])
    first, *_ = json.loads(capsys.readouterr().out)
    assert first["function"] == "guest/video-processing"
    assert [ranked["name"] for ranked in first["nodes"]] == ["B", "A"]
