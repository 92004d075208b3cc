"""``GET /v1/recommendations/{name}`` and ``colocate recommend NAME``."""

import json
import threading
from collections.abc import Iterator
from dataclasses import replace
from types import SimpleNamespace

import httpx
import pytest

from colocation_advisor.by_name.catalog import UnknownName
from colocation_advisor.by_name.query import NameQuery, recommend_by_name
from colocation_advisor.cli import main
from colocation_advisor.server import access_review
from colocation_advisor.server.access_review import AccessReviewer
from colocation_advisor.server.auth import AuthPolicy
from diagnosis.problems.published import encode_plan
from featurestore.records.finding_parts import Severity
from featurestore.records.findings import Findings, NoisyNeighbour
from interference.registry.snapshot_file import write_snapshot
from jobs.config import Settings
from jobs.trial.assignment import TrialIndex
from rules.hosts.label_keys import JOB_LABEL, PE_LABEL
from rules.hosts.pod_rules import PodRules, StreamJobRules
from rules.hpa.model import HardwareRequirement, Label, PodConsumer
from rules.hpa.plugin import ConsumerIndex
from rules.view.policy_settings import Policy
from rules.view.view import load_view
from testbed.fakes.scenarios import NOW, Scenario, make_workflow, node, running_pod
from tests.support.service import FakeBackend, serve_app
from tests.support.services.team_cluster import review

WEB, CART, HOG = "shop/deployment/web", "shop/deployment/cart", "secret/cronjob/secret-hog"
ADMIN = {"Authorization": "Bearer admin"}
TEAM = {"Authorization": "Bearer team"}
PATH = "/v1/recommendations"


def resident(workload, where, **labels):
    namespace, _, name = workload.split("/")
    labels = json.dumps({"app": name, **labels})
    return {"namespace": namespace, "pod": name, "node": where, "workload": workload, "labels": labels}


SCENARIO = Scenario(
    [node(name) for name in ("n1", "n2", "n3")],
    slowdowns={(WEB, HOG): 0.8, (HOG, WEB): 0.37, (CART, WEB): 0.2},
    selectors={name: {"matchLabels": {"app": name.rpartition("/")[2]}} for name in (WEB, CART, HOG)},
    summaries={WEB: {"interference_class": "both", "class_source": "predicted", "class_basis": "from 3 runs"}},
    tables={
        "placements": [
            resident(HOG, "n1"),
            resident(CART, "n2"),
            resident("shop/deployment/db", "n3"),
            resident("shop/statefulset/db", "n3", **{JOB_LABEL: "job", PE_LABEL: "job-1"}),
        ],
        "subjects": [{"function": "shop/storefront", "workload": WEB, "is_current": True}],
    },
)


@pytest.fixture(scope="module")
def client() -> Iterator[httpx.Client]:
    auth = AuthPolicy(reviewer=AccessReviewer(SimpleNamespace(send=review)))
    app = FakeBackend(SCENARIO.snapshot()).app(auth=auth)
    with serve_app(app) as url, httpx.Client(base_url=url, headers=ADMIN) as client:
        yield client


def ask(name, scenario=SCENARIO, *, team="", intents=None, hosts=None, **settings):
    snapshot = scenario.snapshot()
    view = load_view(snapshot, "c1", NOW).with_input(StreamJobRules(hosts or {}))
    query = NameQuery(name, team, bool(team))
    return recommend_by_name(query, snapshot, view, Policy(**settings), intents or ConsumerIndex(), TrialIndex(), NOW)


@pytest.mark.parametrize("name", [WEB, "shop/web", "shop%2Fweb", "shop/storefront", "web?namespace=shop"])
def test_each_name_of_a_subject_gives_its_class_its_opponents_and_its_nodes(client, name):
    reply = client.get(f"{PATH}/{name}").raise_for_status().json()
    assert (reply["workload"], reply["interference_class"], reply["class_source"]) == (WEB, "both", "predicted")
    assert reply["class_basis"] == "from 3 runs"
    assert [tuple(each.values()) for each in reply["avoid"]] == [(HOG, 0.8, 0.37, False), (CART, None, 0.2, False)]
    assert reply["nodes"][0] == {"name": "n3", "added_time": 0.0, "risk": "none"}
    assert "nodeAffinity" in reply["affinity"]


