"""Rules held to a deadline: side by side for people, in turn where a pod waits.

A rule's work is arithmetic over frozen columns, a few microseconds of it where what was learned is prepared. To hand
that to another thread takes longer than to do it, so for a pod the rules are asked in turn, in one thread, and their
common deadline is looked at before each. The facts and what a pod states come first and are never left out: the first
cost little, and a pod without the second would go where it cannot run.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from queue import Empty, SimpleQueue
from threading import BoundedSemaphore, Thread
from typing import Final

import structlog

from pipeline.errors import ColocationError
from rules.framework.advice import Advice
from rules.registry import RULES
from rules.runner import RuleCalls, RuleResults, SkipCause

#: Told of each rule that was left out, and why.
OnRuleSkipped = Callable[[str, SkipCause], None]
#: A pod under admission waits no longer for its rules, a person does (seconds).
ADMISSION_DEADLINE_S: Final = 0.25
INTERACTIVE_DEADLINE_S: Final = 10.0
#: So many rules may be at work beside each other, those that missed their deadline and run on included.
_MAX_THREADS: Final = 64
_MANDATORY_RULES: Final = frozenset(name for name, (ground, _) in RULES.items() if ground in ("fact", "stated"))
_log = structlog.get_logger(__name__)


class SequentialRunner:
    """Asks the rules one after the other; once *seconds* have passed, those that are not needed are left out."""

    def __init__(
        self,
        on_skipped: OnRuleSkipped,
        seconds: float = ADMISSION_DEADLINE_S,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._on_skipped = on_skipped
        self._seconds = seconds
        self._clock = clock

    def __call__(self, calls: RuleCalls) -> RuleResults:
        """Ask *calls*; an error in a rule that is not needed costs only this rule."""
        until = self._clock() + self._seconds
        found: dict[str, Advice] = {}
        left: dict[str, SkipCause] = {}
        for name, call in calls.items():
            if name in _MANDATORY_RULES:
                found[name] = call()
            elif self._clock() >= until:
                left[name] = "deadline"
                self._on_skipped(name, "deadline")
            else:
                try:
                    found[name] = call()
                except Exception as error:
                    left[name] = "error"
                    _report_error(name, error, self._on_skipped)
        return RuleResults(found, left)


class ThreadedRunner:
    """Asks each rule in a thread of its own; one that takes longer than *seconds* is left out, and ends by itself."""

    def __init__(
        self, on_skipped: OnRuleSkipped = lambda name, cause: None, seconds: float = INTERACTIVE_DEADLINE_S
    ) -> None:
        self._on_skipped = on_skipped
        self._seconds = seconds
        self._slots = BoundedSemaphore(_MAX_THREADS)

    def __call__(self, calls: RuleCalls) -> RuleResults:
        """Ask *calls*; raises what a rule says of a bad input, any other error costs only that rule."""
        until = time.monotonic() + self._seconds
        answers: SimpleQueue[tuple[str, Advice | Exception]] = SimpleQueue()
        for name, call in calls.items():
            if self._slots.acquire(timeout=max(until - time.monotonic(), 0.0)):
                Thread(target=self._run_rule, args=(name, call, answers), name=f"rule {name}", daemon=True).start()
        got: dict[str, Advice | Exception] = {}
        with suppress(Empty):
            while len(got) < len(calls):
                name, answer = answers.get(timeout=max(until - time.monotonic(), 0.0))
                got[name] = answer
        return self._collect(calls, got)

    def _run_rule(
        self, name: str, call: Callable[[], Advice], answers: "SimpleQueue[tuple[str, Advice | Exception]]"
    ) -> None:
        try:
            answers.put((name, call()))
        except Exception as error:
            answers.put((name, error))
        finally:
            self._slots.release()

    def _collect(self, calls: RuleCalls, got: dict[str, Advice | Exception]) -> RuleResults:
        found: dict[str, Advice] = {}
        left: dict[str, SkipCause] = {}
        for name in calls:
            answer = got.get(name)
            if answer is None:
                left[name] = "deadline"
                self._on_skipped(name, "deadline")
            elif isinstance(answer, ColocationError):
                raise answer
            elif isinstance(answer, Exception):
                left[name] = "error"
                _report_error(name, answer, self._on_skipped)
            else:
                found[name] = answer
        return RuleResults(found, left)


def _report_error(name: str, error: Exception, told: OnRuleSkipped) -> None:
    told(name, "error")
    _log.error("rule left out after an error", rule=name, error=f"{type(error).__name__}: {error}")
