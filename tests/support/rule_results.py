"""A minimal rule result for tests of the combination of rules."""

from dataclasses import dataclass

import numpy as np

from rules.framework.candidates import Candidates


@dataclass
class FakeRuleResult:
    rule: str
    candidates: Candidates | None = None
    scores: np.ndarray | None = None
    hard: bool = True
