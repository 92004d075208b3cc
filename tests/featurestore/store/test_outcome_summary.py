"""Tests of the decision outcome summary against hand-calculated medians."""

from datetime import UTC, datetime
from pathlib import Path

from featurestore.store.engine.database import Store
from featurestore.store.tables import decisions

AT = datetime(2026, 3, 1, 12, tzinfo=UTC)
#: mode, compliant, p50, usual
ROWS = [
    ("prefer", True, 80.0, 100.0),
    ("prefer", True, 100.0, 100.0),
    ("prefer", True, 30.0, 20.0),
    ("prefer", True, None, 20.0),
    ("prefer", False, 150.0, 100.0),
    ("observe", None, 10.0, None),
]


def test_summary_groups_by_mode_and_compliance(tmp_path: Path) -> None:
    store = Store(tmp_path / "s.duckdb")

    def fill(con: object) -> None:
        for number, (mode, was_compliant, p50, usual) in enumerate(ROWS):
            con.execute(  # type: ignore[attr-defined]
                "INSERT INTO decisions VALUES (?, ?, 'c1', 'ns', 'p', 'f', ?, 'v', true, 'patched', '{}')",
                [str(number), AT, mode],
            )
            con.execute(  # type: ignore[attr-defined]
                "INSERT INTO decision_outcomes"
                " VALUES ('c1', ?, ?, 'u', 'n1', ?, NULL, ?, 5, ?, ?, ?, NULL, NULL, NULL)",
                [str(number), AT, AT, was_compliant, p50, usual, AT],
            )

    store.write(fill)
    summary = store.read(decisions.summarize_outcomes).select(range(5)).to_pylist()
    assert summary == [
        {"cluster": "c1", "mode": "observe", "compliant": "unknown", "pods": 1, "latency_ratio": None},
        {"cluster": "c1", "mode": "prefer", "compliant": "no", "pods": 1, "latency_ratio": 1.5},
        {"cluster": "c1", "mode": "prefer", "compliant": "yes", "pods": 4, "latency_ratio": 1.0},
    ]
