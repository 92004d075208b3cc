"""Predict the classes of real programs that ran only a few times, and add their measured slowdowns."""

import json
import tempfile
from collections.abc import Mapping
from datetime import timedelta
from pathlib import Path
from typing import Any, Final, NamedTuple

import pandas as pd

from interference.registry import snapshot_file
from jobs import config
from jobs.history import importing

DIRECTORY: Final = Path(__file__).with_name("first_day_recording")
#: The files for ``colocate import``, by kind.
IMPORTS: Final = {"activations": "activations.parquet", "placements": "placements.csv", "windows": "windows.csv"}
_CLUSTER: Final = "lab"


class RareFunction(NamedTuple):
    """A function's row of the workload summaries, and the mean slowdowns that were measured directly."""

    profile: Mapping[str, Any]
    caused: float
    suffered: float


def predict_rare_functions() -> list[RareFunction]:
    """Import and train in a temporary store, and return the rare functions, with the fewest runs first."""
    from jobs.history import learn  # With --serve, the first page should not wait for this slow import.

    last_window = pd.read_csv(DIRECTORY / IMPORTS["windows"])["time"].max()
    now = pd.Timestamp(last_window, unit="us", tz="UTC").to_pydatetime() + timedelta(minutes=1)
    with tempfile.TemporaryDirectory(prefix="colocate-") as home:
        settings = config.Settings(store=config.StoreSettings(path=Path(home, "colocation.duckdb")))
        for kind, name in IMPORTS.items():
            importing.import_files(settings, kind, [DIRECTORY / name], cluster=_CLUSTER, now=lambda: now)
        learn.run_training(settings, _CLUSTER, now=lambda: now + timedelta(seconds=1))
        profiles = snapshot_file.load_snapshot(settings.store.snapshot)["workload_summaries"].to_pylist()
    rare = json.loads((DIRECTORY / "manifest.json").read_bytes())["rare"]
    truth = pd.read_csv(DIRECTORY / "truth.csv")
    caused, suffered = (truth.groupby(role)["slowdown"].mean() for role in ("aggressor", "victim"))
    return [
        RareFunction(profile, caused[profile["workload"]], suffered[profile["workload"]])
        for profile in sorted(profiles, key=lambda profile: profile["requests"])
        if profile["workload"] in rare
    ]
