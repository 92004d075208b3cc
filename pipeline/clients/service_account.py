"""The files that Kubernetes mounts into the pod in which this process runs."""

from pathlib import Path
from typing import Final

DIRECTORY: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")


def read_own_namespace() -> str:
    """Return the pod's namespace, or "" outside a cluster."""
    try:
        return (DIRECTORY / "namespace").read_text().strip()
    except OSError:
        return ""
