"""The table of docs/consistent-regions.md, from the one that runs: ``python -m tools.docgen.region_api``."""

import sys

from tools.docgen.region_transitions import markdown

if __name__ == "__main__":
    sys.stdout.write(markdown() + "\n")
