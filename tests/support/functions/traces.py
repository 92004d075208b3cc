"""Write spans as OTLP JSON, and simulate the runs of traced functions."""

import json
import random
from bisect import bisect
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

START = datetime(2026, 1, 5, 9, tzinfo=UTC)
INTERNAL, SERVER, CLIENT, PRODUCER, CONSUMER = range(1, 6)
_VALUE_FIELDS = {str: "stringValue", bool: "boolValue", int: "intValue", float: "doubleValue"}


def encode_attributes(values: Mapping[str, Any]) -> list[dict[str, Any]]:
    return [
        {"key": key, "value": {_VALUE_FIELDS[type(value)]: str(value) if type(value) is int else value}}
        for key, value in values.items()
        if value is not None
    ]


def span(
    number, start_ms=0.0, end_ms=50.0, *, trace=1, parent=None, kind=SERVER, name="run", attributes=None, **fields
):
    start_ns, end_ns = (int(START.timestamp()) * 10**9 + round(ms * 1e6) for ms in (start_ms, end_ms))
    return {
        "traceId": f"{trace:032x}",
        "spanId": f"{number:016x}",
        "parentSpanId": f"{parent:016x}" if parent else "",
        "name": name,
        "kind": kind,
        "startTimeUnixNano": str(start_ns),
        "endTimeUnixNano": str(end_ns),
        "attributes": encode_attributes(attributes or {}),
        **fields,
    }


def resource(service="cart", *, namespace="shop", pod="", node="node-1", more=None) -> dict[str, Any]:
    """Describe a pod. By default, it belongs to a Deployment with the name of the service."""
    pod = f"{service}-6d5f8c7b9d-x2k4p" if pod == "" else pod
    names = {"service.name": service, "k8s.namespace.name": namespace, "k8s.pod.name": pod, "k8s.node.name": node}
    return names | (more or {})


def request(origin: Mapping[str, Any], *spans: Mapping[str, Any]) -> str:
    """Return a line of a file of traces."""
    scopes = [{"scope": {"name": "test"}, "spans": spans}]
    described = {"resource": {"attributes": encode_attributes(origin)}, "scopeSpans": scopes}
    return json.dumps({"resourceSpans": [described]}, separators=(",", ":")) + "\n"


class Run(NamedTuple):
    number: int
    function: str
    node: str
    start_ms: float
    end_ms: float


VICTIM = "shop/thumbnail"
CULPRIT = "media/transcode"
FUNCTIONS = (VICTIM, CULPRIT, "shop/price", "shop/poll", "data/checksum")
SLOWDOWN = 0.8


def simulate_runs(minutes=40, seed=1, burst_minutes=0) -> list[Run]:
    """Run each function on two nodes. The victim works 1.8 times as slowly while the culprit runs on its node.

    With `burst_minutes`, the culprit is very busy in a third of the periods of that length, and otherwise idle.
    """
    rng = random.Random(seed)
    runs = []
    for node in ("node-1", "node-2"):
        busy = []
        is_active = [rng.random() < 1 / 3 for _ in range(minutes if burst_minutes else 0)]
        for function in (CULPRIT, *(name for name in FUNCTIONS if name != CULPRIT)):
            start = rng.expovariate(1 / 4000)
            while start < minutes * 60_000:
                is_bursty = function == CULPRIT and burst_minutes
                if is_bursty and not is_active[int(start / 60_000 // burst_minutes)]:
                    start += 4000
                    continue
                end = start + (3000 if function == CULPRIT else 1000) * rng.lognormvariate(0, 0.08)
                for since, until in busy[max(bisect(busy, (start,)) - 1, 0) :][:4] if function == VICTIM else ():
                    if since < end and start < until:
                        remaining = end - max(since, start)
                        end += SLOWDOWN * min(remaining, (until - max(since, start)) / (1 + SLOWDOWN))
                if function == CULPRIT:
                    busy.append((start, end))
                runs.append(Run(rng.getrandbits(63), function, node, start, end))
                start = end + rng.expovariate(1 / (700 if is_bursty else 4000))
    return sorted(runs, key=lambda run: run.end_ms)


def name_pod(function: str, node: str) -> str:
    return f"{function.partition('/')[2]}-6d5f8c7b9d-x2k4{'pq'[node == 'node-2']}"


def describe_function(function: str, node: str) -> dict[str, Any]:
    namespace, name = function.split("/")
    return resource(name, namespace=namespace, pod=name_pod(function, node), node=node, more={"faas.name": name})


def write_runs(path: Path, runs: Iterable[Run], describe=describe_function, fields=lambda run: {}) -> Path:
    """Write one request for each pod."""
    by_pod = {}
    for run in runs:
        spans = by_pod.setdefault((run.function, run.node), [])
        spans.append(span(run.number, run.start_ms, run.end_ms, trace=run.number, **fields(run)))
    path.write_text("".join(request(describe(*pod), *spans) for pod, spans in by_pod.items()))
    return path
