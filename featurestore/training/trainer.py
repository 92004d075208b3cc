"""One learning run of a cluster: what is new copied out of the store, learned from, saved, and published.

`featurestore.training.plan` says whether what is new is folded into the state or the window fitted in full. The store's file is
held for the copy and for the saving only, slice by slice; learning itself runs on the copy.
What activations used is kept along with the model, of those of which more is known than the last time; of a full fit
it is written while victims are fitted, and a large state while pairs are predicted (`featurestore.training.beside`).
"""

import contextlib
import random
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial

from duckdb import DuckDBPyConnection

from featurestore.engines.base import TrainingData, TrainingOptions, TrainingResult
from featurestore.engines.incremental import PreviousModel, fit_increment
from featurestore.engines.local import fit_full
from featurestore.registry import checkpoints, models
from featurestore.registry.checkpoints import Claim
from featurestore.schemas import UNATTRIBUTED_HINT, describe_unattributed
from featurestore.snapshot import Snapshot
from featurestore.store import decisions, queries, windows
from featurestore.store.database import Store
from featurestore.training import allocator, beside
from featurestore.training import plan as training_plan
from featurestore.training.plan import Plan, to_micros
from featurestore.training.saving import code_version, save_result
from jobs.config import Settings
from jobs.runtime import tracing
from pipeline.records import Window
from pipeline.timestamps import format_minute


@dataclass(frozen=True, slots=True)
class TrainingReport:
    """What a learning run found: counts of *activations*, of those that are *evidence*, of functions and pairs by
    status, of activations by method of *attribution*; *message* says in words what is missing, "" when nothing is.

    The window is that of the *model*, which is the one before where nothing is *changed*: then there was nothing new.
    *held_back* is why the model does not answer: chosen (another was, by hand), worse (on what was set aside), or "".
    """

    cluster: str
    model: str
    snapshot: str
    window_start: datetime
    window_end: datetime
    activations: int
    evidence: int
    functions: int
    pairs: Mapping[str, int]
    attribution: Mapping[str, float]
    message: str
    seconds: float
    held_back: str = ""
    changed: bool = True


def run_training(
    settings: Settings,
    cluster: str,
    *,
    now: Callable[[], datetime],
    full: bool = False,
    store: Store | None = None,
    progress: Callable[[int, int], None] = lambda done, of: None,
) -> TrainingReport:
    """Learn what is new of *cluster* in the store, save and promote the model, and publish the snapshot.

    A full fit is made where *full* says that a person asked for it, or where increments cannot go on; the model's
    reason says which. *progress* is told how many of how many functions are fitted. Without news there is no new
    model. Raises `BadInput` where the store or the snapshot cannot be written.
    """
    allocator.configure_allocator(settings.learn.activations)
    opened = store or Store(settings.store.path, settings.store.deadline)
    with opened.session() as held, tracing.span("learn", {"cluster": cluster, "full": full}) as tell:

        def left() -> TrainingReport:
            parts = _pass(held, settings, cluster, now, progress)
            last = _once(held, settings, cluster, now, full, progress)
            said = f"learned in {parts + 1} parts (learn.activations); counts and seconds may be of the last alone"
            return replace(last, message="; ".join(filter(None, (last.message, said)))) if parts else last

        found = until_saved(left)
        tell({"model": found.model, "activations": found.activations, "evidence": found.evidence})
        tell({"functions": found.functions, "snapshot": found.snapshot, "held_back": found.held_back})
        return found


def until_saved(work: Callable[[], TrainingReport]) -> TrainingReport:
    """Return what *work* does, which is begun again as often as another run saved before it (`claims.Outdated`)."""
    attempt = 0
    while True:
        attempt, began = attempt + 1, time.monotonic()
        with contextlib.suppress(checkpoints.CheckpointConflict):
            return work()
        # Two that begin again at once would take the claim from each other for ever.
        time.sleep(random.uniform(0.0, attempt * (time.monotonic() - began)))


