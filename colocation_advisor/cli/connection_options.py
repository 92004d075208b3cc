"""The options with which ``scan`` and ``doctor`` find Prometheus and select its series."""

from enum import Enum
from pathlib import Path
from typing import Annotated

import typer


class Cloud(Enum):
    """The values of ``--auth``."""

    sigv4 = "sigv4"
    google = "google"
    azure = "azure"


PrometheusUrl = Annotated[
    str | None,
    typer.Option("--prometheus", metavar="URL", help="address of Prometheus; default: find it in the cluster"),
]
Kubeconfig = Annotated[
    Path | None, typer.Option("--kubeconfig", metavar="FILE", help="default: $KUBECONFIG, or ~/.kube/config")
]
KubeContext = Annotated[str | None, typer.Option("--context", metavar="NAME", help="kubeconfig context")]
TokenFile = Annotated[Path | None, typer.Option("--token-file", metavar="FILE", help="bearer token for Prometheus")]
Username = Annotated[str | None, typer.Option("--username", metavar="NAME", help="user for basic authentication")]
PasswordFile = Annotated[
    Path | None, typer.Option("--password-file", metavar="FILE", help="password for basic authentication")
]
Auth = Annotated[
    Cloud | None, typer.Option("--auth", help="use a cloud provider's credentials; default: by the host name")
]
Headers = Annotated[
    list[str] | None,
    typer.Option("--header", metavar="HEADER", help="'Name: value', or @FILE with such lines; may be repeated"),
]
CertFile = Annotated[Path | None, typer.Option("--cert-file", metavar="FILE", help="client certificate")]
KeyFile = Annotated[Path | None, typer.Option("--key-file", metavar="FILE", help="its private key")]
Insecure = Annotated[bool, typer.Option("--insecure", help="do not verify the certificate of Prometheus")]
CaFile = Annotated[
    Path | None, typer.Option("--ca-file", metavar="FILE", help="CA certificates for verifying Prometheus")
]
Tenant = Annotated[
    str | None, typer.Option("--tenant", metavar="ID", help="X-Scope-OrgID header for Mimir or Cortex")
]
IgnoredWarnings = Annotated[
    list[str] | None,
    typer.Option("--ignore-warning", metavar="TEXT", help="accept responses with this warning; may be repeated"),
]
Match = Annotated[
    str, typer.Option("--match", metavar="MATCHERS", help='select one cluster\'s series, such as cluster="prod"')
]
LatencyMetrics = Annotated[
    list[str] | None,
    typer.Option("--latency-metric", metavar="NAME", help="your own histogram or summary; may be repeated"),
]
MonitoringNamespaces = Annotated[
    list[str] | None,
    typer.Option(
        "--monitoring-namespace", metavar="NS", help="trust Prometheus and collectors there; may be repeated"
    ),
]
