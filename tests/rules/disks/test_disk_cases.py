"""The numbered worked cases of disk affinity, and further edge cases."""

import pytest

from pipeline.errors import BadInput
from rules.disks.annotations import Affinities, PodLabel, parse_affinities
from rules.disks.plan import score_nodes
from rules.disks.taints import encode_taint
from tests.support.requirements.disks import (
    ANNOTATIONS,
    capacity,
    claim,
    inventory_from_objects,
    plan_for,
    pod,
    pod_with_volume,
    reservation,
)

TWO = [claim("www-1", "hddlvg", 10), claim("www-2", "hddlvg", 10)]
ONE = [claim("www-1", "hddlvg", 10)]
NAMES = ("www-1", "www-2")
BASE = [capacity("ac-d1", "HDDLVG", 12), capacity("ac-d2", "HDD", 100), capacity("ac-d3", "HDD", 200)]


def summary(plan):
    """Return the status, plan, denied capacities and violated preferences for node n1."""
    return (
        plan.status,
        dict(plan.plan.get("n1", {})),
        set(plan.denied.get("n1", ())),
        list(plan.violated.get("n1", ())),
    )


def test_case_1_without_annotations_volumes_are_split():
    plan = plan_for(pod(claims=NAMES), [*BASE, *TWO])
    assert summary(plan) == ("RESERVED", {"www-1": "ac-d1", "www-2": "ac-d2"}, set(), [])


def test_an_offline_drive_takes_no_volume():
    drive = {"kind": "Drive", "metadata": {"name": "d2"}, "spec": {"UUID": "d2", "NodeId": "n1", "Status": "OFFLINE"}}
    drive["apiVersion"] = BASE[0]["apiVersion"]
    plan = plan_for(pod(claims=NAMES), [*BASE, *TWO, drive])
    assert summary(plan) == ("RESERVED", {"www-1": "ac-d1", "www-2": "ac-d3"}, {"ac-d2"}, [])


def test_case_2_pod_bound_required_puts_them_on_one_drive():
    plan = plan_for(pod(claims=NAMES, TYPES="pod-bound-required"), [*BASE, *TWO])
    assert summary(plan) == ("RESERVED", {"www-1": "ac-d2", "www-2": "ac-d2"}, set(), [])


def test_case_3a_no_drive_holds_the_sum():
    state = [capacity("ac-d1", "HDDLVG", 12), capacity("ac-d2", "HDD", 15), *TWO]
    plan = plan_for(pod(claims=NAMES, TYPES="pod-bound-required"), state)
    assert summary(plan)[:2] == ("REJECTED", {})
    assert plan.failed == {
        "n1": "No available capacity found on the node n1: pod-bound-required: need 20 GiB on one drive,"
        " largest usable 14.99 GiB"
    }


def test_case_3b_preferred_pod_bound_is_dropped():
    state = [capacity("ac-d1", "HDDLVG", 12), capacity("ac-d2", "HDD", 15), *TWO]
    plan = plan_for(pod(claims=NAMES, TYPES="pod-bound-preferred"), state)
    assert summary(plan) == ("RESERVED", {"www-1": "ac-d1", "www-2": "ac-d2"}, set(), ["pod-bound"])


NEIGHBOURS = [
    *[capacity("ac-d1", "HDDLVG", 50), capacity("ac-d2", "HDDLVG", 60), capacity("ac-d3", "HDD", 100)],
    *pod_with_volume(pod("ss-0", labels={"app": "ecs-cluster-ss"}), "d1"),
    *pod_with_volume(pod("ssx-0", namespace="other", labels={"app": "ecs-cluster-ss"}), "d2"),
]


