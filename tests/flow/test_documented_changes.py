"""Run the documented ``hosts`` and ``regions`` commands in order against a fake API server."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from jobs.cli.main import main
from jobs.regions import kubernetes_resources
from pipeline.clients.kubernetes import KubernetesClient
from tests.support.documented_commands import DOCUMENTED, ROOT, split_command
from tests.support.fake_cluster import node
from tests.support.kube_api import KubeApi, serving
from tests.support.region_jobs import JobFixture, free_udp_port
from tests.support.region_operators import ThreadOperator

NODES, PODS = "/api/v1/nodes", "/api/v1/namespaces/default/pods"
CONFIG = """
[[clusters]]
name = "edge"
[clusters.kubernetes]
kubeconfig = "kubeconfig"
"""


@pytest.fixture
def api(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[KubeApi]:
    monkeypatch.chdir(tmp_path)
    with serving() as api:
        api.kubeconfig(tmp_path)
        Path("colocate.toml").write_text(CONFIG)
        yield api


def example(page: str, begins: str) -> str:
    """Return the YAML block on a page that starts with the given text."""
    blocks = re.findall(r"```yaml\n(.*?)```", (ROOT / page).read_text(encoding="utf-8"), re.DOTALL)
    [text] = [item for item in blocks if item.startswith(begins)]
    return str(text)


def documented(name: str) -> list[list[str]]:
    """Return the distinct documented invocations of a command, in page order."""
    return [
        list(item)
        for item in dict.fromkeys(tuple(words) for _, words in DOCUMENTED if split_command(words)[0] == name)
    ]


def run(words: list[str]) -> None:
    assert main(words) == 0, words


def test_documented_job_is_planned_submitted_and_released(api: KubeApi) -> None:
    for name in ("n0", "n1"):
        tagged = node(name)
        tagged["metadata"]["labels"]["streams.ibm.com/hostpool"] = "ib"
        api.put(NODES, tagged)
    Path("job.yaml").write_text(example("docs/how-to/host-constraints.md", "job: ex"))
    before = api.all(NODES)
    planned, submitted = documented("hosts apply")
    run(planned)
    assert (api.all(NODES), api.all(PODS)) == (before, {})
    run(submitted)
    [pod] = api.all(PODS).values()
    assert (pod["metadata"]["labels"]["streams.ibm.com/job"], api.all(NODES) == before) == ("ex", False)
    changed = api.all(NODES)
    released = documented("hosts release")
    assert len(released) == 2
    for words in sorted(released, key=len, reverse=True):  # the dry run first
        assert api.all(NODES) == changed
        run(words)
    after = api.all(NODES)
    for name, original in before.items():
        assert after[name]["metadata"]["labels"] == original["metadata"]["labels"]
        assert not after[name]["spec"].get("taints")


@pytest.mark.slow
def test_documented_regions_are_applied_shown_reset_and_drained(api: KubeApi) -> None:
    """Region 1 is operator-driven, as in the guide. The operator is reached by URL."""
    document = yaml.safe_load(example("docs/how-to/consistent-regions.md", "apiVersion: streams.ibm.com/v1"))
    regions = document["spec"]["consistentRegions"]
    driven = {
        "regionIndex": 1,
        "trigger": "operatorDriven",
        "operatorsToTriggerMap": {"Src": True},
        "pesInRegion": [0],
    }
    job = JobFixture(KubernetesClient(kubeconfig=Path("kubeconfig")), "j", [*regions, driven], Path())
    job.file.rename("job.yaml")
    [applied], [listed], [shown] = documented("regions apply"), documented("regions list"), documented("regions show")
    run(applied)
    assert set(api.all(kubernetes_resources.regions_path("default"))) == {"j-cr0", "j-cr1"}
    run(listed)
    placeholders = {"JOB": "j", "REGION": "0"}
    run([placeholders.get(item, item) for item in shown])
    running = ThreadOperator(job.client, job, free_udp_port()).wait_until_listening()
    try:
        for name, region in (("reset", 0), ("drain", 1)):
            [words] = documented(f"regions {name}")
            job.wait(region, state="STARTED")
            placeholders = {"JOB": "j", "REGION": str(region)}
            run([*(placeholders.get(item, item) for item in words), "--url", running.url])
            job.wait(region, mustReset=True)
    finally:
        running.stop()
