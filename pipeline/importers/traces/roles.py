"""Decide which spans are work that a function does in its own pod.

In `RULES`, the first rule that applies wins. The published conventions come first. The known forwarders follow,
because the conventions do not mark them.
"""

import re
from collections.abc import Callable
from typing import Final

from pipeline.importers.traces.facts import (
    MESSAGING_KEYS,
    METHOD_KEYS,
    PROTOCOL_KEYS,
    RPC_KEYS,
    STATUS_KEYS,
    Sign,
    SpanFacts,
)
from pipeline.schemas import Role

_POLL_OPERATIONS: Final = frozenset({"receive", "poll", "peek", "settle", "ack", "nack", "commit"})
_POLL_NAME: Final = re.compile(r"(?i)(receive|recv|poll)( .*)?|.* (receive|poll)")
#: The Python instrumentations of RabbitMQ say "receive" for the span around the consumer's callback.
_CALLBACK_SCOPE: Final = re.compile(r"opentelemetry\.instrumentation\.(aio_)?pika\b")

#: No attribute marks a gRPC stream, so its method's name has to.
_STREAM_METHOD: Final = re.compile(
    r"(?i:watch|subscribe|listen|follow|tail|observe|stream(ing)?|chat|connect)([A-Z_].*)?"
    r"|.*(Stream(ing)?|Watch|Chat|Feed)"
)

#: ``/orders/ready`` and ``/reports/metrics`` are real routes, so such words count only in the usual places.
_PROBE_PATH: Final = re.compile(
    r"""(?ix) (
        (/[\w.-]+)? (/v\d+)? /_?(healthz|livez|readyz|startupz|health[-_]?check|liveness|readiness)
      | (/api)? (/v\d+)? /health
      | (/(_|-|_ah|q|q/health|healthz?|status|internal|management))?
        /_?(health|healthy|live|ready|startup|started|ping|metrics)
      | /actuator(/.*)? | /stats/prometheus | /healthz/.*
    ) /?"""
)
_GRPC_PROBE: Final = re.compile(r"/?grpc\.(health|reflection)\.")
_WRITE_METHODS: Final = ("POST", "PUT", "PATCH", "DELETE")

# These patterns match NAMESPACE/NAME, with the name of the workload or of the service.
_GATEWAYS: Final = re.compile(
    r"""(?ix)
        (knative-serving|kourier-system|istio-system|istio-ingress|ingress-nginx|envoy-gateway-system)/.*
      | /activator | fission/(router|executor) | openfaas/gateway
      | .*/(.*-)?(
            (in|e)gress-?gateway | kourier-gateway | ingress-nginx(-controller)? | nginx-ingress(-controller)?
          | traefik | kong(-gateway|-proxy)? | apisix | haproxy(-ingress)? | fission-(router|executor)
        )(\..*)?
    """
)
_BROKERS: Final = re.compile(
    r"""(?ix)
        knative-eventing/.* | openfaas/(.*-)?queue-worker | fission/mqtrigger.*
      | .*/((mt[-_])?broker[-_.](ingress|filter) | (imc|inmemorychannel)[-_.]dispatcher
          | kafka-(broker|channel|source|sink)-(receiver|dispatcher))
    """
)
_GATEWAY_WORKLOAD: Final = re.compile(r"(.*-)?(gateway|ingress|router|envoy|waypoint)(-.*)?")


def is_probe_path(path: str) -> bool:
    """Return whether servers commonly answer health checks or scrapes at a path."""
    return _PROBE_PATH.fullmatch(path) is not None or _GRPC_PROBE.match(path) is not None


def _is_poll(span: SpanFacts) -> bool:
    if _CALLBACK_SCOPE.match(span.scope):
        return False
    if operation := span.get(*MESSAGING_KEYS):
        return operation.lower() in _POLL_OPERATIONS
    return span.is_consumer and Sign.INVOCATION not in span.signs and _POLL_NAME.fullmatch(span.name) is not None


def _is_upgraded_connection(span: SpanFacts) -> bool:
    is_websocket = any(span.get(key).lower() in ("ws", "wss", "websocket") for key in PROTOCOL_KEYS)
    is_tunnel = span.get(*STATUS_KEYS) == "101" or span.get(*METHOD_KEYS) == "CONNECT"
    return span.is_server and (is_websocket or is_tunnel)


def _is_open_stream(span: SpanFacts) -> bool:
    method = (span.get("rpc.method") or span.name).rpartition("/")[2]
    has_stream_name = bool(span.get(*RPC_KEYS)) and _STREAM_METHOD.fullmatch(method) is not None
    is_stream = has_stream_name or bool(span.signs & (Sign.MANY_MESSAGES | Sign.EVENT_STREAM))
    return is_stream and Sign.LONG in span.signs


def _is_probe(span: SpanFacts) -> bool:
    path = span.operation.rpartition(" ")[2].partition("?")[0]
    if Sign.PROBE_AGENT in span.signs or _GRPC_PROBE.match(span.get("rpc.service") or path):
        return True
    if not span.is_server or (span.get(*METHOD_KEYS) or span.name.partition(" ")[0]) in _WRITE_METHODS:
        return False
    route = span.get("http.route")
    if route and "*" not in route:
        return is_probe_path("/" + path.strip("^$").removeprefix("/"))
    if "/" not in path and "faas.name" not in span.values and not span.get(*RPC_KEYS):
        path = f"/{path}"
    return Sign.PROBE_PATH in span.signs or is_probe_path(path)


def _has_name(pattern: re.Pattern[str], span: SpanFacts) -> bool:
    names = (span.get("service.name"), span.workload.name if span.workload else "")
    return any(pattern.fullmatch(f"{span.namespace}/{name}") for name in names)


def _is_broker(span: SpanFacts) -> bool:
    return _has_name(_BROKERS, span)


def _is_gateway(span: SpanFacts) -> bool:
    # The activator's span has the namespace and the service of its target.
    is_activator = span.get("service.name") == "activator" and span.get("kn.service.name") not in ("", "activator")
    return is_activator or _has_name(_GATEWAYS, span)


def _is_proxy_in_its_own_pod(span: SpanFacts) -> bool:
    if istio_role := span.get("node_id").partition("~")[0]:
        return istio_role in ("router", "waypoint")
    if not span.is_proxy or span.workload is None or span.workload.kind == "Service":
        return False
    return _GATEWAY_WORKLOAD.fullmatch(span.workload.name) is not None


RULES: Final[tuple[tuple[Callable[[SpanFacts], bool], Role], ...]] = (
    (_is_poll, Role.POLL),
    (_is_upgraded_connection, Role.CONNECTION),
    (_is_probe, Role.PROBE),
    (_is_open_stream, Role.CONNECTION),
    (_is_broker, Role.BROKER),
    (_is_gateway, Role.GATEWAY),
    (_is_proxy_in_its_own_pod, Role.GATEWAY),
)


def decide_role(span: SpanFacts) -> Role:
    """Return the role of a span that may be a run."""
    return next((role for applies, role in RULES if applies(span)), Role.WORK)
