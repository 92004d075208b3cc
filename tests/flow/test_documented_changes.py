"""Run the documented ``streams`` commands in order against a fake API server."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from colocation_advisor.cli.main import main
from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesClient
from testbed.fakes.fake_cluster import node
from testbed.fakes.kube_api import KubeApi, serving
from testbed.fakes.region_jobs import JobFixture, free_udp_port
from testbed.fakes.region_operators import ThreadOperator
from tests.support.documented_commands import DOCUMENTED, ROOT, split_command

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


def test_documented_job_is_planned_submitted_and_cancelled(api: KubeApi) -> None:
    for name in ("n0", "n1", "n2"):
        tagged = node(name)
        tagged["metadata"]["labels"] |= {"streams.ibm.com/hostpool": "ib", "streams.ibm.com/offered": "true"}
        api.put(NODES, tagged)
    Path("job.yaml").write_text(example("docs/how-to/stream-jobs.md", "job: ex"))
    before = api.all(NODES)
    [planned] = [words for words in documented("streams plan") if "--nodes" not in words]
    dry_run, submitted, _ = documented("streams submit")
    run(planned)
    run(dry_run)
    assert (api.all(NODES), api.all(PODS)) == (before, {})
    run(submitted)
    assert "ex-0" in api.all(PODS) and api.all(NODES)["n0"]["spec"]["taints"]
    [cancelled] = documented("streams cancel")
    run(cancelled)
    assert api.all(PODS) == {}
    after = api.all(NODES)
    for name, original in before.items():
        assert after[name]["metadata"]["labels"] == original["metadata"]["labels"]
        assert not after[name]["spec"].get("taints")


@pytest.mark.slow
def test_documented_regions_are_listed_reset_and_drained(api: KubeApi) -> None:
    """Region 1 is operator-driven, as in the guide. The operator is reached by URL."""
    document = yaml.safe_load(example("docs/how-to/stream-jobs.md", "job: j"))
    regions = document["consistentRegions"]
    driven = {
        "regionIndex": 1,
        "trigger": "operatorDriven",
        "operatorsToTriggerMap": {"Src": True},
        "pesInRegion": [0],
    }
    job = JobFixture(KubernetesClient(kubeconfig=Path("kubeconfig")), "j", [*regions, driven], Path())
    job.apply()
    [listed] = documented("streams regions")
    assert set(api.all(api_paths.REGIONS.path("default"))) == {"j-cr0", "j-cr1"}
    run(listed)
    running = ThreadOperator(job.client, job, free_udp_port()).wait_until_listening()
    try:
        for name, region in (("reset", 0), ("drain", 1)):
            [words] = documented(f"streams {name}")
            job.wait(region, state="STARTED")
            placeholders = {"JOB": "j", "REGION": str(region)}
            run([*(placeholders.get(item, item) for item in words), "--url", running.url])
            job.wait(region, mustReset=True)
    finally:
        running.stop()
