"""Transactions of cluster changes, and the store of submitted jobs."""

from datetime import UTC, datetime

import pytest

from featurestore.store import control_store
from featurestore.store.control_store import ControlStore
from jobs.config import Settings
from jobs.hosts.cluster_transaction import Change, Transaction
from jobs.hosts.job_store import (
    KIND,
    delete_job,
    find_job,
    get_job,
    list_jobs,
    load_host_rules,
    save_job,
    save_job_change,
)
from jobs.supervisor.scheduler import plan_jobs
from pipeline.errors import BadInput, PermanentError, TemporaryError
from rules.framework.advice import Expression, PodTerm, RequiredNodeTerm
from rules.hosts.pod_rules import rules_for_pod
from tests.support.stream_jobs import expect_plan, hosts, job

AT = datetime(2026, 3, 1, tzinfo=UTC)


class ChangeRecorder:
    """Records calls. `fails` maps a step (ask for a dry run, make or undo) to the change that fails in it."""

    def __init__(self, **fails: str) -> None:
        self.done: list[str] = []
        self._fails = fails

    def change(self, name: str) -> Change:
        def act(what: str) -> None:
            if self._fails.get(what) == name:
                raise PermanentError("kubernetes", "status_422", f"{name}: refused")
            self.done.append(f"{what} {name}")

        return Change(name, lambda dry: act("ask" if dry else "make"), lambda: act("undo"))


def test_all_changes_are_dry_run_before_any_is_applied():
    recorder = ChangeRecorder()
    Transaction().apply([recorder.change("a"), recorder.change("b")])
    assert recorder.done == ["ask a", "ask b", "make a", "make b"]
    recorder = ChangeRecorder(ask="b")
    with pytest.raises(PermanentError):
        Transaction().apply([recorder.change("a"), recorder.change("b")])
    assert recorder.done == ["ask a"]


def test_failure_rolls_back_in_reverse_order():
    recorder = ChangeRecorder(make="c")
    with pytest.raises(PermanentError, match="c: refused"):
        Transaction().apply([recorder.change(name) for name in "abcd"])
    assert recorder.done[4:] == ["make a", "make b", "undo b", "undo a"]


def test_failed_undo_does_not_stop_the_rollback():
    recorder = ChangeRecorder(make="c", undo="b")
    with pytest.raises(PermanentError, match="c: refused"):
        Transaction().apply([recorder.change(name) for name in "abc"])
    assert recorder.done[-1] == "undo a"


@pytest.fixture
def store(tmp_path):
    return ControlStore(tmp_path / "control.sqlite")


def _revisions(store):
    return [
        (document.name, document.revision)
        for document in store.read(lambda con: control_store.list_documents(con, KIND))
    ]


def test_job_round_trips_and_is_written_once(store):
    result = expect_plan(
        job('host("n1"), hostColocation("t")', "host(P)", hostPools={"P": ["n2", "n1"]}), hosts("n1", "n2")
    )
    save_job(store, "c1", result, {"job": "ex"}, AT)
    save_job(store, "c1", result, {"job": "ex"}, AT)
    assert _revisions(store) == [("c1/ex", 1)]
    rules = load_host_rules(store, "c1")
    labels = {"streams.ibm.com/job": "ex", "streams.ibm.com/pe": "ex-1"}
    pod_rules = rules_for_pod(rules, "default", labels)
    assert pod_rules is not None
    assert (pod_rules.needs, pod_rules.terms, pod_rules.labels) == (
        result.rules[1].needs, result.rules[1].terms, result.rules[1].labels,
    )  # fmt: skip
    assert rules_for_pod(rules, "default", {**labels, "streams.ibm.com/pe": "1"}) == pod_rules
    assert rules_for_pod(rules, "team", labels) is None
    assert load_host_rules(store, "c2") == {}
    assert delete_job(store, "c1", "ex")
    assert not delete_job(store, "c1", "ex")


def test_job_name_is_unique_across_namespaces(store):
    save_job(store, "c1", expect_plan(job("", namespace="team"), hosts("n1")), {}, AT)
    with pytest.raises(BadInput, match="job ex: already exists in namespace team"):
        find_job(store, "c1", job(""))
    with pytest.raises(BadInput, match="job ex: already exists in namespace team"):
        save_job(store, "c1", expect_plan(job(""), hosts("n1")), {}, AT)


