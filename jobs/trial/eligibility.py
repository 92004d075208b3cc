"""Predicts from the model which pods a trial can enrol, and explains what to do if it can enrol none.

A trial enrols only pods that would get learned terms. The checks here mirror the conditions of the rules
``interference`` and ``added_time`` for a whole scope. They only produce messages: the webhook decides about each pod,
and only it sees which running pods have opted out of advice.
"""

from collections.abc import Collection
from dataclasses import dataclass
from datetime import datetime
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from featurestore.records.trials import Trial
from featurestore.records.verdicts import Verdict
from featurestore.snapshot import Snapshot, iter_rows
from featurestore.store.engine.database import Store
from interference.registry.snapshot_builder import load_or_upgrade_snapshot
from jobs.config import Settings
from jobs.config.client_factories import build_policy
from pipeline.errors import ColocationError
from pipeline.formats import format_minute
from pipeline.workload_names import WorkloadName
from rules.affinity.pod_terms import find_term_obstacle
from rules.view.cpu_work import MIN_WINDOWS
from rules.view.function_arrays import namespace_of
from rules.view.snapshot_conversion import read_workloads, select_cluster
from rules.webhook_status import find_function_namespaces

_MAX_NAMES: Final = 3


@dataclass(frozen=True, slots=True)
class Eligibility:
    """The workloads whose pods a trial can enrol, and the problems that exclude others.

    Attributes:
        workloads: The workloads and functions in the trial's scope whose new pods can get learned terms.
        problems: Why other pods get none, or why the trial cannot show a gain. Each is a clause with its remedy.
    """

    workloads: tuple[str, ...] = ()
    problems: tuple[str, ...] = ()

    def describe_workloads(self) -> str:
        """Say which pods take part, or return an empty string if none is known."""
        return f"New pods of {_list_names(self.workloads)} take part." if self.workloads else ""

    def explain_empty_trial(self) -> str:
        """Explain why no pod has been enrolled, and what to do."""
        if not self.workloads:
            causes = (f"{problem[0].upper()}{problem[1:]}." for problem in self.problems)
            return " ".join(("No pod has been enrolled.", *causes))
        return (
            f"No pod has been enrolled. {self.describe_workloads()} Running pods do not, so wait for new ones or"
            " restart a workload. If colocate decisions does not list the new pods, check that the API server calls"
            " the webhook."
        )


def check_eligibility(settings: Settings, trial: Trial, now: datetime) -> Eligibility:
    """Check the trial's scope against the published snapshot. A missing or unreadable snapshot is a problem."""
    if not settings.store.snapshot.exists():
        return Eligibility(problems=("there is no model yet; run colocate collect, then colocate learn",))
    store = Store(settings.store.path, settings.store.deadline)
    try:
        snapshot = load_or_upgrade_snapshot(store, settings.store.snapshot, now)
    except ColocationError as error:
        return Eligibility(problems=(f"the model cannot be read: {error}",))
    if now - snapshot.created > settings.advice.stale_after:
        problem = (
            f"the snapshot of {format_minute(snapshot.created)} UTC is older than advice.stale_after, so no pod gets"
            " placement advice; run colocate learn"
        )
        return Eligibility(problems=(problem,))
    return _check_scope(settings, snapshot, trial)


def _check_scope(settings: Settings, snapshot: Snapshot, trial: Trial) -> Eligibility:
    tables = select_cluster(snapshot, trial.cluster)
    workloads = read_workloads(tables)
    pairs = _list_confident_pairs(tables["pairs"], settings)
    function_namespaces = find_function_namespaces(tables["placements"])
    policy = build_policy(settings, trial.cluster)

    def namespaces_of(name: str) -> Collection[str]:
        # A function's name has its OpenWhisk namespace. If it has no pod now, its next one could be in any namespace.
        return {namespace_of(name)} if name in workloads.names else function_namespaces.get(name, {trial.namespace})

    def is_in_scope(name: str) -> bool:
        namespaces = set(namespaces_of(name)) - set(settings.advice.excluded_namespaces)
        return trial.namespace in namespaces if trial.namespace else bool(namespaces)

    steered: set[str] = set()
    if not policy.scheduler_packs:
        steered = set(filter(is_in_scope, workloads.names & _list_measured(tables["workload_cpu"])))
    eligible = set(steered)
    unlisted: set[str] = set()
    obstacles: set[str] = set()
    for name, other in (*pairs, *(pair[::-1] for pair in pairs)):
        if not is_in_scope(name):
            continue
        if other not in workloads.names:
            eligible.add(name)
            continue
        home = namespace_of(other)
        for namespace in {trial.namespace} if trial.namespace else namespaces_of(name):
            obstacle, setting = find_term_obstacle(namespace or home, other, (home,), workloads, policy)
            if setting == "advice.across_namespaces":
                unlisted.add(namespace)
            elif obstacle:
                obstacles.add(obstacle)
            else:
                eligible.add(name)

    problems = sorted(obstacles)[:_MAX_NAMES]
    if unlisted:
        problems.append(
            f"pods in {_list_names(unlisted)} get no terms against workloads in other namespaces; add"
            f" {', '.join(sorted(unlisted))} to the setting advice.across_namespaces and restart the advisor"
        )
    victims = {victim for victim, _ in pairs}
    if not steered and not any(map(is_in_scope, victims)):
        elsewhere = {namespace for victim in victims for namespace in namespaces_of(victim)}
        problems.append(_explain_no_victim(trial, elsewhere - set(settings.advice.excluded_namespaces)))
    return Eligibility(tuple(sorted(eligible)), tuple(problems))


def _list_measured(usage: pa.Table) -> set[str]:
    """Return the workloads whose CPU usage is known well enough to steer their pods away from costly nodes."""
    names = usage.filter(pc.field("windows") >= MIN_WINDOWS)["workload"].to_pylist()
    return {name for name in names if WorkloadName.parse(name).kind != "daemonset"}


def _list_confident_pairs(pairs: pa.Table, settings: Settings) -> list[tuple[str, str]]:
    """Return the victim and the aggressor of each pair that is certain and large enough for anti-affinity."""
    is_found = pc.field("verdict") == Verdict.FOUND.value
    is_large = pc.field("slowdown") >= settings.learn.min_effect
    rows = iter_rows(pairs.filter(is_found & is_large), ("victim", "aggressor"))
    return [(row["victim"], row["aggressor"]) for row in rows]


def _explain_no_victim(trial: Trial, elsewhere: Collection[str]) -> str:
    scope = f"namespace {trial.namespace}" if trial.namespace else "this cluster"
    problem = f"the model knows of no workload in {scope} that a neighbour slows down"
    if trial.namespace and elsewhere:
        return f"{problem}; start the trial in a Kubernetes namespace that has victims: {_list_names(elsewhere)}"
    return (
        f"{problem}; wait until colocate interference lists a pair with the verdict found,"
        " and run colocate doctor to see whether data is missing"
    )


def _list_names(names: Collection[str]) -> str:
    more = f" and {len(names) - _MAX_NAMES:,} more" if len(names) > _MAX_NAMES else ""
    return ", ".join(sorted(names)[:_MAX_NAMES]) + more
