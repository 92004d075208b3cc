"""Every command in the documentation parses, and those that collect or follow a collection run on a fake cluster.

``test_examples.py`` runs the commands that need no cluster.
``test_documented_changes.py`` runs the commands that change stream jobs. Spark commands are only parsed.
"""

import json
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import typer

from colocation_advisor.cli.main import create_app, main
from testbed.fakes.fake_cluster import FakeCluster, fake_cluster
from tests.support.documented_commands import COMMANDS, DOCUMENTED, ROOT, split_command
from tools.docgen.commands import OUTPUT_FIELDS

#: Commands that work against the fake cluster.
RUNNABLE = {"collect", "learn", "doctor", "recommend", "interference", "findings", "workloads", "nodes", "decisions"}
ONLINE_PAGES = {"README.md", "connect-a-cluster.md", "trial.md"}
#: Values for the placeholders in the documentation.
PLACEHOLDERS = {
    "JOB": "ex",
    "REGION": "0",
    "A": "guest/alpha",
    "B": "guest/beta",
}


@pytest.mark.parametrize(("page", "words"), DOCUMENTED, ids=[" ".join(words) for _, words in DOCUMENTED])
def test_documented_command_parses(page: str, words: list[str]) -> None:
    name, arguments = split_command(words)
    if not name:
        options = {option for item in typer.main.get_command(create_app()).params for option in item.opts}
        assert words[0] in options, f"{page}: no such command"
        return
    COMMANDS[name].make_context(name, [PLACEHOLDERS.get(item, item) for item in arguments])


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FakeCluster]:
    """A fake cluster, with the files that the documentation mentions."""
    home = tmp_path_factory.mktemp("documented")
    with fake_cluster(home, records=300) as running:
        (home / "nodes.yaml").symlink_to(ROOT / "examples" / "imports" / "nodes.yaml")
        (home / "pod.yaml").symlink_to(ROOT / "deploy" / "samples" / "pod.yaml")
        assert running.colocate("collect").returncode == 0
        assert running.colocate("learn").returncode == 0
        yield running


def runnable_commands() -> Iterator[list[str]]:
    """Yield each runnable command once, with its placeholders filled in."""
    online = [words for page, words in DOCUMENTED if page in ONLINE_PAGES or {"collect", "doctor"} & set(words)]
    for words in {tuple(words): words for words in online}.values():
        if split_command(words)[0] in RUNNABLE:
            yield [PLACEHOLDERS.get(item, item) for item in words]


@pytest.mark.slow
@pytest.mark.parametrize("words", list(runnable_commands()), ids=" ".join)
def test_documented_command_succeeds(words: list[str], cluster: FakeCluster) -> None:
    result = cluster.colocate(*words)
    assert result.returncode == 0, result.stderr
    assert result.stdout
    if words[-2:] == ["-o", "json"]:
        json.loads(result.stdout)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "name"),
    [
        ("collect nodes", "collect"),
        ("learn", "learn"),
        ("learn --list", "learn"),
        ("import nodes nodes.yaml --cluster edge", "import"),
        ("doctor", "doctor"),
        ("recommend -f pod.yaml", "recommend"),
        ("workloads --functions", "workloads"),
        ("nodes", "nodes"),
        ("export parquet tables", "export parquet"),
    ],
)
def test_json_has_the_documented_fields(words: str, name: str, cluster: FakeCluster) -> None:
    result = cluster.colocate(*words.split(), "-o", "json")
    assert result.returncode == 0, result.stderr
    document = json.loads(result.stdout)
    rows = document if isinstance(document, list) else [document]
    fields = OUTPUT_FIELDS[name][next((option for option in ("--list", "--functions") if option in words), "")]
    assert rows
    assert {tuple(row) for row in rows} == {tuple(fields)}


@pytest.mark.slow
def test_trial_commands_succeed_in_their_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    commands = [words for name, words in DOCUMENTED if name == "trial.md" and words[0] == "trial"]
    assert commands
    for words in commands:
        assert main(words) == 0, words


@pytest.mark.slow
def test_completion_can_be_installed(tmp_path: Path) -> None:
    program = Path(sys.executable).with_name("colocate")
    environment = {**os.environ, "HOME": str(tmp_path)}
    result = subprocess.run(
        ["bash", "-c", f"{shlex.quote(str(program))} --install-completion; exit $?"],
        env=environment, capture_output=True, text=True, check=False, timeout=60,
    )  # fmt: skip
    assert result.returncode == 0, result.stderr
    [script] = re.findall(r"installed in (\S+)", result.stdout)
    script_check = f"source {shlex.quote(script)}; complete -p colocate"
    check = subprocess.run(["bash", "-c", script_check], env=environment, capture_output=True, text=True, check=False)
    assert check.stdout.startswith("complete ")
