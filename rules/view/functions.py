"""The functions of a view as columns: their names, profiles, past latencies, and which pairs disturb each other.

How much longer each function takes on each node type, company apart.

A median tells little of it: where a function's neighbours differ by type, so do its medians. The fits have taken
company and load out, so what a run takes alone comes from them. What the types usually differ by stands in for a type
on which a function never ran, and counts for as much as `RUNS` runs there beside what its own say.

What a workflow states of one of its actions: with the action itself, else in its own annotations for all.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import Final

import numpy as np
import numpy.typing as npt

from featurestore import co_runners
from featurestore.array_types import Hashes
from pipeline.function_names import FunctionIndex, mangle, normalize_key
from pipeline.lookup import Lookup, Numbered, Share, alone
from pipeline.records import Action, Workflow
from pipeline.texts import behind
from rules.framework.advice import Evidence
from rules.framework.candidates import Ids
from rules.view.memo import Memo


def workflow_annotation_values(workflow: Workflow, key: str) -> list[object]:
    """Return what annotations of *workflow* say under *key*: in any case, with ``-`` or ``_`` in it, or a prefix."""
    word = normalize_key(key)
    return [value for each, value in workflow.annotations.items() if normalize_key(each) == word]


def declared_goal(workflow: Workflow, action: Action) -> str:
    """Return the optimization goal of *action* in lower case, "" where nothing says it."""
    return action.optimization_goal or _first_annotation_value(workflow, "optimizationGoal")


def declared_importance(workflow: Workflow, action: Action) -> str:
    """Return how important *action* is said to be in lower case, "" where nothing says it."""
    return action.importance or _first_annotation_value(workflow, "importance")


def _first_annotation_value(workflow: Workflow, key: str) -> str:
    return next(
        (word for each in workflow_annotation_values(workflow, key) if (word := str(each or "").strip().lower())), ""
    )


Floats = npt.NDArray[np.float64]
Rows = npt.NDArray[np.int64]

RESOURCES: Final = ("cpu", "memory", "network", "disk")
LEVELS: Final = ("low", "medium", "high")
HIGH, MEDIUM, LOW = 3, 2, 1
#: The goal for which interference is to be small.
PERFORMANCE: Final = "performance"


def action_of(function: str) -> str:
    """Return the action's own name out of ``namespace/[package/]action``."""
    return function.rpartition("/")[2]


def namespace_of(function: str) -> str:
    """Return the OpenWhisk namespace out of ``namespace/[package/]action``, "" of a bare name."""
    return function.partition("/")[0] if "/" in function else ""


@dataclass(frozen=True, slots=True, eq=False)
class Functions:
    """Columns over all functions known or running, of length m and in the order of *names*: first those that
    something was learned of, then those that are only seen running.

    *levels* is int8[m, 4] over `RESOURCES`: 0 low, 1 medium, 2 high, -1 not known. *dominant* is the number of a
    resource, -1 where none is. *runs* counts the activations that were learned from. *p50* is the median in ms over
    all node types, NaN unknown. *importance* is 3, 2 or 1; *strict* marks goal Performance with importance High.
    *mangled* finds functions by a pod's name, *actions* by the bare name of their action, *bare* those without a
    namespace by what a pod's name makes of their action. *number* is what each adds to a company's
    (`featurestore.co_runners`).
    """

    names: Sequence[str]
    index: Numbered
    name_index: FunctionIndex
    by_action: Lookup
    by_pod_suffix: Lookup
    levels: npt.NDArray[np.int8]
    dominant: npt.NDArray[np.int8]
    activations: Rows
    p50: Floats
    importance: npt.NDArray[np.int8]
    strict: npt.NDArray[np.bool_]
    hashes: Hashes

    def __len__(self) -> int:
        return len(self.names)

    def find_by_action(self, action: str, namespace: str = "") -> tuple[int, ...]:
        """Return the functions with this action name, of *namespace* alone where it is given."""
        found = self.by_action.of(action)
        if not namespace:
            return found
        return tuple(number for number in found if namespace_of(self.names[number]) in (namespace, ""))


#: From this probability on a pair's slowdown is that of a pair that interferes.
_INTERFERENCE_PROBABILITY: Final = 0.5
#: What a pair that interferes is taken to come to before any is known.
DEFAULT_SLOWDOWN: Final = 0.25

_NO_ROWS: Final[Rows] = np.zeros(0, dtype=np.int64)


@dataclass(frozen=True, slots=True, eq=False)
class Latencies:
    """Medians of past answers, sorted by function: rows *start*[f]..*start*[f+1] belong to function f.

    *node* is -1 where the row is the median of a whole node type, then *type_of* says which (-1: a type that no node
    has).
    """

    start: Rows
    node: Ids
    type_of: Ids
    activations: Rows
    p50: Floats
    memo: Memo = field(default_factory=Memo)

    def rows_of(self, function: int) -> slice:
        """Return the rows of *function*, none of one that was not learned from."""
        if function + 1 >= len(self.start):
            return slice(0, 0)
        return slice(int(self.start[function]), int(self.start[function + 1]))


