"""Native histograms, which have no ``_count`` or ``_sum`` series, are detected and read from a real Prometheus."""

import struct
import urllib.request
from contextlib import closing

import numpy as np
import pyarrow as pa
import pytest

from pipeline.clients.prometheus import PrometheusClient
from pipeline.collectors.windows.collector import collect_windows
from pipeline.collectors.windows.counters import Grid
from pipeline.collectors.windows.pod_history import KnownCluster
from pipeline.collectors.windows.survey import QueryOptions, survey_server
from pipeline.records import LatencySource
from testbed.programs.prometheus import needs_prometheus, start_prometheus

START = 1_772_445_600


def _varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + _varint(number >> 7)


def _field(number: int, value: bytes | float) -> bytes:
    """Encode one field of a protocol buffer. OpenMetrics text cannot express native histograms."""
    if isinstance(value, bytes):
        return _varint(number << 3 | 2) + _varint(len(value)) + value
    if isinstance(value, int):
        return _varint(number << 3) + _varint(value)
    return _varint(number << 3 | 1) + struct.pack("<d", value)


def _series(name: str, samples: list[bytes], **labels: str) -> bytes:
    pairs = sorted({"__name__": name, "namespace": "shop", "pod": "web-0", "node": "n1", **labels}.items())
    encoded = [_field(1, _field(1, label.encode()) + _field(2, value.encode())) for label, value in pairs]
    return _field(1, b"".join([*encoded, *samples]))


def _write(url: str) -> None:
    """Send 15 minutes of a pod that serves 4 requests per second in 50 ms, with the remote write protocol."""
    seconds = range(7, 900, 15)
    cpu = [_field(2, _field(1, at / 2) + _field(2, (START + at) * 1000)) for at in seconds]
    # The fields are the count, the sum, the bound and count of the zero bucket, and the time.
    histograms = [
        _field(
            4,
            b"".join(
                map(_field, (1, 3, 5, 6, 15), (4 * at, 0.2 * at, 1.0, 4 * at, (START + at) * 1000), strict=False)
            ),
        )
        for at in seconds
    ]
    body = _series("container_cpu_usage_seconds_total", cpu, container="app")
    body += _series("http_server_request_duration_seconds", histograms)
    headers = {"Content-Type": "application/x-protobuf", "Content-Encoding": "snappy"}
    request = urllib.request.Request(f"{url}/api/v1/write", pa.compress(body, "snappy", asbytes=True), headers)
    urllib.request.urlopen(request).close()


@pytest.mark.slow
@needs_prometheus
def test_reads_requests_and_latency_from_a_native_histogram() -> None:
    flags = ["--enable-feature=native-histograms", "--web.enable-remote-write-receiver"]
    with start_prometheus(flags=flags) as url, closing(PrometheusClient(url)) as client:
        _write(url)
        survey = survey_server(client, START + 60, START + 780, QueryOptions())
        for seconds in (15, 60):
            grid = Grid(START + 60, START + 780, seconds)
            [part] = collect_windows(client, grid, survey, QueryOptions(), KnownCluster(), {})
            assert part.latency_sources == {
                "shop/statefulset/web": LatencySource("http_server_request_duration_seconds")
            }
            np.testing.assert_allclose(part.windows["requests"], 4 * seconds, rtol=1e-3)
            np.testing.assert_allclose(part.windows["latency_sum_s"], 0.2 * seconds, rtol=1e-3)
