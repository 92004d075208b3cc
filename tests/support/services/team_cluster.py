"""A cluster in which every name outside the namespace shop contains `SECRET`, with a plan and an incident."""

import json
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import msgspec
import pyarrow as pa

from diagnosis.findings.acceptance import ANNOTATION
from diagnosis.findings.ranking import build_findings
from diagnosis.incidents.history.loss import tabulate_loss
from diagnosis.problems.alerts import AlertOptions
from diagnosis.problems.published import encode_plan, read_evidence
from diagnosis.team_access.namespaces import map_function_teams
from featurestore.records.findings import OvercommittedNode, SlowReplica, Unexplained
from featurestore.records.incidents import (
    Disruption,
    HarmKind,
    HarmLine,
    IncidentConsumer,
    IncidentPlot,
    IncidentVictim,
)
from featurestore.snapshot import Snapshot
from featurestore.store.engine.database import Store
from jobs.config import StoreSettings
from pipeline.records import KubeContext
from pipeline.schemas import WINDOWS
from testbed.fakes import plan_clusters
from testbed.fakes.snapshots import snapshot, table
from tests.support.services import sample_findings
from tests.support.services.assessments import complete_findings
from tests.support.services.sample_findings import UNTIL, WEB, assessment, loss_row, pair
from tests.support.services.sample_incidents import build_kill

SECRET = "secret"
HOG = "secret-a/deployment/secret-hog"
CULPRIT = "secret-a/deployment/secret-cache"
VICTIM = "secret-b/deployment/secret-victim"
#: Its OpenWhisk namespace only has the same name as the team's.
FUNCTION = "shop/secret-function"
CRON = "shop/cronjob/export"
_WINDOWS = """
INSERT INTO windows BY NAME
SELECT 'c1' AS cluster, $until - to_minutes(10 * step) AS "time", 600 AS seconds, workload, workload || node AS pod,
    node, '' AS node_type, 1 + sin(step / 9) AS cpu_cores, 100 AS requests, now() AS collected,
    if(node = 'n1', 3 + sin(step / 9), 2) AS latency_sum_s
FROM range(1, 300) AS steps(step), unnest($names) AS names(workload), unnest(['n1', 'n2']) AS nodes(node)
"""
KILLED_AT = UNTIL - timedelta(hours=20)


def write_store(directory: Path) -> StoreSettings:
    """Store two days of windows."""
    path = directory / "team.duckdb"
    Store(path).write(
        lambda con: con.execute(_WINDOWS, {"until": UNTIL, "names": [WEB, CRON, HOG, VICTIM, FUNCTION]})
    )
    return StoreSettings(path=path)


