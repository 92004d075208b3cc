"""The committed manifests: ``python -m deploy.generate`` writes ``deploy/kustomize`` and ``deploy/chart``."""

import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from deploy import chart, kustomize

DIRECTORY: Final = Path(__file__).parent
#: Directories that contain only generated files.
GENERATED_DIRECTORIES: Final = ("kustomize", "chart")


def documents() -> Mapping[str, str]:
    """Render all files, keyed by their path below ``deploy``."""
    return {**kustomize.documents(), **chart.documents()}


def write(directory: Path = DIRECTORY) -> None:
    """Replace the generated directories."""
    for name in GENERATED_DIRECTORIES:
        shutil.rmtree(directory / name, ignore_errors=True)
    for name, text in documents().items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    write()
