"""Access with one RoleBinding, sessions, and time ranges."""

import dataclasses
import html
import http.client
import re
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import httpx
import pyarrow as pa
import pytest
from msgspec.structs import replace

from colocation_advisor.server import ended_sessions, session_cookie
from colocation_advisor.server.access_review import AccessReviewer
from colocation_advisor.server.auth import (
    NAMESPACE_PAGES,
    NAMESPACE_PATHS,
    SESSION_PATH,
    AuthPolicy,
    Token,
    is_public,
)
from colocation_advisor.server.ended_sessions import EndedSessions, Session
from colocation_advisor.server.session_cookie import MAX_TOKEN_BYTES
from colocation_advisor.server.ui.routes import PAGES
from diagnosis.problems.published import encode_plan, read_findings, read_plan
from diagnosis.team_access.namespaces import Namespace, restrict_snapshot
from featurestore.records.actions import Action, ActionKind, Change
from featurestore.records.findings import Findings
from featurestore.records.incidents import HarmKind, Incident, IncidentVictim
from featurestore.records.interference_classes import CLASS_SCORES, PREDICTED_COUNTS
from featurestore.snapshot import TABLES, Snapshot
from featurestore.store.engine.control_store import ControlStore, dump_control_store, restore_control_store
from featurestore.store.engine.database import Store
from jobs.config import ReplicaSettings
from testbed.fakes.snapshots import snapshot, table
from tests.support.metrics import list_alert_labels
from tests.support.service import FakeBackend, serve_app
from tests.support.services import team_cluster
from tests.support.services.sample_findings import UNTIL, WEB, loss_row, pair
from tests.support.services.sample_incidents import build_kill, incident_row
from tests.support.services.team_cluster import CRON, FUNCTION, HOG, SECRET, review

ADMIN = {"Authorization": "Bearer admin"}
NOBODY = {"Authorization": ""}


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[httpx.Client]:
    auth = AuthPolicy(reviewer=AccessReviewer(SimpleNamespace(send=review)))
    store = team_cluster.write_store(tmp_path_factory.mktemp("team"))
    app = FakeBackend(team_cluster.build_snapshot()).app(auth=auth, served="c1", store=store)
    with (
        serve_app(app) as url,
        httpx.Client(base_url=url, headers={"Authorization": "Bearer team"}, timeout=60) as client,
    ):
        yield client


@pytest.mark.slow
def test_every_unlisted_route_is_denied(client: httpx.Client) -> None:
    paths = client.get("/openapi.json", headers=ADMIN).json()["paths"] | {
        f"/v1/pages/{page}": ["get"] for page in PAGES
    }
    for path, methods in paths.items():
        for method in methods:
            response = client.request(method, f"{path}?namespace=shop")
            client.cookies.clear()
            assert SECRET not in response.text
            granted = {*NAMESPACE_PATHS, SESSION_PATH, "/v1/recommendations/{name}"}
            assert (response.status_code != 403) == (is_public(path) or path in granted), path


@pytest.mark.slow
def test_no_reachable_page_has_a_foreign_name_or_its_digest(client: httpx.Client) -> None:
    findings = read_findings(team_cluster.build_snapshot(), "c1")
    secrets = [SECRET, *(finding.subject.id for finding in findings.findings)]
    secrets += [action.id for action in findings.plan + findings.team_plans["shop"]]
    secrets += [problem.id for problem in findings.problems if SECRET in str(problem.culprits + problem.suspects)]
    paths = ["/v1/findings", "/v1/workloads", "/v1/functions", "/v1/interference?format=csv"]
    paths += [f"/v1/recommendations/{name}" for name in (WEB, CRON)]
    paths += [f"/v1/pages/{page}" for page in ("overview", "workloads", "nodes")]
    for path in paths:
        text = html.unescape(client.get(path).raise_for_status().text)
        assert not [secret for secret in secrets if secret in text], path
        assert client.get(path, headers=ADMIN).is_success, "the platform team can open a team's link"
        links = {f"/v1/pages/{link}" for link in re.findall('href="([^"#]+)"', text) if "sort=" not in link}
        paths += sorted(links - set(paths))
    assert {httpx.URL(path).path.rpartition("/")[2] for path in paths} >= set(NAMESPACE_PAGES)


