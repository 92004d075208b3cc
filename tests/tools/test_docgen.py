"""The reference pages match the code, and the documentation's links and examples are valid."""

import re
from pathlib import Path

import pytest

from jobs import config
from tools.docgen import settings
from tools.docgen.__main__ import DIRECTORY, PAGES


@pytest.mark.parametrize("name", PAGES)
def test_reference_page_is_current(name: str) -> None:
    assert (DIRECTORY / name).read_text(encoding="utf-8") == PAGES[name](), "run `make docs`"


def test_every_setting_has_a_description() -> None:
    assert [name for name, _, description in settings.rows() if not description] == []


def test_example_configuration_is_valid(repository: Path, tmp_path: Path) -> None:
    guide = (repository / "docs/how-to/connect-a-cluster.md").read_text(encoding="utf-8")
    [example] = re.findall(r"```toml\n(.*?)```", guide, re.DOTALL)
    path = tmp_path / "colocate.toml"
    path.write_text(example, encoding="utf-8")
    assert [cluster.name for cluster in config.load_settings(path).clusters] == ["edge"]


def test_relative_links_point_to_existing_files_and_headings(repository: Path) -> None:
    pages = [*repository.glob("*.md"), *(repository / "docs").rglob("*.md"), repository / "deploy/README.md"]
    broken = []
    for page in pages:
        for link in re.findall(r'(?:\]\(|src="|srcset=")(?!https?:)([^)"\s]+)', page.read_text(encoding="utf-8")):
            path, _, anchor = link.partition("#")
            target = page.parent / path if path else page
            if not target.exists() or (anchor and anchor not in _anchors(target)):
                broken.append(f"{page.relative_to(repository)}: {link}")
    assert broken == []


def _anchors(page: Path) -> set[str]:
    headings = re.findall(r"^#+ (.*)", page.read_text(encoding="utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}
