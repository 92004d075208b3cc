"""Builders for stream jobs and nodes, for tests of host constraints."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any

from msgspec import structs

from jobs.streams.hosts.cp_sat_solver import make_solver
from pipeline.records import Node, Taint
from rules.framework.advice import Json
from rules.hosts import label_keys
from rules.hosts.job_parser import parse_job
from rules.hosts.model import Conflict, Job, PeId
from rules.hosts.node_bitsets import HostNode, JobNodes, StreamPod
from rules.hosts.plan import PlacementRefusal, Plan, plan_job
from rules.hosts.pod_manifests import build_manifest
from rules.hosts.pod_rules import PodRules
from testbed.fakes import scenarios

COLOCATION, EXCLUSIVE = "streams.ibm.com/hostcolocation.", "streams.ibm.com/exclusive"
TOGETHER = "9034FF9E2B8F00B47A44DFAF3C2A37176C101E2A"
APART = "B76ADE163D874CC5BC0F408D70CFC165667EEC5F"
SINK = "E53E8D5300C878019A997D4CFB7201C7ED2EE003"


def job(*placements: str, **fields: Any) -> Job:
    """Build a job with one PE per placement clause and operators A, B, C... `fields` are added to the document."""
    pes = [
        {"id": number, "operators": [{"name": chr(ord("A") + number), "placement": placement}]}
        for number, placement in enumerate(placements)
    ]
    return parse_job({"job": "ex", "pes": pes, **fields}, "job.yaml")


def host(name: str, labels: Mapping[str, str] | None = None, *addresses: str, **state: Any) -> HostNode:
    """Build a node that is usable unless `state` overrides it."""
    return HostNode(scenarios.node(name, labels, **state), addresses)


def hosts(*names: str) -> list[HostNode]:
    return [host(name) for name in names]


def try_plan(
    job: Job, nodes: Sequence[HostNode], pods: Sequence[StreamPod] = (), **more: Any
) -> Plan | PlacementRefusal:
    """Return the job's plan or rejection."""
    cluster = JobNodes(nodes, pods, job.name, job.namespace)
    return plan_job(job, cluster, make_solver(timedelta(seconds=20)), **more)


def expect_plan(job: Job, nodes: Sequence[HostNode], pods: Sequence[StreamPod] = (), **more: Any) -> Plan:
    """Return the job's plan, asserting that it is feasible."""
    result = try_plan(job, nodes, pods, **more)
    assert isinstance(result, Plan), result
    return result


def expect_conflicts(
    job: Job, nodes: Sequence[HostNode], pods: Sequence[StreamPod] = (), **more: Any
) -> tuple[Conflict, ...]:
    """Return the job's conflicts, asserting that it is rejected."""
    result = try_plan(job, nodes, pods, **more)
    assert isinstance(result, PlacementRefusal), result
    return result.conflicts


def manifests(plan: Plan) -> list[Json]:
    """The pods of a plan."""
    return [build_manifest(plan.job, pe, plan.rules[pe.id]) for pe in plan.job.pes]


def constraint_labels(pod: Json) -> dict[str, str]:
    """Return a pod's labels without those that every pod of a job has."""
    common = ("app", label_keys.JOB_LABEL, label_keys.PE_LABEL)
    return {key: value for key, value in pod["metadata"]["labels"].items() if key not in common}


def term(key: str, value: str, job: str | None = "ex") -> Json:
    """Build the expected pod affinity term. With `job=None` it has token scope."""
    expressions: list[Json] = [{"key": key, "operator": "In", "values": [value]}]
    if job is not None:
        expressions.append({"key": "streams.ibm.com/job", "operator": "In", "values": [job]})
    return {"labelSelector": {"matchExpressions": expressions}, "topologyKey": "kubernetes.io/hostname"}


def apply_action(node: HostNode, labels: Mapping[str, str], taints: Sequence[Json] = ()) -> HostNode:
    """Return the node with the labels and taints added."""
    record: Node = node.node
    added = tuple(Taint(taint["key"], taint["effect"], taint["value"]) for taint in taints)
    return replace(
        node, node=structs.replace(record, labels={**record.labels, **labels}, taints=record.taints + added)
    )


def without_steering(plan: Plan, pe: PeId) -> PodRules:
    """Return the rules that follow from a PE's own constraints, whichever placement was chosen."""
    rules = plan.rules[pe]
    return replace(rules, needs=rules.needs[:-1]) if pe in plan.steering else rules
