"""Choose a remedy for each cause, and rank the remedies by the time that they recover.

All findings of one aggressor are considered together. Each remedy that the cluster allows is an *option*, which
removes a share of each finding's slowdown. The best option is the one that recovers most, discounted by its
drawbacks. Each action is planned on the cluster that the earlier ones leave.
"""

import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

from msgspec.structs import replace

from featurestore.finding_records import Action, Change, CpuUsage
from featurestore.findings.ranking import RESOURCE_NAMES, format_change, format_cores, shorten_names
from featurestore.findings.records import (
    Finding,
    Findings,
    NoisyNeighbour,
)
from pipeline.errors import BadInput
from pipeline.objects import pod_from_mapping
from pipeline.objects.workloads import is_batch, is_valid_name
from rules.remedies.cpu_weights import Demand, predict_wait
from rules.remedies.edits import Blocked, Edit, keep_apart, read_cpu, set_cpu, sum_requests
from rules.remedies.rollout import Cluster, kind_of

MAX_ACTIONS: Final = 10
#: The values that requests and limits are rounded to, in cores.
_VALUES: Final = (
    0.01,
    0.025,
    0.05,
    0.1,
    0.15,
    0.2,
    0.25,
    0.3,
    0.35,
    0.4,
    0.5,
    0.6,
    0.8,
    1,
    1.5,
    2,
    3,
    4,
    6,
    8,
    12,
    16,
)
#: The discount for each remedy's drawbacks: reserved CPU, a lasting scheduling rule, lost throughput, or more nodes.
_DISCOUNTS: Final = {
    "raise_request": 0.8,
    "separate": 0.9,
    "dedicate_nodes": 0.25,
    "reduce_usage": 0.01,
}
#: Further discounts for each additional change, and for changes that cannot be applied as written.
_PER_CHANGE, _BY_HAND = 0.99, 0.5
#: Requests are raised to remove the first of these shares of the wait that the cluster has room for.
_TARGET_SHARES: Final = (0.9, 0.85, 0.825, 0.8, 0.775, 0.75, 0.7, 0.6, 0.5)
#: An option resolves a finding if it removes the first share. Earlier changes have done so if they removed the
#: second.
_MIN_SHARE, _RESOLVED_SHARE = 0.2, 0.6
_MAX_NAMES: Final = 3
#: Absurd values that the API server accepts, such as a surge of 400 digits, cost only the remedy that reads them.
_VALUE_ERRORS: Final = (BadInput, ArithmeticError, ValueError)

#: The kind, title and reason of the actions that have no patch, by cause.
_ADVICE: Final = {
    "slow_replica": (
        "move_replica",
        "Move the slow replicas of {} to other nodes.",
        "If they become faster there, the cause is the node or a steady neighbour on it.",
    ),
    "own_load": ("add_replicas", "Add replicas to {}, or scale up earlier.", "Latency rises with the request rate."),
    "shared_backend": (
        "check_backend",
        "Check the databases and services behind {}.",
        "Latency rises on all nodes at once, so moving pods will not help.",
    ),
    "shared_cause": (
        "check_backend",
        "Look for a disk, network link or backend that {} shares with other workloads.",
        "Latency rises while another workload is busy on any node, so moving pods will not help.",
    ),
}
_REASONS: Final = {
    "cpu_wait": "{victim} waits for a CPU: {evidence}. CPU requests decide who runs first.",
    "other": "{victim} does not mainly wait for a CPU: {evidence}. CPU requests would not help.",
    "unknown": "The data cannot tell whether {victim} waits for a CPU or competes for something else: {evidence}.",
}


class _Option(NamedTuple):
    """A remedy, and the share of the slowdown that it removes from each finding, by rank, and the new requests."""

    kind: str
    title: str
    shares: Mapping[int, float]
    edit: Edit
    cost: str
    requests: Mapping[str, float] = {}

    def share_of(self, finding: Finding) -> float:
        share = self.shares.get(getattr(finding, "rank", 0), 0.0)
        return share if share >= _MIN_SHARE else 0.0

    @property
    def is_by_hand(self) -> bool:
        return any(not change.command for change in self.edit.changes)


