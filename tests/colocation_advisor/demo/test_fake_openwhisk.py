"""The fake OpenWhisk server behaves like the real activations API."""

import json
import lzma
from urllib.parse import parse_qsl, urlsplit

import httpx
import pytest

from testbed.fakes.faulty_openwhisk import FakeOpenWhisk
from tests.support.functions.activations import activation

KEYS = {"guest": "user:secret", "other": "someone:else"}
PATH = "/api/v1/namespaces/_/activations"


@pytest.fixture(scope="module")
def server():
    """Serve records 0 to 249 at one per millisecond from 1000, 250 to 254 at 1249, and one in another namespace."""
    records = [activation(number, 1000 + min(number, 249)) for number in range(255)]
    with FakeOpenWhisk([*records, activation(900, 1100, namespace="other")], KEYS) as running:
        yield running


def get(
    server: FakeOpenWhisk, path: str = PATH, key: str | None = KEYS["guest"], **parameters: object
) -> httpx.Response:
    auth = None if key is None else httpx.BasicAuth(*key.split(":"))
    return httpx.get(server.url + path, params={name: str(value) for name, value in parameters.items()}, auth=auth)


def numbers(response: httpx.Response) -> list[int]:
    assert response.status_code == 200, response.text
    return [int(record["activationId"], 16) for record in response.json()]


def test_default_page_has_30_records_in_stable_order(server):
    assert numbers(get(server)) == list(range(254, 224, -1))
    assert numbers(get(server)) == numbers(get(server))


def test_limit_above_200_is_rejected(server):
    assert len(numbers(get(server, limit=200))) == 200
    assert len(numbers(get(server, limit=0))) == 200
    response = get(server, limit=201)
    assert response.status_code == 400
    assert set(response.json()) == {"error", "code"}
    assert "limit" in response.json()["error"]


@pytest.mark.parametrize(
    "wrong", [{"limit": -1}, {"limit": "x"}, {"skip": -1}, {"since": "now"}, {"upto": 1.5}, {"docs": "perhaps"}]
)
def test_malformed_parameter_is_named(server, wrong):
    response = get(server, **wrong)
    assert response.status_code == 400
    assert next(iter(wrong)) in response.json()["error"]


def test_since_and_upto_are_milliseconds_and_both_inclusive(server):
    assert numbers(get(server, since=1010, upto=1012)) == [12, 11, 10]
    assert numbers(get(server, since=1249, upto=1249)) == [254, 253, 252, 251, 250, 249]
    assert numbers(get(server, since=1300)) == []
    assert get(server, since=1012, upto=1010).status_code == 500


def test_skip_omits_the_newest(server):
    assert numbers(get(server, limit=3, skip=2)) == [252, 251, 250]
    assert numbers(get(server, skip=254)) == [0]
    assert numbers(get(server, skip=1000)) == []


def test_count_subtracts_skip(server):
    assert get(server, count="true").json() == {"activations": 255}
    assert get(server, count="true", since=1010, upto=1012, limit=1).json() == {"activations": 3}
    assert get(server, count="true", skip=250).json() == {"activations": 5}
    assert get(server, count="true", skip=500).json() == {"activations": 0}


def test_summary_has_status_code_but_no_response_or_logs(server):
    [short] = get(server, limit=1).json()
    assert short["statusCode"] == 0
    assert not {"response", "logs", "subject"} & set(short)
    [full] = get(server, limit=1, docs="true").json()
    assert full == activation(254, 1249)


def test_trigger_summary_has_no_end_duration_or_status(own_inputs):
    trigger = json.loads((own_inputs / "ow_activation_trigger_end_zero.json").read_text())
    with FakeOpenWhisk([trigger], KEYS) as running:
        [short] = get(running).json()
    assert short["start"] == 1545724800000
    assert not {"end", "duration", "statusCode"} & set(short)


def test_each_namespace_has_its_own_key(server):
    assert numbers(get(server, key=KEYS["other"])) == [900]
    assert numbers(get(server, "/api/v1/namespaces/other/activations", KEYS["other"])) == [900]
    assert get(server, "/api/v1/namespaces/other/activations").status_code == 403
    assert get(server, "/api/v1/namespaces/nowhere/activations").status_code == 403
    assert get(server, key=None).status_code == 401
    assert get(server, key="user:wrong").status_code == 401
    assert httpx.get(server.url + PATH, headers={"Authorization": "Basic %%"}).status_code == 401
    assert get(server, "/api/v1/namespaces/_/rules").status_code == 404


def test_namespace_is_url_decoded():
    with FakeOpenWhisk([activation(1, 5, namespace="a b@c/d.e")], {"a b@c/d.e": "k:v"}) as running:
        assert numbers(get(running, "/api/v1/namespaces/a%20b%40c%2Fd.e/activations", "k:v")) == [1]


def test_responses_equal_those_of_a_real_openwhisk(own_inputs):
    def read(name):
        with lzma.open(own_inputs / "openwhisk" / name) as lines:
            return [json.loads(line) for line in lines]

    exchanges = read("api.jsonl.xz")
    records = [record for record in read("activations.jsonl.xz") if record["start"] < 1000 * exchanges[0]["at"]]
    keys = {name: f"{name}:key" for name in ("guest", "shop", "whisk.system", "Team_B@example.org")}
    compared = 0
    with FakeOpenWhisk(records, keys) as fake:
        for real in exchanges:
            url = urlsplit(real["get"])
            if url.path.endswith("/activations") and "name=" not in url.query:
                response = get(fake, url.path, keys.get(real["key"]), **dict(parse_qsl(url.query)))
                assert response.status_code == real["status"], real["get"]
                if response.is_success:
                    assert response.json() == json.loads(real["body"]), real["get"]
                compared += 1
    assert compared > 25
