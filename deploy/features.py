"""Optional features, each a role plus a ConfigMap with the settings that enable it."""

from collections.abc import Mapping

from deploy import rbac
from deploy.installation import NAME, WEBHOOK, Installation, Manifest, config_map


def settings_name(feature: str) -> str:
    """Return the name of a feature's ConfigMap."""
    return f"{NAME}-{feature}"


def _feature(
    install: Installation, name: str, accounts: list[str], rules: tuple[Manifest, ...], settings: Mapping[str, str]
) -> list[Manifest]:
    object_name = settings_name(name)
    return [
        config_map(object_name, install, {f"COLOCATE_{key}": value for key, value in settings.items()}),
        rbac.role(object_name, rules),
        rbac.binding(object_name, accounts, install),
    ]


def disks(install: Installation) -> list[Manifest]:
    """Read drives, volumes and claims for the history, the webhook and the scheduler extender."""
    settings = {"DISKS__COLLECT": "true", "DISKS__LIVE": "true"}
    return _feature(install, "disks", [NAME, WEBHOOK], rbac.DISKS, settings)


def disk_reservations(install: Installation) -> list[Manifest]:
    """Let the writer create and confirm disk reservations; needs `disks`."""
    name = settings_name("disk-reservations")
    return [
        *_feature(
            install, "disk-reservations", [NAME], rbac.DISK_RESERVATIONS,
            {"DISKS__RESERVE": "true", "DISKS__NAMESPACE": install.namespace},
        ),
        rbac.role(name, rbac.LEASES, install),
        rbac.binding(name, [NAME], install, namespaced=True),
    ]  # fmt: skip


def hosts(install: Installation) -> list[Manifest]:
    """Label and taint nodes for host pools. The role for submitting jobs is created but not bound."""
    return [
        *_feature(install, "hosts", [NAME], rbac.NODE_CHANGES, {"HOSTS__CHANGE_NODES": "true"}),
        rbac.role(f"{NAME}-stream-jobs", rbac.STREAM_JOBS),
    ]


def regions(install: Installation) -> list[Manifest]:
    """Read consistent regions for the history and the metrics."""
    return _feature(install, "regions", [NAME], rbac.REGIONS, {"REGIONS__FOLLOW": "true"})


def region_operators(install: Installation) -> list[Manifest]:
    """Run an operator for each job with consistent regions; needs `regions`."""
    settings = {"REGIONS__MANAGE": "true", "REGIONS__IMAGE": install.image}
    return _feature(install, "region-operators", [NAME], rbac.OPERATORS, settings)
