"""The fix for a failed request to a data source, for ``colocate doctor`` and the page Health."""

from collections.abc import Mapping
from typing import Final

_WRONG_SERVER: Final = "check the address: the server there is not the expected API"
_REDIRECTED: Final = "use the address that the server redirects to"

#: Suggested fix by `SourceError.reason`.
_REMEDIES: Final[Mapping[str, str]] = {
    "timeout": "check that the address is correct and reachable from here, or raise timeout",
    "connection": "check the address, the port and that the server is running",
    "half_page": "check the address and the server's log",
    "request": _WRONG_SERVER,
    "tls": "set ca_file to the server's certificate authority",
    "tls_expired": "renew the server's certificate, or correct this machine's clock",
    "tls_name": "use a host name that the server's certificate covers",
    "redirect": _REDIRECTED,
    "credentials": "renew the credentials in the kubeconfig",
    "token_file": "make the file readable for this user",
    "token": "make sure that the file contains only the token",
    "status_401": "configure a valid key or token",
    "status_403": "configure a key or token with read permission",
    "status_404": "check the address: the API was not found there",
    "status_429": "collect less often, or raise the server's rate limit",
    "not_json": _WRONG_SERVER,
    "not_a_list": _WRONG_SERVER,
    "not_prometheus": _WRONG_SERVER,
    "not_openwhisk": _WRONG_SERVER,
    "empty": "check that the exporter is scraped and that the query's labels match, or replace the query",
    "no_invokers": "set openwhisk.invoker_namespace to the Kubernetes namespace of the invokers",
    "unknown_format": "let the invokers log in OpenWhisk's default format",
    "directory": "set traces.directory to the directory of the Collector's file exporter, and let this user read it",
    "trace_file": "follow the message, and remove that file from traces.directory",
    "no_pods": "add the k8s_attributes processor to the Collector's traces pipeline",
    "bad_query": "correct the configured query",
    "partial_response": "repair the store that the server names, or set prometheus.ignore_warnings if it is harmless",
    "several_clusters": "add the option or the setting in this message, with the value of your cluster",
    "too_large": "raise the server's query limit, or narrow the queries with prometheus.match",
    "missing_usage": "check that Prometheus scrapes the kubelet's /metrics/cadvisor on these nodes",
    "proxy": "check the address and the routes of the proxy in front of the server",
    "status_407": "add the proxy's credentials to HTTPS_PROXY, or add the server to NO_PROXY",
}

#: Overrides for Kubernetes, whose CA and credentials come from the kubeconfig.
_KUBERNETES_REMEDIES: Final[Mapping[str, str]] = {
    "tls": "set certificate-authority in the kubeconfig to the server's CA",
    "status_401": "use a kubeconfig with valid credentials",
}


def suggest_fix(reason: str, source: str = "") -> str:
    """Return advice on fixing a failed request to a data source, given its error code, such as ``status_401``."""
    if reason == "empty" and source in ("kubernetes", "openwhisk"):
        return "check that the settings name the right cluster and namespaces"
    if reason == "empty" and source in ("traces", "opentelemetry"):
        return "check that the Collector's file exporter writes server spans to traces.directory"
    fix = (_KUBERNETES_REMEDIES.get(reason) if source == "kubernetes" else None) or _REMEDIES.get(reason)
    if fix is not None:
        return fix
    if reason.startswith("status_3"):
        return _REDIRECTED
    if reason.startswith("status_5"):
        return "check the server's log"
    return "see the message, and check the address" if reason.startswith("status_4") else "see the message"
