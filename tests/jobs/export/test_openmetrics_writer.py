"""Tests of the OpenMetrics writer."""

from pathlib import Path

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily
from prometheus_client.openmetrics.parser import text_string_to_metric_families

from jobs.export.openmetrics_writer import OpenMetricsWriter


def test_groups_samples_by_series_and_escapes_labels(tmp_path: Path) -> None:
    special = 'a"b\\c\nd'
    gauge = GaugeMetricFamily("g_ratio", "A gauge", labels=("of",))
    gauge.add_metric((special,), 0.25)
    gauge.add_metric(("x",), 1)
    counter = CounterMetricFamily("c", "A counter", labels=())
    counter.add_metric((), 3)
    info = InfoMetricFamily("i", "An info", labels=("of",))
    info.add_metric(("x",), {"model": "m"})
    writer = OpenMetricsWriter()
    writer.add([gauge, counter], [60.0, 120.0])
    writer.add([info, gauge], [180.0])
    writer.add_series(GaugeMetricFamily("g_ratio", "A gauge", labels=("of",)), ("y",), [61.5], [2.0])
    writer.write(tmp_path / "page")
    text = (tmp_path / "page").read_text()
    assert text.endswith("# EOF\n")
    assert writer.samples == text.count("\n") - 2 * 3 - 1 == 10
    families = {family.name: family for family in text_string_to_metric_families(text)}
    assert [(s.labels["of"], s.value, float(s.timestamp)) for s in families["g_ratio"].samples] == [
        (special, 0.25, 60), (special, 0.25, 120), (special, 0.25, 180), ("x", 1, 60), ("x", 1, 120), ("x", 1, 180),
        ("y", 2, 61.5),
    ]  # fmt: skip
    assert [(s.name, s.value, float(s.timestamp)) for s in families["c"].samples] == [
        ("c_total", 3, 60),
        ("c_total", 3, 120),
    ]
    assert families["i"].samples[0].labels == {"of": "x", "model": "m"}
    assert list(tmp_path.iterdir()) == [tmp_path / "page"]
