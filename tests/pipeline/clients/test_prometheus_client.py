"""Tests of the Prometheus client: range splitting, parsing, errors and authentication."""

import json
import math
import threading
from collections.abc import Callable
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pipeline.clients.prometheus import PrometheusClient, split_range
from pipeline.collectors.windows.counters import read_concurrently
from pipeline.errors import BadInput, PermanentError, SourceError, TemporaryError
from pipeline.records import Series
from testbed.fakes.http_server import ReceivedRequest, Reply, serve_http
from testbed.programs.certificate import make_certificate

T0 = datetime(2026, 1, 1, tzinfo=UTC)
STEP = timedelta(minutes=5)
EMPTY = '{"status":"success","data":{"resultType":"matrix","result":[]}}'


def at(seconds: float) -> datetime:
    return datetime.fromtimestamp(seconds, UTC)


def matrix(*result: dict[str, Any]) -> str:
    return json.dumps({"status": "success", "data": {"resultType": "matrix", "result": list(result)}})


def run_query(reply: Callable[[ReceivedRequest], Reply], **options: Any) -> list[Series]:
    with serve_http(reply) as url:
        client = PrometheusClient(url, **options)
        try:
            return client("up", T0, T0 + STEP, STEP)
        finally:
            client.close()


def points(since: float, until: float, step: int) -> list[list[float]]:
    """Return the evaluation times of each request that a range is split into."""
    return [
        [start.timestamp() + k * step for k in range(int((end - start).total_seconds()) // step + 1)]
        for start, end in split_range(at(since), at(until), timedelta(seconds=step))
    ]


def test_splits_range_above_11000_points():
    assert [len(part) for part in points(0, 10_999 * 300, 300)] == [11_000]
    assert [len(part) for part in points(0, 11_000 * 300, 300)] == [11_000, 1]


@pytest.mark.slow
@given(st.integers(-10_000, 2_000_000_000), st.integers(0, 90_000), st.sampled_from([1, 7, 15, 60]))
def test_split_ranges_cover_each_step_once(since, length, step):
    expected = [time for time in range(since, since + length + 1) if time % step == 0]
    parts = points(since, since + length, step)
    assert [time for part in parts for time in part] == expected
    assert all(len(part) <= 11_000 for part in parts)


@pytest.mark.parametrize("step", [timedelta(0), timedelta(seconds=-5), timedelta(milliseconds=1500)])
def test_rejects_non_positive_or_fractional_step(step):
    with pytest.raises(BadInput, match=r"schedule\.step"):
        list(split_range(T0, T0 + STEP, step))


def test_long_range_is_joined_without_gaps():
    requests: list[tuple[int, int, str]] = []

    def reply(request: ReceivedRequest) -> Reply:
        start, end, step = int(request.query["start"]), int(request.query["end"]), request.query["step"]
        requests.append((start, end, step))
        values = [[time, str(time)] for time in range(start, end + 1, int(step))]
        return Reply(matrix({"metric": {"__name__": "t"}, "values": values}))

    with serve_http(reply) as url:
        [series] = PrometheusClient(url)("t", at(10), at(25_000), timedelta(seconds=1))
    assert [step for _, _, step in requests] == ["1", "1", "1"]
    assert series.times.tolist() == list(range(10, 25_001))
    assert series.values.tolist() == list(range(10, 25_001))


def test_nan_and_infinities_are_numbers_not_strings():
    values = [[0, "NaN"], [300, "+Inf"], [600, "-Inf"], [900, "1.5e3"]]
    [series] = run_query(lambda _: Reply(matrix({"metric": {}, "values": values})))
    assert math.isnan(series.values[0])
    assert series.values[1:].tolist() == [math.inf, -math.inf, 1500.0]


def test_merges_replicas_preferring_finite_values():
    a = {"metric": {"pod": "p", "replica": "a"}, "values": [[0, "1"], [300, "NaN"], [600, "3"]]}
    b = {"metric": {"pod": "p", "replica": "b"}, "values": [[300, "2"], [600, "30"], [900, "4"]]}
    other = {"metric": {"pod": "q"}, "values": [[0, "9"]]}
    for order in ([a, b, other], [other, b, a]):
        first, second = run_query(lambda _, order=order: Reply(matrix(*order)))
        assert (first.labels, second.labels) == ({"pod": "p"}, {"pod": "q"})
        assert first.times.tolist() == [0, 300, 600, 900]
        assert first.values.tolist() == [1, 2, 3, 4]


def test_replica_labels_are_configurable():
    a, b = ({"metric": {"pod": "p", "site": site}, "values": [[0, "1"]]} for site in "ab")
    assert len(run_query(lambda _: Reply(matrix(a, b)))) == 2
    assert len(run_query(lambda _: Reply(matrix(a, b)), replica_labels=("site",))) == 1


def test_parses_real_response(real):
    """Checked against the standard library's reading of the same file."""
    text = (real / "prom_range_up_redhat_2019.json").read_text()
    raw = json.loads(text)
    series = run_query(lambda _: Reply(f'{{"status":"success","data":{{"resultType":"matrix","result":{text}}}}}'))
    assert len(series) == len(raw) == 9
    expected = {json.dumps(entry["metric"], sort_keys=True): entry["values"] for entry in raw}
    for entry in series:
        values = expected[json.dumps(dict(entry.labels), sort_keys=True)]
        assert entry.times.tolist() == [time for time, _ in values]
        assert entry.values.tolist() == [float(value) for _, value in values]


def test_skips_native_histogram(own_inputs):
    text = (own_inputs / "prom_query_native_histogram_vector.json").read_text()
    response = json.loads(text)
    response["data"]["result"].append({"metric": {"job": "y"}, "value": [1641889530.123, "2"]})
    with serve_http(lambda _: Reply(json.dumps(response))) as url:
        client = PrometheusClient(url)
        [plain] = client.instant("request_duration_seconds", T0)
        assert (plain.labels, plain.values.tolist()) == ({"job": "y"}, [2.0])
        [rejection] = client.pop_rejections()
        assert rejection.what == 'request_duration_seconds{job="x"}'
        assert client.pop_rejections() == ()


def test_scalar_becomes_series_without_labels():
    body = '{"status":"success","data":{"resultType":"scalar","result":[1767225600,"3"]}}'
    with serve_http(lambda _: Reply(body)) as url:
        [series] = PrometheusClient(url).instant("scalar(x)")
    assert (series.labels, series.times.tolist(), series.values.tolist()) == ({}, [1767225600.0], [3.0])


FAULTS = [
    (Reply("oops", 500), TemporaryError, "status_500"),
    (Reply('{"status":"error","errorType":"unavailable","error":"starting"}', 503), TemporaryError, "status_503"),
    (Reply("slow down", 429), TemporaryError, "status_429"),
    (Reply('{"status":"error","errorType":"bad_data","error":"parse error: x"}', 400), PermanentError, "bad_query"),
    (Reply("who?", 401), PermanentError, "status_401"),
    (Reply("not yours", 403), PermanentError, "status_403"),
    (Reply("404 page", 404), PermanentError, "status_404"),
    (Reply("", 302, {"Location": "https://login.invalid/?next=secret"}), PermanentError, "redirect"),
    (Reply("<html><body>Log in</body></html>"), PermanentError, "not_json"),
    (Reply(""), PermanentError, "not_json"),
    (Reply('{"status":"error","error":"query timed out"}'), SourceError, "error"),
    (Reply('{"status":"success","data":{"result":[{"metric":{}'), SourceError, "half_page"),
    (Reply(EMPTY + " " * 1000, cut=30), TemporaryError, "half_page"),
    (Reply('{"status":"success"}'), SourceError, "not_prometheus"),
    (Reply('{"status":"success","data":{"result":{"a":1}}}'), SourceError, "not_prometheus"),
    (Reply(matrix({"metric": {}, "values": [[0, "many"]]})), SourceError, "not_prometheus"),
    (Reply(matrix({"metric": {}})), SourceError, "not_prometheus"),
    (Reply('{"data":' + "[" * 100_000 + "]" * 100_000 + "}"), SourceError, "not_prometheus"),
    (Reply(EMPTY, pause=1.6), TemporaryError, "timeout"),
    (Reply(EMPTY, trickle=0.1), TemporaryError, "timeout"),
]


@pytest.mark.parametrize(("fault", "kind", "reason"), FAULTS, ids=[f"{n}-{f[2]}" for n, f in enumerate(FAULTS)])
def test_error_names_url_but_no_secret(fault, kind, reason):
    with serve_http(lambda _: fault) as url:
        client = PrometheusClient(
            url.replace("http://", "http://me:hunter2@"),
            headers={"X-Key": "s3cret"},
            timeout=timedelta(seconds=1 if reason == "timeout" else 30),
            attempts=1,
        )
        with pytest.raises(SourceError) as caught:
            client("up", T0, T0, STEP)
    error = caught.value
    assert (type(error), error.source, error.reason) == (kind, "prometheus", reason)
    assert url in str(error)
    assert "\n" not in str(error) and len(str(error)) < 400
    assert not any(secret in str(error) for secret in ("hunter2", "s3cret", "secret"))


def test_error_includes_server_message():
    with pytest.raises(PermanentError, match="parse error: x"):
        run_query(lambda _: Reply('{"status":"error","error":"parse\\nerror: x"}', 400))


def test_unreachable_server_is_temporary_error():
    with serve_http(lambda _: Reply(EMPTY)) as url:
        pass
    with pytest.raises(TemporaryError) as caught:
        PrometheusClient(url).instant("up")
    assert caught.value.reason == "connection"


@pytest.mark.parametrize(
    ("extra", "partial"),
    [
        ({"warnings": ["PromQL info: metric might not be a counter", "a store did not answer"]}, True),
        ({"isPartial": True}, True),
        ({"isPartial": False, "warnings": None, "infos": ["anything"]}, False),
        ({"warnings": ["PromQL warning: mix of histograms and floats", "old store is gone"]}, False),
    ],
)
def test_partial_response_is_an_error_but_notes_on_the_query_are_not(extra, partial):
    reply = Reply(json.dumps(json.loads(EMPTY) | extra))
    with pytest.raises(SourceError, match="incomplete") if partial else nullcontext():
        run_query(lambda _: reply, ignore_warnings=["old store"])


@pytest.mark.parametrize(
    "rejection",
    [
        Reply("response larger than the max", 413),
        Reply(
            json.dumps(json.loads(EMPTY) | {"warnings": ["code = ResourceExhausted desc = exceeded chunks limit"]})
        ),
        Reply('{"status":"error","error":"the query exceeded the maximum number of chunks"}', 422),
        Reply('{"status":"error","error":"a limit that nobody has heard of"}', 400),
        Reply('{"status":"error","errorType":"timeout","error":"query timed out"}', 503),
        Reply("<html>Gateway Time-out</html>", 504),
    ],
)
def test_range_that_is_too_large_is_fetched_in_parts(rejection):
    def reply(request: ReceivedRequest) -> Reply:
        times = range(int(request.query["start"]), int(request.query["end"]) + 1)
        return rejection if len(times) > 7 else Reply(matrix({"metric": {}, "values": [[t, t] for t in times]}))

    with serve_http(reply) as url:
        [series] = PrometheusClient(url)("t", at(0), at(35), timedelta(seconds=1))
    assert series.values.tolist() == list(range(36))


def test_single_step_that_is_too_large_is_an_error():
    with pytest.raises(PermanentError) as caught:
        run_query(lambda _: Reply("", 413))
    assert caught.value.reason == "too_large"


def test_basic_login_bearer_token_and_headers_are_sent():
    seen: list[str] = []

    def reply(request: ReceivedRequest) -> Reply:
        seen.append(request.headers.get("authorization", "none"))
        return Reply(EMPTY)

    run_query(reply)
    run_query(reply, username="me", password="a:b")
    run_query(reply, token="t0")
    assert seen == ["none", "Basic bWU6YTpi", "Bearer t0"]
    tenant = {"X-Scope-OrgID": "t1"}
    run_query(lambda request: Reply(EMPTY, 200 if request.headers["x-scope-orgid"] == "t1" else 401), headers=tenant)


def test_netrc_does_not_replace_the_token(tmp_path, monkeypatch):
    netrc = tmp_path / "netrc"
    netrc.write_text("machine 127.0.0.1 login other password wrong\n")
    netrc.chmod(0o600)
    monkeypatch.setenv("NETRC", str(netrc))
    seen: list[str] = []

    def reply(request: ReceivedRequest) -> Reply:
        seen.append(request.headers["authorization"])
        return Reply(EMPTY)

    run_query(reply, token="t0")
    assert seen == ["Bearer t0"]


def test_a_token_file_is_read_again_for_each_request(tmp_path: Path):
    file = tmp_path / "token"
    seen: list[str] = []

    def reply(request: ReceivedRequest) -> Reply:
        seen.append(request.headers["authorization"])
        return Reply(EMPTY)

    with serve_http(reply) as url:
        client = PrometheusClient(url, token_file=file)
        for token in ("one\n", "two\n"):
            file.write_text(token)
            client.instant("up")
        file.unlink()
        with pytest.raises(PermanentError, match=f"{file}: cannot read the bearer token"):
            client.instant("up")
    assert seen == ["Bearer one", "Bearer two"]


@pytest.mark.parametrize("content", ["hunter2\nhunter2\n", "hunter2\x07", "hunter2ж"])
def test_invalid_token_error_hides_content(tmp_path: Path, content: str):
    file = tmp_path / "token"
    file.write_text(content)
    with serve_http(lambda _: Reply(EMPTY)) as url, pytest.raises(PermanentError) as caught:
        PrometheusClient(url, token_file=file).instant("up")
    assert str(caught.value) == f"{file}: the token must be one line of printable ASCII characters"
    assert caught.value.reason == "token"


@pytest.mark.external("openssl")
def test_verifies_certificate_by_default(tmp_path: Path):
    certificate = make_certificate(tmp_path)
    with serve_http(lambda _: Reply(EMPTY), certificate) as url:
        with pytest.raises(PermanentError, match="ca_file") as caught:
            PrometheusClient(url).instant("up")
        assert caught.value.reason == "tls"
        assert PrometheusClient(url, ca_file=certificate[0]).instant("up") == []
        assert PrometheusClient(url, insecure=True).instant("up") == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scheme", "path", "advice"),
    [("https", "", "expects http://"), ("http", "/graph", "remove /graph"), ("http", "/api/v1/query", "remove /api")],
)
def test_explains_a_mistake_in_the_url(scheme: str, path: str, advice: str):
    with serve_http(lambda _: Reply("", 404)) as url, pytest.raises(PermanentError, match=advice):
        PrometheusClient(url.replace("http", scheme) + path).instant("up")


def test_invalid_argument_error_hides_secret(tmp_path):
    with pytest.raises(BadInput, match=r"^prometheus\.url: ") as caught:
        PrometheusClient("ftp://me:hunter2@host")
    assert "hunter2" not in str(caught.value)
    with pytest.raises(BadInput, match="no such file"):
        PrometheusClient("https://host", ca_file=tmp_path / "none.crt")


def test_long_warning_keeps_its_end_and_a_deadline_is_no_size_limit():
    reply = Reply(json.dumps(json.loads(EMPTY) | {"warnings": ["store " * 50 + "code = DeadlineExceeded"]}))
    with pytest.raises(SourceError, match="DeadlineExceeded") as caught:
        run_query(lambda _: reply)
    assert caught.value.reason == "partial_response"


def test_concurrent_queries_are_sent_one_at_a_time_after_429():
    first_attempts = threading.Barrier(3, timeout=60)
    seen, in_flight, counts = set(), set(), []

    def reply(request):
        name = request.query["query"]
        if name not in seen:
            seen.add(name)
            first_attempts.wait()
            return Reply("", 429)
        in_flight.add(name)
        threading.Event().wait(0.05)
        counts.append(len(in_flight))
        in_flight.remove(name)
        return Reply(matrix({"metric": {"name": name}, "values": [[0, "1"]]}))

    with serve_http(reply) as url:
        client = PrometheusClient(url, sleep=lambda seconds: None)
        results = read_concurrently(client.instant, "abc")
        client.close()
    assert [series.labels["name"] for [series] in results] == ["a", "b", "c"]
    assert counts == [1, 1, 1]
