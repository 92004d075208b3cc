"""Settings for long-running processes: the HTTP server, replicas and logging."""

from typing import Annotated, ClassVar, Literal

from pydantic import Field

from jobs.config.field_types import File, Secret, SettingsGroup, base_url_validator
from jobs.config.sources import CLUSTER_NAME_PATTERN


class ServeSettings(SettingsGroup):
    """Address, TLS and authentication of the HTTP server."""

    #: Maximum number of pairs, functions and drives in the metrics. The strongest are kept.
    metrics_pairs: ClassVar[int] = 100

    cluster: str | None = Field(
        None,
        min_length=1,
        pattern=CLUSTER_NAME_PATTERN,
        description="cluster that the webhook serves; default: the only one in the settings or the snapshot",
    )
    host: str | None = Field(
        None,
        description="address to listen on; default: all interfaces if clients must authenticate, else loopback",
    )
    port: int | None = Field(None, ge=0, le=65535, description="port to listen on; default: 8443 with TLS, else 8080")
    traces_port: int = Field(
        4318,
        ge=1,
        le=65535,
        description="port for OTLP/HTTP, which is open only if a cluster has `traces.token_file`",
    )
    tls_cert: File | None = Field(None, description="certificate file, reloaded when it changes")
    tls_key: File | None = Field(None, description="key file, reloaded when it changes")
    client_ca: File | None = Field(
        None, description="CA whose clients may call /mutate and /extender without a token"
    )
    client_names: tuple[str, ...] = Field(
        (), description="common names or DNS names of which a client certificate must have one; default: any"
    )
    kubernetes_auth: bool = Field(
        False, description="accept Kubernetes tokens, and check their permissions with the cluster's API server"
    )
    token: Secret | None = Field(None, description="bearer token that grants access to all endpoints")
    token_file: File | None = Field(None, description="file that contains the bearer token")
    replica_token_file: File | None = Field(
        None,
        description="file with a bearer token that grants access to the replication endpoints only; "
        "servers with the same token accept each other's sessions",
    )
    admission_token_file: File | None = Field(
        None, description="file with a token that lets the API server call the webhook at /mutate/TOKEN"
    )
    open_admission: bool = Field(
        False,
        description="allow unauthenticated calls to /mutate, for API servers without a client certificate",
    )


class ReplicaSettings(SettingsGroup):
    """Settings with which a read-only replica connects to the writer, the instance that collects and trains."""

    writer: Annotated[str, base_url_validator("set token_file instead")] | None = Field(
        None,
        description="base URL of the instance that collects and learns; if set, this instance serves that instance's "
        "snapshot and forwards its decisions there",
    )
    token_file: File | None = Field(
        None, description="file with the token in the writer's `serve.replica_token_file`; reread for each request"
    )
    ca_file: File | None = Field(None, description="CA bundle for verifying the writer; reread for each request")


class LogSettings(SettingsGroup):
    """Logging."""

    level: Literal["debug", "info", "warning", "error"] = Field(
        "info",
        description="minimum log level of servers; other commands use it only with `--verbose`",
    )