@pytest.mark.parametrize(
    ("case", "labels", "denied", "chosen"),
    [
        ("5a", "app=ecs-cluster-ss:default", {"ac-d1"}, "ac-d2"),
        ("5b", "app=ecs-cluster-ss:default, app=ecs-cluster-ss:other", {"ac-d1", "ac-d2"}, "ac-d3"),
    ],
)
def test_case_5_drives_of_matching_pods_are_avoided(case, labels, denied, chosen):
    manifest = pod(claims=["www-1"], ATYPES="pod-label-required", ALABELS=labels)
    plan = plan_for(manifest, [*NEIGHBOURS, *ONE])
    assert summary(plan) == ("RESERVED", {"www-1": chosen}, denied, [])
    assert plan.denied["n1"]["ac-d1"] == "anti-affinity: drive d1 used by default/ss-0"


ECS = {"app": "ecs-cluster-ss"}
REVERSE = [
    capacity("ac-d9", "HDDLVG", 50),
    *pod_with_volume(pod(ATYPES="pod-label-required", ALABELS="app=ecs-cluster-ss:default"), "d9"),
    *ONE,
]


def test_case_5c_a_later_arrival_is_not_kept_off():
    plan = plan_for(pod("ss-1", ["www-1"], labels={"app": "ecs-cluster-ss"}), REVERSE)
    assert summary(plan) == ("RESERVED", {"www-1": "ac-d9"}, set(), [])


def test_case_5c_symmetric_mode_keeps_it_off():
    plan = plan_for(pod("ss-1", ["www-1"], labels={"app": "ecs-cluster-ss"}), REVERSE, symmetric=True)
    assert summary(plan) == ("REJECTED", {}, {"ac-d9"}, [])


def in_flight(status="RESERVED"):
    return [
        capacity("ac-d1", "HDDLVG", 50),
        capacity("ac-d2", "HDDLVG", 60),
        pod("ss-0", labels={"app": "ecs-cluster-ss"}),
        reservation("default-ss-0", "HDDLVG", 10, ["ac-d1"], status=status),
        *ONE,
    ]


AWAY = {"ATYPES": "pod-label-required", "ALABELS": "app=ecs-cluster-ss:default"}


def test_case_7a_a_reservation_counts_as_use():
    assert summary(plan_for(pod(claims=["www-1"], **AWAY), in_flight())) == (
        "RESERVED",
        {"www-1": "ac-d2"},
        {"ac-d1"},
        [],
    )


def test_case_7b_sequential_reservation_waits():
    plan = plan_for(pod(claims=["www-1"], **AWAY), in_flight(), sequential=True)
    assert (plan.status, plan.waits) == ("REQUEUE", ("reservation default-ss-0 of HDDLVG",))


def test_case_7c_requested_reservation_does_not_count():
    plan = plan_for(pod(claims=["www-1"], **AWAY), in_flight("REQUESTED"))
    assert summary(plan) == ("RESERVED", {"www-1": "ac-d1"}, set(), [])


NGINX = {"app": "nginx"}


def test_case_9a_a_disk_is_dedicated():
    state = [capacity("ac-s1", "SSD", 400), capacity("ac-s2", "SSD", 400), claim("www-1", "ssdlvg", 1)]
    plan = plan_for(pod(claims=["www-1"], labels=NGINX, DED="true"), state)
    assert summary(plan)[:2] == ("RESERVED", {"www-1": "ac-s1"})
    assert plan.taint == {"ac-s1": "app=nginx:default"}


def dedicated(*second):
    return [
        capacity("ac-s1", "SSDLVG", 399, taint="app=nginx:default"),
        *(second or [capacity("ac-s2", "SSD", 400)]),
        *pod_with_volume(pod(labels=NGINX), "s1"),
        claim("www-1", "ssdlvg", 1),
        claim("scratch", "ssdlvg", 5),
        claim("www-1", "ssdlvg", 1, namespace="prod"),
    ]


def test_case_9b_another_application_is_kept_off():
    plan = plan_for(pod("cache-0", ["scratch"], labels={"app": "cache"}), dedicated())
    assert summary(plan) == ("RESERVED", {"scratch": "ac-s2"}, {"ac-s1"}, [])
    assert plan.denied["n1"]["ac-s1"] == "dedicated: ac-s1 reserved for app=nginx:default"