def test_an_ambiguous_name_gets_the_choices_and_an_unknown_one_404(client):
    ambiguous = client.get(f"{PATH}/shop/db")
    assert ambiguous.status_code == 400 and "shop/deployment/db or shop/statefulset/db" in ambiguous.text
    assert client.get(f"{PATH}/shop/none").status_code == 404
    assert client.get(f"{PATH}/shop/web?cluster=none").status_code == 400


def test_an_unknown_name_leads_to_the_other_clusters_except_for_a_team():
    snapshot = replace(SCENARIO.snapshot(), clusters=("c1", "edge"))
    inputs = snapshot, load_view(snapshot, "c1", NOW), Policy(), ConsumerIndex(), TrialIndex(), NOW
    for team in ("", "shop"):
        with pytest.raises(UnknownName) as error:
            recommend_by_name(NameQuery("shop/none", team, bool(team)), *inputs)
        assert ("edge" in str(error.value)) == (not team)


def test_the_culprit_of_an_incident_is_listed_without_a_pair():
    finding = NoisyNeighbour(victim=CART, aggressor=HOG, severity=Severity.WARNING)
    plans = [{"cluster": "c1", "document": encode_plan(Findings().with_causes([finding]))}]
    reply = ask(CART, replace(SCENARIO, tables={**SCENARIO.tables, "plans": plans}))
    assert [(each.workload, each.slowdown_suffered) for each in reply.avoid] == [(WEB, 0.2), (HOG, None)]


def test_a_team_learns_no_foreign_name_or_figure(client):
    own = client.get(f"{PATH}/web", headers=TEAM).raise_for_status()
    assert "secret" not in own.text and "0.37" not in own.text
    assert [each["slowdown_suffered"] for each in own.json()["avoid"]] == [0.8, None]
    assert {each["added_time"] for each in own.json()["nodes"]} == {None}
    foreign, unknown = (client.get(f"{PATH}/{name}", headers=TEAM) for name in (HOG, "no/cronjob/such"))
    assert (foreign.status_code, foreign.text.replace(HOG, "")) == (404, unknown.text.replace("no/cronjob/such", ""))
    for query in ("namespace=secret", "cluster=other"):
        assert client.get(f"{PATH}/{HOG}?{query}", headers=TEAM).status_code == 403


def test_a_team_gets_no_term_against_a_foreign_workload_or_function():
    settings = {"across_namespaces": frozenset("*"), "mode": "prefer"}
    assert "secret" in str(ask(WEB, **settings).affinity)
    own = ask(WEB, team="shop", **settings)
    assert "secret" not in str(own) and "cart" in str(own.affinity)
    origins = [{"function": "guest/a", "namespace": "ow"}, {"function": "secret/b", "namespace": "other"}]
    functions = Scenario(SCENARIO.nodes, [], {("guest/a", "secret/b"): 0.5}, tables={"function_origins": origins})
    assert "podAntiAffinity" in ask("guest/a", functions).affinity
    assert "podAntiAffinity" not in ask("guest/a", functions, team="ow").affinity