def _pass(
    held: Store,
    settings: Settings,
    cluster: str,
    now: Callable[[], datetime],
    progress: Callable[[int, int], None],
) -> int:
    """Learn, part by part, what is too much to learn from together, until the rest is not; count the parts."""
    known = held.read(lambda con: checkpoints.read_header(con, cluster))
    closed, beyond = 0 if known is None else known.closed, None
    parts = 0

    def following(con: DuckDBPyConnection) -> training_plan.Chunk | None:
        return training_plan.next_chunk(con, cluster, now(), settings, beyond)

    while (next_part := held.read(following)) is not None:
        _once(held, settings, cluster, now, False, progress, next_part)
        allocator.release_memory(cycles=True)
        training_plan.compact_checkpoint(held, cluster, settings, training_plan.training_options(settings).memory)
        known = held.read(lambda con: checkpoints.read_header(con, cluster))
        # A full fit cuts blocks by evidence, of which there is less than was counted: one may end an hour later.
        beyond = next_part.closed if known is None or known.closed <= closed else None
        closed = closed if known is None else known.closed
        parts += 1
    return parts


def _once(
    held: Store,
    settings: Settings,
    cluster: str,
    now: Callable[[], datetime],
    full: bool,
    progress: Callable[[int, int], None],
    part: training_plan.Chunk | None = None,
) -> TrainingReport:
    started = now()
    at, come = (started, None) if part is None else (part.until, started)

    def prepare(con: DuckDBPyConnection) -> tuple[Plan, windows.PartialWindow]:
        begins = training_plan.begins(con, cluster, at, settings) if part is None else part.since
        made = training_plan.plan_training(
            con, cluster, at, settings, code_version(), full=full, come=come, begins=begins
        )
        return made, _begun(con, cluster, made)

    plan, begun = held.read(prepare)
    name = f"{at.astimezone(UTC):%Y%m%dT%H%M%S}{at.microsecond // 1000:03d}Z"
    plan, learned, claim = _learned(held, settings, cluster, plan, begun, name, progress)
    del begun
    return conclude(held, settings, cluster, plan, learned, name, (started, now()), claim)


def conclude(
    held: Store,
    settings: Settings,
    cluster: str,
    plan: Plan,
    learned: TrainingResult,
    name: str,
    times: tuple[datetime, datetime],
    claim: Claim | None = None,
) -> TrainingReport:
    """Save and publish what any engine learned from one time to the other; return what is said of it. *claim*: see
    `saving.saved`."""
    model, promotion, snapshot = save_result(held, settings, cluster, plan, learned, name, times, claim)
    outcome = _outcome(cluster, model, plan.span, learned, snapshot, (times[1] - times[0]).total_seconds())
    again = f"learned in full: {plan.retold}" if plan.retold else ""
    message = "; ".join(filter(None, (_stays(model, learned), again, outcome.message, promotion.message)))
    return replace(outcome, message=message, held_back=promotion.reason)


def _learned(
    held: Store,
    settings: Settings,
    cluster: str,
    plan: Plan,
    begun: windows.PartialWindow,
    name: str,
    progress: Callable[[int, int], None],
) -> tuple[Plan, TrainingResult, Claim | None]:
    """Return the candidate, the plan with the reason that turned out, and under which claim bodies of its state are
    written already: the one place where a model is made."""
    chosen = run_options(settings, name, plan)
    if plan.state is not None and plan.newest is not None and not plan.reason:
        carried = PreviousModel(plan.tables, plan.newest.metrics)
        inputs = _inputs(held, cluster, plan, begun)
        found = fit_increment(inputs, chosen, plan.state, carried, passing=plan.passing)
        if isinstance(found, TrainingResult):
            reason = f"newer history: {_news(found, plan.newest)}"
            return replace(plan, reason=reason, state=plan.state.header_only()), found, None
        reason = found
        del inputs, carried

        def prepare(con: DuckDBPyConnection) -> tuple[Plan, windows.PartialWindow]:
            made = training_plan.plan_full_fit(con, cluster, plan, reason, settings)
            return made, _begun(con, cluster, made)

        plan, begun = held.read(prepare)
    before = None
    try:
        before = None if plan.state is None else checkpoints.filled(held, cluster, plan.state)
    except checkpoints.CheckpointDamaged as error:
        plan = replace(plan, reason=training_plan.lost(error))
    plan = replace(plan, state=None if before is None else before.header_only())
    unchanged = partial(checkpoints.unchanged, cluster=cluster, serial=plan.serial)
    with (
        allocator.roomy(held, begun.estimated_activations) as meanwhile,
        beside.writing(meanwhile, cluster) as keep,
        beside.Bodies(meanwhile, cluster, name, plan.state, unchanged) as ahead,
    ):
        chosen = run_options(settings, name, plan)
        learned = fit_full(_inputs(meanwhile, cluster, plan, begun), chosen, progress, before, keep, ahead.begin)
        return plan, learned, ahead.claim()


