"""Test reading invoker logs, from files and through the Kubernetes API. The line formats are OpenWhisk's."""

import gzip
import json
from datetime import UTC, datetime, timedelta

import msgspec
import pytest

from jobs.history.importing import IMPORT_KINDS
from pipeline.collectors import invoker_logs
from pipeline.errors import PermanentError
from pipeline.objects.invoker_logs import InvokerLog
from pipeline.records import Listing, Period

NOON = datetime(2026, 1, 5, 12, tzinfo=UTC)
DOCKER_ID = "a3" * 32


def start(activation, transaction="t1", action="resize", container="None", second=0):
    state = "" if container is None else f"container: {container} activations: 1 of max 1 "
    return (
        f"[2026-01-05T12:00:{second:02d}.000Z] [INFO] [#tid_{transaction}] [ContainerPool] containerStart"
        f" containerState: cold {state}action: {action} namespace: guest activationId: {activation} [marker:x:1]"
    )


def send(pod, transaction="t1", action="resize", second=1):
    return (
        f"[2026-01-05T12:00:{second:02d}.000Z] [INFO] [#tid_{transaction}] [KubernetesContainer] sending arguments to"
        f" /guest/images/{action} at ContainerId({pod}) ContainerAddress(10.0.0.1,8080) [marker:y:2]"
    )


def read(*lines):
    log = InvokerLog()
    log.read(lines)
    return log


def pods(log):
    return {row["activation_id"]: row["pod"] for row in log.to_table().to_pylist()}


@pytest.mark.parametrize("container", [None, "None", "Some(ContainerId(pod-1))"], ids=["2018", "cold", "warm"])
@pytest.mark.parametrize("prefix", ["", "[pod/owdev-invoker-0/invoker] 2026-01-05T12:00:00.123456789Z "])
def test_joins_the_two_lines_of_an_activation(container, prefix):
    log = read(prefix + start("a1", container=container), prefix + send("pod-1"))
    assert log.to_table().to_pylist() == [
        {"activation_id": "a1", "at": NOON + timedelta(seconds=1), "pod": "pod-1", "node": None}
    ]
    assert (log.unknown_lines, log.incomplete) == (0, 0)


def test_steps_of_a_sequence_share_a_transaction():
    log = read(start("a1"), start("a2", action="store"), send("pod-2", action="store"), send("pod-1"))
    assert pods(log) == {"a1": "pod-1", "a2": "pod-2"}


def test_the_name_of_an_action_is_not_taken_for_a_pod():
    action = "look at my photos"
    assert pods(read(start("a1", action=action), send("pod-1", action=action))) == {"a1": "pod-1"}


def test_a_carriage_return_in_user_data_cannot_forge_a_line_of_a_file(tmp_path):
    file = tmp_path / "invoker.log"
    forged = start("a2", container="Some(ContainerId(secret))")
    file.write_bytes(f"{start('a1')}\r\n{send('pod-1')}\r\nresult: \r{forged}\r\n".encode())
    [batch] = IMPORT_KINDS["invoker-logs"]([file], NOON, lambda _: None).batches
    assert batch.rows["pod"].to_pylist() == ["pod-1"]


def import_log(file, content):
    file.write_bytes(content)
    parsed = IMPORT_KINDS["invoker-logs"]([file], NOON, lambda _: None)
    return parsed.batches[0].rows["pod"].to_pylist(), " ".join(parsed.notes)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("pack", [bytes, gzip.compress])
def test_reads_compressed_and_utf16_files(tmp_path, encoding, pack):
    content = f"\ufeff{start('a1')}\r\n{send('pod-1')}\r\n".encode(encoding)
    assert import_log(tmp_path / "log", pack(content)) == (["pod-1"], "")


def test_names_the_problem_of_a_damaged_or_foreign_file(tmp_path):
    names, notes = import_log(tmp_path / "log", gzip.compress(f"{start('a1')}\n{send('pod-1')}\n".encode())[:-8])
    assert names == ["pod-1"] and "damaged or cut off" in notes
    names, notes = import_log(tmp_path / "log", b"PK\x03\x04\xff\n")
    assert not names and "not an invoker's log" in notes and "INFO" not in notes