@dataclass(frozen=True, slots=True, eq=False)
class CoRunnerLatencies:
    """Medians by the company that a function had, sorted by function as `Latencies` are; *company* is its number."""

    start: Rows
    node: Ids
    type_of: Ids
    co_runner_set: Rows
    p50: Floats

    def rows_of(self, function: int) -> slice:
        """Return the rows of *function*, none of one that was not learned from."""
        if function + 1 >= len(self.start):
            return slice(0, 0)
        return slice(int(self.start[function]), int(self.start[function + 1]))


@dataclass(frozen=True, slots=True, eq=False)
class Pairs:
    """Learned pairs in columns, sorted by victim; *by_aggressor* orders the same rows by aggressor.

    *type_of* is the number of the node type, -1 where the row speaks for all of them, -2 where no node has its type.
    *window_start* and *window_end* are epoch microseconds, *NEVER* where missing. *known* marks rows that may be used
    for weighing: observed or predicted, with a finite slowdown and probability.
    """

    names: Sequence[str]
    type_names: tuple[str, ...]
    victim: Ids
    aggressor: Ids
    type_of: Ids
    type_name: Ids
    status: tuple[str, ...]
    status_of: Ids
    slowdown: Floats
    low: Floats
    high: Floats
    probability: Floats
    overlaps: Floats
    window_start: Rows
    window_end: Rows
    usable: npt.NDArray[np.bool_]
    observed: npt.NDArray[np.bool_]
    victim_start: Rows
    aggressor_start: Rows
    by_aggressor: Ids
    memo: Memo = field(default_factory=Memo)

    def __len__(self) -> int:
        return len(self.victim)

    def rows_as_victim(self, function: int) -> Rows:
        """Return the rows in which *function* is the victim."""
        if function + 1 >= len(self.victim_start):
            return _NO_ROWS
        return np.arange(self.victim_start[function], self.victim_start[function + 1])

    def rows_as_aggressor(self, function: int) -> Rows:
        """Return the rows in which *function* is the aggressor."""
        if function + 1 >= len(self.aggressor_start):
            return _NO_ROWS
        found = self.by_aggressor[self.aggressor_start[function] : self.aggressor_start[function + 1]]
        return found.astype(np.int64)

    def expected_slowdown(self, rows: Rows) -> Floats:
        """Return the slowdown to count with, 0 or more: the mean of both that may be true, by their probabilities.

        A pair that probably interferes slows by what was learned of it, or not at all. What was learned of another is
        the slowdown of one that does not interfere, which is little but not nothing; what there is to fear of it is
        what pairs that do interfere usually come to.
        """
        slowdown, probability = np.maximum(self.slowdown[rows], 0.0), self.probability[rows]
        probably = probability >= _INTERFERENCE_PROBABILITY
        feared = np.where(probably, slowdown, np.maximum(slowdown, self.typical_slowdown))
        return feared * probability + np.where(probably, 0.0, slowdown) * (1.0 - probability)

    @property
    def typical_slowdown(self) -> float:
        """Return the mean slowdown of the pairs that probably interfere, `USUAL` where there are none."""
        return self.memo.get_or_compute("usual", self._compute_typical_slowdown)

    def _compute_typical_slowdown(self) -> float:
        likely = self.usable & (self.probability >= _INTERFERENCE_PROBABILITY)
        return float(np.maximum(self.slowdown[likely], 0.0).mean()) if likely.any() else DEFAULT_SLOWDOWN

    def evidence(self, row: int) -> Evidence:
        """Return row number *row* as it is shown to people."""
        return Evidence(
            victim=self.names[self.victim[row]],
            aggressor=self.names[self.aggressor[row]],
            status=self.status[self.status_of[row]],
            slowdown=float(self.slowdown[row]),
            low=float(self.low[row]),
            high=float(self.high[row]),
            probability=float(self.probability[row]),
            effective_overlaps=float(self.overlaps[row]),
            node_type=self.type_names[self.type_name[row]],
            window_start=_to_datetime(int(self.window_start[row])),
            window_end=_to_datetime(int(self.window_end[row])),
        )


def index_functions(
    index: Numbered,
    mangled: FunctionIndex,
    levels: npt.NDArray[np.int8],
    dominant: npt.NDArray[np.int8],
    runs: Rows,
    p50: Floats,
    workflows: Iterable[Workflow],
    share: Share = alone,
) -> Functions:
    """Complete the columns of the functions in *index*, and add what *workflows* say of their importance."""
    names = index.names
    actions = Lookup(
        ((action_of(name), number) for number, name in enumerate(names)),
        lambda number, action: action_of(names[number]) == action,
    ).shared(share, "actions")
    bare = Lookup(
        ((mangle(name), number) for number, name in enumerate(names) if "/" not in name),
        lambda number, said: mangle(names[number]) == said,
    ).shared(share, "bare")
    weight, strict = _importance_columns(len(names), actions, workflows)
    return Functions(
        names=names,
        index=index,
        name_index=mangled,
        by_action=actions,
        by_pod_suffix=bare,
        levels=levels,
        dominant=dominant,
        activations=runs,
        p50=p50,
        importance=weight,
        strict=strict,
        hashes=co_runners.hash_functions(names),
    )


