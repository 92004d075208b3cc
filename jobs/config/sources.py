"""Settings for data sources: clusters and their Kubernetes API, Prometheus and OpenWhisk endpoints."""

from datetime import timedelta
from typing import Annotated, Literal

from pydantic import Field, SecretStr, model_validator

from jobs.config.field_types import BearerToken, Duration, File, Headers, SettingsGroup, base_url_validator
from pipeline.errors import BadInput
from pipeline.function_names import DEFAULT_NAMESPACES, FUNCTION_LABELS
from pipeline.monitoring.latency_families import LatencyFamily, define_family


class KubernetesSettings(SettingsGroup):
    """Connection to a Kubernetes API server, and the labels to read from its objects."""

    kubeconfig: File | None = Field(
        None, description="kubeconfig file; default: KUBECONFIG, else ~/.kube/config, else in-cluster"
    )
    context: str | None = Field(None, description="kubeconfig context to use")
    timeout: Duration = Field(timedelta(seconds=30), description="timeout of one request")
    bandwidth_label: str = Field(
        "colocation.internal/network-bandwidth",
        description="node label that holds the network bandwidth in bits per second, as a Kubernetes quantity",
    )
    disk_label: str = Field("disktype", description="node label that holds the disk type")
    function_labels: tuple[str, str] = Field(
        FUNCTION_LABELS,
        description="pod labels that hold the function's namespace and action",
    )
    function_namespaces: tuple[str, ...] = Field(
        (),
        description="Kubernetes namespaces of OpenWhisk's action pods, or `*`; default: openwhisk.invoker_namespace,"
        " else openwhisk",
    )


class LatencyMetricSettings(SettingsGroup):
    """A latency metric of your own. Its series need labels that name the pod and its namespace."""

    metric: str = Field("", description="histogram or summary, optionally with label matchers")
    count: str = Field("", description="instead of metric: PromQL for the cumulative number of requests")
    sum: str = Field("", description="instead of metric: PromQL for their cumulative latency")
    unit: Literal["s", "ms", "us", "ns"] | None = Field(
        None, description="unit of the latency; default: the suffix of the metric's name, else s"
    )
    name: str = Field("", description="name in reports; default: the metric's name")

    def to_family(self) -> LatencyFamily:
        """Return the definition that the collector uses."""
        return define_family(self.metric, count=self.count, total=self.sum, unit=self.unit or "", name=self.name)

    @model_validator(mode="after")
    def _check_definition(self) -> LatencyMetricSettings:
        try:
            self.to_family()
        except BadInput as error:
            raise ValueError(str(error)) from None
        return self


class PrometheusSettings(SettingsGroup):
    """Connection to a Prometheus server, and the queries to run."""

    url: Annotated[str, base_url_validator("set username and password, token, or token_file instead")] = Field(
        description="base URL, without credentials"
    )
    token: BearerToken | None = Field(None, description="bearer token")
    token_file: File | None = Field(None, description="file that contains the bearer token; reread for each request")
    username: str | None = Field(None, description="basic auth user")
    password: SecretStr | None = Field(None, description="basic auth password")
    password_file: File | None = Field(None, description="file that contains the basic auth password")
    auth: Literal["sigv4", "google", "azure"] | None = Field(
        None, description="use a cloud provider's credentials; default: chosen by the host name"
    )
    cert_file: File | None = Field(None, description="client certificate")
    key_file: File | None = Field(None, description="key of the client certificate, unless cert_file contains it")
    ca_file: File | None = Field(None, description="CA bundle for verifying the server")
    insecure: bool = Field(False, description="do not verify the server's certificate")
    headers: Headers = Field(default_factory=dict, description="extra headers, such as X-Scope-OrgID")
    replica_labels: tuple[str, ...] = Field(
        ("replica", "prometheus_replica", "__replica__"),
        description="labels that differ between replicas of one server",
    )
    node_label: tuple[str, ...] = Field(
        ("node", "kubernetes_node", "instance"),
        description="labels that name the node in node_exporter series, tried in order",
    )
    timeout: Duration = Field(timedelta(seconds=60), description="timeout of one request")
    ignore_warnings: tuple[Annotated[str, Field(min_length=1)], ...] = Field(
        (), description="parts of the server's warnings that do not mean that a response is incomplete"
    )
    queries: dict[str, str] = Field(
        default_factory=dict,
        description="PromQL that replaces built-in queries, keyed by scope and metric (`node.cpu_cores`); "
        "`$step`, `$match` and `$by` are substituted; an empty query disables the metric",
    )
    match: str = Field("", description='label matchers that select the series of this cluster, such as cluster="c1"')
    monitoring_namespaces: tuple[str, ...] = Field(
        (), description="further namespaces whose collectors are believed about the pods of other namespaces"
    )
    windows: bool = Field(
        True, description="collect each pod's latency and usage; without them, function profiles are not measured"
    )
    advisor_job: str = Field("", description="job as which the advisor must be scraped, for `doctor` to check")
    advisor_rules: bool = Field(False, description="let `doctor` check that the advisor's alerting rules are loaded")
    window_seconds: int | None = Field(
        None, ge=5, le=300, description="length of these windows; default: chosen from the amount of data"
    )
    latency: list[LatencyMetricSettings] = Field(
        default_factory=list, description="latency metrics to use in preference to those that are detected"
    )

    @model_validator(mode="after")
    def _check_credentials(self) -> PrometheusSettings:
        if (self.token or self.token_file) and self.username:
            raise ValueError("set either a bearer token or a username, not both")
        if self.token is not None and self.token_file is not None:
            raise ValueError("set either token or token_file, not both")
        if (self.password is not None or self.password_file) and self.username is None:
            raise ValueError("password requires username")
        if self.password is not None and self.password_file:
            raise ValueError("set either password or password_file, not both")
        if self.auth and (self.token or self.token_file or self.username):
            raise ValueError("set either auth, or a token or username, not both")
        if self.key_file and not self.cert_file:
            raise ValueError("key_file requires cert_file")
        return self


