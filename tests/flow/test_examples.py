"""Run every example, and every command of the tutorial and the how-to pages that needs no cluster, as written."""

import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from colocation_advisor.cli.main import main
from colocation_advisor.demo import example_inputs
from tests.support.documented_commands import ROOT, list_code_lines

EXAMPLES = ROOT / "examples"
#: What the output of each example must match.
EXPECTED = {
    "findings": r"batch/report slowed down shop/cart: 20 → 30 ms",  # One of three replicas takes 30 ms.
    "slow-service": r"(?s)took 70 ms per request against the usual\s30 ms .* because of ml/reindex.*latency\s+\(30",
    "release": r"(?s)Risky: 2 of 3.*batch/report.*kind: Deployment.*NotIn.*memory: 832Mi",
    "profiles": r"shop/transcode .*cpu",
    "affinity": r"(?s)runs the function shop/thumbnail.*Best nodes[^\n]*\n  node-1.*podAntiAffinity.*transcode",
    "hardware-intents": r"(?s)edge: 9.*250m",
    "host-constraints": r"clicks-0 .*node-1",
    "disks": r"data-web-0 -> ssd-a",
    "regions": r"RESETTING +triggerReset seqId=1",
    "webhook": r"(?s)podAntiAffinity.*transcode",
    "cron": r"(?s)batch/report.*report\.html",
    "sql": r"batch/cronjob/report\W+1 ",
    "python": r"shop/deployment/cart batch/cronjob/report +0\.[45]",
    "feast": r"agree on all 3,\d+ rows",
    "traces": r"(?s)media/transcode +both.*nodeAffinity.*node-1",
    "imports": r"nodes\W+1\W+0\W+0\W+edge",
}
#: Commands that need a cluster or another server, or that run until they are interrupted.
ONLINE = re.compile(r"colocate (-v )?(scan|collect|doctor|serve|streams(?!.*--nodes))|--serve|://")
#: All commands of this page follow a collection. ``test_documented_commands.py`` runs them against a fake cluster.
ONLINE_PAGE = "connect-a-cluster.md"
#: Several examples and the tutorial start with this expensive command. It runs once, and they copy its result.
DEMO = "colocate demo --directory"


def list_offline_commands(page: Path) -> list[str]:
    lines = [line for line in list_code_lines(page) if line.startswith(("colocate ", "cd ", "python -m "))]
    return [line for line in lines if not ONLINE.search(line)]


PAGES = [ROOT / "docs/tutorial.md", *sorted((ROOT / "docs/how-to").glob("*.md"))]
PAGES = [page for page in PAGES if page.name != ONLINE_PAGE and list_offline_commands(page)]


@pytest.fixture(autouse=True)
def activated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.setenv("COLUMNS", "200")


def test_every_example_is_listed_and_the_demo_has_the_same_files() -> None:
    listed = re.findall(r"`examples/(.+)/run\.sh`", (EXAMPLES / "README.md").read_text())
    assert {folder.name for folder in EXAMPLES.iterdir() if folder.is_dir()} == set(listed) == set(EXPECTED)
    for file in example_inputs.DIRECTORY.rglob("*.*"):
        assert file.read_text() == (EXAMPLES / file.relative_to(example_inputs.DIRECTORY)).read_text()


def copy_examples(home: Path, demo: Path) -> None:
    """Copy the files that the examples and pages use. The examples then copy `demo` instead of running it."""
    for folder in ("examples", "deploy/samples"):
        shutil.copytree(ROOT / folder, home / folder)
    shutil.copy(EXAMPLES / "affinity/deployment.yaml", home)
    setup = home / "examples/setup.sh"
    setup.write_text(setup.read_text().replace(f'{DEMO} "$work"', f'cp -R {demo}/. "$work"'))


@pytest.fixture(scope="module")
def checkout(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The examples, and the reader's own store, with a trained cluster ``edge``."""
    home = tmp_path_factory.mktemp("checkout")
    copy_examples(home, home / "demo")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(home)
        assert main([*DEMO.split()[1:], "demo"]) == 0
        assert main(["import", "windows", "examples/findings/windows.csv", "--cluster", "edge"]) == 0
        assert main(["import", "nodes", "examples/imports/nodes.yaml", "--cluster", "edge"]) == 0
        assert main(["learn"]) == 0
    return home


@pytest.mark.extended_cases
@pytest.mark.slow
@pytest.mark.parametrize("name", EXPECTED)
def test_example_shows_its_result_and_leaves_nothing_behind(
    name: str, checkout: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if name == "feast" and "FEAST_PYTHON" not in os.environ:
        pytest.skip("needs FEAST_PYTHON, the interpreter of an environment with Feast")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        monkeypatch.setenv("PORT", str(listener.getsockname()[1]))
    files = set(checkout.rglob("*"))
    result = subprocess.run([f"examples/{name}/run.sh"], cwd=checkout, capture_output=True, text=True, timeout=600)
    assert result.returncode == 0, result.stderr
    assert re.search(EXPECTED[name], result.stdout), result.stdout
    assert set(checkout.rglob("*")) == files


@pytest.mark.slow
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_offline_commands_succeed_in_their_order(
    page: Path, checkout: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(shutil.copytree(checkout, tmp_path / "checkout"))
    for line in list_offline_commands(page):
        if line == f"{DEMO} demo":
            continue
        program, *arguments = shlex.split(line, comments=True)
        if program == "cd":
            monkeypatch.chdir(*arguments)
        elif program == "colocate" and not {">", "|", "&&"} & set(arguments):
            assert main(arguments) == 0, line
        else:
            subprocess.run(line, shell=True, check=True, timeout=300)
