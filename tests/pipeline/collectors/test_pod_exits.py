"""The exits of a pod, from Prometheus and from statuses that are incomplete, hostile or contradictory."""

from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

from colocation_advisor.demo.fake_servers import serve_json, write_kubeconfig
from colocation_advisor.scanner import history
from colocation_advisor.scanner.options import ScanSettings
from diagnosis.incidents.history.occurrences import join_crash_loops
from diagnosis.incidents.procedure import find_incidents
from featurestore.records.incidents import Incident
from pipeline.collectors.incidents.pod_exits import merge_exits
from pipeline.collectors.windows.counters import Grid, to_datetime
from pipeline.collectors.windows.pod_history import KnownCluster
from pipeline.node_timeline import ExitReport, NodeSeries, PodExit, PodSeries, ReportedStatus
from pipeline.objects.exit_reports import encode_exits, parse_exits
from testbed.fakes.fake_prometheus import FakePrometheus
from testbed.fakes.timeline_reader import list_pods, read_timelines
from testbed.sketches.incident_nodes import GIB, START, SketchedNode, export_series

GRID = Grid(START, START + 3600, 30)
STEP = 60
AT = START + 30 * STEP + 1
TIME = to_datetime(AT).isoformat()
LOW_MEMORY = "The node was low on resource: memory. "
HOSTILE = "<script>hunter2</script>"

Json = dict[str, Any]


def build_pod(status: Json, name: str = "shop/web-n1-0", *, is_deleted: bool = False, **spec: Any) -> Json:
    namespace, pod = name.split("/")
    owner = {"kind": "StatefulSet", "name": pod.partition("-")[0], "controller": True}
    metadata = {"namespace": namespace, "name": pod, "ownerReferences": [owner]}
    return {
        "metadata": metadata | ({"deletionTimestamp": TIME} if is_deleted else {}),
        "spec": {"nodeName": "n1", "containers": [{"name": "app"}], "volumes": [{"name": "scratch"}], **spec},
        "status": status,
    }


def exited(code: int, reason: str = "Error") -> Json:
    run = {"exitCode": code, "reason": reason, "finishedAt": TIME, "message": HOSTILE}
    return {"phase": "Running", "containerStatuses": [{"name": "app", "state": {"terminated": run}}]}


def evicted(message: str) -> Json:
    return exited(137, "OOMKilled") | {"phase": "Failed", "reason": "Evicted", "message": message}


def disrupted(reason: str, message: str = "") -> Json:
    target = {"type": "DisruptionTarget", "status": "True", "reason": reason, "message": message}
    return exited(143) | {"conditions": [target | {"lastTransitionTime": TIME}]}


def sketch_growth(peak_gib: float = 30.5) -> SketchedNode:
    """Let a neighbour of shop/web grow until `STEP`. By default, it fills the node."""
    node = SketchedNode()
    node.add("shop/statefulset/web")
    node.add("data/deployment/hog")[PodSeries.RSS][STEP - 9 : STEP + 1] = np.linspace(1, peak_gib, 10) * GIB
    return node


def explain(node: SketchedNode, *pods: Json) -> list[Incident]:
    [timeline] = read_timelines(export_series(node.build()), GRID, known=KnownCluster(list_pods(pods)))
    return join_crash_loops(find_incidents(timeline))


def test_an_evicted_container_whose_status_is_unknown_has_not_also_crashed() -> None:
    crash = PodExit("shop/web-0", 100, ReportedStatus.RESTARTED, 1)
    removal = PodExit("shop/web-0", 500, ReportedStatus.RESTARTED, 137)
    eviction = PodExit("shop/web-0", 500, ReportedStatus.EVICTED)
    assert merge_exits("shop/web-0", [eviction, removal, crash], (), 15) == [crash, eviction]


