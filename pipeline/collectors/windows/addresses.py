"""Finds the workload behind an address that a caller reports.

An address that leads to no single workload is a *backend*, which is known only by its host.
"""

import ipaddress
import re
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from pipeline.collectors.workloads import ClusterObjects, PodName
from pipeline.objects.workloads import Workload, identify_workload

_MAX_ADDRESS_LENGTH: Final = 2048
#: Such as ``https://``, ``jdbc:postgresql://`` and gRPC's ``dns:///``.
_SCHEME: Final = re.compile(r"(?:dns|passthrough|xds):///|(?:jdbc:|r2dbc:)?[a-z][a-z0-9+.-]*://")
#: The host in a connection string such as ``host=db password=x`` or ``Server=tcp:db,1433;Password=x``.
_HOST_SETTING: Final = re.compile(r"(?:^|[;\s])(?:host|server|data source) ?= ?(?:tcp:)?([^;\s]+)")
_HOST_AND_PORT: Final = re.compile(r"(?:\[([0-9a-f:.]+)\]|(\w[\w.-]{0,252}))(?::\d+)?", re.ASCII)
#: The placeholders of exporters for an unknown host, and the name of the caller's own pod.
_NO_HOSTS: Final = ("unknown", "none", "passthroughcluster", "blackholecluster", "localhost")

#: How proxies name an *upstream*, to which they forward requests. The first match counts. A name with a ``rule`` is
#: that of a route, one with an ``index`` is that of a Service, and the others are those of a Service with its port.
_UPSTREAMS: Final = tuple(
    re.compile(pattern, re.ASCII)
    for pattern in (
        r"(?P<name>[a-z0-9-]{3,127})-(?P<rule>[0-9a-f]{20})@kubernetescrd",  # Traefik's IngressRoute
        # Traefik's Gateway API provider, since 3.7.6
        r"(?:http|grpc)route-[a-z0-9.-]*-[0-9a-f]{20}-svc-(?P<name>[a-z0-9-]{3,127})-(?P<index>\d+)@kubernetesgateway",
        r"(?P<name>[a-z0-9-]{5,191})@kubernetes(?:crd|gateway)?",  # Traefik
        r"(?P<name>[a-z0-9.-]{7,255})@kubernetes(?P<ingress>ingressnginx)",  # Traefik in place of ingress-nginx
        r"(?:http|grpc)route/(?P<name>[a-z0-9-]+/[a-z0-9-]+)/rule/(?P<rule>\d+)",  # Envoy Gateway
        r"service/(?P<name>[a-z0-9-]+/[a-z0-9-]+)/\d+(?:/\w+)?",  # Envoy Gateway with mergeBackends
        r"(?P<name>[a-z0-9-]+_[a-z0-9-]+)_\d+",  # Contour
    )
)


class Upstream(NamedTuple):
    """A namespace and a Service in a proxy's spelling.

    Attributes:
        name: Both, and usually the port.
        rule: If set, the name is that of a route instead of a Service.
        has_port: Whether the name can end with a port.
        has_ingress: Whether the name of an Ingress follows the namespace.
    """

    name: str
    rule: str = ""
    has_port: bool = True
    has_ingress: bool = False


def parse_upstream(text: str) -> Upstream | None:
    """Read the name that Traefik or Envoy gives to an upstream. Return None if it is not one of Kubernetes."""
    for pattern in _UPSTREAMS:
        if parts := pattern.fullmatch(text):
            groups = parts.groupdict()
            has_port = groups.keys().isdisjoint({"rule", "index"})
            return Upstream(groups["name"], groups.get("rule", ""), has_port, has_ingress="ingress" in groups)
    return None


def _split_upstream(upstream: Upstream, namespaces: Container[str]) -> Iterator[tuple[str, str, str]]:
    """Yield each namespace, name and port that an upstream can mean. Traefik joins them with hyphens."""
    namespace, *name = re.split("[/_]", upstream.name)
    if name:
        yield namespace, name[0], ""
        return
    words = upstream.name.split("-")
    for length in range(1, len(words)):
        namespace = "-".join(words[:length])
        if namespace not in namespaces:
            continue
        for start in range(length + 1, len(words)) if upstream.has_ingress else [length]:
            for end in range(start + 1, len(words)) if upstream.has_port else [len(words)]:
                yield namespace, "-".join(words[start:end]), "-".join(words[end:])


def parse_host(address: str) -> str:
    """Return only the host of an address, URL or connection string, in lower case.

    The result is empty for the local host, and if the host cannot be distinguished from a password.
    """
    if len(address) > _MAX_ADDRESS_LENGTH:
        return ""
    text = address.strip().lower()
    if re.match(r"[\w ]+=", text):
        hosts = _HOST_SETTING.findall(text)
        text = hosts[0] if len(hosts) == 1 else ""
    elif scheme := _SCHEME.match(text):
        text = text[scheme.end() :]
    authority, *rest = re.split(r"[/?#;\s]", text, maxsplit=1)
    if any("@" in part for part in rest):  # Either the password has a delimiter, or the query has a password.
        return ""
    first_server = authority.rpartition("@")[2].partition(",")[0]
    host = first_server.removeprefix("tcp(").removesuffix(")")  # Go's driver for MySQL
    if parts := _HOST_AND_PORT.fullmatch(host):
        host = (parts[1] or parts[2]).rstrip(".")
    if ip := _parse_ip(host):
        return "" if ip.is_loopback or ip.is_unspecified or "%" in host else str(ip)
    return host if parts and host not in _NO_HOSTS else ""


