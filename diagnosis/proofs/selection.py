"""Choose the change against which each finding is tested, and remember what the plan had promised for it."""

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import cache
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from diagnosis.harm.course import Course
from diagnosis.harm.loss_rows import index_subjects, select_causes
from diagnosis.harm.traffic import Measurements
from diagnosis.place.dependencies import group_callers
from diagnosis.proofs.changes import ROLLOUT, is_undone, read_sizes, select_changes
from diagnosis.proofs.comparison import FixTest
from featurestore.records.actions import Action, ActionKind
from featurestore.records.causes import Cause
from featurestore.records.findings import Dependency, Finding, Findings
from featurestore.records.hourly_loss import DAY, HOUR, floor_hour
from featurestore.records.incidents import Incident
from featurestore.records.memory import Memory
from featurestore.records.proofs import ChangeKind, FixVerdict, KnownChange, Promise, Proof, Reference, Value

#: The most changes that are tested: of the newest deliberate ones, and of the others that follow the last harm.
_MAX_ATTEMPTS: Final = 3
_SEPARATIONS: Final = (ActionKind.SEPARATE, ActionKind.DEDICATE_NODES, ActionKind.BATCH_POOL, ActionKind.DRAIN_NODE)
#: The kinds of actions of which a change may be the result. Settings may be that of any other kind.
_ACTIONS: Final = {
    ChangeKind.SEPARATION: _SEPARATIONS,
    ChangeKind.NEW_NODE: (ActionKind.ADD_NODES,),
    ChangeKind.SCALING: (ActionKind.ADD_REPLICAS,),
}

#: Returns the remedy that the cluster shows for a finding, given the sizes at its last harm and the present ones.
FindRemedy = Callable[[Finding, Mapping[str, float], Mapping[str, float]], KnownChange | None]


class FixTests:
    """Builds the `FixTest` of each of some findings, given their courses by ID and the whole cluster's evidence."""

    def __init__(
        self,
        findings: Findings,
        courses: Mapping[str, Course],
        loss: pa.Table,
        incidents: Iterable[Incident],
        cluster: Measurements,
    ) -> None:
        self._courses = courses
        self._cluster = cluster
        self._read_traffic = cache(cluster.read_traffic)
        self._callers = group_callers(findings)
        self._loss = select_causes(loss.filter(pc.field("last_seen").is_valid()), list(Cause)).combine_chunks()
        subjects, self._subject = index_subjects(self._loss)
        self._positions = {subject: position for position, subject in enumerate(subjects)}
        self._incidents = defaultdict[str, list[Incident]](list)
        for incident in incidents:
            for name in {each.workload for each in incident.victims} | {each.workload for each in incident.culprits}:
                self._incidents[name].append(incident)

    def build(self, finding: Finding) -> FixTest:
        """Return a finding's test. A call that only the caller reports has no say in it."""
        loss = self._loss.take(np.flatnonzero(self._subject == self._positions.get(finding.subject, -1)))
        callers = [each for each in self._callers.get(finding.id, ()) if each.is_confirmed]
        callers.sort(key=lambda each: each.request_s or 0.0, reverse=True)
        incidents = {
            each.id: each for name in (finding.victim, finding.subject.aggressor) for each in self._incidents[name]
        }
        course = self._courses[finding.id]
        return FixTest(
            finding,
            course,
            loss,
            callers[:_MAX_ATTEMPTS],
            self._cluster,
            list(incidents.values()),
            self._read_traffic,
        )

    def measure_reference(self, finding: Finding, proof: Proof | None) -> Reference | None:
        """Return a finding's ``before``, from which a later scan can test a change."""
        # After a partial fix, the next change is compared with what that has left.
        since = proof.change.at if proof and proof.verdict is not FixVerdict.TOO_EARLY else None
        before = None if isinstance(finding, Dependency) else self.build(finding).measure_before(since, None)
        return before or (proof.before if proof else finding.before)