def test_case_9c_rejected_if_only_a_dedicated_drive_is_left():
    plan = plan_for(pod("cache-0", ["scratch"], labels={"app": "cache"}), dedicated(capacity("ac-s2", "SSDLVG", 0)))
    assert summary(plan) == ("REJECTED", {}, {"ac-s1"}, [])


def test_case_9d_the_label_and_namespace_are_enough():
    plan = plan_for(pod("job-0", ["www-1"], labels=NGINX), dedicated())
    assert summary(plan) == ("RESERVED", {"www-1": "ac-s1"}, set(), [])


def test_case_9e_another_namespace_is_another_application():
    plan = plan_for(pod("web-0", ["www-1"], namespace="prod", labels=NGINX), dedicated())
    assert summary(plan) == ("RESERVED", {"www-1": "ac-s2"}, {"ac-s1"}, [])


def test_case_9f_its_own_drive_comes_first():
    plan = plan_for(pod("web-1", ["www-1"], labels=NGINX, DED="true"), dedicated())
    assert summary(plan) == ("RESERVED", {"www-1": "ac-s1"}, set(), [])
    assert plan.taint == {}


POOL = [capacity("ac-d1", "HDD", 100, manual="db-pool"), capacity("ac-d2", "HDD", 80)]


@pytest.mark.parametrize(
    ("case", "annotations", "capacities", "gib", "expected"),
    [
        (
            "11a",
            {"TYPES": "dedicated-required", "TOL": "db-pool"},
            POOL,
            10,
            ("RESERVED", {"www-1": "ac-d1"}, {"ac-d2"}, []),
        ),
        ("11b", {"TOL": "db-pool"}, POOL, 10, ("RESERVED", {"www-1": "ac-d1"}, set(), [])),
        ("11c", {}, POOL, 10, ("RESERVED", {"www-1": "ac-d2"}, {"ac-d1"}, [])),
        ("11d", {"TYPES": "dedicated-required", "TOL": "db-pool"}, POOL, 150, ("REJECTED", {}, {"ac-d2"}, [])),
        (
            "11e",
            {"TOL": "db-pool"},
            [POOL[0], capacity("ac-d2", "HDD", 200)],
            150,
            ("RESERVED", {"www-1": "ac-d2"}, set(), ["dedicated"]),
        ),
        (
            "11f",
            {"TYPES": "dedicated-required", "TOL": "db-pool"},
            [capacity("ac-d1", "HDD", 100, manual="db-pool", no_schedule=True)],
            10,
            ("REJECTED", {}, {"ac-d1"}, []),
        ),
    ],
)
def test_case_11_manual_taints(case, annotations, capacities, gib, expected):
    plan = plan_for(pod("pg-0", ["www-1"], **annotations), [*capacities, claim("www-1", "hddlvg", gib)])
    assert summary(plan) == expected
    assert plan.taint == {}


@pytest.mark.parametrize(
    ("case", "annotations"),
    [("13a", {"TYPES": " pod-bound-required , dedicated-required,"}), ("13i", {"DED": "false"})],
)
def test_case_13_accepted(case, annotations):
    assert plan_for(pod(claims=["www-1"], **annotations), [*BASE, *ONE]).status == "RESERVED"


