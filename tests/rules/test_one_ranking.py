"""The patch, the sentence and the risks of a recommendation all follow from one ranking."""

import itertools
import json
import random
import re

import msgspec
import pytest

from pipeline.records import Taint
from testbed.fakes.scenarios import GIB, NOW, Scenario, node, pod, ranked_names, replica, running_pod, running_replica
from tests.support.scheduler_oracle import node_weight, preference_score

ZONE = "topology.kubernetes.io/zone"
WEB, HOG, CHATTY = "shop/deployment/web", "data/deployment/hog", "shop/deployment/chatty"
KILLER, SLOWER, CACHE = "batch/deployment/importer", "batch/deployment/encoder", "data/deployment/cache"
FUNCTION = "guest/resize"


def cluster(hogs, *, residents=(), zones=1, victim=WEB, sick=(), pods=(), **fields):
    """Return nodes of 8 cores and 16 GiB. Each hog uses a core, and the cache 15.5 GiB. Neither requests anything."""
    names = [f"n{number:03}" for number in range(len(hogs))]
    open_problem = {"severity": "warning", "state": "active", "victims": [victim]}
    kill = {"id": "k", "cause": "neighbour", "victim": victim, "aggressor": KILLER, "harm": {"kills": 1}}
    document = {
        "findings": [open_problem | kill],
        "problems": [
            open_problem | {"culprits": [KILLER], "findings": ["k"]},
            open_problem | {"culprits": [SLOWER]},
            open_problem | {"cause": "slow_node", "nodes": [names[number] for number in sick]},
        ],
    }
    tables = {
        "workload_cpu": [{"workload": name, "cpu_cores": 1.0, "windows": 288} for name in (WEB, HOG)],
        "node_cpu": [
            {"node": name, "workload": "", "pods": 0, "cpu_cores": count, "measured_at": NOW}
            for name, count in zip(names, hogs, strict=True)
        ],
        "plans": [{"document": json.dumps(document)}],
        "peaks": [{"workload": CACHE, "node": names[0], "last_seen": NOW, "memory_peak_bytes": 15.5 * GIB}],
        "placements": [
            {"namespace": "x", "pod": f"p{at}", "node": names[at], "workload": name, "labels": "{}"}
            for name, at in residents
        ],
    }
    nodes = [node(name, {ZONE: f"z{number % zones}"}) for number, name in enumerate(names)]
    return Scenario(nodes, pods=list(pods), tables=tables, **fields)


def web(memory="1Gi"):
    return replica(WEB, {"containers": [{"name": "c", "image": "x", "resources": {"requests": {"memory": memory}}}]})


def weigh(scenario, result):
    by_name = {each.name: each for each in scenario.nodes}
    return [node_weight(result.affinity, by_name[name]) for name in ranked_names(result)]


@pytest.mark.parametrize(
    "options",
    [
        {"residents": [(KILLER, 0)]},
        {"residents": [(SLOWER, 0)]},
        {"residents": [(CACHE, 0)]},
        {"sick": [0]},
        {"residents": [(KILLER, 0)], "pods": [running_pod("", "n000", cpu=6)]},
    ],
    ids=["kill", "culprit", "memory", "slow node", "kill on the node with most requests"],
)
def test_an_idle_node_with_a_risk_ranks_last_and_gets_the_lowest_weight(options):
    scenario = cluster([0, 5, 7], **options)
    result = scenario.advise(web())
    weights = weigh(scenario, result)
    assert ranked_names(result) == ["n001", "n002", "n000"]
    assert weights[0] >= weights[1] > weights[2]
    assert "avoid n000" in result.summary


def test_a_pod_without_any_history_is_not_changed_for_a_risk():
    result = cluster([0, 5], residents=[(KILLER, 0)]).advise(replica("shop/deployment/new"))
    assert (ranked_names(result), result.patch) == (["n001", "n000"], ())


def test_terms_against_a_neighbour_do_not_leave_only_the_node_of_a_kill():
    scenario = cluster(
        [0, 0],
        residents=[(KILLER, 0)],
        pods=[running_replica(CHATTY, "n001")],
        slowdowns={(WEB, CHATTY): 0.5},
        selectors={CHATTY: {"matchLabels": {"app": "chatty"}}},
    )
    manifest = web()
    manifest["spec"]["affinity"] = scenario.advise(manifest).affinity
    deadly, safe = (preference_score(manifest, each, scenario.nodes, scenario.pods) for each in scenario.nodes)
    assert safe > deadly


def test_a_new_function_is_not_isolated_on_the_node_of_a_kill():
    scenario = cluster([0, 0], residents=[(KILLER, 0)], pods=[running_pod("guest/crop", "n001")])
    result = scenario.advise(pod("guest/new"))
    assert ranked_names(result) == ["n001", "n000"] and list(result.affinity) == ["nodeAffinity"]


