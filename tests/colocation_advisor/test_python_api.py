"""The public API rejects bad input by name, and its estimators follow scikit-learn. The wheel runs its examples."""

import dataclasses
import pickle
from datetime import datetime

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from sklearn.base import clone
from sklearn.exceptions import NotFittedError

from colocation_advisor import (
    BadInput,
    FunctionInterferenceModel,
    NoisyNeighbourModel,
    ScanOptions,
    analyze,
    datasets,
    scan,
)
from colocation_advisor.scanner import options
from tests.support.window_model import pod, to_windows

WINDOWS = datasets.make_windows(slowdown=0.3)
CART = "shop/deployment/cart"
REPORT = "batch/deployment/report"


@pytest.mark.parametrize(
    ("windows", "message"),
    [
        (WINDOWS.drop(columns="node"), "missing column node"),
        (WINDOWS.drop(columns="requests"), "missing column requests"),
        (WINDOWS.assign(time=WINDOWS["time"].dt.tz_localize(None)), "row 0: time .*: has no time zone.*tz_localize"),
        (WINDOWS.assign(time="2025-01-06 10:00:00"), "row 0: time"),
        (WINDOWS.assign(requests=-1), "requests '-1': is negative"),
        (WINDOWS.assign(cpu_cores="many"), "cpu_cores"),
        (WINDOWS.assign(pod=None), "row 0: pod"),
        (WINDOWS[:2].assign(pod=["a", 1]), "pod: has mixed"),
        (pd.concat([WINDOWS, WINDOWS["pod"]], axis=1), "duplicate column name pod"),
        (WINDOWS[:0], "no rows"),
        ("windows.csv", "expected a pandas DataFrame"),
    ],
)
def test_bad_windows_raise_bad_input(windows: pd.DataFrame, message: str) -> None:
    for function in (analyze, NoisyNeighbourModel().fit):
        with pytest.raises(BadInput, match=message):
            function(windows)


def test_bad_arguments_are_named() -> None:
    with pytest.raises(BadInput, match="missing column activation_id"):
        FunctionInterferenceModel().fit(WINDOWS)
    with pytest.raises(BadInput, match="min_effect"):
        FunctionInterferenceModel(min_effect=-1).fit(WINDOWS)
    with pytest.raises(BadInput, match="until"):
        scan(until=datetime.fromisoformat("2025-01-06"))


def test_scan_accepts_every_option_of_the_command() -> None:
    fields = {field.name for field in dataclasses.fields(options.ScanSettings)}
    assert set(ScanOptions.__annotations__) == fields - {"url", "processes"}


def test_estimator_can_be_cloned_configured_and_pickled() -> None:
    pairs = pd.DataFrame({"victim": CART, "aggressor": ["stranger", REPORT]})
    model = pickle.loads(pickle.dumps(NoisyNeighbourModel().fit(WINDOWS)))
    assert model.predict(pairs) == pytest.approx([np.nan, 0.3], abs=0.03, nan_ok=True)
    strict = clone(model).set_params(min_windows=10_000)
    with pytest.raises(NotFittedError):
        strict.predict(pairs)
    assert np.isnan(strict.fit(WINDOWS).predict(pairs)).all()


@pytest.mark.extended
def test_callee_is_not_blamed() -> None:
    result = analyze(WINDOWS, calls=[(CART, REPORT)])
    assert list(result.verdicts["reason"]) == ["no_effect", "calls"]
    assert result.findings.empty and not result.plan
    assert all(each["is_uncertain"] for each in result.to_dict()["other_causes"])


@pytest.mark.slow
def test_too_little_data_is_displayed_as_unknown() -> None:
    result = analyze(WINDOWS[:1])
    assert list(result.not_assessed) == [CART]
    assert result.verdicts.empty
    assert "not known" in repr(result)
    assert "to_html()" in repr(result) and "--verbose" not in repr(result)
    assert "not known" in result._repr_html_()


def test_waiting_is_reported_with_its_signal_and_in_its_own_unit() -> None:
    busy = np.tile([0.0, 0, 1, 1], 10)
    web = pod("web", "a", cpu_cores=0.1, cpu_pressure=0.1 + 0.3 * busy)
    windows = to_windows(web, pod("hog", "a", cpu_cores=busy)).to_pandas()
    windows["time"] += pd.Timedelta(days=20_000)
    [pair] = NoisyNeighbourModel().fit(windows).pairs_.to_dict("records")
    assert (pair["signal"], pair["added_wait"]) == ("cpu_pressure", pytest.approx(3, rel=0.01))


def test_whole_numbers_may_be_floats() -> None:
    expected = NoisyNeighbourModel(max_neighbours=5, max_rows=900, min_windows=20).fit(WINDOWS).pairs_
    model = NoisyNeighbourModel(max_neighbours=5.0, max_rows=np.float64(900), min_windows=np.int64(20))
    pd.testing.assert_frame_equal(model.fit(WINDOWS).pairs_, expected)
    with pytest.raises(BadInput, match="max_rows: must be a whole number"):
        model.set_params(max_rows=900.5).fit(WINDOWS)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("model", "rows", "times"),
    [
        (NoisyNeighbourModel(), WINDOWS, ["time"]),
        (FunctionInterferenceModel(), datasets.make_activations()[:1500], ["start", "end"]),
    ],
)
def test_zones_and_arrow_change_no_estimate(model, rows: pd.DataFrame, times: list[str]) -> None:
    """The history begins a minute before Berlin's clocks are set back."""
    shift = pd.Timestamp("2025-10-26T00:59Z") - rows[times[0]].min()
    rows = rows.assign(**{name: rows[name] + shift for name in times})
    expected = clone(model).fit(rows).pairs_
    local = rows.assign(**{name: rows[name].dt.tz_convert("Europe/Berlin") for name in times})
    table = pa.Table.from_pandas(local)
    for variant in (local, table, table.to_pandas(types_mapper=pd.ArrowDtype)):
        pd.testing.assert_frame_equal(model.fit(variant).pairs_, expected)
    np.testing.assert_equal(model.predict(pa.Table.from_pandas(expected)), expected["slowdown"].to_numpy())
