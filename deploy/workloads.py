"""Workloads: the writer, the webhook replicas, the certificate controller and the CronJobs."""

from collections.abc import Sequence
from typing import Final

from deploy import pods
from deploy.features import settings_name
from deploy.installation import BOOTSTRAP, NAME, PORT, WEBHOOK, Installation, Manifest, labels, meta

_SERVE: Final = ("--config", pods.CONFIG, "serve")
_PORTS: Final = [{"name": "https", "containerPort": PORT}]
#: Features whose ConfigMap each kind of pod reads, if it exists.
_WRITER_FEATURES: Final = (
    "disks",
    "disk-reservations",
    "hosts",
    "regions",
    "region-operators",
    "cronjobs",
    "client-certificates",
)
_REPLICA_FEATURES: Final = ("disks", "client-certificates")

#: The name, schedule and command of each CronJob.
CRON: Final[Sequence[tuple[str, str, tuple[str, ...]]]] = (
    ("placements", "* * * * *", ("collect", "placements")),
    ("collect", "*/5 * * * *", ("collect",)),
    ("learn", "*/15 * * * *", ("learn",)),
)


def _features(names: Sequence[str]) -> list[Manifest]:
    return [{"configMapRef": {"name": settings_name(name), "optional": True}} for name in names]


def _common(install: Installation) -> list[Manifest]:
    return pods.env({"ADVICE__EXCLUDED_NAMESPACES": install.excluded()})


def claim(install: Installation) -> Manifest:
    """Return the claim for the history volume."""
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": meta(NAME, install, "writer"),
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": install.storage}}},
    }


def writer(install: Installation) -> Manifest:
    """Return the writer, which collects, trains, publishes snapshots and serves the API.

    It is a StatefulSet, because that never runs two pods with the same name.
    """
    container = {
        "ports": _PORTS,
        "env": _common(install),
        "envFrom": _features(_WRITER_FEATURES),
        "resources": pods.resources("500m", "1Gi", "4Gi"),
        **pods.probes(install),
    }
    mounts = (
        pods.CLAIM, pods.SCRATCH, pods.SETTINGS, pods.CERTIFICATE, pods.TOKEN, pods.CLIENTS, pods.KEYS,
    )  # fmt: skip
    spec = {"terminationGracePeriodSeconds": 60}
    return {
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "metadata": meta(NAME, install, "writer"),
        "spec": {
            "serviceName": NAME,
            "replicas": 1,
            "selector": {"matchLabels": labels("writer")},
            "template": pods.template(install, "writer", NAME, _SERVE, mounts, container=container, spec=spec),
        },
    }


def replicas(install: Installation) -> Manifest:
    """Return the webhook replicas, which have no store and copy the writer's snapshot."""
    follow = {
        "REPLICA__WRITER": f"https://{install.host(NAME)}:443",
        "REPLICA__TOKEN_FILE": "/etc/colocate/tokens/replica",
        "REPLICA__CA_FILE": "/etc/colocate/tls/ca.crt",
    }
    container = {
        "ports": _PORTS,
        "env": [*_common(install), *pods.env(follow)],
        "envFrom": _features(_REPLICA_FEATURES),
        "resources": pods.resources("250m", "512Mi", "2Gi"),
        **pods.probes(install),
    }
    mounts = (
        pods.SPOOL, pods.SCRATCH, pods.SETTINGS, pods.CERTIFICATE, pods.TOKEN, pods.CLIENTS,
    )  # fmt: skip
    spread = {
        "maxSkew": 1,
        "topologyKey": "kubernetes.io/hostname",
        "whenUnsatisfiable": "ScheduleAnyway",
        "labelSelector": {"matchLabels": labels("webhook")},
    }
    spec = {
        "terminationGracePeriodSeconds": 45,
        "topologySpreadConstraints": [spread, {**spread, "topologyKey": "topology.kubernetes.io/zone"}],
    }
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": meta(WEBHOOK, install, "webhook"),
        "spec": {
            "replicas": install.replicas,
            "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 0, "maxSurge": 1}},
            "selector": {"matchLabels": labels("webhook")},
            "template": pods.template(install, "webhook", WEBHOOK, _SERVE, mounts, container=container, spec=spec),
        },
    }


def budget(install: Installation) -> Manifest:
    """Return the disruption budget that keeps the webhook available while nodes are drained."""
    return {
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": meta(WEBHOOK, install, "webhook"),
        "spec": {"maxUnavailable": 1, "selector": {"matchLabels": labels("webhook")}},
    }


def certificate_controller(install: Installation, *extra: str) -> Manifest:
    """Return the certificate controller; `extra` adds arguments to ``colocate bootstrap``."""
    hosts = [host for name in (NAME, WEBHOOK) for host in ("--host", install.host(name))]
    arguments = ("bootstrap", "--namespace", install.namespace, *hosts, *extra)
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": meta(BOOTSTRAP, install, "bootstrap"),
        "spec": {
            "replicas": 1,
            "strategy": {"type": "Recreate"},
            "selector": {"matchLabels": labels("bootstrap")},
            "template": pods.template(
                install, "bootstrap", BOOTSTRAP, arguments, (pods.SCRATCH,),
                container={"resources": pods.resources("10m", "128Mi", "256Mi")}, spec={},
            ),
        },
    }  # fmt: skip


def cron_jobs(install: Installation) -> list[Manifest]:
    """Return the CronJobs. They run on the writer's node, because the volume is ReadWriteOnce."""
    with_writer = {
        "podAffinity": {
            "requiredDuringSchedulingIgnoredDuringExecution": [
                {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": labels("writer")}}
            ]
        }
    }
    mounts = (pods.CLAIM, pods.SCRATCH, pods.SETTINGS, pods.KEYS)
    return [
        {
            "apiVersion": "batch/v1",
            "kind": "CronJob",
            "metadata": meta(f"{NAME}-{name}", install, "jobs"),
            "spec": {
                "schedule": schedule,
                "concurrencyPolicy": "Forbid",
                "startingDeadlineSeconds": 120,
                "successfulJobsHistoryLimit": 1,
                "failedJobsHistoryLimit": 3,
                "jobTemplate": {
                    "spec": {
                        "backoffLimit": 0,
                        "activeDeadlineSeconds": 600,
                        "template": pods.template(
                            install, "jobs", NAME, ("--config", pods.CONFIG, *command), mounts,
                            container={
                                "env": _common(install),
                                "envFrom": _features(_WRITER_FEATURES),
                                "resources": pods.resources("250m", "512Mi", "4Gi"),
                            },
                            spec={"restartPolicy": "Never", "affinity": with_writer},
                        ),
                    }
                },
            },
        }
        for name, schedule, command in CRON
    ]  # fmt: skip