@pytest.mark.parametrize(("n_good", "n_costly"), [(5, 60), (100, 100), (60, 140), (400, 600)])
def test_more_costly_nodes_than_a_patch_can_name_do_not_tie_with_the_best(n_good, n_costly):
    scenario = cluster([0] * n_good + [7] * n_costly)
    result = scenario.advise(web(), max_ranked_nodes=1000)
    weights = weigh(scenario, result)
    assert max(weights[n_good:]) < weights[n_good - 1 if n_good <= 100 else 0]
    assert len(msgspec.json.encode(result.patch)) < 2500


def test_the_reason_for_no_terms_is_the_limit_that_removed_them():
    result = cluster([7, 0], pods=[running_pod("", "n000", cpu=6)]).advise(web())
    assert result.patch == ()
    assert "requests already count against the costly nodes" in result.summary


def generate(rng):
    size = rng.choice([2, 3, 4, 6, 12, 50, 200, rng.randint(2, 200)])
    is_function = rng.random() < 0.3
    share = rng.choice([0.0, 0.1, 0.6])
    places = {name: [at for at in range(size) if rng.random() < share / 3] for name in (KILLER, SLOWER, CACHE, "")}
    pods = [running_pod("", f"n{at:03}", cpu=rng.uniform(0, rng.choice([1, 7]))) for at in range(size)]
    pods += [running_replica(WEB, f"n{rng.randrange(size):03}", number) for number in range(rng.choice([0, 1, 2, 9]))]
    for number in range(rng.choice([0, 0, 1, size])):
        where = f"n{rng.randrange(size):03}"
        pods.append(
            running_pod("guest/crop", where, number) if is_function else running_replica(CHATTY, where, number)
        )
    busiest = rng.choice([1, 4, 8])
    scenario = cluster(
        [rng.uniform(0, busiest) for _ in range(size)],
        residents=[(name, at) for name in (KILLER, SLOWER, CACHE) for at in places[name]],
        sick=places[""],
        zones=rng.randint(1, 3),
        victim=FUNCTION if is_function else WEB,
        pods=pods,
        slowdowns={(WEB, CHATTY): rng.uniform(0.1, 1), (FUNCTION, "guest/crop"): rng.uniform(0.1, 1)},
        selectors={CHATTY: {"matchLabels": {"app": "chatty"}}} if rng.random() < 0.5 else {},
    )
    if rng.random() < 0.2:
        scenario.nodes[0] = msgspec.structs.replace(scenario.nodes[0], taints=(Taint("pool", "PreferNoSchedule"),))
    manifest = pod(FUNCTION, requests={"memory": "1Gi"}) if is_function else web()
    if not is_function and rng.random() < 0.2:
        selector = {"matchLabels": {"app": "web"}}
        spread = {"labelSelector": selector, "topologyKey": ZONE, "maxSkew": 1, "whenUnsatisfiable": "ScheduleAnyway"}
        manifest["spec"]["topologySpreadConstraints"] = [spread]
    levels = {f"n{at:03}": 1 for at in (*places[SLOWER], *places[""])}
    return scenario, manifest, levels | {f"n{at:03}": 2 for at in (*places[KILLER], *places[CACHE])}


@pytest.mark.parametrize(
    "seeds", [range(15), pytest.param(range(15, 150), marks=pytest.mark.slow)], ids=["few", "many"]
)
def test_patches_follow_their_ranking_and_sentences_their_figures(seeds):
    for seed in seeds:
        scenario, manifest, levels = generate(random.Random(seed))
        result = scenario.advise(manifest, max_ranked_nodes=200)
        names = ranked_names(result)
        weights = weigh(scenario, result)
        ranked_levels = [levels.get(name, 0) for name in names]
        assert weights == sorted(weights, reverse=True), seed
        assert ranked_levels == sorted(ranked_levels), seed
        assert all(better.score >= worse.score for better, worse in itertools.pairwise(result.nodes)), seed

        if avoided := re.search(r"to avoid (n\d+)", result.summary):
            assert weights[names.index(avoided[1])] == weights[-1] < weights[0], seed
        if preferred := re.search(r"to prefer (n\d+)", result.summary):
            assert preferred[1] == names[0] and weights[0] > weights[-1], seed
        text = " ".join([result.summary, *(reason.sentence for reason in result.reasons)])
        if re.search("adds much more time than the others|equally good", text):
            added = [float(re.match(r"adds (?:no|([\d.]+))", each.reasons[0])[1] or 0) for each in result.nodes]
            assert max(added) - min(added) <= 5.1 and len(set(ranked_levels)) == 1, seed
