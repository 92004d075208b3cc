"""Tests of the OpenWhisk client: pagination, retries, errors and key handling."""

import json
import tempfile
from datetime import UTC, datetime, timedelta
from pathlib import Path

import httpx
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pipeline.clients.openwhisk import ApiKey, OpenWhiskClient, read_key
from pipeline.collectors import activations
from pipeline.errors import BadInput, PermanentError, SourceError, TemporaryError
from pipeline.records import Period
from pipeline.retry import MAX_ATTEMPTS
from testbed.fakes.faulty_openwhisk import FakeOpenWhisk, Fault, LateRecords
from testbed.fakes.http_server import ReceivedRequest, Reply, serve_http
from testbed.programs.certificate import make_certificate
from tests.support.functions.activations import activation, read_back

KEY = ApiKey("user:hunter2", "the settings")
KEYS = {"guest": KEY.value}


def at(milliseconds: float) -> datetime:
    return datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=milliseconds)


def ids(spool: Path, client: OpenWhiskClient, since: float, until: float) -> list[int]:
    return [int(record["activationId"], 16) for record in read_back(client(at(since), at(until), spool))]


def connect(url: str, **options) -> OpenWhiskClient:
    return OpenWhiskClient(url, "guest", KEY, sleep=lambda _: None, **options)


@settings(max_examples=30, deadline=None)
@given(
    starts=st.lists(st.integers(0, 6), max_size=25),
    late=st.lists(st.tuples(st.integers(0, 12), st.integers(0, 6), st.integers(-3, 30)), max_size=8),
    page=st.integers(1, 7),
    max_limit=st.sampled_from([1, 2, 3, 200]),
    window=st.tuples(st.integers(0, 3), st.integers(3, 8)),
)
@pytest.mark.slow
def test_pagination_loses_no_record_while_others_arrive(starts, late, page, max_limit, window):
    """Initial IDs are 1,000 apart, so late records can sort between them within one millisecond."""
    since, until = window
    first = [activation((number + 5) * 1000, start) for number, start in enumerate(starts)]
    arrivals = [
        LateRecords([activation((place + 5) * 1000 + number + 1, start)], requests=requests)
        for number, (requests, start, place) in enumerate(late)
    ]
    with (
        FakeOpenWhisk(first, KEYS, late=arrivals, max_limit=max_limit) as server,
        connect(server.url, page=page) as client,
        tempfile.TemporaryDirectory() as spool,
    ):
        seen = set(ids(Path(spool), client, since, until))
    initial = {(number + 5) * 1000 for number, start in enumerate(starts) if since <= start < until}
    arrived = {
        (place + 5) * 1000 + number + 1 for number, (_, start, place) in enumerate(late) if since <= start < until
    }
    assert initial <= seen <= initial | arrived


def test_uses_offset_within_one_millisecond(tmp_path):
    records = [activation(number, 1000) for number in range(450)] + [activation(999, 999), activation(1001, 1001)]
    with FakeOpenWhisk(records, KEYS) as server, connect(server.url) as client:
        downloaded = ids(tmp_path, client, 999, 1002)
    assert set(downloaded) == {*range(450), 999, 1001}
    assert downloaded[0] == 1001


def test_short_page_does_not_end_pagination():
    """The server silently returns fewer records than requested."""
    with FakeOpenWhisk([activation(n, n) for n in range(40)], KEYS) as server:

        def truncate(request: ReceivedRequest) -> Reply:
            parameters = {**request.query, "limit": str(min(int(request.query["limit"]), 7))}
            status, body = server.respond(request.path, parameters, request.headers["authorization"])
            return Reply(body, status)

        with serve_http(truncate) as url, connect(url) as client, tempfile.TemporaryDirectory() as spool:
            assert set(ids(Path(spool), client, 0, 100)) == set(range(40))


