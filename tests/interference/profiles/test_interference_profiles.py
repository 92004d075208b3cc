"""Test the interference profiles against worked cases."""

import re

import numpy as np
import pyarrow as pa
import pytest

from featurestore.records.interference_classes import (
    describe_classifier,
    describe_profile,
    label_class,
    read_class_scores,
)
from featurestore.schemas import DETAIL_TABLES, INTERFERENCE_PROFILES
from interference.profiles.interference_profiles import build_interference_profiles
from testbed.fakes.snapshots import table


def pair(victim, aggressor, slowdown, **more):
    row = {"victim": victim, "aggressor": aggressor, "slowdown": slowdown, "status": "observed"}
    return row | {"probability": float(slowdown > 0)} | more


def all_pairs(names, **slowdowns):
    """Return the pairs of one-letter names. With ``ab=0.5``, b slows down a by 50 %."""
    return [pair(a, b, slowdowns.get(a + b, 0.0)) for a in names for b in names]


def fits_table(fits):
    rows = [{"function": name, "runs": 100, "reason": "", **fit} for name, fit in fits.items()]
    return pa.Table.from_pylist(rows, DETAIL_TABLES["fits"])


def factors(sensitivity, pressure, chances=None, is_measured=True):
    """Return a function's row of the fits. By default, each side is certain."""
    chances = chances or (float(sensitivity > 0.05), float(pressure > 0.5))
    row = {"basis": "0.9 cores in 100 runs", "doubt": "in_doubt"}
    for side, value, chance in zip(("sensitivity", "pressure"), (sensitivity, pressure), chances, strict=True):
        row |= {side: value, f"{side}_chance": chance, f"{side}_is_high": chance >= 0.8}
        row[f"{side}_is_measured"] = is_measured
    return row


def build(pairs, usage=None, window_pairs=(), fits=None, **options):
    functions = [{"function": name, "node_type": "", **amounts} for name, amounts in (usage or {}).items()]
    profiles, _ = build_interference_profiles(
        table("pairs", pairs),
        table("window_pairs", window_pairs),
        table("functions", functions),
        fits_table(fits or {}),
        **options,
    )
    return {row["workload"]: row for row in profiles.to_pylist()}


def outcome(profile):
    return profile["interference_class"], profile["class_reason"]


def test_scores_are_means_over_the_other_measured_workloads():
    profiles = build(all_pairs("abcd", ba=0.6, ca=0.3, cb=0.15, cd=0.12, dd=2.0, bc=0.18))
    assert {name: row["slowdown_caused"] for name, row in profiles.items()} == pytest.approx(
        {"a": 0.3, "b": 0.05, "c": 0.06, "d": 0.04}
    )
    assert outcome(profiles["a"]) == ("noisy", "")
    assert outcome(profiles["d"]) == ("neutral", "single_pairs")
    assert describe_profile(profiles["c"]) == (
        "noisy and sensitive, measured: slows an average neighbour by 6 %; an average neighbour slows it by 19 %"
    )


FACTORS = {"a": factors(0.3, 0.0), "b": factors(0.0, 3.0), "c": factors(0.0, 0.1), "d": factors(0.1, 0.9, (0.6, 0.6))}


def test_the_scores_of_a_function_are_its_figures():
    """The mean sensitivity is 0.1."""
    profiles = build([pair("a", "b", 0.6, status="predicted")], fits=FACTORS)
    assert profiles["a"]["slowdown_suffered"] == 0.3
    assert profiles["b"]["slowdown_caused"] == pytest.approx(3.0 * 0.1)


def test_a_service_counts_as_one_more_victim_of_a_function():
    profiles = build([pair("web", "b", 0.7, signal="latency")], fits=FACTORS)
    assert profiles["b"]["slowdown_caused"] == pytest.approx((3 * 0.3 + 0.7) / 4)


@pytest.mark.parametrize(
    ("imported", "expected"),
    [("both", "both (imported)"), ("sensitive", "both (imported)"), ("noisy", "noisy"), ("neutral", "noisy")],
)
def test_an_imported_class_fills_only_the_side_that_was_not_measured(imported, expected):
    profile = build([pair(victim, "job", 0.4) for victim in "abc"], imported={"job": imported})["job"]
    assert (label_class(profile), profile["class_reason"]) == (expected, "may_be_sensitive")


def test_factors_give_classes_without_a_found_pair_unless_they_are_uncertain():
    classes = {name: row["interference_class"] for name, row in build([], fits=FACTORS).items()}
    assert classes == {"a": "sensitive", "b": "noisy", "c": "neutral", "d": "unknown"}


def test_factors_accuse_nobody_if_the_nodes_may_be_full():
    profiles = build([], fits=FACTORS, may_be_full=True)
    assert [profiles[name]["interference_class"] for name in "ab"] == ["unknown", "unknown"]


def test_weak_evidence_neither_accuses_nor_clears():
    suspected = [pair("a", other, 0.4, probability=0.7) for other in "bcd"]
    assert outcome(build(suspected)["a"]) == ("unknown", "inconclusive")
    assert outcome(build(all_pairs("abc"))["a"]) == ("unknown", "inconclusive")
    assert outcome(build([pair(other, "a", 0.0) for other in "bcd"])["a"]) == ("unknown", "may_be_sensitive")


