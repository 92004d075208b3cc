"""A scan knows OpenWhisk's functions, although it reads no activations."""

from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest

from colocation_advisor.scanner.analysis import run_scan
from colocation_advisor.scanner.options import ScanSettings
from pipeline.collectors.windows.survey import CPU
from pipeline.errors import BadInput
from testbed.programs.prometheus import needs_prometheus, start_prometheus
from tests.support.services.openmetrics import MetricHistory, linear_counter

START = 1_767_225_600
END = START + 600


@pytest.mark.extended
@needs_prometheus
def test_identifies_functions_by_the_names_of_their_pods(tmp_path: Path) -> None:
    history = MetricHistory(START, END)
    for namespace, ending in (
        ("openwhisk", "1-guest-resize"),
        ("openwhisk", "2-guest-resize"),
        ("openwhisk", "3-prewarm-nodejs20"),
        ("evil", "4-guest-lookup"),
    ):
        pod = f"wskowdev-invoker-00-{ending}"
        history.add(CPU, linear_counter(0.1), namespace=namespace, pod=pod, container="user-action", node="n1")
    since, until = (datetime.fromtimestamp(at, UTC) for at in (START, END))
    with start_prometheus(history.write(tmp_path / "history.txt")) as url:
        options = ScanSettings(url, since=since, until=until, cache_directory=tmp_path / "cache")
        workloads = set(run_scan(options).windows["workload"].to_pylist())
        breakdown = run_scan(replace(options, workload="guest/images/Resize")).findings.breakdown
        with pytest.raises(BadInput, match="no pod of guest/lookup"):
            run_scan(replace(options, workload="guest/lookup"))
    others = {name for name in workloads if not name.startswith("evil/")}
    assert others == {"guest/resize", "openwhisk/pods/(unidentified-actions)"}
    assert breakdown is not None
    assert breakdown.workload == "guest/resize"
    assert any("colocate collect" in note for note in breakdown.notes)