def test_the_window_is_half_open_to_the_microsecond(tmp_path):
    with FakeOpenWhisk([activation(n, n) for n in range(10)], KEYS) as server, connect(server.url) as client:
        assert set(ids(tmp_path, client, 3, 6)) == {3, 4, 5}
        assert set(ids(tmp_path, client, 2.001, 6.001)) == {3, 4, 5, 6}
        assert ids(tmp_path, client, 6, 6) == []
        assert client.count(at(3), at(6)) == 3
    assert all(request["docs"] == "true" for request in server.requests if "docs" in request)


def test_halves_rejected_page_size(tmp_path):
    with FakeOpenWhisk([activation(1, 5)], KEYS, max_limit=60) as server, connect(server.url, page=200) as client:
        assert ids(tmp_path, client, 0, 10) == [1]
        assert [request["limit"] for request in server.requests][:4] == ["200", "100", "50", "50"]


def test_persistent_400_includes_server_message(tmp_path):
    refusal = Reply('{"error":"since is\\nodd","code":"1"}', 400)
    with serve_http(lambda _: refusal) as url, connect(url) as client, pytest.raises(PermanentError) as caught:
        list(client(at(0), at(1), tmp_path))
    assert str(caught.value).endswith("status 400: since is odd")


def test_encodes_namespace_and_supports_default(tmp_path):
    name = "a b@c/d.e"
    with FakeOpenWhisk([activation(7, 5, namespace=name)], {name: KEY.value}) as server:
        for request in (name, "_"):
            with OpenWhiskClient(server.url, request, KEY) as client:
                assert ids(tmp_path, client, 0, 10) == [7]


FAULTS: list[tuple[list[Fault | None], type[SourceError], str]] = [
    (["error"] * MAX_ATTEMPTS, TemporaryError, "status_500"),
    (["busy"] * MAX_ATTEMPTS, TemporaryError, "status_429"),
    (["half"] * MAX_ATTEMPTS, TemporaryError, "half_page"),
    (["hang"] * MAX_ATTEMPTS, TemporaryError, "timeout"),
    (["html"], PermanentError, "not_json"),
    (["forbidden"], PermanentError, "status_403"),
    ([None, *["error"] * MAX_ATTEMPTS], TemporaryError, "status_500"),
]


@pytest.mark.parametrize(("faults", "kind", "reason"), FAULTS, ids=[f"{f[2]}-{len(f[0])}" for f in FAULTS])
def test_error_names_namespace_and_url_but_not_key(faults, kind, reason, tmp_path):
    waits: list[float] = []
    with FakeOpenWhisk([activation(n, n) for n in range(5)], KEYS, faults=faults) as server:
        timeout = timedelta(seconds=0.2 if reason == "timeout" else 30)
        client = OpenWhiskClient(server.url, "guest", KEY, page=2, timeout=timeout, sleep=waits.append)
        with client, pytest.raises(SourceError) as caught:
            list(client(at(0), at(9), tmp_path))
    error = caught.value
    assert (type(error), error.source, error.reason) == (kind, "openwhisk", reason)
    assert server.url in str(error)
    assert "guest" in str(error)
    assert "\n" not in str(error)
    assert "hunter2" not in str(error)
    assert len(waits) == (1 if reason == "timeout" else MAX_ATTEMPTS - 1 if kind is TemporaryError else 0)
    assert waits == sorted(waits) and all(wait > 0 for wait in waits)


@pytest.mark.slow
def test_slow_response_times_out(tmp_path):
    with (
        serve_http(lambda _: Reply("[]" + " " * 100, trickle=0.1)) as url,
        connect(url, timeout=timedelta(milliseconds=300)) as client,
        pytest.raises(TemporaryError) as caught,
    ):
        client.count(at(0), at(1))
    assert caught.value.reason == "timeout"


@pytest.mark.parametrize("fault", ["error", "busy", "half"])
def test_retries_temporary_faults(fault, tmp_path):
    server = FakeOpenWhisk([activation(n, n) for n in range(5)], KEYS, faults=[fault, None, fault])
    with server, connect(server.url, page=2) as client:
        assert set(ids(tmp_path, client, 0, 9)) == set(range(5))