@pytest.mark.slow
@pytest.mark.parametrize(
    "path",
    [
        "pages/workload?name=",
        f"pages/pair?victim={WEB}&aggressor=",
        "pages/overview?search=",
        "pages/nodes?search=",
        "interference?aggressor=",
        "workloads?workload=",
        "recommendations/",
    ],
)
def test_a_right_guess_looks_like_a_wrong_one(client: httpx.Client, path: str) -> None:
    right, wrong = (client.get(f"/v1/{path}{guess}").text.replace(guess, "") for guess in (HOG, "no/deployment/such"))
    assert right == wrong


def test_a_team_sees_its_loss_but_no_foreign_usage(client: httpx.Client) -> None:
    report = client.get("/v1/findings").json()
    assert report["lost_time"]["cluster"]["total_s_per_day"] == 2 * (600 + 60)
    assert len(report["findings"]) == 5
    [incident] = report["incidents"]
    assert incident["culprits"][0]["after"] is None
    assert incident["plot"]["usage"] == {WEB: [3e9, 3e9, 0], "other pods": [2e9, 5e9, 4e9]}
    assert {change["target"] for action in report["plan"] for change in action["changes"]} == {WEB}


@pytest.mark.slow
def test_foreign_usage_has_no_effect_on_a_teams_map_and_usage_plots(client: httpx.Client, tmp_path: Path) -> None:
    store = team_cluster.write_store(tmp_path)
    change = (
        "UPDATE windows SET cpu_cores = 9 - cpu_cores, memory_bytes = 1e9, cpu_request_cores = 1, node = node || '0'"
    )
    Store(store.path).write(lambda con: con.execute(f"{change} WHERE workload LIKE '%{SECRET}%'"))
    auth = AuthPolicy(reviewer=AccessReviewer(SimpleNamespace(send=review)))
    app = FakeBackend(team_cluster.build_snapshot()).app(auth=auth, served="c1", store=store)
    with serve_app(app) as url, httpx.Client(base_url=url, headers=client.headers, timeout=60) as other:
        for page, text in {"nodes": "shop/export", "node?name=n1": "data-chart", "node?name=n10": "Nothing"}.items():
            path = f"/v1/pages/{page}"
            assert text in client.get(path).text
            assert other.get(path).text == client.get(path).text
            assert other.get(path, headers=ADMIN).text != client.get(path, headers=ADMIN).text


def build_features(amount: int, interference_class: str) -> Snapshot:
    """Put `amount` into every number that the snapshot has about foreign workloads, nodes and the classifier."""
    model = team_cluster.build_snapshot()
    tables = dict(model.tables)
    foreign = {"cluster": "c1", "node": "n1", "node_type": "", "namespace": "secret-a", "pod": "secret-pod"}
    foreign |= {"interference_class": interference_class, "class_source": "imported"}
    own = {"cluster": "c1", "workload": WEB, "assessed": True, "cpu_cores": 0.123}
    own |= {"interference_class": "sensitive", "class_source": "measured"}
    for name in TABLES.keys() - {"pairs", "window_pairs", "pair_plots", "plans", "hourly_loss", "incidents"}:
        numbers = {field.name: amount for field in TABLES[name] if pa.types.is_floating(field.type)}
        numbers |= {field.name: amount for field in TABLES[name] if pa.types.is_integer(field.type)}
        if name not in ("node_causes", "function_origins", "workload_assessments"):
            rows = [numbers | foreign | {"workload": each, "function": FUNCTION} for each in (HOG, FUNCTION)]
            tables[name] = table(name, [*rows, own] if name == "workload_summaries" else rows)
    scores = {"noisy/accuracy": amount / 10, "noisy/examples": amount, "noisy/has_skill": 1.0}
    scores |= {f"noisy/{column}": amount / 10 for column in (*CLASS_SCORES, *PREDICTED_COUNTS.values())}
    return dataclasses.replace(model, tables=tables, learning={"c1": {"classifier": scores}})