class _Step(NamedTuple):
    """The chosen option, the findings that it resolves, and the share of their cost that it recovers, if known."""

    option: _Option
    resolved: Sequence[Finding]
    share: float | None
    reason: str
    notes: Sequence[str] = ()

    @property
    def gain(self) -> float:
        return sum(map(_weigh, self.resolved)) * (self.share or 1e-3)


def add_plan(findings: Findings, cluster: Cluster | None = None) -> Findings:
    """Add the plan to the findings. Without the `cluster`, it has no patches and predicts no placement."""
    planner = _Planner(findings, cluster)
    usage = list(planner.usage.values())
    plan = [replace(action, rank=rank) for rank, action in enumerate(planner.list_actions(), 1)]
    return replace(findings, plan=plan, cpu_usage=usage, notes=[*planner.notes, *findings.notes])


def _weigh(finding: Finding) -> float:
    """Return the time that a finding costs. Those without one count for next to nothing, by their slowdown."""
    return max(_lost_s(finding), 1e-6 * max(finding.slowdown or 0.0, 0.01))


def _lost_s(finding: Finding) -> float:
    return (
        max(finding.latency_cost_s_per_day or 0.0, 0.0) if getattr(finding, "signal", "latency") == "latency" else 0.0
    )


def _share_on_node(finding: Finding) -> float:
    return max(1 - (finding.remote_slowdown or 0.0) / max(finding.slowdown or 0.0, 1e-9), _MIN_SHARE)


def _wait_share(finding: Finding) -> float:
    return finding.contention.wait_share if finding.contention else 0.0


def _list_victims(findings: Iterable[Finding]) -> list[str]:
    return list(dict.fromkeys(name for each in findings for name in each.victims))


def _round_up(cores: float) -> float:
    return next((value for value in _VALUES if value >= cores), float(round(cores)))


