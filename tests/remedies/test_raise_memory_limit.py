"""The plan after repeated kills at a limit of 1 GiB, on nodes with 8 GiB."""

import pytest

from featurestore.records.actions import Action, Edit
from featurestore.records.findings import Findings, MemoryLimit
from rules.framework.advice import Json
from testbed.fakes.plan_clusters import WEB, build_cluster, policy, workload
from testbed.sketches.incident_nodes import GIB
from tests.support.services.assessments import judge_and_plan

RAISED = {"requests": {"memory": "1Gi"}, "limits": {"memory": "1536Mi"}}


def sized(name: str = "app", request: str = "256Mi", limit: str = "1Gi") -> Json:
    return {"name": name, "resources": {"requests": {"memory": request}, "limits": {"memory": limit}}}


def plan(*groups: list[Json], **fields) -> list[Action]:
    finding = MemoryLimit(victim=WEB, resource="memory", disruptions=2, limit=GIB, **fields)
    return judge_and_plan(Findings(other_causes=[finding]), build_cluster({"n1": "4"}, *groups)).plan


@pytest.mark.parametrize(("before", "after"), [("256Mi", "1Gi"), ("1Gi", "1536Mi")])
def test_the_limit_rises_by_half_and_the_request_covers_the_old_limit(before: str, after: str) -> None:
    [action] = plan(workload(WEB, ["n1"], sized("proxy", "64Mi", "128Mi"), sized(request=before)))
    [change] = action.changes
    assert change.command.endswith(f"-c app --requests=memory={after} --limits=memory=1536Mi")
    assert "delay" not in action.reason


def test_the_edits_name_each_field_with_its_container_and_both_values() -> None:
    [action] = plan(workload(WEB, ["n1"], sized("proxy", "64Mi", "128Mi"), sized()))
    assert action.list_edits() == [
        Edit(WEB, "memory request of app", "256Mi", "1Gi"),
        Edit(WEB, "memory limit of app", "1Gi", "1536Mi"),
    ]


def test_steady_growth_is_mentioned() -> None:
    [action] = plan(workload(WEB, ["n1"], sized()), grew_steadily=True)
    assert "only delay the next kill" in action.reason


def test_a_native_sidecar_is_patched_among_the_init_containers() -> None:
    sidecar = sized("proxy") | {"restartPolicy": "Always"}
    [action] = plan(workload(WEB, ["n1"], sized(), initContainers=[sidecar]), containers=["proxy"])
    spec = action.changes[0].patch["spec"]["template"]["spec"]
    assert spec == {"initContainers": [{"name": "proxy", "resources": RAISED}]}


@pytest.mark.parametrize(("name", "limit"), [("istio-proxy", "1536Mi"), ("linkerd-proxy", None)])
def test_an_injected_sidecar_is_never_added_to_the_template(name: str, limit: str | None) -> None:
    controller, pod = workload(WEB, ["n1"], sized())
    pod["spec"]["containers"] = [sized(), sized(name)]
    [action] = plan([controller, pod], containers=[name])
    [change] = action.changes
    if limit:
        assert (
            change.patch["spec"]["template"]["metadata"]["annotations"]["sidecar.istio.io/proxyMemoryLimit"] == limit
        )
    assert "containers" not in str(change.patch)
    assert bool(change.command) == bool(limit)


@pytest.mark.parametrize(
    "groups",
    [
        pytest.param([workload(WEB, ["n1"], sized(), sized("twin"))], id="unknown container"),
        pytest.param(
            [
                workload(WEB, ["n1"], sized()),
                policy("LimitRange", "shop", limits=[{"type": "Container", "max": {"memory": "1Gi"}}]),
            ],
            id="limit range",
        ),
        pytest.param(
            [workload(WEB, ["n1"], sized()), policy("ResourceQuota", "shop", hard={"limits.memory": "2Gi"})],
            id="quota",
        ),
    ],
)
def test_an_unsafe_change_becomes_advice(groups: list[list[Json]]) -> None:
    [action] = plan(*groups)
    assert (action.kind, action.changes) == ("raise_limit", [])


def test_a_raised_limit_needs_no_action() -> None:
    assert plan(workload(WEB, ["n1"], sized(limit="1536Mi"))) == []
