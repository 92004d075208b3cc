"""Settings for long-running processes: the HTTP server, replicas and logging."""

from typing import Annotated, Literal

from pydantic import Field, model_validator

from jobs.config.field_types import File, Secret, SettingsGroup, base_url_validator
from jobs.config.sources import CLUSTER_NAME_PATTERN


class ServeSettings(SettingsGroup):
    """Address, TLS and authentication of the HTTP server."""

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
    replica_token: Secret | None = Field(
        None, description="bearer token that grants access to the replication endpoints only"
    )
    replica_token_file: File | None = Field(None, description="file that contains the replica token")
    admission_token_file: File | None = Field(
        None, description="file with a token that lets the API server call the webhook at /mutate/TOKEN"
    )
    open_admission: bool = Field(
        False,
        description="allow unauthenticated calls to /mutate, for API servers without a client certificate",
    )
    metrics_pairs: int = Field(
        100, ge=0, description="maximum number of pairs, functions and drives in the metrics; the strongest are kept"
    )


class ReplicaSettings(SettingsGroup):
    """Settings with which a read-only replica connects to the writer, the instance that collects and trains."""

    writer: Annotated[str, base_url_validator("set token or token_file instead")] | None = Field(
        None,
        description="base URL of the instance that collects and learns; if set, this instance serves that instance's "
        "snapshot and forwards its decisions there",
    )
    token: Secret | None = Field(None, description="bearer token for the writer (its `serve.replica_token`)")
    token_file: File | None = Field(None, description="file that contains the bearer token; reread for each request")
    ca_file: File | None = Field(None, description="CA bundle for verifying the writer; reread for each request")

    @model_validator(mode="after")
    def _check_one_token(self) -> "ReplicaSettings":
        if self.token is not None and self.token_file is not None:
            raise ValueError("set either token or token_file, not both")
        return self


class LogSettings(SettingsGroup):
    """Log format and level."""

    form: Literal["json", "console"] = Field(
        "json", description="log format; json: one object per line; console: human-readable lines"
    )
    level: Literal["debug", "info", "warning", "error"] = Field(
        "info",
        description="minimum log level of servers; other commands use it only with `--verbose`",
    )
