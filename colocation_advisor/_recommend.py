"""Rank the nodes for a new pod."""

import json
import warnings
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from colocation_advisor.manifest_evaluation import load_cluster, recommend_release
from featurestore.store.engine.database import Store
from interference.registry.snapshot_builder import load_or_upgrade_snapshot
from jobs.config import load_settings
from jobs.config.client_factories import ServedCluster
from jobs.config.cluster_names import configured_clusters, require_known_cluster
from jobs.release_input import parse_release, read_release
from jobs.runtime import logs
from pipeline.errors import BadInput
from rules.recommend import Recommendation
from rules.view.policy_settings import MODES, Mode


def recommend(
    manifest: Mapping[str, Any] | str | Path,
    *,
    config: str | Path | None = None,
    cluster: str | None = None,
    namespace: str | None = None,
    mode: Mode = "prefer",
) -> Recommendation:
    """Say whether a manifest's pods would fit and be safe, and rank the nodes, as ``colocate recommend`` does.

    It warns if a trial has shown that such advice does harm.

    Args:
        manifest: One Pod or workload, or the path of its YAML or JSON file.
        config: The settings file. The default is ``$COLOCATE_CONFIG``, or ``colocate.toml`` if it exists.
        cluster: Required if there are several clusters.
        namespace: Overrides the namespace in the manifest.
        mode: ``observe``, ``declared``, ``prefer`` or ``require``. The pod's annotation takes precedence.

    Raises:
        BadInput: If an argument or the settings are invalid, no model has been published, or no node is known.

    Examples:
        >>> from colocation_advisor import datasets, recommend
        >>> with datasets.demo_store() as (config, pod):
        ...     recommendation = recommend(pod, config=config)
        >>> recommendation.outcome, "podAntiAffinity" in recommendation.affinity
        ('patched', True)
    """
    logs.configure_for_library()
    if mode not in MODES:
        raise BadInput(f"mode: must be one of {', '.join(MODES)}")
    if isinstance(manifest, Mapping):
        document = json.loads(json.dumps(dict(manifest), default=str))
        release = parse_release([(Path("manifest"), document)], namespace)
    else:
        release = read_release([Path(manifest)], namespace)
    if len(release.workloads) != 1:
        raise BadInput(f"manifest: has {len(release.workloads):,} workloads; pass one at a time")
    settings = load_settings(Path(config) if config else None)
    if not settings.store.snapshot.exists():
        raise BadInput(f"{settings.store.snapshot}: no model has been published; run colocate learn")
    now = datetime.now(UTC)
    store = Store(settings.store.path, settings.store.deadline)
    snapshot = load_or_upgrade_snapshot(store, settings.store.snapshot, now)
    cluster = cluster or ServedCluster.from_settings(settings).resolve(snapshot.clusters)
    if cluster is None:
        raise BadInput(f"cluster: specify one of {', '.join(snapshot.clusters)}")
    require_known_cluster(cluster, configured_clusters(settings), snapshot.clusters)
    stored_cluster = load_cluster(settings, snapshot, cluster)
    [(_, recommendation)] = recommend_release(
        release, stored_cluster, settings, namespace=namespace, mode=mode, at=now, warn=warnings.warn
    )
    return recommendation