@pytest.mark.parametrize(("measured", "merged"), [([1010], [1001, 1007]), ([100, 995, 1015], [100, 995, 1007])])
def test_each_exit_counts_once_whichever_source_has_it(measured: list[int], merged: list[int]) -> None:
    restarts = [PodExit("a/b", at, ReportedStatus.RESTARTED, container="app") for at in measured]
    reports = [ExitReport(1007, "n1", ReportedStatus.OOM_KILLED, "app", 137, limit, 1001) for limit in (GIB, 2 * GIB)]
    assert [each.at for each in merge_exits("a/b", restarts, reports, 15)] == merged


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pod", "cause", "phrase"),
    [
        (build_pod(exited(137, "OOMKilled")), "unknown", "counted no kill"),
        (build_pod(exited(3, HOSTILE)), "own", "exit code 3"),
        (build_pod(exited(143), restartPolicy="Never"), "unknown", "exit code was 143"),
        (build_pod(evicted(HOSTILE)), "own", "for another reason"),
        (build_pod(disrupted(HOSTILE, LOW_MEMORY), is_deleted=True), "own", "for another reason"),
        (build_pod(evicted(f'Usage of EmptyDir volume "{HOSTILE}" exceeds the limit "1Mi". ')), "own", "storage"),
    ],
)
def test_an_odd_status_on_a_full_node_accuses_nobody_and_stores_no_text(pod: Json, cause: str, phrase: str) -> None:
    [incident] = explain(sketch_growth(), pod)
    assert (incident.cause, incident.suspects) == (cause, [])
    assert phrase in incident.reason
    assert "hunter2" not in f"{incident} {encode_exits(parse_exits(msgspec.json.encode(pod)))}"


@pytest.mark.parametrize(("code", "cause"), [(137, "neighbour"), (1, "own")])
def test_the_exit_code_overrules_the_reason_that_kube_state_metrics_repeats(code: int, cause: str) -> None:
    node = sketch_growth()
    node.end(node.pods[0], STEP)
    [incident] = explain(node, build_pod(exited(code, "OOMKilled")))
    assert (incident.cause, [each.at for each in incident.victims[0].disruptions]) == (cause, [to_datetime(AT)])


@pytest.mark.slow
@pytest.mark.parametrize(("peak_gib", "cause"), [(30.5, "neighbour"), (10, "unknown")])
def test_an_eviction_names_a_culprit_only_if_the_node_was_seen_to_be_full(peak_gib: float, cause: str) -> None:
    status = disrupted("TerminationByKubelet", LOW_MEMORY) | {"phase": "Succeeded"}
    [incident] = explain(sketch_growth(peak_gib), build_pod(status))
    assert (incident.cause, incident.worst_harm) == (cause, "eviction")


@pytest.mark.parametrize(
    "pod",
    [
        build_pod(exited(137, "OOMKilled"), is_deleted=True),  # a rollout
        build_pod(exited(0) | {"phase": "Succeeded"}, restartPolicy="Never"),
        build_pod(disrupted("PreemptionByScheduler") | {"containerStatuses": [{"name": "app"}]}),  # called off
        build_pod({"phase": "Failed", "reason": "Evicted", "message": "Pod was rejected"}),
        build_pod(exited(1) | {"reason": 7}),
    ],
)
def test_other_statuses_show_no_exit(pod: Json) -> None:
    assert parse_exits(msgspec.json.encode(pod)) == ()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("status", "is_deleted", "causes"),
    [
        (exited(1), False, ["unknown"]),
        (exited(143), True, []),
        (disrupted("EvictionByEvictionAPI"), True, ["own"] * 3),
        (disrupted("PreemptionByScheduler"), True, ["own"] * 3),
        (evicted("Pod ephemeral local storage usage exceeds the total limit"), False, ["own"] * 3),
    ],
)
def test_only_failures_make_an_incident_of_the_node(status: Json, is_deleted: bool, causes: list[str]) -> None:
    node = SketchedNode()
    names = [node.add(f"{namespace}/statefulset/web").record.name for namespace in "abc"]
    incidents = explain(node, *(build_pod(status, name, is_deleted=is_deleted) for name in names))
    assert [incident.cause for incident in incidents] == causes


