"""Check the versions and the notes of a release."""

import tomllib
from pathlib import Path

import pytest

from tools.release_notes import read_release_notes

ROOT = Path(__file__).parents[2]


@pytest.fixture
def project(tmp_path: Path) -> Path:
    (tmp_path / "deploy/chart").mkdir(parents=True)
    (tmp_path / "deploy/chart/Chart.yaml").write_text("version: 1.2.3\nappVersion: 1.2.3\n")
    (tmp_path / "pyproject.toml").write_text('version = "1.2.3"\n')
    (tmp_path / "CHANGELOG.md").write_text("# Log\n## 1.2.30\nA\n## 1.2.3 - 2030-01-01\n### Added\nB\n## 1.2.2\nC\n")
    return tmp_path


def test_the_notes_are_the_section_of_the_tag(project: Path) -> None:
    assert read_release_notes(project, "v1.2.3") == "### Added\nB"


@pytest.mark.parametrize("name", ["pyproject.toml", "deploy/chart/Chart.yaml", "CHANGELOG.md"])
def test_a_file_with_another_version_is_named(project: Path, name: str) -> None:
    file = project / name
    file.write_text(file.read_text().replace("1.2.3", "1.2.4"))
    with pytest.raises(ValueError, match=name):
        read_release_notes(project, "v1.2.3")


def test_the_chart_and_the_changelog_have_the_version_of_the_package() -> None:
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    assert read_release_notes(ROOT, f"v{version}")
