"""The ``hosts`` commands, which turn the host constraints of stream jobs into pods and node changes."""

from collections.abc import Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from jobs.cli.common import EXIT_NEGATIVE, EXIT_OK, EXIT_PARTIAL, Cluster, Output, read_settings, utc_now, warn
from jobs.cli.output import Format, render_document, render_rows
from pipeline.errors import BadInput

if TYPE_CHECKING:
    from featurestore.store.control_store import ControlStore
    from jobs.config import Settings
    from jobs.hosts.submit import JobEvaluation
    from pipeline.clients.kubernetes import KubernetesClient
    from rules.hosts.model import Job, Pe
    from rules.hosts.plan import NodeAction

ChangeNodes = Annotated[
    bool, typer.Option("--change-nodes", help="allow changing node labels and taints for host pools")
]


def register(app: typer.Typer) -> None:
    """Add the commands of this module to the application."""
    hosts = typer.Typer(help="Place stream jobs that have host constraints.", no_args_is_help=True)
    for command in (apply, release, reconcile):
        hosts.command()(command)
    app.add_typer(hosts, name="hosts")


def apply(
    context: typer.Context,
    file: Annotated[
        Path, typer.Option("--file", "-f", help="job definition, YAML or JSON; use - for standard input")
    ],
    nodes: Annotated[
        Path | None, typer.Option("--nodes", help="read nodes and pods from a file instead of the cluster")
    ] = None,
    create: Annotated[
        bool, typer.Option("--create", help="create the pods if all checks pass; default: only show them")
    ] = False,
    change_nodes: ChangeNodes = False,
    deadline: Annotated[
        float | None, typer.Option("--deadline", min=0.001, help="time limit for the placement search, in seconds")
    ] = None,
    cluster: Cluster = None,
    output: Output = Format.table,
) -> None:
    """Show or create the pods and node changes of a stream job.

    If the job cannot be placed, the command lists all conflicts, creates nothing and exits with code 1.
    """
    from jobs.hosts import inputs
    from jobs.hosts import job_store as hosts_store
    from jobs.hosts.submit import Submission, evaluate_job, submit_job
    from pipeline.file_io import read_stdin

    settings = read_settings(context)
    if create and nodes is not None:
        raise typer.BadParameter("--create checks the live cluster and cannot be combined with --nodes")
    job, job_document = inputs.read_job(file, read_stdin() if str(file) == "-" else None)
    limit = timedelta(seconds=deadline) if deadline is not None else settings.hosts.deadline
    cluster_name = cluster or _default_cluster(settings)
    store = _open_control_store(settings)
    if create:
        submission = Submission(job, job_document, cluster_name, utc_now(), limit, change_nodes)
        submitted = submit_job(_connect(settings, cluster_name), store, submission)
        evaluation = submitted.evaluation
        if submitted.warning:
            warn(submitted.warning)
    else:
        stored_job = hosts_store.find_job(store, cluster_name, job)
        cluster_state = (
            inputs.read_cluster_state(nodes)
            if nodes is not None
            else inputs.fetch_cluster_state(_connect(settings, cluster_name))
        )
        evaluation = evaluate_job(job, cluster_state, limit, None if stored_job is None else stored_job.pools)
    typer.echo(render_evaluation(evaluation, output), nl=False)
    if create and evaluation.plan is not None and output is Format.table:
        typer.echo(f"{submitted.created_pods} pods created, {submitted.changed_nodes} nodes changed")
    raise typer.Exit(EXIT_OK if evaluation.plan is not None else EXIT_NEGATIVE)


def release(
    context: typer.Context,
    job: Annotated[str, typer.Argument(help="name of the job")],
    nodes: Annotated[
        Path | None, typer.Option("--nodes", help="show the changes for the nodes in a file without applying them")
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="validate the changes without applying them")] = False,
    cluster: Cluster = None,
    output: Output = Format.table,
) -> None:
    """Release the nodes of a job's host pools.

    The job is removed from the store. Its pods are not deleted. Exits with code 1 if the job is not found.
    """
    from jobs.hosts import inputs
    from jobs.hosts.job_store import get_job
    from jobs.hosts.reconcile import release_job
    from rules.hosts.job_parser import parse_job
    from rules.hosts.plan import release_actions

    settings = read_settings(context)
    if nodes is not None:
        actions = release_actions(job, (state.node for state in inputs.read_cluster_state(nodes).nodes))
        typer.echo(_render_node_actions(actions, output, {}), nl=False)
        raise typer.Exit(EXIT_OK if actions else EXIT_NEGATIVE)
    cluster_name = cluster or _default_cluster(settings)
    store = _open_control_store(settings)
    stored_job = get_job(store, cluster_name, job)
    pools = {} if stored_job is None else _pools_by_label(parse_job(stored_job.document, f"job {job}"))
    released = release_job(_connect(settings, cluster_name), store, cluster_name, job, dry_run=dry_run)
    typer.echo(_render_node_actions(released.actions, output, pools), nl=False)
    if released.running_pes:
        warn(f"job {job}: {released.running_pes} of its pods still run on nodes that other pods can now use")
    if not released.was_stored and not released.actions:
        warn(f"job {job}: not found")
        raise typer.Exit(EXIT_NEGATIVE)