@pytest.mark.parametrize(("cache_gib", "causes"), [(0, ["own"]), (0.2, [])])
def test_a_pod_at_its_limit_lost_a_child_unless_it_had_cache_to_drop(cache_gib: float, causes: list[str]) -> None:
    node = SketchedNode()
    web = node.add("shop/deployment/web", limit=GIB)
    web[PodSeries.LIMIT_HITS] = 1.0 * (np.arange(120) == STEP)
    web[PodSeries.CACHE][:] = cache_gib * GIB
    node.series[NodeSeries.OOM_KILLS][STEP] = 1
    assert [incident.cause for incident in find_incidents(node.build())] == causes


@pytest.mark.slow
def test_ten_thousand_evicted_pods_without_usage_add_nothing() -> None:
    pods = [build_pod(evicted(LOW_MEMORY), f"shop/web-{number}") for number in range(10_000)]
    [incident] = explain(sketch_growth(), *pods, build_pod(evicted(LOW_MEMORY)))
    assert [each.pod for each in incident.victims[0].disruptions] == ["shop/web-n1-0"]


@pytest.mark.extended
def test_a_scan_says_that_the_api_failed_and_its_cache_keeps_what_the_api_adds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = sketch_growth(2)
    node.end(node.pods[0], STEP, ReportedStatus.RESTARTED)
    source = FakePrometheus(export_series(node.build()))
    vars(source).update(url="http://prometheus", close=lambda: None)
    monkeypatch.setattr("colocation_advisor.scanner.connection.connect_to_url", lambda *_: source)

    def scan(status: int, seconds: int) -> str:
        def reply(path: str, _: object) -> tuple[int, bytes]:
            return status, msgspec.json.encode({"items": [build_pod(exited(3))] if path.endswith("/pods") else []})

        with serve_json(reply) as url:
            kubeconfig = write_kubeconfig(tmp_path, url)
            options = ScanSettings(
                source.url,
                days=0.02,
                until=to_datetime(AT + seconds),
                kubeconfig=kubeconfig,
                cache_directory=tmp_path,
            )
            with history.open_history(options, lambda *_: None) as scanned:
                assert any("less certain why pods ended" in note for note in scanned.notes) == (status != 200)
                [incident] = scanned.incidents
                return incident.reason

    assert "No source gives its exit code" in scan(403, 120)
    assert "exit code 3" in scan(200, 120)
    assert "exit code 3" in scan(503, 240)


@pytest.mark.slow
@pytest.mark.parametrize(("reason", "cause"), [("OOMKilled", "neighbour"), ("Error", "unknown")])
def test_a_chosen_exit_code_accuses_nobody_while_memory_is_left(reason: str, cause: str) -> None:
    node = sketch_growth(26)
    node.series[NodeSeries.OOM_KILLS][STEP] = 1
    assert [incident.cause for incident in explain(node, build_pod(exited(137, reason)))] == [cause]


@pytest.mark.slow
@pytest.mark.parametrize(("further_kills", "culprits"), [(0, []), (1, ["data/deployment/hog"])])
def test_a_tenants_own_kill_explains_only_one_of_the_nodes(further_kills: int, culprits: list[str]) -> None:
    node = sketch_growth(29.7)
    node.end(node.add("other/deployment/loop", limit=0.82 * GIB), STEP)
    node.end(node.pods[0], STEP, ReportedStatus.RESTARTED, 137)
    node.series[NodeSeries.OOM_KILLS][STEP] += further_kills
    [incident] = [each for each in explain(node, build_pod(exited(137))) if each.involves("shop/statefulset/web")]
    assert [culprit.workload for culprit in incident.culprits] == culprits


@pytest.mark.slow
def test_the_burst_after_a_kill_is_no_fault_of_its_victim() -> None:
    node = SketchedNode()
    web = node.add("shop/statefulset/web")
    web[PodSeries.CPU_WAIT][55:70] = 0.3
    web[PodSeries.REQUEST_TIME][55:70] *= 3
    hog = node.add("data/deployment/hog")
    hog[PodSeries.CPU][55:70] = 7.5
    leak = node.add("data/deployment/leak", is_service=False)
    leak[PodSeries.RSS][50:57] = np.linspace(1, 29.7, 7) * GIB
    node.end(hog, 56)
    [incident] = [each for each in explain(node) if each.resource == "cpu"]
    assert incident.culprits == []
