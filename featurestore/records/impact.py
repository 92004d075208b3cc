"""The thresholds that decide from measured harm what is listed, how severe it is, and what alerts.

A victim's *impact* is the delay that one problem added in its worst hour, over the usual time of all its requests in
that hour: 0.25 means 25 % more time. Harm below every threshold is *background*.
"""

from dataclasses import dataclass
from datetime import timedelta
from typing import Final, NamedTuple


class Spell(NamedTuple):
    """A latency of at least `factor` times the usual one, for at least this many `minutes` in a row."""

    factor: float
    minutes: int


@dataclass(frozen=True, slots=True)
class ImpactThresholds:
    """All thresholds of harm.

    Attributes:
        usual_quantile: The low quantile of `diagnosis.harm.usual_level`. It also replaces the median in a history
            that is shorter than `short_history`, where a few incidents can fill most of the time.
        short_history: See `usual_quantile`.
        critical: The impact, in latency, from which a problem is critical.
        warning: The impact from which it is a warning.
        info: The impact from which it is listed.
        min_requests: Hours are joined until they hold this many requests. With fewer, no delay is critical.
        min_delay_s: A smaller delay for each request is at most ``info``.
        min_wait_share: Waiting for a smaller share of the time is at most ``info``.
        min_running_share: A pod counts as running for at least this share of the time. Otherwise any waiting of an
            idle pod would have a large impact.
        slow_replica: One replica with such a spell is a warning, if it took `min_replica_delay_s` more.
        min_replica_delay_s: See `slow_replica` and `alerting_replica`.
        tail_factor: A share of slow requests that rose by this factor and by `tail_rise` is a warning.
        tail_rise: See `tail_factor`.
        own_cause: The impact from which own load, slow callees and rollouts are listed.
        own_cause_spells: They are also listed if they gave the whole service such a spell.
        estimate: If no loss could be measured, a finding is listed from this estimated slowdown on.
        large_harm: A service with such a spell is listed even if no cause is known.
        large_function_harm: The same for a function, whose durations vary with its inputs and its nodes.
        failure_share: Failed requests without a known cause are listed from this share of an hour's requests.
        alert: The default impact over the last 60 minutes from which a slowdown alerts.
        alerting_replica: One replica with such a spell alerts, if it took `min_replica_delay_s` more.
        alert_duration: An alert lasts for this long after its harm.
        repeat_duration: If a slowdown returns within this time, its alert lasts until this much time has been calm.
        fix_of_problem: A change must remove this share of a problem's harm, or `fix_of_victim`, or prevent kills.
        fix_of_victim: The same for the harm of the problem's worst victim.
        min_fix: In the second case, it must still remove this share of the problem's harm.
    """

    usual_quantile: float = 0.25
    short_history: timedelta = timedelta(hours=2)
    critical: float = 1.0
    warning: float = 0.1
    info: float = 0.05
    min_requests: float = 30.0
    min_delay_s: float = 0.001
    min_wait_share: float = 0.1
    min_running_share: float = 0.01
    slow_replica: tuple[Spell, ...] = (Spell(1.5, 10), Spell(2.0, 2))
    min_replica_delay_s: float = 0.005
    tail_factor: float = 2.0
    tail_rise: float = 0.01
    own_cause: float = 0.25
    own_cause_spells: tuple[Spell, ...] = (Spell(2.0, 5),)
    estimate: float = 0.25
    large_harm: tuple[Spell, ...] = (Spell(2.0, 10), Spell(1.7, 60))
    large_function_harm: tuple[Spell, ...] = (Spell(2.0, 30), Spell(1.7, 60))
    failure_share: float = 0.01
    alert: float = 0.25
    alerting_replica: tuple[Spell, ...] = (Spell(3.0, 3),)
    alert_duration: timedelta = timedelta(minutes=30)
    repeat_duration: timedelta = timedelta(hours=6)
    fix_of_problem: float = 0.1
    fix_of_victim: float = 1 / 3
    min_fix: float = 0.02

    @property
    def large_factor(self) -> float:
        """The smallest factor of `large_harm`. A daily cycle below it is no problem."""
        return min(spell.factor for spell in self.large_harm)

    def choose_quantile(self, history: timedelta) -> float:
        """Return the quantile that gives the usual latency in a history of some length."""
        return self.usual_quantile if history < self.short_history else 0.5


IMPACT: Final = ImpactThresholds()
