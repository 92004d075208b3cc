"""``python -m dashboards.generate``: write the dashboards as JSON to ``dashboards/grafana/boards``."""

from pathlib import Path
from typing import Final

from grafana_foundation_sdk.cog.encoder import JSONEncoder

from dashboards.registry import DASHBOARDS

DIRECTORY: Final = Path(__file__).parent / "grafana" / "boards"


def documents() -> dict[str, str]:
    """Render each dashboard as JSON, keyed by file name."""
    return {
        f"{name}.json": JSONEncoder(sort_keys=True, indent=2).encode(build()) + "\n"
        for name, build in DASHBOARDS.items()
    }


def write(directory: Path = DIRECTORY) -> None:
    """Write all dashboards and delete the files of dashboards that no longer exist."""
    rendered = documents()
    directory.mkdir(parents=True, exist_ok=True)
    for path in directory.glob("*.json"):
        if path.name not in rendered:
            path.unlink()
    for name, text in rendered.items():
        (directory / name).write_text(text, encoding="utf-8")


if __name__ == "__main__":
    write()