def test_unreadable_stored_job_is_skipped(store):
    save_job(store, "c1", expect_plan(job(""), hosts("n1")), {}, AT)
    store.write(lambda con: control_store.put_document(con, KIND, "c1/old", {"job": "old", "was": "otherwise"}, AT))
    assert [job_entry.job for job_entry in list_jobs(store, "c1")] == ["ex"]


def test_job_stored_by_an_earlier_version_is_readable(store):
    expression = {"key": "k", "operator": "In", "values": ["x"], "field": False}
    term = {"apart": True, "expressions": [expression], "topology_key": "zone", "weight": None, "across": False}
    rules = {"labels": {}, "node": "", "tolerations": [], "needs": [{"alternatives": [[expression]]}], "freedom": []}
    body = {"cluster": "c1", "job": "ex", "namespace": "default", "document": {}, "pools": {"P": ["n1"]}}
    body["rules"] = {"0": {**rules, "terms": [{**term, "namespace": ""}]}}
    store.write(lambda con: control_store.put_document(con, KIND, "c1/ex", body, AT))

    pod_rules = load_host_rules(store, "c1")["default", "ex"]["0"]

    expressions = (Expression("k", "In", ("x",)),)
    assert pod_rules.terms == (PodTerm(anti=True, expressions=expressions, topology_key="zone", weight=None),)
    assert pod_rules.needs == (RequiredNodeTerm((expressions,)),)


def test_job_is_stored_with_the_term_fields_that_earlier_versions_read(store):
    plan = expect_plan(job('hostExlocation("t")', 'hostExlocation("t")'), hosts("n1", "n2"))
    save_job(store, "c1", plan, {}, AT)

    body = store.read(lambda con: control_store.get_document(con, KIND, "c1/ex")).body
    [term] = body["rules"]["0"]["terms"]
    assert set(term) >= {"apart", "expressions", "topology_key", "weight", "across", "namespace"}
    assert term["apart"] is True


def test_concurrently_changed_job_is_not_overwritten(store):
    old = expect_plan(job('host("n1")'), hosts("n1", "n2"))
    save_job(store, "c1", old, {"was": 1}, AT)
    expected = get_job(store, "c1", "ex")
    save_job(store, "c1", old, {"was": 2}, AT)
    with pytest.raises(TemporaryError, match="job ex: was resubmitted or released concurrently"):
        save_job(store, "c1", old, {"was": 1}, AT, expected=expected)
    assert get_job(store, "c1", "ex").document == {"was": 2}
    delete_job(store, "c1", "ex")
    with pytest.raises(TemporaryError, match="job ex: was resubmitted or released concurrently"):
        save_job(store, "c1", old, {"was": 1}, AT, expected=expected)
    assert get_job(store, "c1", "ex") is None


def test_failed_resubmission_restores_the_stored_job(store):
    def submit(host, document):
        plan = expect_plan(job(f'host("{host}")'), hosts("n1", "n2"))
        fails = ChangeRecorder(make="pod").change("pod")
        with pytest.raises(PermanentError):
            Transaction().apply(
                [
                    save_job_change(store, "c1", plan, document, AT, get_job(store, "c1", "ex")),
                    fails,
                ]
            )

    submit("n1", {"was": 1})
    assert get_job(store, "c1", "ex") is None
    save_job(store, "c1", expect_plan(job('host("n1")'), hosts("n1", "n2")), {"was": 1}, AT)
    before = get_job(store, "c1", "ex")
    submit("n2", {"was": 2})
    assert get_job(store, "c1", "ex") == before


def test_reading_does_not_create_the_store(store):
    assert list_jobs(store, "c1") == []
    assert get_job(store, "c1", "ex") is None
    assert not delete_job(store, "c1", "ex")
    assert not store.path.exists()


@pytest.mark.parametrize("change_nodes", [False, True])
def test_reconcile_is_scheduled_only_if_nodes_may_be_changed(change_nodes):
    settings = Settings.model_validate(
        {"clusters": [{"name": "c1", "kubernetes": {}}], "hosts": {"change_nodes": change_nodes}}
    )
    result = {job_entry.name: job_entry.arguments for job_entry in plan_jobs(settings, None)}
    assert result.get("hosts") == (("hosts", "reconcile", "--change-nodes") if change_nodes else None)
