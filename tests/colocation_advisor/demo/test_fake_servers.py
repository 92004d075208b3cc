"""The fake Kubernetes and Prometheus servers work with the real clients."""

import json
import threading
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from colocation_advisor.demo import fake_servers
from colocation_advisor.demo import recording as demo_recording
from colocation_advisor.demo.fake_servers import serve_json
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.clients.prometheus import PrometheusClient
from pipeline.errors import SourceError

BEGIN = datetime(2026, 1, 5, 8, tzinfo=UTC)
STEP = timedelta(minutes=5)


def _at(steps: int) -> datetime:
    return BEGIN + steps * STEP


def _responses() -> dict[demo_recording.RangeQuery, str]:
    """Build a response with series a at six steps and series b at the first two. Values are step numbers."""
    epoch = BEGIN.timestamp()
    result = [
        {"metric": {"pod": pod}, "values": [[epoch + 300 * n, str(n)] for n in range(count)]}
        for pod, count in (("a", 6), ("b", 2))
    ]
    body = json.dumps({"status": "success", "data": {"resultType": "matrix", "result": result}})
    return {("up", epoch, epoch + 1500, 300.0): body}


def test_replays_whole_and_partial_reads() -> None:
    with serve_json(fake_servers.prometheus_handler(_responses())) as url:
        client = PrometheusClient(url)
        whole = client("up", _at(0), _at(5), STEP)
        assert [(series.labels["pod"], series.values.tolist()) for series in whole] == [
            ("a", [0, 1, 2, 3, 4, 5]),
            ("b", [0, 1]),
        ]
        part = client("up", _at(3), _at(9), STEP)
        assert [(series.labels["pod"], series.values.tolist()) for series in part] == [("a", [3, 4, 5])]
        assert part[0].times.tolist() == [(_at(n)).timestamp() for n in (3, 4, 5)]
        client.close()


@pytest.mark.parametrize(("query", "step"), [("down", STEP), ("up", timedelta(minutes=1))])
def test_rejects_queries_that_were_not_recorded(query: str, step: timedelta) -> None:
    with serve_json(fake_servers.prometheus_handler(_responses())) as url:
        client = PrometheusClient(url)
        with pytest.raises(SourceError, match="was not recorded"):
            client(query, _at(0), _at(5), step)
        client.close()


def test_lists_are_paged_and_unknown_kinds_are_not_found(tmp_path: Path) -> None:
    recording = demo_recording.load_recording()
    closing = threading.Event()
    with serve_json(fake_servers.kubernetes_handler(recording, closing)) as url:
        kubeconfig = tmp_path / "kubeconfig"
        named = [{"name": "c", "cluster": {"server": url}}], [{"name": "u", "user": {}}]
        contexts = [{"name": "x", "context": {"cluster": "c", "user": "u"}}]
        content = {"clusters": named[0], "users": named[1], "contexts": contexts, "current-context": "x"}
        kubeconfig.write_text(json.dumps(content))
        client = KubernetesClient(kubeconfig=kubeconfig, page=50)
        pods = [json.loads(bytes(item)) for item in client.list("/api/v1/pods").items]
        assert pods == recording.pods
        namespaces = [json.loads(bytes(item))["metadata"]["name"] for item in client.list("/api/v1/namespaces").items]
        assert namespaces == sorted({pod["metadata"]["namespace"] for pod in recording.pods})
        with pytest.raises(SourceError) as failed:
            client.list("/apis/apps/v1/deployments")
        assert failed.value.reason == "status_404"
        closing.set()
        assert list(client.watch("/api/v1/pods", "5000")) == []
