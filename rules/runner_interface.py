"""The interface for running a set of rules.

This package has no clock, so the runners that enforce deadlines are in `jobs.runtime.rule_runners`.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Literal

from rules.framework.advice import Advice

RuleCalls = Mapping[str, Callable[[], Advice]]
SkipCause = Literal["deadline", "error"]


@dataclass(frozen=True, slots=True, eq=False)
class RuleResults:
    """The result of each placement rule that ran, in order, and why each other rule was skipped."""

    advice_by_rule: Mapping[str, Advice]
    skipped: Mapping[str, SkipCause] = field(default_factory=dict)


RuleRunner = Callable[[RuleCalls], RuleResults]


def run_sequentially(calls: RuleCalls) -> RuleResults:
    """Run the rules one after another, without a deadline."""
    return RuleResults({name: call() for name, call in calls.items()})
