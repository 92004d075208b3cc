"""The common monitoring set-ups: how to recognise each, and how to add the series that it lacks by default.

``make docs`` turns this table into ``docs/reference/monitoring-setups.md``.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from pipeline.records import Labels


class SetupChange(NamedTuple):
    """A change that adds metrics to a set-up.

    Attributes:
        covers: A regular expression for the names of these metrics.
        advice: A short instruction that names the setting. A summary joins those that begin with the same verb.
        snippet: YAML. ``$cadvisor``, ``$kubelet``, ``$state`` and ``$node`` stand for an exporter's missing metrics.
    """

    covers: str
    advice: str
    snippet: str = ""


class Setup(NamedTuple):
    """One way of monitoring a cluster.

    Attributes:
        name: Its name.
        signs: Regular expressions by label. The set-up is recognised if a trusted series matches all those of a sign.
        defaults: What it lacks without changes, in sentences.
        remedies: The most important one first.
    """

    name: str
    signs: tuple[Mapping[str, str], ...]
    defaults: str
    remedies: tuple[SetupChange, ...] = ()


_KUBELET_JOB: Final = """\
- job_name: kubelet-{name}
  scheme: https
  metrics_path: /metrics/{name}
  tls_config: {{insecure_skip_verify: true}}  # or ca_file, if the cluster's CA signs the kubelets' certificates
  authorization: {{credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token}}
  kubernetes_sd_configs: [{{role: node}}]
  relabel_configs:
  - {{source_labels: [__meta_kubernetes_node_name], target_label: node}}
"""
_PROXIED_PROBES_JOB: Final = """\
- job_name: kubelet-probes
  scheme: https
  authorization: {credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token}
  kubernetes_sd_configs: [{role: node}]
  relabel_configs:
  - {target_label: __address__, replacement: "kubernetes.default.svc:443"}
  - {source_labels: [__meta_kubernetes_node_name], target_label: instance}
  - source_labels: [__meta_kubernetes_node_name]
    target_label: __metrics_path__
    replacement: /api/v1/nodes/$1/proxy/metrics/probes
"""
_INSTALL: Final = """\
# First run these two commands:
# helm repo add prometheus-community https://prometheus-community.github.io/helm-charts
# helm install {chart} prometheus-community/{chart} -n {namespace} --create-namespace --wait
"""
#: These jobs select one namespace, so that a tenant's pod cannot pose as the exporter.
_EXPORTER_JOB: Final = """\
- job_name: {chart}
  kubernetes_sd_configs: [{{role: pod, namespaces: {{names: [monitoring]}}}}]
  relabel_configs:
  - {{source_labels: [__meta_kubernetes_pod_label_app_kubernetes_io_name], regex: {chart}, action: keep}}
"""
_POD_MONITORING: Final = """\
apiVersion: monitoring.googleapis.com/v1
kind: PodMonitoring
metadata: {{name: {chart}, namespace: gmp-public}}
spec:
  selector:
    matchLabels: {{app.kubernetes.io/name: {chart}}}
  endpoints:
  - port: {port}
    interval: 30s
    metricRelabeling:
    - {{action: keep, sourceLabels: [__name__], regex: "{metrics}"}}
"""
_NODE_CHART: Final = "prometheus-node-exporter"
_STATE_CHART: Final = "kube-state-metrics"
_INSTALL_NODE: Final = "Install node-exporter"
_INSTALL_STATE: Final = "Install kube-state-metrics"
_SCRAPE_PROBES: Final = "Scrape /metrics/probes"

_GRAFANA_VALUES: Final = """\
# Add these values to the chart k8s-monitoring.
clusterMetrics:
  cadvisor:
    metricsTuning:
      includeMetrics: ["$cadvisor"]
  kubelet:
    metricsTuning:
      includeMetrics: ["$kubelet"]
  kubeletProbes:
    enabled: true
    metricsTuning:
      includeMetrics: [prober_probe_total]
  kube-state-metrics:
    metricsTuning:
      includeMetrics: ["$state"]
