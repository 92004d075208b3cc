"""Tests of the generator of long simulated histories."""

from datetime import UTC, datetime, timedelta

import pyarrow.compute as pc
import pytest

from testbed.simulation import cluster, event_loop, histories

END = datetime(2024, 6, 3, tzinfo=UTC)


@pytest.mark.slow
def test_days_are_consecutive_and_activation_ids_are_unique(monkeypatch):
    # For so few activations, Python is faster than compiling the kernels.
    for module in (cluster, event_loop):
        for name, value in vars(module).items():
            if hasattr(value, "__wrapped__"):
                monkeypatch.setattr(module, name, value.__wrapped__)
    first, second = histories.generate_history(4_000, END, days=2, functions=10, nodes=3)

    assert pc.min(first["start"]).as_py() == END - timedelta(days=2)
    assert pc.min(second["start"]).as_py() == END - timedelta(days=1)
    assert pc.max(second["end"]).as_py() == END
    ids = [*first["activation_id"].to_pylist(), *second["activation_id"].to_pylist()]
    assert len(set(ids)) == len(ids)
    assert {len(activation_id) for activation_id in ids} == {32}
