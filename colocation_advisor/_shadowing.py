"""Importing this module fails if a user's file would be run in place of one of our top-level packages."""

from importlib.util import find_spec
from pathlib import Path


def _check_packages() -> None:
    installation = Path(__file__).parent.parent
    for package in ("pipeline", "featurestore", "interference", "diagnosis", "rules", "remedies", "jobs"):
        spec = find_spec(package)  # This does not run the file.
        if spec is None or spec.origin is None:
            continue
        if Path(spec.origin).resolve() != (installation / package / "__init__.py").resolve():
            raise ImportError(
                f"{spec.origin}: hides the package '{package}' of colocation_advisor; rename it, or keep its"
                " directory out of the import path (python -P)"
            )


_check_packages()