@pytest.mark.extended
def test_foreign_features_have_no_effect_on_anything_that_a_team_reads(tmp_path: Path) -> None:
    auth = AuthPolicy(reviewer=AccessReviewer(SimpleNamespace(send=review)))
    store = team_cluster.write_store(tmp_path)
    first, second = (
        FakeBackend(build_features(*features)).app(auth=auth, served="c1", store=store)
        for features in ((3, "noisy"), (7, "neutral"))
    )
    with serve_app(first) as one, serve_app(second) as other, httpx.Client(timeout=60) as client:

        def read(path: str, token: str) -> list[str]:
            responses = (client.get(url + path, headers={"Authorization": f"Bearer {token}"}) for url in (one, other))
            return [html.unescape(response.raise_for_status().text) for response in responses]

        paths = [path for path in sorted(NAMESPACE_PATHS) if "/pages/" not in path]
        paths += ["/v1/workloads?format=csv", "/v1/functions?format=csv"]
        paths += [f"/v1/pages/{page}" for page in ("overview", "workloads", "nodes")]
        for path in paths:
            text, other_text = read(path, "team")
            assert text == other_text, path
            links = {f"/v1/pages/{link}" for link in re.findall('href="([^"#]+)"', text) if "sort=" not in link}
            paths += sorted(links - set(paths))
        assert {httpx.URL(path).path for path in paths} == NAMESPACE_PATHS
        assert "0.123" in read("/v1/workloads", "team")[0]
        assert "Confusion matrix" in read("/v1/pages/workloads", "admin")[0]
        for path in ("/v1/workloads", "/v1/functions", "/v1/pages/workloads", "/v1/pages/nodes"):
            assert len(set(read(path, "admin"))) == 2, path
        assert client.get(f"{one}/metrics", headers={"Authorization": "Bearer team"}).status_code == 403


def test_a_team_sees_only_relative_harm_to_a_foreign_victim(client: httpx.Client) -> None:
    [finding] = [each for each in client.get("/v1/findings").json()["findings"] if each["aggressor"] == CRON]
    figures = {name: value for name, value in finding["harm"].items() if isinstance(value, float)}
    assert figures == pytest.approx({"slowdown": 0.25})
    assert "25 % slower" in client.get("/v1/pages/overview").text
    [row] = client.get(f"/v1/interference?aggressor={CRON}&since=2026-02-28").json()["items"]
    assert row["request_s"] is None


@pytest.mark.slow
def test_the_platform_team_opens_the_very_action_that_a_team_sends() -> None:
    own = Action(rank=1, id="own", kind=ActionKind.RAISE_REQUEST, title="Raise", reason="", victims=[WEB])
    first = replace(own, id="first", title="Prepare", victims=[HOG])
    change = Change(HOG, "move", command="kubectl secret-command")
    referred = replace(own, rank=2, id="second", title="Move", requires=[1], changes=[change])
    document = encode_plan(Findings(plan=[first, referred], team_plans={"shop": [own]}))
    rows = {"pairs": [pair(WEB, HOG, 1.0, 0.99)], "plans": [{"cluster": "c1", "document": document}]}
    auth = AuthPolicy(reviewer=AccessReviewer(SimpleNamespace(send=review)))
    app = FakeBackend(snapshot(UNTIL, rows)).app(auth=auth, served="c1")
    with serve_app(app) as url, httpx.Client(base_url=url, headers=ADMIN, timeout=60) as client:
        plan = client.get("/v1/findings", headers={"Authorization": "Bearer team"}).json()["plan"]
        assert SECRET not in str(plan)
        assert [action["kind"] for action in plan] == ["raise_request", "ask_platform_team"]
        for scope in ("", "&namespace=shop"):
            own_page, referred_page = (
                client.get(f"/v1/pages/problem?name={each['id']}{scope}").text for each in plan
            )
            assert ">Raise</a></p>" in own_page
            assert "secret-command" in referred_page and "First apply step 1" in referred_page


