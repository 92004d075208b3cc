"""Check that a tag matches the declared versions, and print its section of the changelog.

Usage: ``python -m tools.release_notes v0.1.0``. It needs only the standard library.
"""

import argparse
import re
import sys
from pathlib import Path

#: Each file that declares the version, and the line that does so.
VERSION_LINES = (
    ("pyproject.toml", 'version = "{}"'),
    ("deploy/chart/Chart.yaml", "version: {}"),
    ("deploy/chart/Chart.yaml", "appVersion: {}"),
)


def read_release_notes(root: Path, tag: str) -> str:
    """Return the changelog's section for a tag, without its heading.

    Raises:
        ValueError: If a file declares another version, or the changelog has no such section.
    """
    version = tag.removeprefix("v")
    for name, template in VERSION_LINES:
        line = template.format(version)
        if line not in (root / name).read_text(encoding="utf-8").splitlines():
            raise ValueError(f"{name}: the tag {tag} needs the line '{line}'; correct the file or the tag")
    changelog = (root / "CHANGELOG.md").read_text(encoding="utf-8")
    for section in re.split(r"^## ", changelog, flags=re.MULTILINE)[1:]:
        heading, _, notes = section.partition("\n")
        if heading.split()[0] == version:
            return notes.strip()
    raise ValueError(f"CHANGELOG.md: add a section '## {version}'")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tag")
    try:
        print(read_release_notes(Path(__file__).parents[1], parser.parse_args().tag))
    except ValueError as error:
        sys.exit(str(error))
