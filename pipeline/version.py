"""The version of the installed product."""

from importlib.metadata import PackageNotFoundError, version


def code_version() -> str:
    """Return the version, or "unknown" if the code runs from a directory without being installed."""
    try:
        return version("colocation-advisor")
    except PackageNotFoundError:
        return "unknown"
