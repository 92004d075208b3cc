"""Reading of JSON and YAML files, such as Kubernetes manifests."""

from pathlib import Path
from typing import Any

from pipeline import file_io
from pipeline.objects.yaml_loader import parse_documents


def read_documents(file: Path, text: str | None = None) -> list[Any]:
    """Read the documents in a JSON or YAML file, or in `text` if the file has already been read.

    Raises:
        BadInput: If the file is unreadable, invalid or empty. The message names the file and the line.
    """
    return parse_documents(file, file_io.read_text(file) if text is None else text)