hostMetrics:  # In a chart without hostMetrics, put metricsTuning under clusterMetrics.node-exporter.
  linuxHosts:
    metricsTuning:
      includeMetrics: ["$node"]
"""
_AZURE_KEEP_LIST: Final = """\
# Merge this into the ConfigMap kube-system/ama-metrics-settings-configmap.
# With schema-version v2, the list is a part of cluster-metrics.
default-targets-metrics-keep-list: |-
  cadvisor = "$cadvisor"
  kubelet = "$kubelet"
  kubestate = "$state"
  nodeexporter = "$node"
"""
_AZURE_JOBS: Final = (
    "# Add this job to scrape_configs, under the key prometheus-config of the ConfigMap\n"
    "# kube-system/ama-metrics-prometheus-config.\n"
)
_GKE_NODE_MONITORING: Final = """\
apiVersion: monitoring.googleapis.com/v1
kind: ClusterNodeMonitoring
metadata: {name: colocation-advisor}
spec:
  endpoints:
  - path: /metrics/cadvisor
    scheme: https
    interval: 30s
    metricRelabeling:
    - {action: keep, sourceLabels: [__name__], regex: "$cadvisor"}
  - path: /metrics
    scheme: https
    interval: 30s
    metricRelabeling:
    - {action: keep, sourceLabels: [__name__], regex: "$kubelet"}
  - path: /metrics/probes
    scheme: https
    interval: 30s
    metricRelabeling:
    - {action: keep, sourceLabels: [__name__], regex: prober_probe_total}
"""
_AMAZON_JOBS: Final = "# Add this job to the scraper's scrape_configs, with aws amp update-scraper.\n"
_CHART_JOBS: Final = (
    "# Add this job to extraScrapeConfigs (Prometheus chart), the Prometheus receiver (ADOT),\n"
    "# prometheus.scrapeConfigs (Linkerd Viz), or the ConfigMap istio-system/prometheus (Istio).\n"
)
_RECEIVER_JOBS: Final = "# Add this job to receivers.prometheus.config.scrape_configs of one collector.\n"


def _scrape_exporters(where: str) -> tuple[SetupChange, SetupChange]:
    """Return the remedies for both exporters, in a set-up that takes Prometheus's scrape jobs."""

    def build_snippet(chart: str) -> str:
        return _INSTALL.format(chart=chart, namespace="monitoring") + where + _EXPORTER_JOB.format(chart=chart)

    return (
        SetupChange("node_.*", _INSTALL_NODE, build_snippet(_NODE_CHART)),
        SetupChange("kube_.*", _INSTALL_STATE, build_snippet(_STATE_CHART)),
    )


def _scrape_probes(where: str) -> SetupChange:
    return SetupChange("prober_.*", _SCRAPE_PROBES, where + _KUBELET_JOB.format(name="probes"))


def _monitor_on_gke(chart: str, port: str, metrics: str) -> str:
    manifest = _POD_MONITORING.format(chart=chart, port=port, metrics=metrics)
    return _INSTALL.format(chart=chart, namespace="gmp-public") + manifest


