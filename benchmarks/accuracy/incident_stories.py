"""Six mechanisms from public reports. Each plays on two of four nodes, and says what a right answer contains."""

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import numpy as np

from benchmarks.accuracy.scoring import read_accusations
from diagnosis.incidents.steps import find_runs
from pipeline.monitoring.counted_resources import CONNTRACK
from pipeline.node_timeline import OPERATION_BYTES, NodeTimeline, ReportedStatus
from pipeline.node_timeline import PodSeries as P
from testbed.sketches.incident_nodes import GIB, PRESSURES, SketchedNode, SketchedPod, draw_bursts

WEB: Final = "shop/deployment/web"
CART: Final = "shop/deployment/cart"
AGGRESSOR: Final = "data/deployment/worker"

_Document = dict[str, Any]


class Stage(NamedTuple):
    """A node with the two services and the aggressor."""

    rng: np.random.Generator
    node: SketchedNode
    services: Sequence[SketchedPod]
    aggressor: SketchedPod


class Story(NamedTuple):
    """What happens, the resource, cause and harm of its incidents, and a further check of the scan's JSON."""

    play: Callable[[Stage], None]
    resource: str
    cause: str
    harm: str
    check: Callable[[_Document], bool]
    has_pressure: bool = True


def _use_disk_operations(stage: Stage) -> None:
    is_busy = draw_bursts(stage.rng, stage.node.n_steps)
    stage.aggressor[P.CPU] = 0.02 + 0.43 * is_busy
    stage.aggressor[P.WRITTEN_BYTES][is_busy] = 3000 * 4096
    stage.aggressor[P.DISK_WORK] = is_busy * 3000.0 * (4096 + OPERATION_BYTES)
    for service in stage.services:
        service[P.REQUEST_TIME][is_busy] *= 3
        service[P.IO_WAIT][is_busy] = 0.44


def _fill_conntrack(stage: Stage) -> None:
    is_busy = draw_bursts(stage.rng, stage.node.n_steps)
    stage.aggressor[P.CPU] = 0.02 + 0.68 * is_busy
    stage.aggressor[P.SENT_BYTES][is_busy] = 2e6
    stage.node.series[CONNTRACK.used][is_busy] = 100_000
    for service in stage.services:
        service[P.FAILED_REQUESTS][is_busy] = 4
        service[P.REQUESTS][is_busy] *= 0.8
        service[P.REQUEST_TIME][is_busy] *= 0.8


def _empty_page_cache(stage: Stage) -> None:
    is_high = draw_bursts(stage.rng, stage.node.n_steps, (8, 20), (40, 90))
    stage.aggressor[P.RSS] = np.where(is_high, 28.5, 4) * GIB
    stage.node.add("logs/daemonset/shipper", is_service=False)[P.RSS][:] = 0.1 * GIB
    for pod in stage.node.pods:
        if pod is not stage.aggressor:
            for series, value in {
                P.READ_BYTES: 30e6,
                P.MAJOR_FAULTS: 400,
                P.MEMORY_WAIT: 0.33,
                P.IO_WAIT: 0.33,
            }.items():
                pod[series][is_high] = value
    for service in stage.services:
        service[P.REQUEST_TIME][is_high] *= 4


def _leak(stage: Stage) -> None:
    period = 230 if stage.node.name == "n1" else 310
    stage.aggressor[P.RSS] = (4 + 25.5 * (np.arange(stage.node.n_steps) % period) / (period - 1)) * GIB
    for step in range(period - 1, stage.node.n_steps, period):
        for service in stage.services:
            stage.node.end(service, step)


