"""Validate and list the names of clusters. Unlike `client_factories`, this module loads no API client."""

import re
from collections.abc import Iterable

from jobs.config.settings import Settings
from jobs.config.sources import CLUSTER_NAME_PATTERN
from pipeline.errors import BadInput


def validate_cluster_name(name: str) -> str:
    """Return the value of ``--cluster``, or raise `BadInput` if it is not a valid cluster name."""
    if not name:
        raise BadInput("--cluster: must not be empty")
    if not re.fullmatch(CLUSTER_NAME_PATTERN, name):
        raise BadInput(f"--cluster {name[:60]!r}: must not contain control characters")
    return name


def configured_clusters(settings: Settings) -> tuple[str, ...]:
    """Return the names of all clusters in the settings, including `serve.cluster`."""
    served = (settings.serve.cluster,) if settings.serve.cluster is not None else ()
    return tuple(dict.fromkeys((*(cluster.name for cluster in settings.clusters), *served)))


def require_known_cluster(name: str, configured: Iterable[str], imported: Iterable[str]) -> str:
    """Return `name`, or raise `BadInput` if other clusters exist but this one does not."""
    names = tuple(dict.fromkeys((*configured, *imported)))
    if names and name not in names:
        raise BadInput(f"cluster {name!r}: neither configured nor imported; available clusters: {', '.join(names)}")
    return name
