"""The classifier as a scikit-learn estimator."""

import numpy as np
import pandas as pd
import pytest
from sklearn.base import clone
from sklearn.compose import make_column_transformer
from sklearn.model_selection import cross_val_score
from sklearn.pipeline import make_pipeline
from sklearn.svm import LinearSVC
from sklearn.tree import DecisionTreeClassifier
from sklearn.utils.estimator_checks import check_estimator

from colocation_advisor import InterferenceClassifier

pytestmark = pytest.mark.slow

#: Only the CPU separates the three classes, each by a factor of ten. Some values are missing.
PROFILES = pd.DataFrame(
    {
        "workload": "f",
        "cpu_cores": np.repeat([0.1, 1.0, 10.0], 10) * np.tile(np.linspace(1, 1.5, 10), 3),
        "memory": ["low", "high", "", None, "medium"] * 6,
        "disk_bytes_per_s": None,
    }
)
CLASSES = np.repeat(["neutral", "sensitive", "noisy"], 10)


def test_passes_the_checks_of_scikit_learn():
    results = check_estimator(InterferenceClassifier(), on_skip=None)
    assert {result["check_name"] for result in results if result["status"] != "passed"} <= {"check_array_api_input"}


@pytest.mark.parametrize("estimator", [None, DecisionTreeClassifier(random_state=0), LinearSVC(C=10)])
def test_cross_validates_profiles_in_a_pipeline(estimator):
    columns = make_column_transformer(("drop", "workload"), remainder="passthrough", verbose_feature_names_out=False)
    pipeline = make_pipeline(columns.set_output(transform="pandas"), InterferenceClassifier(estimator))
    assert cross_val_score(clone(pipeline), PROFILES, CLASSES).tolist() == [1.0] * 5


def test_has_probabilities_only_if_its_estimator_has():
    assert hasattr(InterferenceClassifier(), "predict_proba")
    assert not hasattr(InterferenceClassifier(LinearSVC()), "predict_proba")
