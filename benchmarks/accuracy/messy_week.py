"""A cluster in which much goes wrong, and no neighbour is ever the reason."""

from collections.abc import Iterator
from typing import Final

import numpy as np

from diagnosis.incidents.steps import find_runs
from featurestore.array_types import Floats
from pipeline.node_timeline import NodeTimeline, ReportedStatus
from pipeline.node_timeline import PodSeries as P
from testbed.sketches.incident_nodes import GIB, SketchedNode, SketchedPod, draw_bursts

STEPS_PER_DAY: Final = 2880
_SERVICES: Final = 120


def generate_nodes(seed: int, nodes: int = 50, days: int = 7) -> Iterator[NodeTimeline]:
    """Yield nodes with 3 to 31 services and three batch pods, which fill the CPU, the disk and the memory.

    Each service has a slow dependency a few times a day, and a third of them share a database. Single pods have slow
    periods, reach their CPU limits, hang, are replaced, crash in loops, and spike to their memory limits unseen.
    """
    rng = np.random.default_rng(seed)
    n_steps = days * STEPS_PER_DAY
    dependencies = np.stack([draw_bursts(rng, n_steps, (2, 30), (60, 900)) for _ in range(_SERVICES)])
    dependencies[::3] |= draw_bursts(rng, n_steps, (2, 30), (120, 900))
    slowdowns = 1 + dependencies * rng.uniform(1, 4, (_SERVICES, 1))
    load = 1 + 0.4 * np.sin(2 * np.pi * np.arange(n_steps) / STEPS_PER_DAY)
    for number in range(nodes):
        node = SketchedNode(f"n{number}", n_steps)
        for service in rng.choice(_SERVICES, rng.integers(3, 32), replace=False):
            _add_service(rng, node, f"shop/deployment/service{service}", load, slowdowns[service])
        _add_batch_work(rng, node, has_full_memory=number % 3 == 0)
        yield node.build()


def _add_service(rng: np.random.Generator, node: SketchedNode, workload: str, load: Floats, slow: Floats) -> None:
    n_steps = node.n_steps
    pod = node.add(workload, limit=2 * GIB)
    pod.record = pod.record._replace(has_cpu_limit=True)
    is_throttled = draw_bursts(rng, n_steps, (2, 10), (60, 3000))
    has_hiccup = draw_bursts(rng, n_steps, (1, 10), (60, 1500))
    pod[P.REQUESTS] *= load
    pod[P.CPU] *= 0.5 * load * (1 + 0.5 * is_throttled) * rng.lognormal(0, 0.1, n_steps)
    pod[P.REQUEST_TIME] *= load * slow * (1 + 2 * is_throttled + 2 * has_hiccup) * rng.lognormal(0, 0.15, n_steps)
    pod[P.FAILED_REQUESTS][slow > 4] = 3
    pod[P.THROTTLED][is_throttled] = 0.5
    pod[P.CPU_WAIT] = 0.3 * is_throttled + rng.exponential(0.005, n_steps)
    if rng.random() < 0.7:  # The others count as single replicas.
        pod[P.LATENCY_ELSEWHERE] = slow.copy()

    fate = rng.random()
    if fate < 0.01:
        for step in range(rng.integers(n_steps // 2), n_steps, 11):
            node.end(
                pod, step, *((ReportedStatus.OOM_KILLED, 137) if fate < 0.005 else (ReportedStatus.RESTARTED, 1))
            )
    elif fate < 0.05:
        for run in find_runs(draw_bursts(rng, n_steps, (1, 2), (60, 3000))):
            node.end(pod, run.start)
            pod[P.RSS][run] /= 4
    elif fate < 0.09:
        for run in find_runs(draw_bursts(rng, n_steps, (1, 2), (60, 3000))):
            pod[P.FAILED_LIVENESS][run] = 0.1
            pod[P.REQUEST_TIME][run] *= 20
            node.end(pod, run.stop - 1, ReportedStatus.RESTARTED)
    elif fate < 0.4:
        _replace_pod(node, pod, int(rng.integers(10, n_steps - 10)))


def _replace_pod(node: SketchedNode, old: SketchedPod, step: int) -> None:
    new = node.add(old.record.workload)
    new.record = old.record._replace(name=new.record.name)
    new.update({series: values.copy() for series, values in old.items()})
    warm_up = slice(step, step + 4)
    new[P.CPU][warm_up] = 1.5
    new[P.REQUEST_TIME][warm_up] *= 5
    new[P.MAJOR_FAULTS][warm_up] = 300
    new[P.FAILED_READINESS][warm_up] = 0.1
    new.remove(slice(step))
    old.remove(slice(step + 2, None))


def _add_batch_work(rng: np.random.Generator, node: SketchedNode, has_full_memory: bool) -> None:
    n_steps = node.n_steps
    cores = np.nansum([pod[P.CPU] for pod in node.pods], axis=0)
    memory = np.median(np.nansum([pod[P.RSS] for pod in node.pods], axis=0))
    is_busy = draw_bursts(rng, n_steps, (2, 12), (20, 240))
    for pod in node.pods:
        pod[P.CPU_WAIT] += 0.01 * is_busy
    encoder, backup, cache = (
        node.add(f"batch/deployment/{name}", is_service=False) for name in ("encoder", "backup", "cache")
    )
    encoder[P.CPU][is_busy] = (7.3 - cores[is_busy]).clip(min=0)
    encoder[P.CPU_WAIT][is_busy] = 0.3
    encoder[P.RSS][is_busy] += 1.5 * GIB
    is_writing = draw_bursts(rng, n_steps, (2, 12), (60, 600))
    backup[P.WRITTEN_BYTES][is_writing] = 115e6
    backup[P.IO_WAIT][is_writing] = 0.8
    if has_full_memory:
        cache[P.RSS][:] = rng.uniform(0.86, 0.91) * 31.5 * GIB - memory - 1.6 * GIB