def test_declared_hardware_and_host_constraints_are_listed_and_applied():
    scenario = replace(SCENARIO, nodes=[node("n1"), node("n2", {"gpu": "yes"})])
    requirement = HardwareRequirement(name="gpu", need=Label("gpu", "yes"), mandatory=True, weight=1)
    consumer = PodConsumer("c", "app", "Deployment", "new", "main", "shop", 1, (requirement,))
    result = ask("shop/new", scenario, intents=ConsumerIndex((consumer,), 1, {("shop", "Deployment", "new"): (0,)}))
    assert [each.is_required for each in result.hardware] == [True]
    assert [each.name for each in result.nodes] == ["n2"]

    result = ask("shop/statefulset/db", hosts={("shop", "job"): {"1": PodRules({}, node="n2")}})
    assert (result.host_constraints, [each.name for each in result.nodes]) == (["on the node n2"], ["n2"])

    workflow = make_workflow({"name": "a", "extraResources": {"gpu": True}})
    functions = Scenario(scenario.nodes, [running_pod("guest/a", "n1")], functions=("guest/a",), workflows=[workflow])
    result = ask("guest/a", functions)
    assert (len(result.hardware), [each.name for each in result.nodes]) == (1, ["n2"])


def test_no_model_or_an_api_server_that_hangs_gives_503(monkeypatch):
    monkeypatch.setattr(access_review, "_MAX_WAIT_S", 0.05)
    released = threading.Event()
    auth = AuthPolicy(reviewer=AccessReviewer(SimpleNamespace(send=lambda *_: released.wait(30) and b"{}")))
    for policy, words in ((None, "no model"), (auth, "cannot check the token")):
        with serve_app(FakeBackend().app(auth=policy)) as url:
            response = httpx.get(f"{url}{PATH}/shop/web", headers=TEAM)
        assert response.status_code == 503 and words in response.text
    released.set()


def test_every_field_is_described(client):
    schemas = client.get("/openapi.json").json()["components"]["schemas"]
    for name in ("NamedRecommendation", "AvoidedWorkload", "NodeChoice", "HardwareNeed"):
        assert all(field.get("description") for field in schemas[name]["properties"].values())
        assert set(schemas[name]["required"]) == set(schemas[name]["properties"])


@pytest.mark.extended
def test_generated_requests_conform_to_openapi(client):
    import schemathesis
    from hypothesis import HealthCheck, Phase, given, settings
    from hypothesis import strategies as st
    from schemathesis.checks import not_a_server_error
    from schemathesis.specs.openapi.checks import (
        content_type_conformance,
        response_schema_conformance,
        status_code_conformance,
    )

    operation = schemathesis.openapi.from_dict(client.get("/openapi.json").json())[f"{PATH}/{{name}}"]["GET"]
    checks = [not_a_server_error, status_code_conformance, content_type_conformance, response_schema_conformance]
    reached = set()

    @settings(
        max_examples=40, deadline=None, database=None, derandomize=True, phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )  # fmt: skip
    @given(operation.as_strategy(), st.sampled_from([None, None, "shop%2Fweb", "shop%2Fdb"]), st.booleans())
    def attempt(case, name, is_team):
        if name:
            case.path_parameters = {"name": name}
        case.headers = TEAM if is_team else ADMIN
        response = case.call(base_url=str(client.base_url))
        case.validate_response(response, checks=checks)
        reached.add(response.status_code)

    attempt()
    assert {200, 400, 404} <= reached


def test_the_command_gives_the_same_answer(client, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert main(["recommend", "shop/web"]) == 2
    assert "no model" in capsys.readouterr().err
    monkeypatch.setenv("COLOCATE_ADVICE__STALE_AFTER", "36500d")
    write_snapshot(SCENARIO.snapshot(), Settings().store.snapshot)
    assert main(["recommend", "storefront", "-n", "shop", "-o", "json"]) == 0
    assert json.loads(capsys.readouterr().out)["avoid"] == client.get(f"{PATH}/{WEB}").json()["avoid"]
    assert main(["recommend", "shop/web"]) == 0
    assert "noisy and sensitive, from 3 runs" in capsys.readouterr().out
    for arguments in ([], ["shop/db"], ["shop/none"], ["shop/web", "-f", "x.yaml"], ["shop/web", "-o", "patch"]):
        assert main(["recommend", *arguments]) == 2