def with_importance(functions: Functions, workflows: Iterable[Workflow]) -> Functions:
    """Return *functions* with what *workflows* say of their importance."""
    weight, strict = _importance_columns(len(functions), functions.by_action, workflows)
    return replace(functions, importance=weight, strict=strict)


def _importance_columns(
    size: int, actions: Lookup, workflows: Iterable[Workflow]
) -> tuple[npt.NDArray[np.int8], npt.NDArray[np.bool_]]:
    """Return the columns *importance* and *strict* of `Functions`."""
    weight, strict = np.full(size, MEDIUM, dtype=np.int8), np.zeros(size, dtype=np.bool_)
    for workflow in workflows:
        for action in workflow.actions:
            numbers = actions.of(action_of(action.name))
            if len(numbers) == 1:  # two functions of one action name: which is meant is not guessed
                level = parse_importance(declared_importance(workflow, action))
                weight[numbers[0]] = level
                strict[numbers[0]] = level == HIGH and declared_goal(workflow, action) == PERFORMANCE
    return weight, strict


def with_unlearned(functions: Functions, names: Iterable[str], workflows: Iterable[Workflow]) -> Functions:
    """Return *functions* and behind them those of *names* that are not among them, of which nothing is known."""
    fresh = tuple(dict.fromkeys(name for name in names if name and name not in functions.index))
    if not fresh:
        return functions
    more = len(fresh)
    return index_functions(
        Numbered(behind(functions.names, fresh)),
        functions.name_index.extended(fresh),
        np.concatenate((functions.levels, np.full((more, len(RESOURCES)), -1, dtype=np.int8))),
        np.concatenate((functions.dominant, np.full(more, -1, dtype=np.int8))),
        np.concatenate((functions.activations, np.zeros(more, dtype=np.int64))),
        np.concatenate((functions.p50, np.full(more, np.nan))),
        workflows,
    )


#: What importance is said with.
IMPORTANCE: Final = {"high": HIGH, "medium": MEDIUM, "low": LOW}


def parse_importance(level: str) -> int:
    """Return 3, 2 or 1 for high, medium or low in any case; absent or unknown is medium."""
    return IMPORTANCE.get(level.lower(), MEDIUM)


MISSING_TIME: Final = int(np.iinfo(np.int64).min)
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


@lru_cache(maxsize=1024)  # one fit has few windows
def _to_datetime(microseconds: int) -> datetime | None:
    if microseconds == MISSING_TIME:
        return None
    return _EPOCH + timedelta(microseconds=microseconds)


#: Functions differ in their factor by a standard deviation of some .13 of the log, single runs of one by some .45,
#: and a difference has the errors of two types: 2 * (.45 / .13)^2, and somewhat more where weights are unequal.
PRIOR_ACTIVATIONS: Final = 30.0


@dataclass(frozen=True, slots=True, eq=False)
class Baselines:
    """Rows *start*[f]..*start*[f+1] are function f's: the log of how much longer it takes on type *type_of* than the
    types' *usual* (T,), itself the log of what they differ by."""

    start: Rows
    type_of: Ids
    log_offset: Floats
    type_log_factor: Floats

    def rows_of(self, function: int) -> slice:
        """Return the rows of *function*, none of one that was not learned from."""
        if function + 1 >= len(self.start):
            return slice(0, 0)
        return slice(int(self.start[function]), int(self.start[function + 1]))


def shrink_baselines(
    function: Ids, type_of: Ids, alone: Floats, runs: Floats, functions: int, types: int
) -> Baselines:
    """Return what rows sorted by *function* say: *alone* (ms) is its time on that type, of so many *runs* there."""
    level = np.log(alone)
    several = np.bincount(function, minlength=functions)
    mean = np.bincount(function, level, functions) / np.maximum(several, 1)
    usual = _median_by_type(type_of, level - mean[function], several[function] > 1, types)
    apart, weight = level - usual[type_of], np.maximum(runs, 1.0)
    middle = np.bincount(function, apart * weight, functions) / np.maximum(
        np.bincount(function, weight, functions), 1.0
    )
    longer = (apart - middle[function]) * weight / (weight + PRIOR_ACTIVATIONS)
    return Baselines(np.searchsorted(function, np.arange(functions + 1)), type_of, longer, usual)


def _median_by_type(type_of: Ids, values: Floats, kept: npt.NDArray[np.bool_], types: int) -> Floats:
    """Return the median of the *kept* values of each type, 0 where it has none."""
    order = np.lexsort((values, type_of))
    order = order[kept[order]]
    bound = np.searchsorted(type_of[order], np.arange(types + 1))
    first, count = bound[:-1], np.diff(bound)
    middle = np.zeros(types)
    some = count > 0
    low, high = (order[first[some] + at] for at in ((count[some] - 1) // 2, count[some] // 2))
    middle[some] = (values[low] + values[high]) / 2.0
    return middle