@pytest.mark.parametrize(
    ("case", "annotations", "key", "token", "why"),
    [
        ("13b", {"TYPES": "pod-bound-requird"}, "TYPES", "pod-bound-requird", "unsupported affinity type"),
        ("13c", {"TYPES": "pod-label-required"}, "TYPES", "pod-label-required", "unsupported affinity type"),
        ("13d", {"ATYPES": "pod-label-required"}, "ATYPES", "pod-label-required", "needs"),
        ("13e", {"ALABELS": "app=x"}, "ALABELS", "", "needs pod-label"),
        ("13f", {"ATYPES": "pod-label-required", "ALABELS": "a:b:c"}, "ALABELS", "a:b:c", "bad label entry"),
        ("13g", {"ATYPES": "pod-label-required", "ALABELS": "app=x:Default"}, "ALABELS", "Default", "bad namespace"),
        ("13h", {"DED": "yes"}, "DED", "yes", "is not one of"),
    ],
)
def test_case_13_errors_name_the_annotation_and_the_token(case, annotations, key, token, why):
    with pytest.raises(BadInput) as raised:
        plan_for(pod(claims=["www-1"], **annotations), [*BASE, *ONE])
    message = str(raised.value)
    assert ANNOTATIONS[key] in message and token in message and why in message and "\n" not in message


@pytest.mark.parametrize(
    ("entry", "meant"),
    [
        ("app=x", PodLabel("app", "x", "default")),
        ("app:prod", PodLabel("app", None, "prod")),
        ("app=:default", PodLabel("app", "", "default")),
        ("example.com/role=db.v1:ns-1", PodLabel("example.com/role", "db.v1", "ns-1")),
    ],
)
def test_case_13_label_entries(entry, meant):
    annotations = {ANNOTATIONS["ATYPES"]: "pod-label-required", ANNOTATIONS["ALABELS"]: entry}
    assert parse_affinities(annotations, "default").labels == (meant,)


def test_case_13_taint_label_encoding():
    assert encode_taint("app=nginx:default") == "t-b535d9176d4b726c029341666c607abb557f62c9"


def test_a_sum_that_just_fits_stays_on_one_drive():
    """A 20 GiB group holds two 10 GiB volumes but nothing more, because sizes round up to whole extents."""
    state = [capacity("ac-d1", "HDDLVG", 20), capacity("ac-d2", "HDD", 100)]
    bound = pod(claims=NAMES, TYPES="pod-bound-required")
    assert summary(plan_for(bound, [*state, *TWO]))[1] == {"www-1": "ac-d1", "www-2": "ac-d1"}
    larger = [claim("www-1", "hddlvg", 10), claim("www-2", "hddlvg", 10 + 1 / 1024)]
    assert summary(plan_for(bound, [*state, *larger]))[1] == {"www-1": "ac-d2", "www-2": "ac-d2"}


def test_a_pod_is_bound_to_the_drive_of_its_bound_volume():
    manifest = pod(claims=["www-1"], TYPES="pod-bound-required")
    state = [*pod_with_volume(manifest, "d3", name="old"), *BASE, *ONE]
    assert summary(plan_for(manifest, state))[1] == {"www-1": "ac-d3"}


def test_bound_drive_excluded_by_anti_affinity_reports_both_reasons():
    manifest = pod(claims=["www-1"], TYPES="pod-bound-required", **AWAY)
    state = [
        *pod_with_volume(manifest, "d2", name="old"),
        *pod_with_volume(pod("ss-0", labels={"app": "ecs-cluster-ss"}), "d2"),
        *BASE,
        *ONE,
    ]
    plan = plan_for(manifest, state)
    assert plan.status == "REJECTED"
    assert "its bound volumes are on drive d2" in plan.failed["n1"]
    assert "anti-affinity: drive d2 used by default/ss-0" in plan.failed["n1"]


def test_whole_drives_cannot_be_bound_together():
    state = [*BASE, claim("www-1", "hdd", 10), claim("www-2", "hdd", 10)]
    with pytest.raises(BadInput, match="pod-bound-required: volumes of HDD cannot share one drive"):
        plan_for(pod(claims=NAMES, TYPES="pod-bound-required"), state)
    assert plan_for(pod(claims=NAMES, TYPES="pod-bound-preferred"), state).violated == {"n1": ("pod-bound",)}


def test_dedication_needs_an_application_label():
    state = [capacity("ac-s1", "SSD", 400), claim("www-1", "ssdlvg", 1)]
    with pytest.raises(BadInput, match=r"one of the labels app, app\.kubernetes\.io/name"):
        plan_for(pod(claims=["www-1"], labels={"pod-template-hash": "x"}, DED="true"), state)


