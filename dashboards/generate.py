"""``python -m dashboards.generate``: write the dashboards as JSON to ``dashboards/grafana/boards`` and the chart."""

import json
from pathlib import Path
from typing import Final

from grafana_foundation_sdk.cog.encoder import JSONEncoder

from dashboards.registry import DASHBOARDS

DIRECTORY: Final = Path(__file__).parent / "grafana" / "boards"
RULES: Final = Path(__file__).parent / "prometheus" / "rules.yaml"
#: Helm reads only files inside the chart, so it gets copies.
_CHART_FILES: Final = Path(__file__).parents[1] / "deploy" / "chart" / "files"


def documents() -> dict[str, str]:
    """Render each dashboard as JSON, keyed by file name."""
    return {
        f"{name}.json": JSONEncoder(sort_keys=True, indent=2).encode(build()) + "\n"
        for name, build in DASHBOARDS.items()
    }


def render_files() -> dict[Path, str]:
    """Return the content of each generated file."""
    header = "# Copied from dashboards/prometheus by `python -m dashboards.generate`; do not edit.\n"
    files = {_CHART_FILES / RULES.name: header + RULES.read_text(encoding="utf-8")}
    for name, text in documents().items():
        files[DIRECTORY / name] = text
        files[_CHART_FILES / "dashboards" / name] = json.dumps(json.loads(text), separators=(",", ":")) + "\n"
    return files


def write() -> None:
    """Write all files, and delete those of dashboards that no longer exist."""
    files = render_files()
    for path in (*DIRECTORY.glob("*.json"), *_CHART_FILES.glob("dashboards/*.json")):
        path.unlink()
    for path, text in files.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    write()