class _Planner:
    """Holds the cluster, the requests and the unresolved findings as the actions so far leave them."""

    def __init__(self, findings: Findings, cluster: Cluster | None) -> None:
        self.findings = findings
        self.cluster = cluster
        self.names = shorten_names(findings)
        #: The request of a whole pod, by the workload and the request that the metrics show for that pod.
        self.pod_requests: dict[tuple[str, float], float] = {}
        self.drained: set[str] = set()
        # More weight for a workload that is an aggressor itself would hurt its own victims.
        self.harmful = {each.aggressor for each in findings.findings if _wait_share(each)}
        self.usage = {usage.workload: self._refresh(usage) for usage in findings.cpu_usage}
        self.rejections: dict[str, str] = {}
        outcomes = findings.baseline.outcomes if findings.baseline else ()
        fixed = {(each.cause, each.victim, each.aggressor, each.node) for each in outcomes if each.verdict == "fixed"}
        self.open = [
            each
            for each in (*findings.findings, *findings.other_causes)
            if each.subject not in fixed and not self._is_remedied(each)
        ]
        self.notes: list[str] = []
        if remedied := len(findings.findings) + len(findings.other_causes) - len(self.open):
            self.notes.append(f"The plan omits {remedied:,} of the findings, whose cause is remedied or gone.")

    def list_actions(self) -> Iterator[Action]:
        """Yield the action with the largest gain, apply it, and repeat."""
        for _ in range(MAX_ACTIONS):
            groups: dict[tuple[str, str], list[Finding]] = {}
            for each in self.open:
                is_joint = each.cause in (*_ADVICE, "overcommitted_node")
                subject = "" if is_joint else each.subject.aggressor or each.subject.node or each.victim
                groups.setdefault((each.cause, subject), []).append(each)
            best: _Step | None = None
            for group in sorted(groups.values(), key=lambda group: -sum(map(_weigh, group))):
                if best and best.gain >= sum(map(_weigh, group)):
                    break
                self.rejections = {}
                step = self._plan_neighbour(group) if group[0].subject.aggressor else self._plan_other(group)
                best = step if not best or step.gain > best.gain else best
            if best is None:
                return
            yield self._apply(best)
        if self.open:
            self.notes.append(f"The plan ends after {MAX_ACTIONS} actions. Apply them, then scan again for the rest.")

    def _apply(self, step: _Step) -> Action:
        """Continue from the result of a step, and describe it."""
        option = step.option
        resolved = step.resolved
        reserved = 0.0
        self.cluster, self.open = option.edit.cluster, [each for each in self.open if each not in resolved]
        self.drained |= {each.node for each in resolved if option.kind == "drain_node" and not option.is_by_hand}
        for name, request in option.requests.items():
            reserved += (request - (self.usage[name].request_cores or 0.0)) * self.usage[name].pods
            self.usage[name] = replace(self.usage[name], request_cores=request)
        return Action(
            kind=option.kind,
            title=option.title,
            reason=step.reason,
            victims=_list_victims(resolved),
            findings=[each.rank for each in resolved if isinstance(each, NoisyNeighbour)],
            gain_s_per_day=(step.share or 0.0) * sum(map(_lost_s, resolved)) or None,
            gain_share=step.share,
            cost=f"Reserves {format_cores(reserved)} more CPU in total." if reserved > 0 else option.cost,
            reserved_cores=round(reserved, 3),
            changes=[replace(change, summary=self._shorten(change.summary)) for change in option.edit.changes],
            restarts=list(option.edit.restarts),
            notes=[self._shorten(note) for note in dict.fromkeys((*option.edit.notes, *step.notes))],
        )

    def _refresh(self, usage: CpuUsage) -> CpuUsage:
        """Take the request and the limit from the workload's template, which is more recent than the windows."""
        if not self.cluster or not (manifest := self.cluster.next_pod(usage.workload)):
            return usage
        limits = [cpu["limits"] for cpu in read_cpu(self.cluster, usage.workload).values() if "limits" in cpu]
        request = pod_from_mapping(manifest).requests.get("cpu", 0.0)
        # The metrics of kube-state-metrics omit init containers, including sidecars.
        self.pod_requests[usage.workload, round(sum_requests(manifest["spec"].get("containers", [])), 3)] = request
        if any(each.aggressor == usage.workload for each in self.findings.findings):
            # One new pod with a small request must not pass for a remedy while the others keep theirs.
            pods = self.cluster.state.pods.get(usage.workload, ())
            request = max([request, *(pod.record.requests.get("cpu", 0.0) for pod in pods)])
        return replace(usage, request_cores=request, limit_cores=limits[0] if limits else None)

    def _is_remedied(self, finding: Finding) -> bool:
        """Return whether the workloads have changed since the finding was measured, in a way that resolves it."""
        victim = finding.subject.victim
        aggressor = finding.subject.aggressor
        if self.cluster and any(map(self.cluster.is_deleted, (victim, aggressor))):
            return True
        if self.cluster and finding.cause in ("slow_node", "slow_replica"):
            return self.cluster.view.nodes.index.keys().isdisjoint(finding.node.split(", "))
        if finding.cause == "cpu_limit" and finding.reference and victim in self.usage:
            # The windows have the sum of all containers' limits, which a sidecar can dominate.
            total = next(each.limit_cores or 0.0 for each in self.findings.cpu_usage if each.workload == victim)
            limit = self.usage[victim].limit_cores or 1e9
            return max(limit, total) - (finding.reference.limit_cores or 1e9) > limit / 3
        if aggressor and self._predict_share(finding, {}) >= _RESOLVED_SHARE * _wait_share(finding) > 0:
            return True
        if not aggressor or not self.cluster or is_batch(aggressor):
            return False
        is_apart = not self.cluster.find_shared_nodes(victim, [aggressor])
        return is_apart and bool(self.cluster.is_kept_apart(victim, aggressor))

    def _shorten(self, text: str) -> str:
        for name in sorted((name for name in self.names if name and name in text), key=len, reverse=True):
            text = text.replace(name, self.names[name])
        return text

    def _list(self, workloads: Iterable[str]) -> str:
        names = [self.names.get(name, name) for name in dict.fromkeys(workloads)]
        if len(names) > _MAX_NAMES:
            names[_MAX_NAMES - 1 :] = [f"{len(names) - _MAX_NAMES + 1:,} more"]
        return " and ".join(filter(None, (", ".join(names[:-1]), *names[-1:])))

    @contextmanager
    def _trying(self, remedy: str) -> Iterator[None]:
        """Record the first reason why a remedy is blocked."""
        try:
            yield
        except Blocked as error:
            self.rejections.setdefault(remedy, f"{remedy}: {error}.")
        except _VALUE_ERRORS:
            self.rejections.setdefault(remedy, f"{remedy}: the result cannot be predicted from the manifests.")

    def _predict_share(self, finding: Finding, requests: Mapping[str, float]) -> float:
        """Return the share of a slowdown that the current requests remove if some are replaced by `requests`."""
        victim = self.usage.get(finding.victim)
        aggressor = self.usage.get(finding.aggressor)
        if not victim or not aggressor or not finding.contention or victim is aggressor:
            return 0.0
        if victim.request_cores is None or aggressor.request_cores is None:
            return 0.0

        def wait(own: float, other: float) -> float:
            return predict_wait(Demand(own, victim.mean_cores), Demand(other, aggressor.busy_cores))

        current = (victim.request_cores, aggressor.request_cores)
        after = wait(requests.get(victim.workload, current[0]), requests.get(aggressor.workload, current[1]))
        measured = zip((finding.victim, finding.aggressor), finding.contention.requests_cores or current, strict=True)
        before = wait(*(self.pod_requests.get((name, round(cores, 3)), cores) for name, cores in measured))
        return finding.contention.wait_share * (1 - after / before)

    def _plan_neighbour(self, group: Sequence[Finding]) -> _Step:
        remedies: tuple[Callable[[str, Sequence[Finding]], Iterator[_Option]], ...] = (
            *(self._raise_requests, self._move_victims, self._move_aggressor),
            self._isolate,
        )

        def score(option: _Option) -> float:
            discount = _DISCOUNTS[option.kind] * _PER_CHANGE ** min(len(option.edit.changes), 20)
            gain = sum(_weigh(each) * option.share_of(each) for each in group)
            return gain * discount * (_BY_HAND if option.is_by_hand else 1.0)

        option = max((option for remedy in remedies for option in remedy(group[0].aggressor, group)), key=score)
        resolved = [each for each in self.open if option.share_of(each)]
        share = sum(_weigh(each) * option.share_of(each) for each in resolved) / sum(map(_weigh, resolved))
        first = next(each for each in group if option.share_of(each))
        reason = f"{self.names[first.aggressor]} slows down {self._list(_list_victims(resolved))}."
        if contention := first.contention:
            reason = _REASONS[contention.kind].format(victim=self.names[first.victim], evidence=contention.evidence)
        notes = list(self._list_warnings(option, first, resolved))
        return _Step(option, resolved, None if option.kind == "reduce_usage" else share, reason, notes)

    def _list_warnings(self, option: _Option, first: Finding, resolved: Sequence[Finding]) -> Iterator[str]:
        if (usage := self.usage.get(first.aggressor)) and option.kind != "separate":
            harm = 1 - self._predict_share(first, {usage.workload: usage.busy_cores})
            if harm >= 1.5:
                yield (
                    f"Do not raise the request of {usage.workload} to its usage, even if a sizing tool says so:"
                    f" {first.victim} would wait {'several times as long' if harm >= 3 else 'even longer'}."
                )
        if usage and option.requests and (victim := self.usage.get(first.victim)):
            old = Demand(usage.request_cores or 0.0, usage.busy_cores)
            if 10 * predict_wait(Demand(victim.request_cores or 0.0, victim.mean_cores), old) < (first.slowdown or 0):
                yield f"The gain is uncertain: {first.victim} already has far more CPU weight per core."
        if remote := max(each.remote_slowdown or 0.0 for each in resolved):
            yield (
                f"Replicas on other nodes also slow down, by {format_change(remote)}. That part will remain: look for"
                " a disk, network link or backend that the nodes share."
            )
        if first.last_met and first.signal == "latency" and first.latency_cost_s_per_day is None:
            yield f"{first.victim} and {first.aggressor} have not shared a node since {first.last_met:%Y-%m-%d}."
        if all(each.signal == "cpu_pressure" for each in resolved):
            yield "This rests on CPU pressure, which is weaker evidence than latency."
        if _DISCOUNTS[option.kind] < _BY_HAND or option.is_by_hand:
            yield from self.rejections.values()
        elif option.kind != "separate" and "Not separated" in self.rejections:
            yield self.rejections["Not separated"]

    def _raise_requests(self, aggressor: str, group: Sequence[Finding]) -> Iterator[_Option]:
        waiting = [
            each
            for each in group
            if self._predict_share(each, {each.victim: 1e3}) and each.victim not in self.harmful
        ]
        for target in _TARGET_SHARES:
            edit = Edit(self.cluster)
            requests = dict[str, float]()
            for finding in waiting:
                usage = self.usage[finding.victim]
                old = usage.request_cores or 0.0
                wanted = target * _wait_share(finding)
                values = [value for value in _VALUES if old < value <= max(1, 4 * usage.busy_cores)]
                enough = [
                    value for value in values if self._predict_share(finding, {usage.workload: value}) >= wanted
                ]
                for new in enough[:1] or values[-1:]:
                    with self._trying("Requests not raised"):
                        self._check_spare_cpu(requests | {usage.workload: new})
                        step = set_cpu(edit.cluster, usage.workload, "requests", old, new)
                        self._check_room_for_runs(step.cluster)
                        edit = edit.then(step)
                        requests[usage.workload] = new
            if requests:
                low, high = (format_cores(pick(requests.values())) for pick in (min, max))
                amount = low if low == high else f"between {low} and {high}"
                shares = {
                    each.rank or 0: self._predict_share(each, requests)
                    for each in self.open
                    if each.victim in requests
                }
                title = f"Raise the CPU request of {self._list(requests)} to {amount}."
                yield _Option("raise_request", title, shares, edit, "", requests)
            if len(requests) == len(waiting):
                return

    def _check_spare_cpu(self, requests: Mapping[str, float]) -> None:
        """Without the cluster, raise `Blocked` unless the windows show room for all new requests on one node."""
        first = {usage.workload: usage.request_cores or 0.0 for usage in self.findings.cpu_usage}
        planned = {name: usage.request_cores or 0.0 for name, usage in self.usage.items()} | dict(requests)
        added = sum(max(planned[name] - first[name], 0) for name in first) + max(first[name] for name in requests)
        spare = [usage.spare_cores for name in requests if (usage := self.usage[name]).spare_cores is not None]
        if not self.cluster and added > min(filter(None, spare), default=0 if spare else added):
            raise Blocked("the nodes have too little unrequested CPU")

    def _check_room_for_runs(self, changed: Cluster | None) -> None:
        """Raise `Blocked` if a batch aggressor, which may not be running now, would lose many of its nodes."""
        for finding in self.findings.findings if changed and self.cluster else ():
            usage = self.usage.get(finding.aggressor)
            if changed and self.cluster and usage and finding.contention and is_batch(usage.workload):
                busy = changed.nodes_of(usage.workload)
                index = changed.view.nodes.index
                before, after = (
                    sum(
                        node in busy or each.view.nodes.free["cpu"][index[node]] >= (usage.request_cores or 0.0)
                        for node in finding.contention.nodes
                        if node in index
                    )
                    for each in (self.cluster, changed)
                )
                if after < 2 / 3 * before:
                    raise Blocked(f"the nodes would have no room left for the runs of {usage.workload}")

    def _move_victims(self, aggressor: str, group: Sequence[Finding]) -> Iterator[_Option]:
        edit = Edit(self.cluster)
        shares = dict[int, float]()
        for finding in group:
            # A victim must not be moved next to another of its aggressors.
            pairs = [
                each
                for each in self.open
                if isinstance(each, NoisyNeighbour)
                and each.victim == finding.victim
                and (each is finding or kind_of(each.aggressor) != "DaemonSet")
            ]
            with self._trying("Not separated"):
                pods = self.usage[finding.victim].pods if finding.victim in self.usage else 1
                if not self.cluster and 0 < len(self.findings.nodes) <= min(pods, 2):
                    raise Blocked("the cluster has too few nodes")
                edit = edit.then(keep_apart(edit.cluster, finding.victim, [each.aggressor for each in pairs]))
                shares |= {each.rank or 0: _share_on_node(each) for each in pairs}
        if shares:
            victims = [change.target for change in edit.changes]
            others = [
                each.aggressor for each in self.open if isinstance(each, NoisyNeighbour) and each.rank in shares
            ]
            title = f"Keep {self._list(victims)} off the nodes of {self._list(others)}."
            title = f"Spread the replicas of {self._list(victims)}." if set(others) == set(victims) else title
            yield _Option("separate", title, shares, edit, "The scheduler has fewer nodes to choose from.")

    def _move_aggressor(self, aggressor: str, group: Sequence[Finding]) -> Iterator[_Option]:
        victims = [each.victim for each in self.findings.findings if each.aggressor == aggressor]
        if not self.cluster or not self.cluster.next_pod(aggressor) or aggressor in victims:
            return
        cleared = {
            each.victim
            for each in self.findings.neighbours
            if each.verdict == "cleared" and aggressor in each.workloads
        }
        with suppress(Blocked, *_VALUE_ERRORS):
            edit = keep_apart(self.cluster, aggressor, victims)
            at_risk = self.findings.latency_metrics.keys() - cleared - {aggressor}
            if edit.cluster and not edit.cluster.find_shared_nodes(aggressor, at_risk):
                title = f"Keep {self.names[aggressor]} off the nodes of {self._list(victims)}."
                shares = {each.rank or 0: _share_on_node(each) for each in group}
                yield _Option("separate", title, shares, edit, "The scheduler has fewer nodes to choose from.")

    def _isolate(self, aggressor: str, group: Sequence[Finding]) -> Iterator[_Option]:
        """Yield the last resort, which needs nothing of the cluster as it is."""
        name = self.names[aggressor]
        edit = Edit(self.cluster)
        shares = {each.rank or 0: _share_on_node(each) for each in group}
        if any(kind_of(each) == "DaemonSet" for each in (aggressor, *(finding.victim for finding in group))):
            title = (
                f"Reduce the {RESOURCE_NAMES.get(group[0].resource, 'resource')} usage of {name} in its own settings."
            )
            yield _Option("reduce_usage", title, shares, edit, "")
        else:
            title = f"Give {name} nodes of its own: add a tainted node pool, and select and tolerate it in its pods."
            yield _Option("dedicate_nodes", title, shares, edit, "At least one more node.")

    def _plan_other(self, group: Sequence[Finding]) -> _Step:
        if (cause := group[0].cause) in _ADVICE:
            kind, title, reason = _ADVICE[cause]
            option = _Option(kind, title.format(self._list(_list_victims(group))), {}, Edit(self.cluster), "")
            return _Step(option, group, None, reason)
        plans = {"cpu_limit": self._raise_limit, "slow_node": self._drain}
        option, reason = plans[cause](group[0]) if cause in plans else self._correct_requests(group)
        return _Step(option, group, option.shares[0], reason, list(self.rejections.values()))

    def _raise_limit(self, finding: Finding) -> tuple[_Option, str]:
        name = self.names[finding.victim]
        usage = self.usage.get(finding.victim)
        reason = (
            f"Its latency changes by up to {format_change(finding.slowdown)} while its limit throttles it. Clients"
            " can gain more than predicted, because an application's timer misses the wait before its handler."
        )
        if usage and (old := usage.limit_cores):
            # A limit applies to each 100 ms, in which one thread can use a whole core however low its mean usage is.
            wanted = _round_up(max(1, 2 * old, 3 * usage.busy_cores))
            for new in (wanted, *(value for value in reversed(_VALUES) if 1.2 * old <= value < wanted)):
                with self._trying(f"Not raised to {format_cores(wanted)}"):
                    edit = set_cpu(self.cluster, finding.victim, "limits", old, new)
                    title = f"Raise the CPU limit of {name} from {format_cores(old)} to {format_cores(new)}."
                    share = min((1 - old / new) / (1 - old / wanted), 0.95)
                    return _Option("raise_limit", title, {0: share}, edit, "None: a limit reserves no CPU."), reason
        return _Option(
            "raise_limit", f"Raise or remove the CPU limit of {name}.", {0: 0.95}, Edit(self.cluster), ""
        ), reason

    def _drain(self, finding: Finding) -> tuple[_Option, str]:
        node = finding.node
        notes = ["The command stops at pods with local data or without a controller."]
        command = shlex.join(("kubectl", "drain", node, "--ignore-daemonsets")) if is_valid_name(node) else ""
        if self.cluster:
            nodes = self.cluster.view.nodes
            leaving = [nodes.index[name] for name in (node, *self.drained)]
            is_usable = nodes.ready & nodes.schedulable
            is_usable &= [each == nodes.taint_of[leaving[0]] or not nodes.taints[each] for each in nodes.taint_of]
            is_usable[leaving] = True
            # The free amount of all usable nodes must cover the leaving nodes' requests and their own free amount.
            for key in ("cpu", "memory"):
                if nodes.free[key][is_usable].sum() < nodes.allocatable[key][leaving].sum():
                    command = ""
                    notes = ["The other nodes have no room for its pods, so add a node first."]
        edit = Edit(self.cluster, (Change(node, "drain", command),), notes=tuple(notes))
        reason = "No pod explains its slowness. Look for CPU steal or a process outside pods."
        return _Option(
            "drain_node", f"Drain or replace {node}.", {0: 1.0}, edit, "One node; its pods restart."
        ), reason

    def _correct_requests(self, group: Sequence[Finding]) -> tuple[_Option, str]:
        edit = Edit(self.cluster)
        requests = dict[str, float]()
        workloads = list(dict.fromkeys(name for each in group for name in each.underrequested if name in self.usage))
        for name in sorted(workloads, key=lambda name: name not in self.findings.latency_metrics):
            usage = self.usage[name]
            old = usage.request_cores or 0.0
            new = _round_up(usage.busy_cores)
            with self._trying(f"Request of {name} not raised"):
                if name in self.harmful:
                    raise Blocked("it is a noisy neighbour, and more CPU weight would make its victims slower")
                if new > old:
                    edit = edit.then(set_cpu(edit.cluster, name, "requests", old, new))
                    requests[name] = new
        names = self._list(requests) or "the workloads that use more than they request"
        nodes = self._list(each.node for each in group)
        reason = (
            f"Many pods together fill {nodes}, because the scheduler counts only their requests. Change the"
            " services first: a request is also a CPU weight, so raising another one first would starve them."
        )
        title = f"Raise the CPU requests of {names} to their usage."
        title = f"Move pods off {nodes}, or add nodes." if workloads and not requests else title
        share = 0.9 * len(requests) / len(workloads) if requests else 0.9
        return _Option("correct_requests", title, {0: share}, edit, "", requests), reason