@pytest.mark.slow
def test_the_period_does_not_date_the_incidents_of_others() -> None:
    def read_period(*incidents: Incident) -> list[str]:
        rows = {
            "pairs": [pair(WEB, HOG, 1.0, 0.99)],
            "hourly_loss": [loss_row(WEB, HOG, 60)],
            "incidents": [incident_row(incident) for incident in incidents],
        }
        auth = AuthPolicy(reviewer=AccessReviewer(SimpleNamespace(send=review)))
        with serve_app(FakeBackend(snapshot(UNTIL, rows)).app(auth=auth, served="c1")) as url:
            response = httpx.get(f"{url}/v1/findings?since=2000-01-01", headers={"Authorization": "Bearer team"})
        return [response.json()[name] for name in ("since", "until")]

    victim = IncidentVictim(workload=HOG, harm=[HarmKind.OOM_KILL])
    own = [build_kill(minutes_ago) for minutes_ago in (10_000, -30)]
    foreign = [replace(incident, victims=[victim], culprits=[]) for incident in own]
    assert read_period(*foreign) == read_period() != read_period(*own)


@pytest.mark.slow
def test_a_teams_id_opens_the_same_problem_for_both(client: httpx.Client) -> None:
    def identify(finding: dict) -> tuple:
        return finding["cause"], finding["last_seen"], "aggressor" in finding and finding["slowdown"]

    def map_problems(headers: dict) -> dict[tuple, tuple[str, dict]]:
        report = client.get("/v1/findings", headers=headers).json()
        problems = {name: problem for problem in report["problems"] for name in problem["findings"]}
        findings = report["findings"] + report["other_causes"]
        return {identify(each): (each["id"], problems[each["id"]]) for each in findings if not each["is_background"]}

    def read(name: str, headers: dict) -> str:
        return html.unescape(client.get(f"/v1/pages/problem?name={name}", headers=headers).text)

    originals = map_problems(ADMIN)
    for key, (finding_id, problem) in map_problems({}).items():
        _, original = originals[key]
        for name in (finding_id, problem["id"]):
            assert f"{problem['title']}</h1>" in read(name, {})
            assert f"{original['title']}</h1>" in read(name, ADMIN)


@pytest.mark.slow
def test_the_true_id_of_a_foreign_culprits_problem_looks_like_a_random_one(client: httpx.Client) -> None:
    whole = client.get("/v1/findings", headers=ADMIN).json()
    foreign = [each for each in whole["problems"] if SECRET in str(each["culprits"] + each["suspects"])]
    assert len(foreign) == 4  # HOG has two, and CULPRIT and FUNCTION have one each.
    report = client.get("/v1/findings").json()
    assert whole["alerts"] and report["alerts"] == []
    assert report["problems"] and SECRET not in str(report["problems"])
    unknown = client.get("/v1/pages/problem?name=0123456789abcdef")
    for name in (name for problem in foreign for name in (problem["id"], *problem["findings"])):
        response = client.get(f"/v1/pages/problem?name={name}")
        assert (response.status_code, response.text) == (404, unknown.text)
        assert name not in str(report)


def test_a_mistyped_namespace_is_pointed_out(client: httpx.Client) -> None:
    response = client.get("/v1/findings?namespace=shpo", headers=ADMIN)
    assert response.status_code == 400
    assert "did you mean shop" in response.text


@pytest.mark.slow
def test_the_id_of_a_finding_incident_or_action_opens_its_problem(client: httpx.Client) -> None:
    report = client.get("/v1/findings").json()
    problem = next(each for each in report["problems"] if each["incidents"])
    for name in (problem["findings"][0], problem["incidents"][0], report["plan"][problem["action"]]["id"]):
        assert problem["title"] in client.get(f"/v1/pages/problem?name={name}").text, name