def qualify_host(host: str, namespace: str) -> str:
    """Return ``NAME.NAMESPACE`` for each spelling of a Service in the caller's `namespace`. Other hosts stay."""
    if "." not in host and ":" not in host:
        return f"{host}.{namespace}"
    return re.sub(r"^([^.]+(?:\.[^.]+){1,2}?)\.svc(?:\..*)?$", r"\1", host)


def _parse_ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


class AddressBook:
    """The workloads of one period by their names and addresses.

    Args:
        workloads: The workloads that ran.
        pods: The name of the workload of each pod that ran.
        objects: The current objects of the Kubernetes API, if it is available.

    Attributes:
        namespaces: The namespaces of the workloads.
    """

    def __init__(self, workloads: Iterable[Workload], pods: Mapping[PodName, str], objects: ClusterObjects) -> None:
        self._pods = pods
        self._objects = objects
        self._services = objects.services or {}
        self._cluster_ips = {ip: service for service in self._services.values() for ip in service.cluster_ips}
        self._by_name = defaultdict[tuple[str, str], list[Workload]](list)
        self._namespaces_of = defaultdict[str, set[str]](set)
        for workload in workloads:
            self._by_name[workload.namespace, workload.name].append(workload)
            self._namespaces_of[workload.name].add(workload.namespace)
        self.namespaces = {namespace for namespace, _ in self._by_name}
        self._service_namespaces = self.namespaces | {namespace for namespace, _ in self._services}

    def find_workload(self, namespace: str, name: str) -> str | None:
        """Return the only workload that a mesh can mean by a name."""
        revision = identify_workload(namespace, "", {}, "Deployment", name)  # Knative has a Deployment for each
        workloads = self._by_name.get((namespace, name)) or self._by_name.get((namespace, revision.name), [])
        return workloads[0].key if len(workloads) == 1 else None

    def find_by_name(self, namespace: str, name: str) -> str | None:
        """Return the workload that has a name, or a Service or pod of it. Without a namespace, it must be unique."""
        if not namespace:
            namespaces = self._namespaces_of.get(name, set())
            return self.find_workload(min(namespaces), name) if len(namespaces) == 1 else None
        named = self.find_workload(namespace, name) or self.find_server(namespace, name)
        return named or self._pods.get((namespace, name))

    def find_server(self, namespace: str, service: str) -> str | None:
        """Return the only workload behind a Service."""
        workloads = self._list_servers(namespace, service)
        return workloads[0].key if len(workloads) == 1 else None

    def find_service(self, upstream: Upstream) -> tuple[str, str] | None:
        """Return the namespace and name of the only Service that fits. A route leads to the Service of its name."""
        matches = [
            (namespace, name)
            for namespace, name, port in _split_upstream(upstream, self._service_namespaces)
            if self._has_service(namespace, name, port)
        ]
        if upstream.has_ingress and len(matches) > 1:
            # Charts name both alike, so ``shop-my-cart-my-cart-80`` leads to ``my-cart`` and not to ``cart``.
            matches = [each for each in matches if upstream.name.startswith("{0}-{1}-{1}-".format(*each))]
        return matches[0] if len(matches) == 1 else None

    def _has_service(self, namespace: str, name: str, port: str) -> bool:
        service = self._services.get((namespace, name))
        if service is None and not self._list_servers(namespace, name):
            return False
        number = re.sub(r"^(?:http|grpc)-(?=\d+$)", "", port)  # Traefik adds the protocol of a Gateway's route.
        if port and service and service.ports:
            return not service.ports.isdisjoint((port, number))
        # Otherwise ``shop-cart-v2-80`` would lead to ``cart`` once ``cart-v2`` has been deleted.
        return "-" not in number

    def resolve(self, host: str, namespace: str) -> str:
        """Return the workload that a pod in a namespace reaches at a host, or else the name of the backend."""
        qualified = qualify_host(host, namespace)
        parts = qualified.split(".")
        workloads: list[Workload] = []
        pod = None
        if service := self._cluster_ips.get(host):
            workloads = list(service.workloads)
        elif len(parts) == 2:
            workloads = self._list_servers(parts[1], parts[0])
            if not workloads and "." in host and self._may_be_member(parts[0], parts[1], namespace):
                pod = (namespace, parts[0])
        elif len(parts) == 3 and self._may_be_member(*parts):
            pod = (parts[2], parts[0])
        if pod is not None:
            return self._pods[pod]
        return workloads[0].key if len(workloads) == 1 else qualified

    def _list_servers(self, namespace: str, name: str) -> list[Workload]:
        """Return the workloads behind a Service. One that has been deleted may have had a Service of its name."""
        if service := self._services.get((namespace, name)):
            return list(service.workloads)
        namesakes = self._by_name.get((namespace, name), [])
        if self._objects.services is not None and any(each in self._objects.selectors for each in namesakes):
            return []
        return namesakes

    def _may_be_member(self, pod: str, service: str, namespace: str) -> bool:
        """Return whether ``POD.SERVICE`` can be the name of a pod behind a headless Service."""
        if (namespace, pod) not in self._pods:
            return False
        return self._objects.services is None or (namespace, service) in self._services
