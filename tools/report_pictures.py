"""Save the README's pictures of a scan report: ``python -m tools.report_pictures REPORT.html``."""

import argparse
import shutil
from pathlib import Path

from playwright.sync_api import sync_playwright

_WIDTH = 1100
_INCIDENT_WIDTH = 900


def main() -> None:
    """Save a light and a dark picture of one finding, and one of the first incident."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("report", type=Path)
    parser.add_argument("--out", type=Path, default=Path("docs/pictures"))
    parser.add_argument("--finding", type=int, default=2, help="its rank")
    args = parser.parse_args()
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--no-sandbox"])
        page = browser.new_page()
        page.goto(args.report.absolute().as_uri())
        page.set_viewport_size({"width": _INCIDENT_WIDTH, "height": 900})
        page.locator(".incident .plot").first.screenshot(path=args.out / "incident.png")
        page.set_viewport_size({"width": _WIDTH, "height": 900})
        for scheme in ("light", "dark"):
            page.emulate_media(color_scheme=scheme)
            page.locator(f"#finding-{args.finding}").screenshot(path=args.out / f"report-{scheme}.png")


if __name__ == "__main__":
    main()
