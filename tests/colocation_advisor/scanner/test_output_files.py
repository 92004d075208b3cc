"""A scan writes each patch of the plan under a safe name."""

from pathlib import Path

import yaml
from msgspec import structs

from colocation_advisor.scanner.output_files import patch_file_name, write_patches
from rules.remedies.plan import add_plan
from tests.support.plan_clusters import HOG, WEB, build_cluster, build_findings, workload


def test_patch_is_named_after_its_action_and_workload(tmp_path: Path) -> None:
    cluster = build_cluster({"n1": "4", "n2": "4"}, workload(WEB, ["n1"]), workload(HOG, ["n1"]))
    written = write_patches(add_plan(build_findings(kind="other"), cluster).plan, tmp_path / "new")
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
    action = structs.replace(action, title="{{ lookup }}", reason="${TOKEN}\nkind: Secret")
    [path] = write_patches([action], tmp_path).files
    assert path.read_text().splitlines()[:2] == [r"# \x7b\x7b lookup }}", r"# $\x7bTOKEN}\nkind: Secret"]


def test_file_names_are_distinct_and_stay_in_the_directory() -> None:
    workloads = ["a/job/b", "a_job_b", "A/job/b", "../../etc/x", "/abs", ".", "-rf", "a\n\0b", "x" * 300, "x" * 301]
    names = [patch_file_name(workload) for workload in workloads]
    assert len({name.lower() for name in names}) == len(workloads)
    for name in names:
        assert Path(name).name == name and name.isprintable() and name[0] not in ".-" and len(name) < 200
