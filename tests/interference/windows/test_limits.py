"""A victim with more neighbours or more replicas than one regression holds."""

import numpy as np
import pytest

from diagnosis.findings.ranking import Evidence, build_findings
from featurestore.arrow_conversion import to_frame
from interference.windows.analysis import analyze_windows
from interference.windows.types import WindowOptions
from tests.support.window_model import pod, service, to_windows

pytestmark = pytest.mark.slow

N_WINDOWS = 144


@pytest.mark.parametrize("signal", ["latency", "slow_requests", "cpu_pressure"])
def test_a_brief_aggressor_is_found_among_heavier_pods_that_each_are_a_workload(signal):
    rng = np.random.default_rng(1)
    pods = [pod("nightly", "a", first=50, cpu_cores=[2.0] * 12)]
    for node in "abc":
        factor = rng.lognormal(0, 0.03, N_WINDOWS)
        factor[50:62] *= 3 if node == "a" else 1
        measurements = {
            "latency": {"requests": 1e4, "latency_sum_s": factor},
            "slow_requests": {"requests": 1e4, "latency_sum_s": 1.0, "slow_requests": 300 * factor},
            "cpu_pressure": {"cpu_pressure": 0.1 * factor},
        }
        pods.append(pod("web", node, cpu_cores=0.2, **measurements[signal]))
        pods += [pod(f"{node}{number}", node, cpu_cores=rng.uniform(0, 1, N_WINDOWS)) for number in range(4)]
    pairs = to_frame(analyze_windows(to_windows(*pods), options=WindowOptions(max_neighbours=4)).pairs)
    assert pairs.query("verdict == 'found'")["aggressor"].tolist() == ["nightly"]
    assert pairs["reason"].eq("too_many_neighbours").sum() == 12 - 4


def test_the_findings_name_a_victim_that_was_fitted_on_some_of_its_nodes():
    rng = np.random.default_rng(1)
    placement = {"wide": "abcd", "narrow": "abc"}
    pods = [service(name, node, rng.normal(0, 0.03, 20)) for name, nodes in placement.items() for node in nodes]
    analysis = analyze_windows(to_windows(*pods), options=WindowOptions(max_rows=60))
    findings = build_findings(Evidence(workloads=to_frame(analysis.workload_assessments)))
    [note] = findings.notes
    assert (findings.assessed, "wide" in note, "narrow" in note) == (2, True, False)