class OpenWhiskNamespace(SettingsGroup):
    """An OpenWhisk namespace and its API key."""

    name: str = Field(description="namespace whose activations are collected")
    key: SecretStr | None = Field(None, description="API key, as user:password")
    key_file: File | None = Field(None, description="file that contains the API key")
    key_env: str | None = Field(None, description="environment variable that contains the API key")

    @model_validator(mode="after")
    def _check_one_key(self) -> OpenWhiskNamespace:
        if sum(source is not None for source in (self.key, self.key_file, self.key_env)) != 1:
            raise ValueError("set exactly one of key, key_file, key_env")
        return self


class OpenWhiskSettings(SettingsGroup):
    """Connection to an OpenWhisk API host."""

    url: Annotated[str, base_url_validator("set key_file, key_env or key for each namespace instead")] = Field(
        description="API host, https://HOST[:PORT]"
    )
    namespaces: list[OpenWhiskNamespace] = Field(min_length=1, description="namespaces to collect from")
    ca_file: File | None = Field(None, description="CA bundle for verifying the server")
    insecure: bool = Field(False, description="do not verify the server's certificate")
    timeout: Duration = Field(timedelta(seconds=60), description="timeout of one request")
    invoker_namespace: str | None = Field(
        None,
        pattern=r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$",
        description="Kubernetes namespace of the invokers; if set, their logs give the pod of each activation",
    )

    @model_validator(mode="after")
    def _check_unique_names(self) -> OpenWhiskSettings:
        names = [namespace.name for namespace in self.namespaces]
        if len(set(names)) != len(names):
            raise ValueError("namespaces: two entries have the same name")
        return self


class TraceSettings(SettingsGroup):
    """OpenTelemetry traces, which are received by OTLP/HTTP or read from files."""

    token_file: File | None = Field(
        None,
        description="file with a bearer token; if set, the server receives spans with that token as this cluster's",
    )
    max_spool_mib: int = Field(
        1024, ge=1, description="compressed size of the received spans that may wait for the next collection"
    )
    directory: File | None = Field(
        None, description="directory to which the Collector's file exporter writes OTLP JSON"
    )
    complete: bool = Field(
        False, description="declare that no sampler drops spans, so that a lack of overlaps can clear a function"
    )

    @model_validator(mode="after")
    def _check_purpose(self) -> TraceSettings:
        if not self.model_fields_set & {"token_file", "directory", "complete"}:
            raise ValueError("set token_file to receive spans, or directory to read them from files")
        return self


#: A cluster name may contain anything except control characters.
CLUSTER_NAME_PATTERN = r"^[^\x00-\x1f\x7f]*$"


class ClusterSettings(SettingsGroup):
    """A cluster and its data sources."""

    name: str = Field(
        min_length=1,
        pattern=CLUSTER_NAME_PATTERN,
        description="name of the cluster in tables, metrics and API responses",
    )
    kubernetes: KubernetesSettings | None = None
    prometheus: PrometheusSettings | None = None
    openwhisk: OpenWhiskSettings | None = None
    traces: TraceSettings | None = None

    @property
    def receives_traces(self) -> bool:
        """Whether the server takes this cluster's spans by OTLP/HTTP."""
        return self.traces is not None and self.traces.token_file is not None

    @property
    def collects_traces(self) -> bool:
        """Whether spans are received or read from a directory, and not only imported."""
        return self.receives_traces or (self.traces is not None and self.traces.directory is not None)

    @property
    def invoker_namespace(self) -> str | None:
        """The Kubernetes namespace from which invoker logs are collected, if any."""
        return None if self.openwhisk is None else self.openwhisk.invoker_namespace

    @property
    def function_namespaces(self) -> tuple[str, ...]:
        """The Kubernetes namespaces whose pods can be action pods."""
        if self.kubernetes is not None and self.kubernetes.function_namespaces:
            return self.kubernetes.function_namespaces
        return (self.invoker_namespace,) if self.invoker_namespace else DEFAULT_NAMESPACES

    @model_validator(mode="after")
    def _check_invoker_logs(self) -> ClusterSettings:
        if self.invoker_namespace and self.kubernetes is None:
            raise ValueError(
                "openwhisk.invoker_namespace: logs are read through Kubernetes; add [clusters.kubernetes]"
            )
        return self
