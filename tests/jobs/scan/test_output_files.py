"""A scan writes one patch per victim, under a safe name."""

import json
from pathlib import Path

import yaml
from msgspec.structs import replace

from featurestore.findings.ranking import read_findings
from jobs.scan.analysis import ScanResult
from jobs.scan.output_files import patch_file_name, write_patches
from tests.support.sample_findings import BACKUP, ENCODE, build_snapshot


def test_patch_selects_the_aggressor_and_a_missing_selector_is_reported(tmp_path: Path) -> None:
    selectors = {ENCODE: json.dumps({"matchLabels": {"app": "encode"}}), BACKUP: None}
    result = ScanResult(read_findings(build_snapshot(), "c1"), "", selectors=selectors, nodes=3)
    written = write_patches(result, tmp_path / "new")
    assert written.files == list((tmp_path / "new").iterdir()) == [tmp_path / "new/shop_deployment_web.yaml"]
    patch = yaml.safe_load(written.files[0].read_text())
    assert (patch["kind"], patch["metadata"]) == ("Deployment", {"name": "web", "namespace": "shop"})
    anti_affinity = patch["spec"]["template"]["spec"]["affinity"]["podAntiAffinity"]
    [preference] = anti_affinity["preferredDuringSchedulingIgnoredDuringExecution"]
    term = preference["podAffinityTerm"]
    assert (term["labelSelector"], term["namespaces"]) == ({"matchLabels": {"app": "encode"}}, ["batch"])
    [problem] = written.problems
    assert BACKUP in problem


def test_a_cron_job_without_labels_is_not_blamed_on_the_kubeconfig(tmp_path: Path) -> None:
    findings, cron_job = read_findings(build_snapshot(), "c1"), "batch/cronjob/report"
    finding = replace(findings.findings[0], aggressor=cron_job)
    selectors = {finding.victim: json.dumps({"matchLabels": {"app": "web"}}), cron_job: None}
    written = write_patches(ScanResult(replace(findings, findings=[finding]), "", selectors=selectors), tmp_path)
    [problem] = written.problems
    assert not written.files
    assert "pod template" in problem and "kubeconfig" not in problem


def test_file_names_are_distinct_and_stay_in_the_directory() -> None:
    workloads = ["a/job/b", "a_job_b", "A/job/b", "../../etc/x", "/abs", ".", "-rf", "a\n\0b", "x" * 300, "x" * 301]
    names = [patch_file_name(workload) for workload in workloads]
    assert len({name.lower() for name in names}) == len(workloads)
    for name in names:
        assert Path(name).name == name and name.isprintable() and name[0] not in ".-" and len(name) < 200