def _begun(con: DuckDBPyConnection, cluster: str, plan: Plan) -> windows.PartialWindow:
    return windows.begin_window_read(con, cluster, Window(plan.first, plan.span.until))


def _inputs(held: Store, cluster: str, plan: Plan, begun: windows.PartialWindow) -> TrainingData:
    tables = windows.finish_window_read(held, cluster, begun)
    allocator.release_memory(
        cycles=bool(plan.reason)
    )  # what DuckDB needed to look through a long history, or an increment
    return TrainingData(
        **tables, since=to_micros(plan.since), until=to_micros(plan.span.until), settled=to_micros(plan.settled)
    )


def _news(learned: TrainingResult, newest: models.Model) -> str:
    if (more := learned.metrics["evidence"] - newest.metrics["evidence"]) > 0:
        return f"{more:,} activations more"
    return "days were closed" if learned.checkpoint is not None else "how busy functions were in the last hour"


def join_decision_outcomes(store: Store, at: datetime) -> int:
    """Join decisions with the nodes that their pods got and how these fared; returns how many have a pod."""
    return store.write(lambda con: decisions.update_outcomes(con, at))


def apply_retention(settings: Settings, store: Store, at: datetime) -> Mapping[str, int]:
    """Delete what is older than the settings keep; returns the number of rows by table."""
    kept = settings.store
    spans = queries.Retention(
        kept.retain_usage, kept.retain_activations, kept.retain_placements, kept.retain_decisions
    )
    return store.write(lambda con: queries.apply_retention(con, at, spans))


def list_clusters(settings: Settings, store: Store) -> list[str]:
    """Return the clusters to learn from: those configured, and those of which there is imported history."""
    configured = [cluster.name for cluster in settings.clusters]
    known = store.read(windows.list_clusters)
    return configured + [name for name in known if name not in configured]


def run_options(settings: Settings, name: str, plan: Plan) -> TrainingOptions:
    return replace(
        training_plan.training_options(settings, holdout=plan.holdout),
        model=name,
        code_version=code_version(),
        use_since_us=None if plan.use_since is None else to_micros(plan.use_since),
    )


def _outcome(
    cluster: str, model: models.Model, span: Window, learned: TrainingResult, snapshot: Snapshot, seconds: float
) -> TrainingReport:
    metrics = learned.metrics
    return TrainingReport(
        cluster=cluster,
        model=model.model,
        snapshot=snapshot.version,
        window_start=model.window_start or span.since,
        window_end=model.window_end or span.until,
        activations=metrics["activations"],
        evidence=metrics["evidence"],
        functions=metrics["functions"],
        pairs=metrics["pairs"],
        attribution=learned.attribution,
        message=_missing(learned),
        seconds=seconds,
        changed=learned.changed,
    )


def _stays(model: models.Model, learned: TrainingResult) -> str:
    """Say that no model was made, "" where one was."""
    at = model.created.astimezone(UTC)
    return "" if learned.changed else f"nothing new since model {model.number} was learned, {format_minute(at)} UTC"


def _missing(learned: TrainingResult) -> str:
    """Say why nothing, or little, is known."""
    metrics = learned.metrics
    if not metrics["activations"]:
        return "no activations in the window: nothing is known"
    if not metrics["evidence"]:
        if without := describe_unattributed(learned.attribution):
            return f"{without}: {UNATTRIBUTED_HINT}"
        return "no successful activation could be placed on a node: nothing is known of interference"
    if metrics["functions"] < 2:
        return "only one function ran: what can be known is of its runs beside each other alone"
    unfitted = metrics.get("unfitted", {})
    if not metrics["pairs"].get("observed") and sum(unfitted.values()) >= metrics["functions"]:
        reasons = ", ".join(f"{count} {reason}" for reason, count in sorted(unfitted.items()))
        return f"no function can be estimated (functions by reason: {reasons}): every pair is unknown"
    if not metrics["pairs"].get("observed"):
        return "no pair has been seen together long enough: every pair is unknown"
    differ = metrics.get("disagreements", [])
    if differ:
        first, more = differ[0], f" and {len(differ) - 1} more" if len(differ) > 1 else ""
        return (
            f"{first['function']}: its workflow declares {first['resource']} {first['declared']}, "
            f"measured is {first['measured']}{more}: the measured class is used"
        )
    return ""