@pytest.mark.slow
def test_the_page_of_an_incident_alert_shows_an_operator_the_fix_of_the_cluster(client: httpx.Client) -> None:
    alerts = list_alert_labels(team_cluster.build_snapshot(), team_cluster.KILLED_AT)
    [labels] = [each for each in alerts if (each["victim_namespace"], each["kind"]) == ("shop", "memory")]
    path = f"/v1/pages/problem?cluster=c1&namespace=shop&name={labels['finding']}"
    of_team = client.get(path).text
    of_operator = client.get(path, headers=ADMIN).text
    assert "memory: 3584Mi" in of_team and "memory: 3584Mi" in of_operator
    assert "fix for the whole cluster" not in html.unescape(of_team)
    report = client.get("/v1/findings", headers=ADMIN).json()
    [problem] = [each for each in report["problems"] if f"{each['title']}</h1>" in html.unescape(of_operator)]
    first_fix = report["plan"][problem["action"]]
    assert all(change["command"] in html.unescape(of_operator) for change in first_fix["changes"])
    link = re.findall('There is also <a href="([^"]+)">a fix that changes only the namespace shop', of_operator)[0]
    of_namespace = client.get(f"/v1/pages/{html.unescape(link)}", headers=ADMIN).text
    assert re.search(f"Recommended instead: <a [^>]*{first_fix['id']}", of_namespace)


@pytest.mark.slow
def test_a_guess_in_the_teams_own_manifest_is_not_confirmed() -> None:
    documents = []
    for guess in (HOG, "secret-a/deployment/secret-dog"):
        model = team_cluster.build_snapshot(accepted=guess, release=guess)
        restricted = restrict_snapshot(model, Namespace(model, "c1", "shop", is_strict=True))
        documents.append(repr(read_plan(restricted, "c1")).replace("secret-dog", "secret-hog"))
    assert documents[0] == documents[1]


@pytest.mark.parametrize(
    "path", ["/ui/../v1/nodes", "/page/%2e%2e/v1/nodes", "//v1/findings", "/v1/findings/", "/v1/session/../findings"]
)
def test_another_spelling_of_a_path_grants_nothing(client: httpx.Client, path: str) -> None:
    connection = http.client.HTTPConnection(client.base_url.netloc.decode())  # httpx would normalise the path.
    connection.request("GET", path, headers={"Authorization": "Bearer team"})
    assert connection.getresponse().status in (403, 404)
    connection.close()


@pytest.mark.slow
def test_an_imported_cluster_and_its_functions_are_only_for_operators() -> None:
    function = "shop/resize"
    model = snapshot(
        UNTIL, {"pairs": [pair(function, "shop/encode", 1.0, 0.99, signal=None), pair(WEB, HOG, 1.0, 0.99)]}
    )
    assert not Namespace(model, "c1", "shop", is_strict=True).owns(function)
    auth = AuthPolicy(reviewer=AccessReviewer(SimpleNamespace(send=review)))
    with serve_app(FakeBackend(model).app(auth=auth)) as url, httpx.Client(base_url=url, timeout=60) as client:
        assert client.get("/v1/findings", headers={"Authorization": "Bearer team"}).json()["findings"] == []
        assert "Who harms it" in client.get(f"/v1/pages/workload?name={function}&namespace=shop", headers=ADMIN).text


def test_an_incident_leads_only_to_an_action_for_its_resource(client: httpx.Client) -> None:
    incidents = client.get("/v1/findings?since=2000-01-01").json()["incidents"]
    older, yesterday = (client.get(f"/v1/pages/problem?name={each['id']}").text for each in incidents)
    assert "memory: 3584Mi" in yesterday
    assert "No harm seen" in older
    assert "3584Mi" not in older


@pytest.mark.slow
def test_responses_have_no_path_of_the_server_and_are_not_cached() -> None:
    with serve_app(FakeBackend(team_cluster.build_snapshot(release="")).app()) as url:
        response = httpx.get(f"{url}/v1/findings", timeout=60)
    assert "kubectl --context" in response.text and "kubeconfig" not in response.text
    assert response.headers["cache-control"] == "no-store"


@pytest.mark.parametrize("path", ["workloads?workload=shop/web", "interference?min_slowdown=0.05&victim=shop/web"])
def test_a_range_adds_its_loss_to_a_table(client: httpx.Client, path: str) -> None:
    rows = client.get(f"/v1/{path}&since=2026-02-28&until=2026-02-28T12:00:00Z").json()["items"]
    assert sum(row["request_s"] for row in rows) == 600 + 60
    assert client.get(f"/v1/{path}&since=1h&until=2h", headers=ADMIN).status_code == 400