def _starve_probes(stage: Stage) -> None:
    is_busy = draw_bursts(stage.rng, stage.node.n_steps)
    stage.aggressor[P.CPU] = 0.02 + 7.5 * is_busy
    for service in stage.services:
        service[P.CPU_WAIT][is_busy] = 0.66
    web = stage.services[0]
    web[P.FAILED_LIVENESS][is_busy] = 0.05
    for burst in find_runs(is_busy)[::2]:
        stage.node.end(web, (burst.start + burst.stop) // 2, ReportedStatus.RESTARTED)


def _write_uncounted(stage: Stage) -> None:
    is_busy = draw_bursts(stage.rng, stage.node.n_steps)
    stage.aggressor[P.CPU][is_busy] += 0.05
    stage.node.outside[P.DISK_WORK][is_busy] = 120e6
    for service in stage.services:
        service[P.REQUEST_TIME][is_busy] *= 3


def _names_disk(scan: _Document) -> bool:
    pairs = scan["findings"]
    has_size = all(pair["resource"] == "disk" and pair["low"] <= 2 <= pair["high"] for pair in pairs)
    return len(pairs) == 2 and has_size and "I/O" in scan["plan"][0]["reason"]


def _suspects_prober(scan: _Document) -> bool:
    incident = scan["incidents"][0]
    shares = [round(victim["error_share"][1], 1) for victim in incident["victims"]]
    return shares == [0.2, 0.2] and [suspect["workload"] for suspect in incident["suspects"]] == [AGGRESSOR]


def _read_harms(scan: _Document) -> list[_Document]:
    return [finding["harm"] | finding for finding in scan["findings"]]


def _has_one_aggressor(scan: _Document) -> bool:
    return {(harm["aggressor"], harm["resource"]) for harm in _read_harms(scan)} == {(AGGRESSOR, "memory")}


def _counts_kills(scan: _Document) -> bool:
    advice = str(scan["plan"][:1])
    return round(sum(harm["kills"] for harm in _read_harms(scan))) == 20 and "request" in advice and "limit" in advice


def _ranks_restarts_first(scan: _Document) -> bool:
    worst = _read_harms(scan)[0]
    return bool(worst["victim"] == WEB and worst["restarts"])


def _clears_nobody(scan: _Document) -> bool:
    return all(group["verdict"] != "cleared" for group in scan["neighbours"]) and "steal" not in str(scan["plan"])


STORIES: Final = {
    "disk named as CPU": Story(_use_disk_operations, "disk", "neighbour", "latency", _names_disk),
    "full conntrack table": Story(_fill_conntrack, "conntrack", "unknown", "errors", _suspects_prober),
    "lost page cache": Story(_empty_page_cache, "memory", "neighbour", "latency", _has_one_aggressor),
    "memory leak": Story(_leak, "memory", "neighbour", "oom_kill", _counts_kills),
    "failed probes": Story(_starve_probes, "cpu", "neighbour", "restart", _ranks_restarts_first),
    "uncounted writes": Story(_write_uncounted, "disk", "unknown", "latency", _clears_nobody, has_pressure=False),
}


def play_story(story: Story, seed: int, hours: int = 12) -> list[NodeTimeline]:
    """Return the four nodes. Two of them also have harmless bursts of CPU."""
    rng = np.random.default_rng(seed)
    timelines = []
    for number in range(1, 5):
        node = SketchedNode(f"n{number}", 120 * hours)
        services = [node.add(name, is_service=story.play is not _starve_probes) for name in (WEB, CART)]
        if number in (2, 3):
            indexer = node.add("tools/deployment/indexer", is_service=False)
            indexer[P.CPU] = np.where(draw_bursts(rng, node.n_steps), 1.0, 0.02)
            indexer[P.RSS][:] = 0.2 * GIB
        if number in (1, 2):
            aggressor = node.add(AGGRESSOR, is_service=False)
            aggressor[P.CPU] = 0.02 + 0.5 * draw_bursts(rng, node.n_steps)
            story.play(Stage(rng, node, services, aggressor))
        for pod in node.pods:
            for series in (P.CPU, P.REQUEST_TIME, P.WRITTEN_BYTES, *PRESSURES):
                if series in pod:
                    pod[series] *= rng.lognormal(0, 0.05, node.n_steps)
        timelines.append(node.build(() if story.has_pressure else PRESSURES))
    return timelines


def is_told_right(story: Story, scan: _Document) -> bool:
    """Return whether a scan explains a story, blames nobody else, and does not clear the aggressor."""
    incidents = scan["incidents"]
    kinds = {(incident["resource"], incident["cause"]) for incident in incidents}
    harms = {harm for incident in incidents for victim in incident["victims"] for harm in victim["harm"]}
    accused = {aggressor for _, aggressor in read_accusations(scan)}
    is_cleared = any(
        group["verdict"] == "cleared" and AGGRESSOR in group["workloads"] for group in scan["neighbours"]
    )
    is_fair = accused <= {AGGRESSOR} and not is_cleared
    return kinds == {(story.resource, story.cause)} and story.harm in harms and is_fair and story.check(scan)
