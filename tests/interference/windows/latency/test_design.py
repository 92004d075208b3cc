"""Activity, exposure and the regression input of the first workload of a panel."""

import numpy as np
import pytest

from interference.windows.latency.design import build_design
from interference.windows.panel.exposure import Activity
from interference.windows.panel.signals import read_latency
from interference.windows.types import Part, WindowOptions
from tests.support.window_model import (
    activity_of,
    pod,
    service,
    to_panel,
)


def build(*pods, window_s=None, **options):
    panel = to_panel(*pods, window_s=window_s)
    signal = read_latency(panel, 0)
    crowding = np.full((len(panel.nodes), panel.n_windows, 2), [0.5, 0.25])
    return build_design(panel, activity_of(panel), signal, crowding, WindowOptions(**options))


def test_activity_is_relative_capped_and_filled():
    panel = to_panel(pod("hog", "a", cpu_cores=[0, np.nan, 2, 100, 2, 12] + [2] * 200), pod("job", "a", zone=["z"]))
    activity = activity_of(panel)
    assert activity.per_row[:6, 0] == pytest.approx(np.array([0, 0.5, 1, 1, 1, 4]) ** 1.1)
    assert activity.per_row[-1].tolist() == [1, 0, 0]  # Without any usage, the presence counts.
    assert Activity(panel, 2 * panel.presence).per_row[2, 0] == 1  # The busy usage has the same inflation.
    inflation = np.ones_like(panel.presence)
    inflation[2] = 2
    deflated = Activity(panel, inflation)
    assert (deflated.per_row[2, 0], deflated.cpu_cores[2]) == pytest.approx((0.5**1.1, 1))


def test_the_pods_of_a_workload_add_up_by_their_presence():
    hogs = [pod("hog", "a", cpu_cores=[2] * size, disk_bytes_per_s=1e7, pod=str(size)) for size in (3, 4)]
    design, overlaps = build(service("api", "a", [0] * 4), *hogs, window_s=600)
    assert design.exposure.tolist() == [[2, 0, 2], [1.5, 0, 1.5]]
    assert design.neighbours.usage[0] == pytest.approx([4, np.nan, 1], nan_ok=True)
    assert design.placebos.ravel().tolist() == [1, 0.75]
    assert (overlaps.minutes, overlaps.exposure) == ([20], [3.5])


def test_overlaps_and_covariates():
    api = pod("api", "a", requests=[10.0, 10, 20, 20, 20, 20], latency_sum_s=1.0, throttled_ratio=0.25)
    design, overlaps = build(api, pod("hog", "a", cpu_cores=[1, 1, 0, 1]), pod("job", "a", first=4, cpu_cores=[1, 1]))
    assert overlaps.windows.tolist() == [4, 2]
    assert overlaps.affected_share.tolist() == [0.4, 0.4]
    assert overlaps.burst_windows.tolist() == [1.5, 2]
    assert overlaps.last_window.tolist() == [3, 5]
    assert design.covariates[Part.OWN_LOAD][0] == pytest.approx([0.5, 0, 0, 0.25, 0, 0])
    assert design.covariates[Part.CPU_LIMIT][0] == pytest.approx([0.25, np.log(2) / 2, 0.0625])
    assert design.covariates[Part.OVERCOMMITTED][0].tolist() == [0.5, 0.25]
    assert design.windows_per_block == 3


def test_contrast_needs_four_nodes_on_each_side():
    hogs = [pod(f"hog{count}", node, cpu_cores=[1]) for count in (3, 4, 5) for node in "abcde"[:count]]
    _, overlaps = build(*(service("api", node, [0]) for node in "abcdefgh"), *hogs)
    assert overlaps.has_contrast.tolist() == [False, True, False]


def test_the_heaviest_neighbours_are_chosen_and_jitter_is_no_variation():
    usage = {
        "jitter": [1, 0.8] * 50,
        "light": [0.1] * 100,
        "small step": [1] * 50 + [0.9] * 50,
        "step": [1] * 50 + [0.8] * 50,
    }
    design, _ = build(
        service("api", "a", [0] * 100),
        *(pod(name, "a", cpu_cores=cores) for name, cores in usage.items()),
        max_neighbours=3,
    )
    assert design.neighbours.workload.tolist() == [1, 3, 4]
    assert design.neighbours.varies[:, 0].tolist() == [False, False, True]
    assert design.windows_per_block == 4


def test_placebo_priors_depend_on_the_kind_of_workload():
    placement = {"companion": "ab", "daemon": "abc", "elsewhere": "c", "half": "a"}
    others = [pod(name, node, cpu_cores=[1] * 4) for name, names in placement.items() for node in names]
    design, _ = build(
        *(service("api", node, [0] * 4) for node in "ab"), *others, pod("job", "a", cpu_cores=[0, 1, 1])
    )
    assert design.placebo_workload.tolist() == [1, 2, 4, 5, 3, 5]
    assert design.placebo_sd.tolist() == [0.04, 0.2, 0.1, 0.2, 0.1, 0.2]
    assert design.placebos[:, -1].tolist() == [1, 1, 1, 0]
