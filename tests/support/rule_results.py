"""A minimal rule result for tests of the combination of rules."""

from dataclasses import dataclass

import numpy as np

from rules.framework.result_combination import Candidates


@dataclass
class FakeRuleResult:
    rule: str
    candidates: Candidates | None = None
    scores: np.ndarray | None = None
    hard: bool = True