def test_the_label_of_an_automatic_taint_is_enough_to_keep_others_off():
    """The hashed label works even if the annotation with the full text is lost."""
    mark = encode_taint("app=nginx:default")
    state = [capacity("ac-s1", "SSD", 400, manual=mark), claim("www-1", "ssdlvg", 1)]
    assert plan_for(pod(claims=["www-1"], labels=NGINX), state).status == "RESERVED"
    assert plan_for(pod(claims=["www-1"]), state).status == "REJECTED"


def test_storage_groups_are_equal_or_both_absent():
    state = [capacity("ac-d1", "HDD", 100, group="fast"), capacity("ac-d2", "HDD", 200)]
    assert summary(plan_for(pod(claims=["a"]), [*state, claim("a", "hdd", 1, group="fast")]))[1] == {"a": "ac-d1"}
    assert summary(plan_for(pod(claims=["a"]), [*state, claim("a", "hdd", 1)]))[1] == {"a": "ac-d2"}


def test_score_ranks_by_violations_then_by_used_space():
    """n1 violates a preference, n2 already holds 30 GiB, and n3 is empty."""
    state = [
        *[capacity("ac-d1", "HDDLVG", 12), capacity("ac-d4", "HDD", 15)],
        capacity("ac-d2", "HDDLVG", 70, node="n2"),
        *pod_with_volume(pod("old-0", labels={"app": "old"}), "d2", gib=30, node="n2"),
        capacity("ac-d3", "HDDLVG", 100, node="n3"),
        *TWO,
    ]
    plan = plan_for(pod(claims=NAMES, TYPES="pod-bound-preferred"), state)
    assert plan.violated == {"n1": ("pod-bound",)}
    assert 10 == plan.scores["n3"] > plan.scores["n2"] > plan.scores["n1"] >= 0


@pytest.mark.parametrize("preference", [{}, {"TYPES": "pod-bound-preferred"}])
def test_score_decreases_with_used_space(preference):
    """Five nodes hold 0 to 40 GiB. A sixth is empty but violates the preference, if there is one."""
    state = [*TWO, capacity("ac-a", "HDDLVG", 12, node="n9"), capacity("ac-b", "HDD", 15, node="n9")]
    for i in range(5):
        state += [capacity(f"ac-{i}", "HDDLVG", 100, node=f"n{i}")]
        state += pod_with_volume(pod(f"old-{i}"), str(i), gib=10 * i, node=f"n{i}") if i else []
    scores = plan_for(pod(claims=NAMES, **preference), state).scores
    ranked = [scores[f"n{i}"] for i in range(5)]
    assert ranked == sorted(set(ranked), reverse=True) and ranked[0] == 10 and min(scores.values()) >= 0
    assert (scores["n9"] < ranked[-1]) if preference else (scores["n9"] == 10)


def test_each_violation_lowers_the_score():
    capacities = inventory_from_objects([capacity(f"ac-{i}", "HDD", 10, node=f"n{i}") for i in range(5)])
    scores = score_nodes({f"n{i}": i for i in range(5)}, capacities, 4)
    assert list(scores.values()) == sorted(set(scores.values()), reverse=True) and min(scores.values()) >= 0


def test_required_anti_affinity_of_others_is_never_relaxed():
    """In symmetric mode, the required anti-affinity of d9's user applies although ss-1 only has a preference."""
    ss = pod("ss-1", ["www-1"], labels=ECS, ATYPES="pod-label-preferred", ALABELS="app=else")
    plan = plan_for(ss, [*REVERSE, *pod_with_volume(pod("else-0", labels={"app": "else"}), "d9")], symmetric=True)
    assert summary(plan) == ("REJECTED", {}, {"ac-d9"}, [])