def test_honors_retry_after_up_to_limit(tmp_path):
    waits: list[float] = []
    delays = iter(["3", "3000"])
    with (
        serve_http(lambda _: Reply("", 503, {"Retry-After": next(delays)})) as url,
        OpenWhiskClient(url, "guest", KEY, sleep=waits.append) as client,
        pytest.raises(TemporaryError) as caught,
    ):
        client.count(at(0), at(1))
    assert len(waits) == 1
    assert 3 <= waits[0] <= 4
    assert caught.value.delay == 3000


def test_does_not_retry_refused_connection():
    waits: list[float] = []
    with (
        OpenWhiskClient("http://127.0.0.1:9", "guest", KEY, sleep=waits.append) as client,
        pytest.raises(TemporaryError, match="namespace guest: cannot connect") as caught,
    ):
        client.count(at(0), at(1))
    assert (caught.value.reason, waits) == ("connection", [])


def test_does_not_retry_connect_timeout(monkeypatch):
    def silent(*_: object, **__: object) -> None:
        raise httpx.ConnectTimeout("")

    waits: list[float] = []
    with OpenWhiskClient("http://127.0.0.1:9", "guest", KEY, sleep=waits.append) as client:
        monkeypatch.setattr(client._http, "stream", silent)
        with pytest.raises(TemporaryError, match="connection timed out") as caught:
            client.count(at(0), at(1))
    assert (caught.value.reason, waits) == ("connection", [])


def test_rejected_key_error_names_its_origin(tmp_path, monkeypatch):
    monkeypatch.setenv("OTHER_KEY", "someone:s3cret")
    for keys, status in (({"other": "someone:s3cret"}, "403"), ({}, "401")):
        with FakeOpenWhisk([], keys) as server:
            client = OpenWhiskClient(server.url, "guest", read_key(variable="OTHER_KEY"))
            with (
                client,
                pytest.raises(PermanentError, match=f"namespace guest: status {status}.*OTHER_KEY") as caught,
            ):
                client.count(at(0), at(1))
        assert "s3cret" not in str(caught.value)


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        ('{"activations": 3}', "not_openwhisk"),
        ('[{"name": "a"}]', "not_openwhisk"),
        ('[{"start": 99000}]', "not_openwhisk"),
        ('[{"start": 5, "name": "a"', "half_page"),
        ("", "not_json"),
        ("<html>", "not_json"),
        ("[" * 100_000 + "]" * 100_000, "not_openwhisk"),
    ],
)
def test_rejects_invalid_page(body, reason, tmp_path):
    with serve_http(lambda _: Reply(body)) as url, connect(url) as client, pytest.raises(SourceError) as caught:
        list(client(at(0), at(10), tmp_path))
    assert caught.value.reason == reason


def test_malformed_start_does_not_break_pagination(tmp_path):
    malformed = {**activation(2, 3), "start": "yesterday"}

    def reply(request: ReceivedRequest) -> Reply:
        upto, skip = int(request.query["upto"]), int(request.query["skip"])
        page = [
            record
            for record in (activation(1, 7), malformed, activation(3, 2))
            if record is malformed or record["start"] <= upto
        ]
        return Reply(json.dumps(page[skip:] if upto >= 2 else []))

    with serve_http(reply) as url, connect(url) as client:
        records = read_back(client(at(0), at(10), tmp_path))
    assert {int(record["activationId"], 16) for record in records} == {1, 2, 3}


def test_invalid_utf8_in_a_record_does_not_reach_the_spool(tmp_path):
    body = (
        json.dumps([activation(1, 5)])
        .replace('"hello"', '"h\u00e9llo \ud83d\ude00"')
        .encode("utf-8", "surrogatepass")
    )
    pages = iter([body.replace("é".encode(), b"\xff"), b"[]"])
    with serve_http(lambda _: Reply(next(pages))) as url, connect(url) as client:
        [file] = client(at(0), at(10), tmp_path)
    assert "h\ufffdllo" in file.read_text(encoding="utf-8")