#: The first set-up that is recognised applies.
SETUPS: Final = (
    Setup(
        "OpenTelemetry's kubeletstats",
        ({"__name__": "k8s_pod_cpu_time.*"},),
        "It has only CPU, memory and network. Kills and evictions are explained while the API has their pods.",
        (
            SetupChange(
                "container_.*",
                "Scrape /metrics/cadvisor",
                _RECEIVER_JOBS + _KUBELET_JOB.format(name="cadvisor"),
            ),
            *_scrape_exporters(_RECEIVER_JOBS),
            _scrape_probes(_RECEIVER_JOBS),
        ),
    ),
    Setup(
        "Grafana's k8s-monitoring chart",
        ({"job": "integrations/kubernetes/cadvisor"},),
        "Its allow-lists drop pressure, page faults, sockets, exit codes, and the node's disk I/O and conntrack"
        " table. It does not scrape probes.",
        (SetupChange(".*", "Add them to metricsTuning.includeMetrics", _GRAFANA_VALUES),),
    ),
    Setup(
        "Azure Monitor",
        ({"instance": r"ama-metrics-ksm\..*"}, {"microsoft.resourceid": ".+"}),
        "Its keep lists drop pressure, page faults, sockets, exit codes and the conntrack table. It does not scrape"
        " probes.",
        (
            SetupChange(
                "(container|kube|node)_.*", "Add them to default-targets-metrics-keep-list", _AZURE_KEEP_LIST
            ),
            _scrape_probes(_AZURE_JOBS),
        ),
    ),
    Setup(
        "Google Cloud Managed Service for Prometheus (GKE)",
        ({"project_id": ".+", "location": ".+"},),
        "The managed packages lack pressure, the page cache, sockets, probes, node-exporter, and the parts of"
        " kube-state-metrics that are read. Autopilot does not admit node-exporter.",
        (
            SetupChange("(container|prober)_.*", "Add a ClusterNodeMonitoring", _GKE_NODE_MONITORING),
            SetupChange("node_.*", _INSTALL_NODE, _monitor_on_gke(_NODE_CHART, "metrics", "$node")),
            SetupChange("kube_.*", _INSTALL_STATE, _monitor_on_gke(_STATE_CHART, "http", "$state")),
        ),
    ),
    Setup(
        "Amazon's managed scraper",
        ({"clusterArn": ".+"}, {"job": "cadvisor", "k8s_io_cloud_provider_aws": ".+"}),
        "It scrapes cAdvisor, but not probes, node-exporter or kube-state-metrics.",
        (
            *_scrape_exporters(_AMAZON_JOBS),
            SetupChange("prober_.*", _SCRAPE_PROBES, _AMAZON_JOBS + _PROXIED_PROBES_JOB),
        ),
    ),
    Setup(
        "OpenShift",
        ({"prometheus": "openshift-monitoring/k8s"},),
        "It drops only the page faults of pods.",
        (SetupChange("container_memory_failures_total", "OpenShift has no setting to keep the page faults"),),
    ),
    Setup(
        "The Prometheus chart, ADOT, and the add-ons of Istio and Linkerd",
        ({"job": "kubernetes-nodes-cadvisor"},),
        "None scrapes probes. The add-ons have no node-exporter or kube-state-metrics, and Linkerd's also drops"
        " pressure, page faults and sockets.",
        (
            *_scrape_exporters(_CHART_JOBS),
            _scrape_probes(_CHART_JOBS),
            SetupChange(
                "container_(memory_failures_total|sockets)",
                "Scrape all of /metrics/cadvisor",
                _CHART_JOBS + _KUBELET_JOB.format(name="cadvisor"),
            ),
        ),
    ),
    Setup(
        "kube-prometheus-stack, Rancher Monitoring, and the Kubernetes stacks of VictoriaMetrics and OpenTelemetry",
        ({"job": "kubelet|k3s-server", "metrics_path": "/metrics/cadvisor"},),
        "They work as they are.",
    ),
)


def recognise_setup(series: Iterable[Labels]) -> str:
    """Return the name of the set-up that has stored some trusted series, or "" if it is unknown."""
    rows = list(series)
    for setup in SETUPS:
        if any(_matches(sign, labels) for sign in setup.signs for labels in rows):
            return setup.name
    return ""


def _matches(sign: Mapping[str, str], labels: Labels) -> bool:
    return all(re.fullmatch(pattern, labels.get(label, "")) for label, pattern in sign.items())


def list_remedies(setup_name: str, metrics: Iterable[str]) -> list[SetupChange]:
    """Return those remedies of a set-up that add any of some metrics."""
    names = list(metrics)
    remedies = (remedy for setup in SETUPS if setup.name == setup_name for remedy in setup.remedies)
    return [remedy for remedy in remedies if any(re.fullmatch(remedy.covers, name) for name in names)]
