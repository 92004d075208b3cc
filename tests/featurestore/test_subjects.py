"""Assign functions to workloads, and find a subject by its names."""

from datetime import UTC, datetime, timedelta

import pyarrow as pa
import pytest

from featurestore.arrow_conversion import decode_dictionaries
from featurestore.records.subject_tables import MERGED_TABLES, merge_subjects
from featurestore.records.subjects import Tenure, decide_subjects, map_imported_names
from featurestore.snapshot import TABLES
from pipeline.errors import BadInput

OLD, NEW, WORKER = "shop/deployment/resize", "shop/service/resize", "shop/deployment/worker"


def ran(function, workload, first_hour=0, last_hour=10):
    start = datetime(2026, 1, 5, tzinfo=UTC)
    return Tenure(function, workload, start + timedelta(hours=first_hour), start + timedelta(hours=last_hour))


def test_only_function_is_its_workload_under_either_name():
    subjects = decide_subjects([ran("shop/scale.POST", OLD)])
    assert subjects.sole == {"shop/scale.POST": OLD}
    for name in ("shop/scale.POST", "shop/resize", "shop/deploy/resize", OLD):
        assert subjects.find(name, {OLD, WORKER}) == OLD
    assert subjects.find("shop/scale.POST", {WORKER}) is None  # as for a team that may not see it


def test_function_of_two_workloads_merges_neither_and_is_ambiguous():
    subjects = decide_subjects([ran("shop/f", OLD), ran("shop/f", WORKER, first_hour=1)])
    assert not subjects.sole
    with pytest.raises(BadInput, match=f"{OLD} or {WORKER}"):
        subjects.find("shop/f", {OLD, WORKER})


def test_name_follows_a_function_that_has_moved():
    subjects = decide_subjects([ran("shop/resize", OLD, 0, 5.1), ran("shop/resize", NEW, 5, 10)])
    assert subjects.find("shop/resize", {OLD, NEW}) == NEW
    assert subjects.list_owners("shop/resize") == [OLD, NEW]  # The old workload keeps its problems.


def test_name_of_a_function_and_of_another_workload_is_ambiguous():
    subjects = decide_subjects([ran("shop/resize", WORKER)], workloads={OLD, WORKER})
    assert subjects.list_functions(OLD) == ()
    with pytest.raises(BadInput, match=f"{OLD} or {WORKER}"):
        subjects.find("shop/resize", {OLD, WORKER})


def test_openwhisk_action_is_not_taken_over_by_a_traced_namesake():
    subjects = decide_subjects([ran("shop/resize", "shop/resize"), ran("shop/resize", OLD), ran("a/b", "a/b")])
    assert (subjects.sole, subjects.workloads) == ({}, {OLD})
    assert subjects.find("shop/resize", {"shop/resize", OLD}) == "shop/resize"


def test_imported_profile_belongs_to_the_only_workload_of_its_name():
    assert decide_subjects([], declared=["shop/resize"], workloads={OLD, WORKER}).sole == {"shop/resize": OLD}
    assert not decide_subjects([], declared=["shop/resize"], workloads={OLD, NEW}).memberships
    traced = decide_subjects([ran("shop/scale.POST", OLD)])
    for name in (OLD, "shop/resize"):
        assert map_imported_names([name], traced, (), used_names={name}) == {name: "shop/scale.POST"}
    assert not map_imported_names([OLD], traced, (), used_names={OLD, "shop/scale.POST"})


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        (("noisy", "measured"), ("sensitive", "measured"), ("both", "measured")),
        (("noisy", "measured"), ("sensitive", "predicted"), ("both", "predicted")),
        (("noisy", "predicted"), ("noisy", "measured"), ("noisy", "measured")),
        (("neutral", "measured"), ("sensitive", "imported"), ("sensitive", "imported")),
        (("neutral", "measured"), ("neutral", "measured"), ("neutral", "measured")),
        (("neutral", "measured"), ("unknown", ""), ("unknown", "")),
    ],
)
def test_class_of_a_workload_follows_from_its_functions(first, second, expected):
    rows = [
        {"workload": name, "interference_class": own, "class_source": source, "assessed": True, "requests": 10}
        for name, (own, source) in {"shop/a": first, "shop/b": second}.items()
    ]
    tables = {name: TABLES[name].empty_table() for name in MERGED_TABLES}
    tables["workload_summaries"] = pa.Table.from_pylist(rows, TABLES["workload_summaries"])
    subjects = decide_subjects([ran("shop/a", WORKER), ran("shop/b", WORKER)])
    merged = merge_subjects({name: decode_dictionaries(table) for name, table in tables.items()}, subjects)
    [row] = merged["workload_summaries"].to_pylist()
    assert (row["workload"], row["interference_class"], row["class_source"]) == (WORKER, *expected)
    assert merged["operations"]["workload"].to_pylist() == ["shop/a", "shop/b"]
