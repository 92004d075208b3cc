"""The components of an installation: the base, and the optional ones."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from deploy import features, networking, rbac, workloads
from deploy.installation import NAME, WEBHOOK, Installation, Manifest, config_map

Build = Callable[[Installation], list[Manifest]]

#: The default settings of a new installation.
SETTINGS: Final = """\
[store]
path = "/var/lib/colocate/colocation.duckdb"
control = "/var/lib/colocate/colocation.control.sqlite"
snapshot = "/var/lib/colocate/colocation.snapshot"
spool = "/var/lib/colocate/spool"

[advice]
mode = "observe"

[serve]
tls_cert = "/etc/colocate/tls/tls.crt"
tls_key = "/etc/colocate/tls/tls.key"
token_file = "/etc/colocate/tokens/token"
replica_token_file = "/etc/colocate/tokens/replica"
open_admission = true

# The optional features enable these and add the permissions that they need.
[disks]
collect = false

[regions]
follow = false

[[clusters]]
name = "cluster"

[clusters.kubernetes]

[clusters.prometheus]
url = "http://prometheus.monitoring:9090"

# [clusters.openwhisk]
# url = "https://openwhisk.example.org"
#
# [[clusters.openwhisk.namespaces]]
# name = "guest"
# key_file = "/etc/colocate/openwhisk/guest"
"""


def _settings(install: Installation) -> list[Manifest]:
    return [config_map(NAME, install, {"colocate.toml": install.settings or SETTINGS})]


def _services(install: Installation) -> list[Manifest]:
    return [networking.service(NAME, "writer", install), networking.service(WEBHOOK, "webhook", install)]


def _cron(install: Installation) -> list[Manifest]:
    off = config_map(features.settings_name("cronjobs"), install, {"COLOCATE_SCHEDULE__BUILT_IN": "false"})
    return [off, *workloads.cron_jobs(install)]


def _own_certificates(install: Installation) -> list[Manifest]:
    roles = [*rbac.certificate_controller(install), *rbac.ca_bundle_access(install)]
    return [*roles, workloads.certificate_controller(install, "--webhook", NAME)]


def _cert_manager(install: Installation) -> list[Manifest]:
    return [
        *networking.certificates(install),
        *rbac.certificate_controller(install),
        workloads.certificate_controller(install, "--tokens-only"),
    ]


def _client_certificates(install: Installation) -> list[Manifest]:
    settings = {
        "COLOCATE_SERVE__CLIENT_CA": "/etc/colocate/client-ca/ca.crt",
        "COLOCATE_SERVE__OPEN_ADMISSION": "false",
    }
    return [config_map(features.settings_name("client-certificates"), install, settings)]


@dataclass(frozen=True)
class Component:
    """An optional group of manifests.

    Attributes:
        title: One-line description.
        build: Function that creates the manifests.
        chart: Helm condition under which the component is installed.
        crds: Directories in ``deploy`` with the custom resource definitions that it needs.
        needs: Name of the component that it depends on, if any.
    """

    title: str
    build: Build
    chart: str = ""
    crds: tuple[str, ...] = ()
    needs: str = ""


BASE: Final[Mapping[str, Build]] = {
    "rbac": rbac.core,
    "settings": _settings,
    "writer": lambda install: [workloads.claim(install), workloads.writer(install)],
    "replicas": lambda install: [workloads.replicas(install), workloads.budget(install)],
    "services": _services,
}

OPTIONAL: Final[Mapping[str, Component]] = {
    "certificates": Component("Built-in management of tokens and certificates", _own_certificates,
                         'eq .Values.certificates "own"'),
    "cert-manager": Component("Certificates from cert-manager, built-in tokens", _cert_manager,
                         'eq .Values.certificates "certManager"'),
    "client-certificates": Component("Require webhook clients to present a certificate",
                                _client_certificates, ".Values.clientCertificates"),
    "cronjobs": Component("Collect and learn by CronJobs instead of the built-in scheduler", _cron,
                     'eq .Values.schedule "cron"'),
    "network-policies": Component("Only the serving port can be reached",
        networking.policies, ".Values.networkPolicies"),
    "service-monitor": Component("Scraped by the Prometheus operator", networking.monitors,
                            ".Values.serviceMonitor"),
    "disks": Component("Disks: read csi-baremetal's objects", features.disks, ".Values.features.disks"),
    "disk-reservations": Component("Disks: create and confirm reservations", features.disk_reservations,
                              ".Values.features.diskReservations", needs="disks"),
    "hosts": Component("Stream jobs: label and taint nodes for host pools", features.hosts, ".Values.features.hosts",
                  ("hosts",)),
    "regions": Component("Consistent regions: read", features.regions, ".Values.features.regions", ("regions",)),
    "region-operators": Component("Region operators", features.region_operators,
                             ".Values.features.regionOperators", needs="regions"),
}  # fmt: skip
