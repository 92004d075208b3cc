"""What one rule says, as the combination takes it, in a line each."""

from dataclasses import dataclass

import numpy as np

from rules.framework.candidates import Candidates


@dataclass
class FakeRuleResult:
    rule: str
    candidates: Candidates | None = None
    scores: np.ndarray | None = None
    hard: bool = True