def test_a_range_selects_its_hours(client: httpx.Client) -> None:
    report = client.get("/v1/findings?since=2026-02-28&until=2026-02-28T12:00:00Z").json()
    assert (report["findings"][0]["request_s"], report["incidents"]) == (600, [])
    assert client.get("/v1/findings?since=2000-01-01").json()["findings"][0]["request_s"] == 1800
    assert "There is a gap in the data" in client.get("/v1/pages/overview?since=1h").text


@pytest.mark.parametrize(
    ("query", "headers", "status", "message"),
    [
        ("since=1h&until=2h", {}, 400, "end after its start"),
        ("since=2999-01-01", {}, 400, "in the future"),
        ("until=2020-01-01", {}, 400, "begins at 2026-02-22"),
        ("until=0001-01-01", {}, 400, "older than the history"),
        ("since=0001-01-01", {}, 400, "before 1970"),
        ("since=700000d", {}, 400, "before 1970"),
        ("since=soon", {}, 400, "not a time"),
        ("namespace=secret-a", {}, 403, "lacks the permission"),
        ("namespace=secret-a&namespace=shop", {}, 400, "repeated"),
        ("cluster=secret-cluster", {}, 403, "only to the cluster"),
        ("", NOBODY | {"Cookie": "colocate_session=old"}, 401, "expired"),
        ("", NOBODY | {"X-Forwarded-User": "admin", "X-Remote-Group": "system:masters"}, 401, "token"),
        ("", NOBODY | {"X-Forwarded-Access-Token": "forged"}, 401, "token"),
        ("", NOBODY | {"X-Forwarded-Access-Token": "team"}, 200, "another namespace"),
        ("", {"Sec-Fetch-Site": "same-site"}, 403, "other sites"),
        ("", {"Origin": "https://other.example"}, 403, "other sites"),
    ],
)
def test_bad_input_is_explained(client: httpx.Client, query: str, headers: dict, status: int, message: str) -> None:
    for path in ("findings", "pages/overview"):
        response = client.get(f"/v1/{path}?{query}", headers=headers)
        assert response.status_code == status
        assert message in response.text and SECRET not in response.text


def test_a_session_is_private_and_only_reads(client: httpx.Client) -> None:
    response = client.post(
        SESSION_PATH, headers=ADMIN | {"Origin": "https://ui.example", "Sec-Fetch-Site": "same-origin"}
    )
    cookie, *flags = response.headers["set-cookie"].split("; ")
    assert {"HttpOnly", "SameSite=Strict", "Secure"} <= set(flags)
    assert client.get("/v1/nodes", headers=NOBODY | {"Cookie": cookie}).status_code == 200
    assert client.post("/v1/trials/reset", headers=NOBODY | {"Cookie": cookie}).status_code == 401


def sign_in(url: object, token: str = "admin") -> str:
    response = httpx.post(f"{url}{SESSION_PATH}", headers={"Authorization": f"Bearer {token}"})
    return response.raise_for_status().cookies["colocate_session"]


def read_with(url: object, cookie: str) -> int:
    return httpx.get(f"{url}/v1/nodes", headers={"Cookie": f"colocate_session={cookie}"}).status_code


def test_a_cookie_and_a_token_cannot_replace_each_other(client: httpx.Client) -> None:
    cookie = sign_in(client.base_url)
    assert client.get("/v1/nodes", headers={"Authorization": f"Bearer {cookie}"}).status_code == 401
    assert read_with(client.base_url, "admin") == 401


def test_an_altered_cookie_grants_nothing(client: httpx.Client) -> None:
    cookie = sign_in(client.base_url)
    for altered in (cookie[:20] + cookie[20:].swapcase(), cookie[:-4], f"{cookie}A", f"!{cookie}", cookie * 100, ""):
        assert read_with(client.base_url, altered) == 401
    assert read_with(client.base_url, cookie.removesuffix("=")) == 401
    assert client.get("/v1/nodes", headers=NOBODY | {"Cookie": b"colocate_session=\xff"}).status_code == 401


