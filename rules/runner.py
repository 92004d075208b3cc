"""How rules are asked: each by itself, so that an answer is made of those that answered.

Rules know no clock: whoever lets them run holds them to a deadline, and says which of them missed it.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Literal

from rules.framework.advice import Advice

RuleCalls = Mapping[str, Callable[[], Advice]]
SkipCause = Literal["deadline", "error"]


@dataclass(frozen=True, slots=True, eq=False)
class RuleResults:
    """What each rule said, in the order in which they were asked; *left_out* says why others said nothing."""

    advices: Mapping[str, Advice]
    skipped: Mapping[str, SkipCause] = field(default_factory=dict)


RuleRunner = Callable[[RuleCalls], RuleResults]


def run_sequentially(calls: RuleCalls) -> RuleResults:
    """Ask one after the other, as long as it takes."""
    return RuleResults({name: call() for name, call in calls.items()})