def build_snapshot(accepted: str = "", uid: str = "secret-uid", release: str = "shop/web") -> Snapshot:
    """Let shop be slowed by `HOG` and `FUNCTION`, and harm `VICTIM`. Helm manages its Deployment.

    `CULPRIT` got it killed yesterday, and `HOG` five days ago.
    """
    release_namespace, _, release_name = release.rpartition("/")
    found = [(WEB, HOG, 600), (WEB, FUNCTION, 60), (VICTIM, CRON, 150), (VICTIM, HOG, 20)]
    pairs = [pair(victim, aggressor, lost_s / 600, 0.99) for victim, aggressor, lost_s in found]
    pairs.append(pair(WEB, VICTIM, 0.0, 0.01))
    workloads = [assessment(name) for name in (WEB, CRON, HOG, VICTIM, FUNCTION)]
    rows = {
        "pairs": pairs,
        "window_pairs": pairs,
        "workload_assessments": workloads,
        "workload_summaries": [*workloads, assessment("shop/deployment/secret-far", cluster="secret-cluster")],
        "function_origins": [{"cluster": "c1", "function": FUNCTION, "namespace": "secret-whisk"}],
        "hourly_loss": [loss_row(*row, slowdown=row[2] / 600, hours_ago=age) for row in found for age in (1, 2, 30)],
        "pair_plots": sample_findings.build_snapshot(encode=HOG)["pair_plots"].to_pylist(),
        "incidents": [_build_incident(HOG, 120), _build_incident(CULPRIT, 20)],
    }
    model = snapshot(UNTIL, rows)
    evidence = read_evidence(model, "c1")
    kills = tabulate_loss(evidence.incidents, UNTIL - timedelta(days=1))
    evidence = replace(evidence, loss=pa.concat_tables([evidence.loss, kills], promote_options="permissive"))
    findings = build_findings(evidence)
    helm = {
        "labels": {"app.kubernetes.io/managed-by": "Helm"},
        "annotations": {
            "meta.helm.sh/release-name": release_name,
            "meta.helm.sh/release-namespace": release_namespace,
            ANNOTATION: accepted,
        },
    }
    web = plan_clusters.edited(plan_clusters.workload(WEB, ["n1"]), helm if release else {})
    neighbours = [plan_clusters.workload(name, ["n1"]) for name in (HOG, CULPRIT)]
    cluster = plan_clusters.build_cluster({"n1": "2", "n2": "2"}, web, *neighbours)
    state = replace(cluster.state, uid=uid, context=KubeContext("prod", ("/the secret's/kubeconfig",)))
    measured = plan_clusters.build_findings(aggressor=HOG)
    first = msgspec.structs.replace(findings.findings[0], contention=measured.findings[0].contention)
    other_causes = [
        Unexplained(victim=WEB, slowdown=0.1, stays_listed=True),
        SlowReplica(victim=WEB, node="n1", slowdown=0.1, detail=f"it runs next to {HOG}, {FUNCTION}"),
        *(
            OvercommittedNode(
                node="n2",
                victim=victim,
                slowdown=0.1,
                underrequested=[HOG],
                periods=[(UNTIL - timedelta(hours=1), UNTIL)],
            )
            for victim in (WEB, VICTIM)
        ),
    ]
    findings = msgspec.structs.replace(
        findings,
        findings=[first, *findings.findings[1:]],
        cpu_usage=measured.cpu_usage,
        other_causes=other_causes,
        notes=[f"The plan omits {HOG}."],
    )
    findings = complete_findings(
        findings,
        WINDOWS.empty_table(),
        lambda: state,
        lambda pod, period: {},
        functions=[FUNCTION],
        for_teams=True,
        alerting=AlertOptions(KILLED_AT),
        function_teams=map_function_teams(model, "c1"),
        evidence=evidence,
    )
    plans = table("plans", [{"cluster": "c1", "document": encode_plan(findings)}])
    return replace(model, tables={**model.tables, "plans": plans})


def _build_incident(culprit: str, hours_ago: int) -> dict:
    kill = build_kill(hours_ago * 60)
    other = IncidentVictim(
        workload=VICTIM,
        harm=[HarmKind.OOM_KILL],
        disruptions=[Disruption(kill.start, HarmKind.OOM_KILL, "secret-pod")],
    )
    times = [int(kill.start.timestamp()) + offset for offset in (-60, 0, 60)]
    usage = {WEB: [3e9, 3e9, 0.0], VICTIM: [1e9, 1e9, 0.0], culprit: [1e9, 4e9, 4e9]}
    incident = msgspec.structs.replace(
        kill,
        reason=f"90 % of the growth in usage came from {culprit}.",
        culprits=[IncidentConsumer(culprit, 0.9, 1e9, 4e9, 1e9)],
        suspects=[IncidentConsumer(FUNCTION, 0.1)],
        victims=[other, *kill.victims],
        plot=IncidentPlot(
            times, usage, 8e9, [HarmLine(name, "latency", [0.01, 0.05, 0.01]) for name in (WEB, VICTIM)]
        ),
    )
    return {
        "cluster": "c1",
        "id": incident.id,
        "last_seen": incident.last_seen,
        "document": msgspec.json.encode(incident).decode(),
    }


def review(method: str, path: str, body: bytes) -> bytes:
    """Answer like an API server on which admin may do anything, and team may do anything in shop."""
    spec = json.loads(body)["spec"]
    if "token" in spec:
        status = {
            "authenticated": spec["token"] in ("admin", "team"),
            "user": {"username": f"system:serviceaccount:shop:{spec['token']}"},
        }
    else:
        status = {
            "allowed": spec["user"].endswith("admin") or spec.get("resourceAttributes", {}).get("namespace") == "shop"
        }
    return json.dumps({"status": status}).encode()
