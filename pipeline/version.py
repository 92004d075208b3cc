"""The version of the installed product, and a digest of its code."""

import hashlib
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Final

#: A change to the code of any of these packages can change a result.
PACKAGES: Final = (
    "colocation_advisor",
    "pipeline",
    "featurestore",
    "interference",
    "diagnosis",
    "rules",
    "remedies",
    "jobs",
)


def code_version() -> str:
    """Return the version, or "unknown" if the code runs from a directory without being installed."""
    try:
        return version("colocation-advisor")
    except PackageNotFoundError:
        return "unknown"


@cache
def digest_packages(packages: tuple[str, ...] = PACKAGES) -> str:
    """Return a digest of the source code of some of the product's packages."""
    digest = hashlib.blake2b(digest_size=16)
    for package in packages:
        for path in sorted((Path(__file__).parents[1] / package).rglob("*.py")):
            digest.update(path.read_bytes())
    return digest.hexdigest()