REAL = (
    "ow_activation_sequence_primary.json",
    "ow_activation_stored_caused_by_sequence.json",
    "ow_activation_error_with_statuscode_0.json",
    "ow_activation_trigger_end_zero.json",
)


@pytest.mark.parametrize("name", REAL)
def test_real_records_are_downloaded_unchanged(name, real, tmp_path):
    record = json.loads((real / name).read_text())
    namespace = record["namespace"]
    others = [activation(n, record["start"] + n % 3, namespace=namespace) for n in range(7)]
    window = Period(at(record["start"]), at(record["start"] + 2))
    with (
        FakeOpenWhisk([record, *others], {namespace: KEY.value}) as server,
        OpenWhiskClient(server.url, namespace, KEY, page=2) as client,
    ):
        batch = activations.collect(client, window, tmp_path, scope=namespace)
    downloaded = read_back(batch.files)
    expected = [record, *(other for other in others if other["start"] < record["start"] + 2)]
    assert all(entry in expected for entry in downloaded)
    assert all(entry in downloaded for entry in expected)
    assert (batch.table, batch.scope, batch.watermark) == ("activations", namespace, window.until)
    assert len(set(batch.files)) == len(batch.files)


def test_failed_page_fails_whole_batch(tmp_path):
    server = FakeOpenWhisk([activation(n, n) for n in range(5)], KEYS, faults=[None, *["error"] * MAX_ATTEMPTS])
    with server, connect(server.url, page=2) as client, pytest.raises(TemporaryError):
        activations.collect(client, Period(at(0), at(9)), tmp_path)


def test_reads_key_from_settings_file_or_environment(tmp_path, monkeypatch):
    file = tmp_path / "key"
    file.write_text("a:b:c\n")
    monkeypatch.setenv("THE_KEY", " a:b:c ")
    keys = [read_key(key="a:b:c"), read_key(file=file), read_key(variable="THE_KEY")]
    assert [key.value for key in keys] == ["a:b:c"] * 3
    assert [key.origin for key in keys] == ["the settings", str(file), "environment variable THE_KEY"]
    assert not any("a:b:c" in repr(key) for key in keys)
    monkeypatch.delenv("THE_KEY")
    for wrong in ({"key": "nocolon"}, {"file": tmp_path / "none"}, {"variable": "THE_KEY"}, {"key": "a: b"}):
        with pytest.raises(BadInput, match="openwhisk key") as caught:
            read_key(**wrong)
        assert "nocolon" not in str(caught.value)


@pytest.mark.external("openssl")
def test_verifies_certificate_by_default(tmp_path):
    certificate = make_certificate(tmp_path)
    with serve_http(lambda _: Reply('{"activations": 4}'), certificate) as url:
        with connect(url) as client, pytest.raises(PermanentError) as caught:
            client.count(at(0), at(1))
        assert caught.value.reason == "tls"
        for options in ({"ca_file": certificate[0]}, {"insecure": True}):
            with connect(url, **options) as client:
                assert client.count(at(0), at(1)) == 4
    with pytest.raises(BadInput, match=r"openwhisk\.ca_file"):
        connect("https://host", ca_file=certificate[1])


def test_redirect_error_hides_url_credentials():
    with (
        serve_http(lambda _: Reply("", 302, {"Location": "https://elsewhere.invalid/"})) as url,
        connect(url.replace("http://", "http://me:s3cret@") + "/") as client,
        pytest.raises(PermanentError) as caught,
    ):
        client.count(at(0), at(1))
    assert caught.value.reason == "redirect"
    assert url in str(caught.value)
    assert "s3cret" not in str(caught.value)