@dataclass(frozen=True)
class Prover:
    """Finds the proof of each finding.

    Attributes:
        tests: The tests.
        memory: The present changes and settings, with the earlier proofs and chosen fixes.
        find_remedy: Reads the remedies that are in place.
        has_api: Whether it can see the cluster's objects.
        unfelt: The IDs of the findings with too little harm to notice. Only deliberate changes are tested for them.
    """

    tests: FixTests
    memory: Memory
    find_remedy: FindRemedy
    has_api: bool
    unfelt: Collection[str] = ()

    def prove(self, findings: Sequence[Finding]) -> dict[str, Proof | None]:
        """Return the proof of each finding by ID. Inherited delay gets that of its origin."""
        own = [each for each in findings if not (isinstance(each, Dependency) and each.linked_id)]
        proofs = {**self.memory.proofs, **{finding.id: self._prove(self.tests.build(finding)) for finding in own}}
        return {each.id: proofs.get(getattr(each, "linked_id", "") or each.id) for each in findings}

    def _prove(self, test: FixTest) -> Proof | None:
        """Return the first change that has fixed a finding, or else the last one that was meant to."""
        finding = test.finding
        earlier = self.memory.proofs.get(finding.id)
        first_seen = test.course.first_seen
        changes = select_changes(finding, self.memory.changes, first_seen - HOUR) if first_seen else []
        attempts = []
        for change in self._list_candidates(test, changes, earlier):
            proof = self._test(test, change, changes, earlier)
            if proof and proof.verdict is FixVerdict.FIXED:
                return proof
            if proof:
                attempts.append(proof)
        return max(attempts, key=lambda proof: (proof.change.is_deliberate, proof.change.at), default=None)

    def _list_candidates(
        self, test: FixTest, changes: Sequence[KnownChange], earlier: Proof | None
    ) -> list[KnownChange]:
        finding = test.finding
        last_harm = test.course.last_seen and test.course.last_seen - ROLLOUT
        since_harm = [each for each in self.memory.changes if last_harm is None or each.at > last_harm]
        settings = self.memory.settings
        remedy = self.find_remedy(finding, read_sizes(finding, settings, since_harm), read_sizes(finding, settings))
        if remedy and remedy.kind is ChangeKind.REMOVAL:  # The API does not say when an object was deleted.
            remedy = replace(remedy, at=test.find_end_of_culprit() or test.course.last_seen or remedy.at)
        if remedy:
            changes = _add_remedy(changes, remedy, last_harm, earlier)
        deliberate = [each for each in changes if each.is_deliberate][-_MAX_ATTEMPTS:]
        is_worth_testing = finding.id not in self.unfelt or finding.before or earlier
        others = [
            each for each in changes if is_worth_testing and not (each.is_deliberate or self._is_autoscaled(each))
        ]
        latest = [each for each in others if each.kind is not ChangeKind.REVISION][-1:]
        since_end = [each for each in others if last_harm is None or each.at >= last_harm][:_MAX_ATTEMPTS]
        others = since_end + [each for each in latest if each not in since_end]
        candidates = deliberate + sorted(others, key=lambda each: each.at)
        if earlier is None:
            return candidates
        same = [each for each in candidates if _is_same(each, earlier.change)]
        if not same and self._still_applies(earlier, remedy):
            same = [earlier.change]
        return same + [each for each in candidates if each not in same]

    def _is_autoscaled(self, change: KnownChange) -> bool:
        """Return whether a change is one of several scalings of a workload within a day."""
        return change.kind is ChangeKind.SCALING and any(
            (other.kind, other.target) == (change.kind, change.target)
            and timedelta(0) < abs(other.at - change.at) < DAY
            for other in self.memory.changes
        )

    def _still_applies(self, earlier: Proof, remedy: KnownChange | None) -> bool:
        """Return whether a change that is no candidate any more has not been rolled back."""
        change = earlier.change
        if change.target:
            is_stored = any((each.target, each.at) == (change.target, change.at) for each in self.memory.changes)
            return is_stored and not is_undone(change, self.memory.changes)
        was_tested = change.kind is ChangeKind.SETTINGS and earlier.verdict is not FixVerdict.TOO_EARLY
        return remedy is not None or was_tested or not self.has_api

    def _test(
        self, test: FixTest, change: KnownChange, changes: Sequence[KnownChange], earlier: Proof | None
    ) -> Proof | None:
        """Test a change. Return None if it preceded the harm, or was no attempt to fix it and has not ended it."""
        finding = test.finding
        course = test.course
        same = earlier if earlier and _is_same(change, earlier.change) else None
        if same and same.change.is_remedy and not change.is_remedy and (same.reliefs or not self.has_api):
            change = same.change
        awaited = earlier if earlier and (same or earlier.verdict is FixVerdict.TOO_EARLY) else None
        promise = (awaited.promise if awaited else None) or self._find_promise(finding, change, is_new=not same)
        is_attempt = change.is_deliberate or promise is not None
        has_ended_harm = course.last_seen is None or course.last_seen <= change.at + ROLLOUT
        if not (is_attempt or has_ended_harm):
            if same and same.verdict is FixVerdict.NOT_FIXED:
                return same
            if change.kind is ChangeKind.REVISION and not same:
                return None
        before = same.before if same else None
        if before is None:
            # The harm is that under the last settings that had any.
            starts = [each.at for each in reversed(changes) if each.is_deliberate and each.at < change.at]
            references = (test.measure_before(since, change.at) for since in (*starts[:_MAX_ATTEMPTS], None))
            before = next(filter(None, references), None)
        if before is None and not same and course.first_seen and course.first_seen > change.at + ROLLOUT:
            return None
        before = before or finding.before
        # Without a culprit, the load can be present for days without harm, so a calm says little.
        may_be_luck = not (change.is_remedy or (is_attempt and finding.subject.aggressor))
        if may_be_luck and (before is None or before.has_ended) and not same:
            return None
        has_moved = any(each.kind is ChangeKind.MOVE and each.at >= change.at - ROLLOUT for each in changes)
        proof = test.run(change, before, has_moved=has_moved, earlier=same)
        # A cluster makes the other changes all the time, so some of them precede a calm by chance.
        if proof.verdict is FixVerdict.FIXED:
            is_shown = bool(proof.reliefs or proof.is_apart or finding.disruptions)
            is_shown &= not (proof.is_apart and change.kind is ChangeKind.NEW_NODE)  # A move has parted them.
            # A later fit can move the last harm to the end of its hour.
            end_of_hour = floor_hour(change.at + ROLLOUT) + HOUR
            has_returned = course.last_seen is not None and course.last_seen > end_of_hour
            still_holds = same is not None and same.verdict is FixVerdict.FIXED and not has_returned
            has_result = (has_ended_harm and is_shown) or still_holds
        elif proof.verdict is FixVerdict.PARTLY_FIXED:  # Other nodes have other loads, which can pass for a relief.
            has_result = change.kind is ChangeKind.SCALING
        else:
            has_result = proof.verdict is FixVerdict.NOT_FIXED and change.kind is not ChangeKind.REVISION
        if not (is_attempt or has_result):
            return None
        later = [each for each in changes if each.is_deliberate and each.at >= change.at]
        joint = [each for each in later if not (_is_same(each, change) or test.could_test(change, before, each.at))]
        return replace(proof, promise=promise, joint_changes=joint)

    def _find_promise(self, finding: Finding, change: KnownChange, *, is_new: bool) -> Promise | None:
        """Return what the last plan expected of a change. A later plan was made for what the change had left."""
        if not is_new or any(_is_same(change, proof.change) for proof in self.memory.proofs.values()):
            return None
        for fix in self.memory.chosen_fixes:
            action = fix.action
            if finding.id in action.finding_ids and action.gain_share and _is_result(change, action, finding):
                return Promise(action.title, action.gain_share)
        return None