def reconcile(
    context: typer.Context, change_nodes: ChangeNodes = False, cluster: Cluster = None, output: Output = Format.table
) -> None:
    """Restore the nodes and HostPools that stored jobs need.

    Run it from cron unless `colocate serve` does it for you. Exits with code 3 if a job cannot be satisfied.
    """
    from jobs.hosts.reconcile import reconcile_jobs

    settings = read_settings(context)
    if not change_nodes:
        raise BadInput("hosts reconcile changes node labels and taints; pass --change-nodes to allow this")
    cluster_name = cluster or _default_cluster(settings)
    results = list(
        reconcile_jobs(
            _connect(settings, cluster_name),
            _open_control_store(settings),
            cluster_name,
            utc_now(),
            settings.hosts.deadline,
        )
    )
    rows = [
        {"job": result.job, "outcome": result.outcome, "nodes": result.nodes, "why": result.why} for result in results
    ]
    typer.echo(render_rows(("job", "outcome", "nodes", "why"), rows, output, "jobs"), nl=False)
    raise typer.Exit(EXIT_PARTIAL if any(result.outcome in ("refused", "failed") for result in results) else EXIT_OK)


def _default_cluster(settings: "Settings") -> str:
    from jobs.config import served_cluster_name

    return served_cluster_name(settings)


def _open_control_store(settings: "Settings") -> "ControlStore":
    from featurestore.store.control_store import ControlStore

    return ControlStore(settings.store.control, settings.store.deadline)


def _connect(settings: "Settings", cluster: str) -> "KubernetesClient":
    from jobs.config import client_factories

    return client_factories.connect_cluster(settings, cluster)


def render_evaluation(evaluation: "JobEvaluation", output: Format) -> str:
    """Render a stream job's pods and node changes, or the reasons for its rejection."""
    if output in (Format.json, Format.yaml):
        return render_document(evaluation.document, output)
    if evaluation.plan is None:
        rows = [
            {
                "conflict": conflict.conflict,
                "pes": ", ".join(map(str, conflict.pes)),
                "operators": ", ".join(conflict.operators),
                "tokens": ", ".join(conflict.tokens),
                "message": conflict.message,
            }
            for conflict in evaluation.conflicts
        ]
        return render_rows(("conflict", "pes", "operators", "tokens", "message"), rows, output, "conflicts")
    pools = _pools_by_label(evaluation.job)
    pods = [
        _pod_row(pe, evaluation.job, pod, pools) for pe, pod in zip(evaluation.job.pes, evaluation.pods, strict=True)
    ]
    columns = ("pe", "pod", "node", "node_terms", "with", "apart_from", "pools")
    return render_rows(columns, pods, output, "pods") + (
        _render_node_actions(evaluation.actions, output, pools)
        if output is Format.table and evaluation.actions
        else ""
    )


def _pools_by_label(job: "Job") -> dict[str, str]:
    """Describe the pool or pool position that each of a job's hashed node label keys stands for."""
    from rules.hosts.label_keys import member_key

    pools = {member_key(job.name, pool.name): pool.description for pool in job.pools.values()}
    for host in (host for pe in job.pes for host in pe.hosts if host.index is not None and host.pool in job.pools):
        description = job.pools[host.pool].description.replace(f"pool {host.pool}", f"pool {host.pool}[{host.index}]")
        pools[member_key(job.name, host.pool, host.index)] = description
    return pools


def _pod_row(
    pe: "Pe", job: "Job", pod: Mapping[str, dict[str, object]], pools: Mapping[str, str]
) -> dict[str, object]:
    spec = pod["spec"]
    affinity = spec.get("affinity")
    parts = affinity if isinstance(affinity, dict) else {}
    return {
        "pe": str(pe.id),
        "pools": ", ".join(
            job.pools[name].description.removeprefix("pool ")
            for name in dict.fromkeys(host.pool for host in pe.hosts)
            if name in job.pools
        ),
        "pod": pod["metadata"]["name"],
        "node": spec.get("nodeName", ""),
        "node_terms": _summarise_terms(parts.get("nodeAffinity"), pools),
        "with": _summarise_terms(parts.get("podAffinity"), pools),
        "apart_from": _summarise_terms(parts.get("podAntiAffinity"), pools),
    }


def _summarise_terms(affinity: object, pools: Mapping[str, str]) -> str:
    """Summarise the match expressions of a pod's Kubernetes affinity in one line, with shortened label keys."""
    terms: list[str] = []

    def walk(value: object) -> None:
        if isinstance(value, dict) and value.get("key") in pools:
            terms.append(f"{'in' if value['operator'] == 'In' else 'not in'} {pools[value['key']]}")
        elif isinstance(value, dict) and "operator" in value:
            values = ", ".join(map(str, value.get("values", ())))
            key = str(value["key"]).rpartition("/")[2].replace("metadata.name", "node")
            key = key.replace("hostpool.", "tag ") if key.startswith("hostpool.") else key.split(".")[0]
            terms.append(f"{key} {value['operator']} {values}".strip())
        elif isinstance(value, dict):
            for item in value.values():
                walk(item)
        elif isinstance(value, list):
            for item in value:
                walk(item)

    walk(affinity)
    return "; ".join(item for item in dict.fromkeys(terms) if not item.startswith("job In"))


def _render_node_actions(actions: "Sequence[NodeAction]", output: Format, pools: Mapping[str, str]) -> str:
    if output in (Format.json, Format.yaml):
        return render_document({"nodes": [action.json for action in actions]}, output)
    rows = [
        {
            "node": action.name,
            "pools": "; ".join(
                pools[key].removeprefix("pool ") for key in (*action.labels, *action.stale_labels) if key in pools
            ),
            "labels": ", ".join(f"{key}={value}" for key, value in action.labels.items()),
            "taints": ", ".join(f"{taint['key']}={taint['value']}:{taint['effect']}" for taint in action.taints),
            "remove": ", ".join(
                [*action.stale_labels, *(["taint streams.ibm.com/exclusive"] if action.remove_taint else [])]
            ),
        }
        for action in actions
    ]
    return render_rows(("node", "labels", "taints", "remove", "pools"), rows, output, "node changes")