def test_many_volumes_use_first_fit_only():
    """Nine 1 GiB volumes fit by first fit. If one has 4 GiB, no search is attempted."""
    names = [f"c{number}" for number in range(9)]
    state = [capacity("ac-a", "HDDLVG", 9), *(claim(name, "hddlvg", 1) for name in names)]
    assert plan_for(pod(claims=names), state).plan == {"n1": dict.fromkeys(names, "ac-a")}
    failed = plan_for(pod(claims=names), [*state, claim("c8", "hddlvg", 4)]).failed
    assert failed["n1"].endswith(
        "c8 needs 4 GiB of HDDLVG, largest usable 1 GiB (only first fit is tried for more than 8 volumes)"
    )


def test_preferences_do_not_exhaust_the_search_budget():
    """Volumes of 3, 4, 5 and 6 GiB fit into two 9 GiB groups only as 3 + 6 and 4 + 5."""
    names = [f"c{size}" for size in (3, 4, 5, 6)]
    user = pod("ss-0", labels={"app": "ss"})
    state = [capacity("ac-a", "HDDLVG", 9), capacity("ac-b", "HDDLVG", 9), *pod_with_volume(user, "b", gib=1)]
    state += [claim(name, "hddlvg", int(name[1:])) for name in names]
    feasible = [tries for tries in range(20) if plan_for(pod(claims=names), state, max_attempts=tries).plan]
    assert feasible and 0 not in feasible
    with_preference = pod(claims=names, ATYPES="pod-label-preferred", ALABELS="app=ss")
    for tries in feasible:
        assert plan_for(with_preference, state, max_attempts=tries).violated == {"n1": ("pod-label",)}


def test_idle_drive_is_preferred_and_heavy_users_can_be_avoided():
    state = [capacity("ac-d1", "HDDLVG", 50), capacity("ac-d2", "HDDLVG", 60), *ONE]
    state += pod_with_volume(pod("io-0", labels={"app": "io"}), "d1")
    plain = pod(claims=["www-1"])
    assert summary(plan_for(plain, state))[1] == {"www-1": "ac-d1"}
    assert summary(plan_for(plain, state, utilization={"d1": 0.8}))[1] == {"www-1": "ac-d2"}
    heavy = frozenset({("default", "io-0")})
    required = pod(claims=["www-1"], ATYPES="profile-disk-high-required")
    plan = plan_for(required, [*state[:1], *state[2:]], heavy_pods=heavy)
    assert (plan.status, plan.denied["n1"]["ac-d1"]) == (
        "REJECTED",
        "disk profile high: drive d1 used by default/io-0",
    )
    preferred = pod(claims=["www-1"], ATYPES="profile-disk-high-preferred")
    assert plan_for(preferred, [*state[:1], *state[2:]], heavy_pods=heavy).violated == {"n1": ("profile-disk-high",)}


@pytest.mark.parametrize("size", [10**30, 2**63, 2**63 - 1, -5])
def test_extreme_sizes_do_not_overflow(size):
    """The API server limits sizes to 64 bits, but files may contain any number."""
    extreme, pending = capacity("ac-d9", "HDD", 1), reservation("default-x-0", "HDDLVG", 1, ["ac-d1"])
    extreme["spec"]["Size"] = size
    pending["spec"]["ReservationRequests"][0]["CapacityRequest"]["Size"] = abs(size)
    plan = plan_for(pod(claims=["www-1"]), [capacity("ac-d1", "HDDLVG", 50), extreme, pending, *ONE])
    assert summary(plan)[1] == ({"www-1": "ac-d9"} if size > 0 else {"www-1": "ac-d1"})
    pvc = claim("www-1", "hddlvg", 1)
    pvc["spec"]["resources"]["requests"]["storage"] = str(abs(size) * 10**9)
    assert (plan_for(pod(claims=["www-1"]), [*BASE, pvc]).status == "REJECTED") == (abs(size) > 5)