def _is_same(change: KnownChange, other: KnownChange) -> bool:
    return (change.target, change.at, change.kind) == (other.target, other.at, other.kind)


def _add_remedy(
    changes: Sequence[KnownChange], remedy: KnownChange, last_harm: datetime | None, earlier: Proof | None
) -> list[KnownChange]:
    """Mark the change since the last harm that has put a remedy in place, or else add the remedy as a change."""
    recent = [each for each in changes if each.kind is remedy.kind and (not last_harm or each.at > last_harm)]
    if recent:
        flags = {"is_restraint": remedy.is_restraint or recent[-1].is_restraint, "keeps_apart": remedy.keeps_apart}
        return [replace(each, is_remedy=True, **flags) if each in recent else each for each in changes]
    # Each later rollout would date it again.
    if earlier and earlier.change.description == remedy.description and remedy.kind is not ChangeKind.REMOVAL:
        remedy = earlier.change
    return sorted([*changes, remedy], key=lambda each: each.at)


def _is_result(change: KnownChange, action: Action, finding: Finding) -> bool:
    """Return whether a change is of the kind that an action advised, and has moved an advised setting its way."""
    if change.kind is not ChangeKind.SETTINGS:
        return action.kind in _ACTIONS.get(change.kind, ())
    if any(action.kind in kinds for kinds in _ACTIONS.values()):
        return False
    edited = dict(_list_edited(change, finding))
    if action.kind is ActionKind.RESTRAIN:
        culprit = finding.subject.aggressor
        return change.is_restraint or any(name == culprit and "request" not in field for name, field in edited)
    advised = {
        (each.target, field.removeprefix("cpu_")): value
        for each in action.changes
        for field, value in each.pod_resources.items()
    }
    if advised and edited:
        return any(_approaches(*edited[key], advised[key], key[1]) for key in advised.keys() & edited.keys())
    return not change.is_restraint and change.target in ("", *(each.target for each in action.changes))


def _list_edited(change: KnownChange, finding: Finding) -> Iterator[tuple[tuple[str, str], tuple[Value, Value]]]:
    """Yield each workload and setting of a change, with the old and the new value."""
    sides = {"victim": finding.victim, "aggressor": finding.subject.aggressor}
    for name, values in change.values.items():
        role, _, setting = name.partition("_")
        yield (change.target, name) if change.target else (sides[role], setting), values


def _approaches(old: Value, new: Value, advised: float, setting: str) -> bool:
    """Return whether a request or a limit has moved in the advised direction. A limit of 0 is none."""
    unset = math.inf if setting.endswith("limit") else 0.0
    before, after, goal = (float(each) or unset for each in (old, new, advised))
    return (after > before) == (goal > before)
