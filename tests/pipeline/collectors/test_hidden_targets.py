"""A target that overwrites its series ``up`` with staleness markers is still known to be a tenant's."""

import struct
import time
from contextlib import closing

import pytest

from pipeline.clients.prometheus import PrometheusClient
from pipeline.collectors.windows.provenance import ScrapeTargets
from testbed.fakes.http_server import Reply, serve_http
from testbed.programs.prometheus import needs_prometheus, start_prometheus
from testbed.programs.waiting import wait_until

pytestmark = [pytest.mark.slow, needs_prometheus]

PROTOBUF = "application/vnd.google.protobuf; proto=io.prometheus.client.MetricFamily; encoding=delimited"
STALENESS_MARKER = struct.pack("<Q", 0x7FF0000000000002)
#: A MetricFamily with the name "up", the help "h" and one gauge. The text format cannot express the marker.
FAMILY = b"\x0a\x02up\x12\x01h\x18\x01\x22\x0b\x12\x09\x09" + STALENESS_MARKER
LABELS_OF_LAST_TARGET = "        labels: {namespace: evil, pod: hidden}\n"


def test_hidden_target_cannot_report_on_the_cluster() -> None:
    hiding = Reply(bytes([len(FAMILY)]) + FAMILY, headers={"Content-Type": PROTOBUF})
    with (
        serve_http(lambda _: Reply("")) as honest,
        serve_http(lambda _: hiding) as evil,
        start_prometheus(scrape=[honest, evil], interval="5s", config=LABELS_OF_LAST_TARGET) as url,
        closing(PrometheusClient(url)) as client,
    ):
        wait_until(lambda: len(client.instant("scrape_duration_seconds")) == 2, 60)
        if client.instant('up{namespace="evil"}'):
            pytest.skip("this Prometheus does not let a target hide")
        [series] = client.instant('scrape_duration_seconds{namespace="evil"}')
        targets = ScrapeTargets(client, "", time.time(), 60, ())
        assert not targets.is_monitoring(series.labels, "evil")
        assert targets.distrusted == {"evil"}
