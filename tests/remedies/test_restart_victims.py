"""The plan advises a restart if the webhook would place the victim's next pods well."""

import pytest

from featurestore.records.actions import Action
from remedies.plan import add_plan
from remedies.state import WebhookTerms
from testbed.fakes.plan_clusters import HOG, WEB, Json, build_cluster, build_findings, edited, workload

NODES = {"n1": "16", "n2": "16", "n3": "16"}
WEBHOOK = WebhookTerms({(WEB, HOG)}, "example.org")
RESTART = "-n shop rollout restart deployment/web"


def plan(web: list[Json], hog: list[Json], webhook: WebhookTerms | None = WEBHOOK) -> list[Action]:
    return add_plan(build_findings(kind="other"), build_cluster(NODES, web, hog), webhook=webhook).plan


def has_restart(actions: list[Action]) -> bool:
    return any(RESTART in change.command for action in actions for change in action.changes)


def opt_out(objects: list[Json]) -> list[Json]:
    template = objects[0]["spec"]["template"]
    labels = template["metadata"]["labels"] | {"example.org/ignore": "true"}
    return edited(objects, template=template | {"metadata": {"labels": labels}})


def test_a_victim_next_to_its_culprit_is_restarted_without_a_patch() -> None:
    [action] = plan(workload(WEB, ["n1", "n2"]), workload(HOG, ["n1"]))
    [change] = action.changes
    assert (action.kind, action.restarts, change.patch) == ("separate", [WEB], None)
    assert change.command.endswith(RESTART)


@pytest.mark.parametrize("webhook", [None, WebhookTerms()])
def test_without_the_webhooks_term_the_manifest_needs_a_patch(webhook: WebhookTerms | None) -> None:
    [action] = plan(workload(WEB, ["n1", "n2"]), workload(HOG, ["n1"]), webhook)
    assert action.changes[0].patch


@pytest.mark.parametrize(
    ("web", "hog"),
    [
        (workload(WEB, ["n1"]), workload(HOG, list(NODES))),
        (workload(WEB, ["n2"]), workload(HOG, ["n1"])),
        (edited(workload(WEB, ["n1"]), strategy={"type": "Recreate"}), workload(HOG, ["n1"])),
        (opt_out(workload(WEB, ["n1"])), workload(HOG, ["n1"])),
        (workload(WEB, ["n1"]), opt_out(workload(HOG, ["n1"]))),
    ],
    ids=["no other node", "already apart", "an outage", "an exempt victim", "an exempt culprit"],
)
def test_a_restart_that_is_useless_or_unsafe_is_not_advised(web: list[Json], hog: list[Json]) -> None:
    assert not has_restart(plan(web, hog))
