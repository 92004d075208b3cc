"""The summary of a training run that is shown to the user."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Any

from featurestore.records.interference_classes import describe_classifier
from featurestore.records.sampling import describe_sampling
from featurestore.records.verdicts import PairStatus
from featurestore.schemas import WINDOW_EXPLANATIONS, describe_usable_share
from interference.registry.models import WINDOWS_METRIC, Model
from interference.training.acceptance import HeldBack
from pipeline.formats import format_minute

#: The usable share of the activations is mentioned if it is lower than this.
_REPORTED_BELOW = 0.99
_WAITING_WINDOWS = "the new windows are fitted within an hour, or at once with colocate learn --full"
OUT_OF_TIME_MESSAGE = (
    "the training ran out of time, and the next one continues its fits; if this recurs, raise schedule.job_limit or"
    " the CPU request"
)


@dataclass(frozen=True, slots=True)
class TrainingReport:
    """The outcome of a training run. The field names are those of ``colocate learn -o json``.

    Attributes:
        cluster: The cluster that was trained.
        model: Name of the new model, or of the previous one if nothing changed.
        snapshot: Version of the published snapshot.
        period_start: Start of the model's training period.
        period_end: End of the model's training period.
        activations: Number of activations in the slices of the training period.
        training_rows: Number of training rows.
        functions: Number of functions.
        pairs: Number of (victim, aggressor) pairs by status, such as observed or unknown.
        attribution: Number of activations by the method that determined their node.
        message: Warnings for the user, or "".
        seconds: Duration of the fit.
        held_back: Why the model is not active: "pinned" (another one is) or "empty" (it has no pairs), else "".
        changed: Whether a new model was saved.
        windows: Number of latency and usage windows that the model is based on.
        workloads: Number of workloads in those windows.
        assessed: How many of those workloads were assessed as victims.
        classifier: The cross-validated accuracy of the predicted classes, or "" if it was not tested.
        behind: Whether the run ran out of time, and left fits for the next one.
    """

    cluster: str
    model: str
    snapshot: str
    period_start: datetime
    period_end: datetime
    activations: int
    training_rows: int
    functions: int
    pairs: Mapping[str, int]
    attribution: Mapping[str, float]
    message: str
    seconds: float
    held_back: str = ""
    changed: bool = True
    windows: int = 0
    workloads: int = 0
    assessed: int = 0
    classifier: str = ""
    behind: bool = False

    def with_unmatched_logs(self, count: int) -> TrainingReport:
        """Return the report with a note on the logged pods that could not be used, if there are any."""
        note = f"{count:,} pod names in the invoker logs match no recorded placement and were not used"
        return replace(self, message=_join(self.message, note)) if count else self

    def with_missing_pods(self, cold_starts: int, pods: int) -> TrainingReport:
        """Return the report with a warning if there are clearly more cold starts than recorded pods."""
        note = (
            f"{cold_starts:,} cold starts but only {pods:,} recorded pods: the placements are incomplete, so inferred"
            " nodes can be wrong and slowdowns too low; collect or import the placements of all pods"
        )
        return replace(self, message=_join(self.message, note)) if cold_starts > 1.05 * pods + 2 else self


def build_report(
    metrics: Mapping[str, Any],
    model: Model,
    held_back: HeldBack,
    snapshot_version: str,
    duration: timedelta,
    *,
    changed: bool,
    is_behind: bool = False,
    has_waiting_windows: bool = False,
) -> TrainingReport:
    """Summarize a training run for the user. `model` is the new model, or the previous one if nothing changed."""
    windows = metrics.get(WINDOWS_METRIC, {})
    problems = [_describe_data_problem(metrics)] if metrics["activations"] or not windows else []
    if is_behind:  # The data that was not fitted yet may have none of these problems.
        problems = []
    problems.append(": ".join(filter(None, describe_usable_share(metrics["attribution"], _REPORTED_BELOW))))
    problems += _describe_window_problems(windows, metrics["pairs"])
    problems += describe_sampling(metrics.get("sampling", {}))
    if left_out := metrics.get("left_out"):
        problems.append(
            f"{left_out:,} activations were left out, because more than learn.activations started in one second"
        )
    if unused := metrics.get("unused_classes"):
        problems.append(f"imported classes whose function has not run yet: {len(unused):,}, such as {unused[0]}")
    return TrainingReport(
        cluster=model.cluster,
        model=model.model,
        snapshot=snapshot_version,
        period_start=model.period_start or model.created,
        period_end=model.period_end or model.created,
        activations=metrics["activations"],
        training_rows=metrics["training_rows"],
        functions=metrics["functions"],
        pairs=metrics["pairs"],
        attribution=metrics["attribution"],
        message=_join(
            _describe_progress(metrics, model, changed=changed or has_waiting_windows, is_behind=is_behind),
            _WAITING_WINDOWS if has_waiting_windows else "",
            *metrics.get("damage", ()),
            *problems,
            held_back.message,
        ),
        seconds=duration.total_seconds(),
        held_back=held_back.reason,
        changed=changed,
        windows=windows.get("rows", 0),
        workloads=windows.get("workloads", 0),
        assessed=windows.get("assessed", 0),
        classifier=_describe_classifier(metrics),
        behind=is_behind,
    )


def _describe_progress(metrics: Mapping[str, Any], model: Model, *, changed: bool, is_behind: bool) -> str:
    """Say why the run fitted nothing, or not everything."""
    if is_behind:
        return OUT_OF_TIME_MESSAGE
    if postponed := metrics.get("postponed"):
        return (
            f"{postponed:,} new activations are fitted when their slice has grown by a tenth, or within an hour;"
            " colocate learn --full fits them now"
        )
    if not changed:
        learned = format_minute(model.created.astimezone(UTC))
        return f"nothing new since model {model.number} was learned, {learned} UTC"
    return ""


def _join(*messages: str) -> str:
    return "; ".join(filter(None, messages))


def _describe_window_problems(windows: Mapping[str, Any], pairs: Mapping[str, int]) -> Iterator[str]:
    """Describe what limits the estimates from latency and usage windows, given their entry in the model's metrics."""
    if not windows:
        return
    if pairs.get(PairStatus.OBSERVED):
        return
    if windows["assessed"]:
        yield "no pair of workloads can be estimated yet; colocate interference VICTIM AGGRESSOR says what is missing"
    elif windows["unassessed"].get("too_little_history"):
        yield "no workload could be checked yet, because the history is too short"
    else:
        code = max(windows["unassessed"], key=windows["unassessed"].get, default="too_little_history")
        reason = WINDOW_EXPLANATIONS.get(code, code)
        yield f"no workload could be checked, usually because {reason}; colocate workloads has details"