@pytest.mark.parametrize(("hours", "status"), [(7.9, 200), (8.01, 401)])
def test_a_session_lasts_eight_hours(client: httpx.Client, monkeypatch, hours: float, status: int) -> None:
    cookie = sign_in(client.base_url)
    monkeypatch.setattr(session_cookie, "time", SimpleNamespace(time=lambda: time.time() + hours * 3600))
    assert read_with(client.base_url, cookie) == status


@pytest.mark.slow
def test_a_session_is_valid_only_where_the_replica_token_is_the_same(client: httpx.Client, tmp_path: Path) -> None:
    file = tmp_path / "replica"
    file.write_text("first")
    reviewer = AccessReviewer(SimpleNamespace(send=review))
    with serve_app(FakeBackend().app(auth=AuthPolicy(reviewer=reviewer, replica_token=Token("first")))) as writer:
        cookie = sign_in(writer)
    assert read_with(client.base_url, cookie) == 401
    auth = AuthPolicy(reviewer=reviewer, replica_token=Token(file=file))
    with serve_app(FakeBackend().app(auth=auth)) as replica:
        assert read_with(replica, cookie) == 200
        file.write_text("replaced")
        auth.refresh()
        assert read_with(replica, cookie) == 401
        assert read_with(replica, sign_in(replica)) == 200


def sign_out(url: object, cookie: str) -> int:
    return httpx.delete(f"{url}/v1/session", headers={"Cookie": f"colocate_session={cookie}"}).status_code


@pytest.mark.slow
def test_signing_out_ends_the_session_on_every_server_and_after_a_restart(tmp_path: Path) -> None:
    control = ControlStore(tmp_path / "control.sqlite")

    def serve(ended: EndedSessions, writer: str | None = None):
        auth = AuthPolicy(token=Token("admin"), ended_sessions=ended)
        return serve_app(FakeBackend().app(auth=auth, writer=writer))

    (tmp_path / "token").write_text("admin")
    with serve(EndedSessions(control)) as writer:
        first, second, third = (sign_in(writer, "admin") for _ in range(3))
        assert [sign_out(writer, cookie) for cookie in (first, first, "", "invalid")] == [204] * 4
        assert httpx.delete(f"{writer}/v1/session").status_code == 204
        assert (read_with(writer, first), read_with(writer, second)) == (401, 200)
        to_writer = EndedSessions(replica=ReplicaSettings(writer=writer, token_file=tmp_path / "token"))
        with serve(to_writer, writer) as replica:
            assert sign_out(replica, second) == 204
            assert (read_with(replica, second), read_with(writer, second)) == (401, 401)
    with serve(to_writer, writer) as replica:
        assert sign_out(replica, third) == 503
    copy = ControlStore(tmp_path / "copy.sqlite")
    restore_control_store(copy, dump_control_store(control))
    for store in (control, copy):
        with serve(EndedSessions(store)) as restarted:
            assert [read_with(restarted, cookie) for cookie in (first, second, third)] == [401, 401, 200]


def test_many_sign_outs_revive_no_session(monkeypatch) -> None:
    monkeypatch.setattr(ended_sessions, "MAX_SESSIONS", 2)
    ended = EndedSessions()
    *sessions, newest = (Session(f"{age:064x}", int(time.time()) - age) for age in (50, 40, 30, 20, 10))
    for session in sessions:
        ended.add(session)
    assert all(session in ended for session in sessions)
    assert newest not in ended


def test_a_token_that_does_not_fit_into_a_cookie_is_refused() -> None:
    with serve_app(FakeBackend().app()) as url:
        assert len(f"colocate_session={sign_in(url, 'x' * MAX_TOKEN_BYTES)}") <= 4096  # RFC 6265, section 6.1
        with pytest.raises(httpx.HTTPStatusError, match="400 Bad Request"):
            sign_in(url, "x" * (MAX_TOKEN_BYTES + 1))


def test_reading_the_session_is_refused_before_the_queue(client: httpx.Client) -> None:
    assert client.get("/v1/session", headers={"Authorization": "Bearer team"}).status_code == 403
