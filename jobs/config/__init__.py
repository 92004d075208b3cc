"""Typed settings, loaded from a TOML file and environment variables.

An invalid setting produces a one-line error that names the file and the field. Secrets are never printed.
"""

from jobs.config.feature_settings import (
    AdviceSettings,
    DiskSettings,
    LearnSettings,
    ScheduleSettings,
    StoreSettings,
)
from jobs.config.field_types import Duration, File, SettingsGroup
from jobs.config.server import LogSettings, ReplicaSettings, ServeSettings
from jobs.config.settings import Settings, load_settings, served_cluster_name
from jobs.config.sources import (
    ClusterSettings,
    KubernetesSettings,
    OpenWhiskNamespace,
    OpenWhiskSettings,
    PrometheusSettings,
)

__all__ = [
    "AdviceSettings",
    "ClusterSettings",
    "DiskSettings",
    "Duration",
    "File",
    "KubernetesSettings",
    "LearnSettings",
    "LogSettings",
    "OpenWhiskNamespace",
    "OpenWhiskSettings",
    "PrometheusSettings",
    "ReplicaSettings",
    "ScheduleSettings",
    "ServeSettings",
    "Settings",
    "SettingsGroup",
    "StoreSettings",
    "load_settings",
    "served_cluster_name",
]