@pytest.mark.parametrize("key", ["TYPES", "ATYPES", "TOL", "ALABELS"])
def test_annotation_and_error_lengths_are_bounded(key):
    endless = {
        key: ",".join(f"entry-{i}" for i in range(1001)),
        **({"ATYPES": "pod-label-required"} if key == "ALABELS" else {}),
    }
    with pytest.raises(BadInput, match=f"annotation {ANNOTATIONS[key]}: 1001 entries; the maximum is 1000"):
        plan_for(pod(claims=["www-1"], **endless), [*BASE, *ONE])
    with pytest.raises(BadInput) as raised:
        plan_for(pod(claims=["www-1"], TYPES="x" * 100_000), [*BASE, *ONE])
    assert len(str(raised.value)) < 400


@pytest.mark.parametrize(
    ("annotations", "expected"),
    [
        ({"TYPES": "pod-bound-preferred,pod-bound-required"}, Affinities(pod_bound="required")),
        ({"TYPES": "dedicated-preferred", "DED": "true"}, Affinities(dedicated="required", automatic=True)),
        ({"TYPES": "dedicated"}, Affinities(dedicated="required", automatic=True)),
        ({"TYPES": "dedicated-preferred"}, Affinities(dedicated="preferred", automatic=True)),
        ({"TYPES": "dedicated-required", "TOL": "a, b"}, Affinities(dedicated="required", tolerations=("a", "b"))),
        ({"TOL": "a"}, Affinities(dedicated="preferred", tolerations=("a",))),
        ({"DED": "true", "TOL": "a"}, Affinities(dedicated="required", automatic=True, tolerations=("a",))),
        ({"DED": "preferred"}, Affinities(dedicated="preferred", automatic=True)),
        ({"ATYPES": "profile-disk-high-preferred"}, Affinities(avoid_heavy_users="preferred")),
    ],
)
def test_annotation_combinations(annotations, expected):
    assert parse_affinities({ANNOTATIONS[key]: value for key, value in annotations.items()}, "default") == expected


def test_automatic_dedication_with_tolerations_uses_either_kind_of_drive():
    state = [capacity("ac-d1", "HDD", 100, manual="db-pool"), capacity("ac-d2", "HDD", 80), *ONE]
    both = pod(claims=["www-1"], DED="true", TOL="db-pool")
    assert summary(plan_for(both, state))[1] == {"www-1": "ac-d1"}
    assert summary(plan_for(both, [state[1], *ONE]))[1] == {"www-1": "ac-d2"}


def test_application_label_falls_back_to_the_recommended_name_label():
    state = [capacity("ac-s1", "SSD", 400), claim("www-1", "ssdlvg", 1)]
    plan = plan_for(pod(claims=["www-1"], labels={"app.kubernetes.io/name": "db"}, DED="true"), state)
    assert plan.taint == {"ac-s1": "app.kubernetes.io/name=db:default"}


def test_node_id_on_the_node_overrides_the_csi_node():
    key = "nodes.csi-baremetal.dell.com/uuid"
    stated = {"kind": "Node", "metadata": {"name": "w", "uid": "u", "labels": {key: "stated"}}}
    registered = {
        "kind": "CSINode", "metadata": {"name": "w"}, "spec": {"drivers": [{"name": "csi-baremetal", "nodeID": "z"}]},
    }  # fmt: skip
    plain = {"kind": "Node", "metadata": {"name": "v", "uid": "v-uid"}}
    for nodes in ([stated, registered, plain], [plain, registered, stated]):
        assert inventory_from_objects(nodes).node_ids == {"w": "stated", "v": "v-uid"}
    assert inventory_from_objects([registered]).node_ids == {"w": "z"}
    capacities = [capacity("ac-d1", "HDD", 100, node="stated"), capacity("ac-d2", "HDD", 100, node="v-uid")]
    assert set(plan_for(pod(claims=["www-1"]), [stated, plain, *capacities, *ONE]).plan) == {"w", "v"}
