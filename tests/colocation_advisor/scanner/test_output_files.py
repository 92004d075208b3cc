"""A scan writes each patch of the plan under a safe name, and with a description."""

from pathlib import Path

import yaml
from msgspec import structs

from colocation_advisor.cli.findings_output import FindingsFormat, write_result
from colocation_advisor.scanner.output_files import locate_proposals, patch_file_name, write_patches
from colocation_advisor.scanner.result import ScanResult
from diagnosis.problems.grouping import add_problems
from featurestore.records.findings import Findings, OwnLoad
from remedies.plan import add_plan
from testbed.fakes.plan_clusters import HOG, WEB, build_cluster, build_findings, container, edited, find_hog, workload


def read_header(path: Path) -> str:
    """Return the comments of a file as one line, without the checksum."""
    comments = [line[1:] for line in path.read_text().splitlines() if line.startswith("#")]
    return " ".join(" ".join(comments[:-1]).split())


def write(findings: Findings, directory: Path) -> int:
    """Return the exit code of a scan with ``--patches``."""
    result = ScanResult(findings, "test")
    return write_result(result, FindingsFormat.json, html=None, patches=directory, limit=None, verbose=False)


def test_patch_is_named_after_its_action_and_workload(tmp_path: Path) -> None:
    cluster = build_cluster({"n1": "4", "n2": "4"}, workload(WEB, ["n1"]), workload(HOG, ["n1"]))
    written = write_patches(add_plan(build_findings(kind="other"), cluster), tmp_path / "new")
    assert written == ([tmp_path / "new/1-shop_deployment_web.yaml"], [])
    patch = yaml.safe_load(written.files[0].read_text())
    assert (patch["kind"], patch["metadata"]) == ("Deployment", {"name": "web", "namespace": "shop"})
    anti_affinity = patch["spec"]["template"]["spec"]["affinity"]["podAntiAffinity"]
    [preference] = anti_affinity["preferredDuringSchedulingIgnoredDuringExecution"]
    term = preference["podAffinityTerm"]
    assert (term["labelSelector"], term["namespaces"]) == ({"matchLabels": {"app": "hog"}}, ["batch"])


def test_comments_hold_no_template_expression(tmp_path: Path) -> None:
    cluster = build_cluster({"n1": "4", "n2": "4"}, workload(WEB, ["n1"]), workload(HOG, ["n1"]))
    [action] = add_plan(build_findings(kind="other"), cluster).plan
    action = structs.replace(action, cost="{{ lookup }}", risks=["${TOKEN}\nkind: Secret"], notes=[])
    [path] = write_patches(Findings(plan=[action]), tmp_path).files
    assert read_header(path).endswith(r"Cost: \x7b\x7b lookup }} Risk: $\x7bTOKEN}\nkind: Secret")


def test_a_restraint_is_written_outside_the_plan_and_the_other_patch_is_a_fallback(tmp_path: Path) -> None:
    argo = {"annotations": {"argocd.argoproj.io/tracking-id": "encoding:apps/Deployment:batch/hog"}}
    hog = edited(workload(HOG, ["n1"], container(env=[{"name": "GOMAXPROCS", "value": "16"}])), argo)
    victims = [f"shop/deployment/web{number}" for number in range(7)]
    cluster = build_cluster({"n1": "16"}, hog, *(workload(name, ["n1"]) for name in victims))
    findings = add_problems(add_plan(find_hog(victims), cluster))
    assert write(findings, tmp_path / "patches") == 0

    [proposal] = (tmp_path / "patches-for-owners").iterdir()
    header = read_header(proposal)
    assert header.startswith(f"batch/hog: change the GOMAXPROCS Problem: {findings.problems[0].title}")
    assert "Managed by: the Argo CD application encoding Change: GOMAXPROCS: 16 → 10 Fallback: no." in header
    assert "Cost: Its work will take about 1.2 times as long." in header
    fallbacks = list((tmp_path / "patches").iterdir())
    assert fallbacks
    for path in fallbacks:
        assert "GOMAXPROCS" not in str(yaml.safe_load(path.read_text()))
        assert "Fallback: yes." in read_header(path)

    (tmp_path / "other-for-owners").write_text("not a directory")
    assert write(findings, tmp_path / "other") == 3


def test_a_patch_names_the_earlier_step_that_it_includes(tmp_path: Path) -> None:
    cluster = build_cluster({"n1": "4", "n2": "4"}, workload(WEB, ["n1"]), workload(HOG, ["n1"]))
    planned = add_plan(build_findings(kind="other"), cluster)
    [action] = planned.plan
    planned = structs.replace(planned, plan=[action, structs.replace(action, rank=2, requires=[1])])
    first, last = map(read_header, write_patches(planned, tmp_path).files)
    assert "Change: pod anti-affinity: none → avoid batch/hog Restarts: shop/web Fallback: no" in first
    assert "Apply after" not in first
    assert "Apply after: step 1, whose change of the pod anti-affinity this file includes" in last


def test_advice_without_a_patch_is_no_failure(tmp_path: Path) -> None:
    findings = add_plan(Findings(other_causes=[OwnLoad(victim=WEB, slowdown=1.0)]))
    note = f"Step 1 is advice, and has no patch: {findings.plan[0].title}"
    assert write_patches(findings, tmp_path / "patches") == ([], [note])
    assert write(findings, tmp_path / "patches") == 0
    assert [path.name for path in tmp_path.iterdir()] == ["patches"]


def test_the_proposals_are_outside_the_working_directory_too() -> None:
    assert locate_proposals(Path()) == Path(f"{Path.cwd()}-for-owners")


def test_file_names_are_distinct_and_stay_in_the_directory() -> None:
    workloads = ["a/job/b", "a_job_b", "A/job/b", "../../etc/x", "/abs", ".", "-rf", "a\n\0b", "x" * 300, "x" * 301]
    names = [patch_file_name(workload) for workload in workloads]
    assert len({name.lower() for name in names}) == len(workloads)
    for name in names:
        assert Path(name).name == name and name.isprintable() and name[0] not in ".-" and len(name) < 200
