"""Find the ``colocate`` commands in the code blocks of the documentation."""

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import typer

from colocation_advisor.cli.help_examples import walk_commands
from colocation_advisor.cli.main import create_app
from tools.docgen.__main__ import PAGES as GENERATED

ROOT = Path(__file__).resolve().parents[2]
PAGES = [ROOT / "README.md", *sorted(page for page in (ROOT / "docs").rglob("*.md") if page.name not in GENERATED)]
COMMANDS = dict(walk_commands(typer.main.get_command(create_app())))
#: Global options, which precede the command name.
ROOT_OPTIONS = {"-v", "--verbose"}


def list_code_lines(page: Path) -> Iterator[str]:
    """Yield the lines of a page's fenced and indented code blocks."""
    fenced = False
    for line in page.read_text(encoding="utf-8").splitlines():
        fenced ^= line.lstrip().startswith("```")
        if fenced or line.startswith("    "):
            yield line.strip()


def find_commands() -> Iterator[tuple[str, list[str]]]:
    """Yield the page and the arguments of each command, without redirections and arguments in square brackets."""
    for page in PAGES:
        for line in list_code_lines(page):
            for part in line.partition(" > ")[0].split(" && "):
                if part.strip().startswith("colocate "):
                    yield page.name, shlex.split(re.sub(r"\[[^]]*\]", "", part), comments=True)[1:]


def split_command(words: list[str]) -> tuple[str, list[str]]:
    """Split a command line into the command name and its arguments."""
    words = [word for word in words if word not in ROOT_OPTIONS]
    text = f"{' '.join(words)} "
    name = max((word for word in COMMANDS if text.startswith(f"{word} ")), key=len, default="")
    return name, words[len(name.split()) :]


DOCUMENTED = list(find_commands())