def _describe_data_problem(metrics: Mapping[str, Any]) -> str:
    """Describe the most important limitation of the training data, or return "" if there is none."""
    if not metrics["activations"]:
        return "no activations or windows to learn from; collect or import some first"
    if not metrics["training_rows"]:
        if describe_usable_share(metrics["attribution"])[0] or metrics.get("sampling", {}).get("distorted"):
            return ""  # These are reported separately.
        return "no successful activation could be placed on a node, so interference cannot be estimated"
    if metrics["functions"] < 2:
        return "the window contains only one function, so only self-interference can be estimated"
    if not metrics["pairs"].get(PairStatus.OBSERVED):
        unfitted = metrics.get("unfitted", {})
        result = "no pair is measured" if metrics["pairs"].get(PairStatus.PREDICTED) else "every pair is unknown"
        if sum(unfitted.values()) >= metrics["functions"]:
            reasons = ", ".join(f"{count} {reason}" for reason, count in sorted(unfitted.items()))
            return f"no function can be estimated (functions by reason: {reasons}), so {result}"
        return f"no pair has overlapped often enough, so {result}"
    if mismatches := metrics.get("disagreements", []):
        first = mismatches[0]
        others = f" (and {len(mismatches) - 1} more)" if len(mismatches) > 1 else ""
        return (
            f"{first['function']}: its workflow declares {first['resource']} {first['declared']}, "
            f"but {first['measured']} was measured{others}; the measured class is used"
        )
    return ""


def _describe_classifier(metrics: Mapping[str, Any]) -> str:
    if accuracy := describe_classifier(metrics.get("classifier", {})):
        return accuracy
    if metrics.get("training_rows"):
        return "Classifier: too few functions of each class have been measured to test its accuracy."
    return ""
