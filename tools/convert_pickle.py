"""Convert a pickle that holds an `InterferenceClassifier` under its earlier, internal name.

Usage, with the Python that has the package: ``python tools/convert_pickle.py OLD_FILE NEW_FILE``

The old file may come from `pickle` or `joblib`, and both can read the new one. Loading a pickle runs its code, so
convert only files that you trust.
"""

import argparse
import pickle
import sys
from pathlib import Path
from typing import Any

import joblib
import numpy as np

import colocation_advisor
from colocation_advisor import InterferenceClassifier, _estimators  # noqa: F401 (a checkout needs the real modules)

_OLD_MODULES = ("interference", "interference.profiles", "interference.profiles.interference_classifier")
#: The old classifier took the logarithm of the columns with these names, after adding these amounts.
_OFFSETS = {"cpu_cores": 0.01, "memory_bytes": 12.8 * 2**20, "network_bytes_per_s": 1e5, "disk_bytes_per_s": 1e5}


def _restore(model: InterferenceClassifier, state: dict[str, Any]) -> None:
    model.__dict__.update(state)
    if "pipeline_" in state and "_offsets" not in state:
        names = state.get("feature_names_in_", [""] * state["n_features_in_"])
        model._offsets = np.array([_OFFSETS.get(name, np.nan) for name in names])
        model._medians = np.full(len(names), np.nan)  # Its pipeline fills the missing values.
        model._is_level = np.zeros(len(names), bool)


def main() -> None:
    """Load the old file with the public package in place of the old module, and save its content."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("old_file", type=Path)
    parser.add_argument("new_file", type=Path)
    arguments = parser.parse_args()
    InterferenceClassifier.__setstate__ = _restore
    sys.modules.update(dict.fromkeys(_OLD_MODULES, colocation_advisor))
    try:
        content = pickle.dumps(joblib.load(arguments.old_file))
        with arguments.new_file.open("xb") as file:
            file.write(content)
    except OSError as error:
        parser.error(str(error))


if __name__ == "__main__":
    main()