def test_a_job_without_latency_is_noisy_through_the_resource_of_its_main_pair():
    pairs = [
        pair("db", "job", 0.9, resource="disk", signal="latency"),
        pair("web", "job", 0.1, resource="cpu", signal="latency"),
    ]
    profiles = build(pairs, window_pairs=pairs)
    assert outcome(profiles["job"]) == ("noisy", "may_be_sensitive")
    assert (profiles["job"]["caused_through"], profiles["job"]["slowdown_suffered"]) == ("disk", None)
    assert outcome(profiles["web"]) == ("sensitive", "may_be_noisy")


@pytest.mark.parametrize(("cores", "resource"), [([2, 1, 2, 1, 2, 1], "disk"), ([1, 1, 1, 1, 3, 5], "")])
def test_a_resource_is_named_only_if_no_other_explains_the_slowdowns(cores, resource):
    disk = dict(zip("bcdefg", [0, 0, 0, 0, 4, 8], strict=True))
    usage = {name: {"disk_bytes_per_s": disk[name], "cpu_cores": cpu} for name, cpu in zip(disk, cores, strict=True)}
    profiles = build([pair("a", name, amount / 10) for name, amount in disk.items()], usage)
    assert profiles["a"]["suffered_through"] == profiles["g"]["caused_through"] == resource


@pytest.mark.parametrize(
    ("chances", "expected"),
    [
        ((0.9, 0.02), "sensitive, predicted from 0.9 cores in 100 runs"),
        ((0.9, 0.6), "noisy and sensitive, predicted from 0.9 cores in 100 runs"),
        (
            (0.9, 0.3),
            "sensitive, predicted from 0.9 cores in 100 runs: there is too little data to tell whether it is noisy",
        ),
        ((0.6, 0.6), "unknown: its runs do not tell yet, and its usage fits more than one class"),
        ((0.02, 0.3), "unknown: its runs do not tell yet, and its usage fits more than one class"),
        ((0.02, 0.02), "neutral, predicted from 0.9 cores in 100 runs"),
    ],
)
def test_a_predicted_class_needs_one_probable_side_or_two_improbable_ones(chances, expected):
    profile = build([], fits=FACTORS | {"new": factors(0.04, 0.3, chances, is_measured=False)})["new"]
    assert describe_profile(profile) == expected
    assert (profile["sensitive_probability"], profile["noisy_probability"]) == chances


def test_no_function_is_neutral_among_three_or_without_any_basis():
    assert outcome(build([], fits={name: factors(0.0, 0.0) for name in "abc"})["a"])[0] == "unknown"
    blank = factors(0.0, 0.0, is_measured=False) | {"basis": "", "doubt": "no_usage"}
    assert outcome(build([], fits=FACTORS | {"blank": blank})["blank"]) == ("unknown", "no_usage")


def test_sampled_runs_make_no_function_neutral():
    sampled = factors(0.0, 0.0) | {"doubt": "sampled"}
    assert outcome(build([], fits=FACTORS | {"sampled": sampled})["sampled"]) == ("unknown", "sampled")


def test_an_imported_class_replaces_a_prediction_but_no_measurement():
    fits = FACTORS | {"new": factors(0.0, 3.0, is_measured=False)}
    imported = {"new": "neutral", "blank": "both", "a": "noisy", "b": "noisy"}
    profiles = build([], fits=fits, imported=imported)
    assert {name: label_class(profiles[name]) for name in imported} == {
        "new": "neutral (imported)",
        "blank": "both (imported)",
        "a": "sensitive",
        "b": "noisy",
    }


def test_a_new_version_keeps_the_class_of_the_one_before():
    earlier = None
    for version, pressure in (("1", 0.1), ("2", 0.1), ("2", 3.0)):
        profiles = build(
            [], fits=FACTORS | {"c": factors(0.0, pressure) | {"last_version": version}}, earlier=earlier
        )
        earlier = pa.Table.from_pylist(list(profiles.values()), INTERFERENCE_PROFILES)
    assert describe_profile(profiles["c"]).endswith("before version 2, it was neutral")
    assert profiles["c"]["interference_class"] == "noisy"


@pytest.mark.slow
def test_reports_the_cross_validated_accuracy():
    """Every second function is noisy, and the others are sensitive. Two of 40 use as much CPU as the other class."""
    cores = [4, 1, *np.tile([1, 4], 19)]
    functions = [{"function": f"f{row}", "node_type": "", "cpu_cores": each} for row, each in enumerate(cores)]
    fits = fits_table({f"f{row}": factors(0.0, 2.0) if row % 2 else factors(0.25, 0.0) for row in range(40)})
    _, skill = build_interference_profiles(
        table("pairs", ()), table("window_pairs", ()), table("functions", functions), fits
    )
    assert re.findall(r"95 % for (\w+) \(tested on 40 ", describe_classifier(skill)) == ["noisy", "sensitive"]
    # One function of each class of 20 is taken for the other class. The baseline guesses noisy for all 40.
    scores = read_class_scores(skill)
    assert list(scores["noisy"].values()) == [0.95, 0.95, 0.5, 1.0, 0, 19, 1, 0]
    assert list(scores["sensitive"].values()) == [0.95, 0.95, None, 0.0, 0, 1, 19, 0]
    assert list(scores["neutral"].values()) == [None, None, None, None, 0, 0, 0, 0]