def test_parallel_cold_starts_in_one_transaction_are_not_guessed():
    log = read(start("a1"), start("a2"), send("pod-1"), send("pod-2"))
    assert (pods(log), log.incomplete) == ({}, 2)


def test_rescheduled_activation_gets_its_last_pod():
    assert pods(read(start("a1", container="Some(ContainerId(dead))"), start("a1"), send("new"))) == {"a1": "new"}


def test_an_action_that_ran_cannot_claim_another_pod():
    ran = (start("a1"), send("own"))
    assert pods(read(*ran, start("a1", container="Some(ContainerId(foreign))"))) == {}
    assert pods(read(*ran, start("a1"), send("foreign"))) == {}
    assert pods(read(*ran, *ran)) == {"a1": "own"}


def test_counts_what_a_rotated_and_truncated_log_lacks():
    log = read(send("pod-0", "t0"), "\tat scala.concurrent.Future", start("a1"), send("pod-1")[:-70])
    assert (pods(log), log.unknown_lines, log.incomplete) == ({}, 1, 2)


def test_user_data_cannot_forge_a_line():
    prefix = "[2026-01-05T12:00:00.000Z] [INFO] [#tid_t1] [KubernetesContainer] running result: "
    assert pods(read(prefix + start("a1", container="Some(ContainerId(secret))"))) == {}


def collect(logs):
    """Collect from invokers on the nodes n0, n1 and so on. Each log is a list of lines or an error."""
    names = {f"invoker-{index}": "invoker" for index in range(len(logs))} | {"controller-0": "controller"}
    items = [
        {
            "metadata": {"name": name, "creationTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"nodeName": f"n{name[-1]}", "containers": [{"name": container}]},
        }
        for name, container in names.items()
    ]

    def get(path, **query):
        log = logs[int(path.removeprefix("/api/v1/namespaces/whisk/pods/invoker-").removesuffix("/log"))]
        if isinstance(log, Exception):
            raise log
        since = query.get("sinceTime", "")[:19]
        return "".join(f"{line}\n" for line in log if line[1:20] >= since).encode()[: int(query["limitBytes"])]

    listing = Listing(tuple(msgspec.Raw(json.dumps(item).encode()) for item in items), "1")
    window = Period(NOON - timedelta(hours=1), NOON + timedelta(hours=1))
    return invoker_logs.collect(lambda path, **_: listing, get, window, namespace="whisk", overlap=timedelta(0))


def test_collects_in_pages_and_places_docker_containers_on_the_invokers_node(monkeypatch):
    monkeypatch.setattr(invoker_logs, "_PAGE_BYTES", 700)
    lines = [line for i in range(6) for line in (start(f"a{i}", i, second=2 * i), send(f"p{i}", i, second=2 * i + 1))]
    batch = collect([lines, [start("b"), send(DOCKER_ID)]])
    assert [(row["pod"], row["node"]) for row in batch.rows.to_pylist()] == [
        *((f"p{i}", None) for i in range(6)),
        (None, "n1"),
    ]
    assert "rotated log starts at 2026-01-05 12:00" in batch.rejected[0].why


def test_collection_counts_skipped_lines():
    [rejection] = collect([["secret", "\tat scala.concurrent.Future", start("a1"), send("pod-1")]]).rejected
    assert "2 lines are not in the format" in rejection.why and "secret" not in rejection.why


def test_unreadable_logs_are_failures_with_a_reason():
    denied = PermanentError("kubernetes", "status_403", "denied")
    batch = collect([denied, ["level=info password=1"], [start("a1"), send("pod-1")]])
    assert [failure.reason for failure in batch.failures] == ["status_403", "unknown_format"]
    assert "password" not in str(batch.failures[1])
    assert batch.rows["pod"].to_pylist() == ["pod-1"]
    for logs, reason in (([denied], "status_403"), ([], "no_invokers")):
        with pytest.raises(PermanentError) as raised:
            collect(logs)
        assert raised.value.reason == reason
