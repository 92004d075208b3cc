"""The checkout, and the directory of the inputs that are not part of it."""

import os
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[1]
SHARED = Path(os.environ.get("COLOCATION_SHARED", REPOSITORY.parent / "shared"))

NINE_FUNCTIONS = REPOSITORY / "tests" / "inputs" / "nine_functions"
