"""The ``hpa`` commands, which match hardware intents to clusters and write them into manifests.

A hardware intent declares the hardware that an application needs. The name stands for Hardware Platform Awareness and
is unrelated to the Horizontal Pod Autoscaler.
"""

from collections.abc import Mapping
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from colocation_advisor.cli.common import (
    EXIT_NEGATIVE,
    EXIT_OK,
    read_settings,
    read_snapshot,
    validate_cluster_option,
    warn,
)
from colocation_advisor.cli.help_layout import PanelCommand
from colocation_advisor.cli.output import Format, render_document
from jobs.runtime.json_conversion import escape_unprintable
from pipeline.errors import BadInput

if TYPE_CHECKING:
    from rules.hpa.cluster_placement import PlacementResult
    from rules.hpa.fleet_capacity import Fleet
    from rules.hpa.model import Intents
    from rules.hpa.requirement_merging import ConsumerRequirement, MergedWorkload

hpa = typer.Typer(
    no_args_is_help=True,
    help="Place applications by their hardware intents.\n\nAn intent lists the hardware that an application needs."
    " HPA stands for Hardware Platform Awareness. It is not the Horizontal Pod Autoscaler.",
)

Files = Annotated[
    list[Path] | None,
    typer.Option("--file", "-f", help="hardware intents, YAML or JSON; default: the intents posted over REST"),
]
Url = Annotated[
    str | None, typer.Option("--url", help="read the posted intents from this server; default: the local store")
]
TokenFile = Annotated[Path | None, typer.Option("--token-file", help="file with the bearer token for --url")]
CaFile = Annotated[Path | None, typer.Option("--ca-file", help="certificate authority of the server at --url")]
Apps = Annotated[list[str] | None, typer.Option("--app", help="only this application's intents; may be repeated")]
GroupName = Annotated[
    str | None, typer.Option("--group", help="only this deployment intent group, by its name or its API path")
]


class MultiFileCommand(PanelCommand):
    """A command whose ``-f`` and ``-m`` options accept several files, as in ``-f *.yaml``."""

    _FILE_OPTIONS: Final = ("-f", "--file", "-m", "--manifests")

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Rewrite ``-f a b`` as ``-f a -f b``, then parse the arguments as usual."""
        expanded: list[str] = []
        option = ""
        for argument in args:
            if argument.startswith("-") and argument != "-":
                option = argument if argument in self._FILE_OPTIONS else ""
                expanded.append(argument)
            elif option and expanded[-1] != option:
                expanded += [option, argument]
            else:
                expanded.append(argument)
        return super().parse_args(ctx, expanded)


class DocumentFormat(StrEnum):
    """The values of ``--output`` for commands that print no table."""

    yaml = "yaml"
    json = "json"


def register(app: typer.Typer) -> None:
    """Add the commands of this module to the application."""
    hpa.command(cls=MultiFileCommand)(place)
    hpa.command(cls=MultiFileCommand)(apply)
    app.add_typer(hpa, name="hpa")


def place(
    context: typer.Context,
    files: Files = None,
    url: Url = None,
    token_file: TokenFile = None,
    ca_file: CaFile = None,
    apps: Apps = None,
    group: GroupName = None,
    nodes: Annotated[
        list[Path] | None,
        typer.Option("--nodes", help="file of Nodes and Pods, one per --cluster; default: the snapshot"),
    ] = None,
    cluster: Annotated[
        list[str] | None,
        typer.Option("--cluster", callback=validate_cluster_option, help="cluster name; may be repeated"),
    ] = None,
    explain: Annotated[bool, typer.Option("--explain", help="add scores and reasons")] = False,
    output: Annotated[DocumentFormat, typer.Option("--output", "-o", help="output format")] = DocumentFormat.yaml,
) -> None:
    """Rank the clusters on which each application fits.

    If an application fits nowhere, the command prints the reasons and exits with code 1.
    """
    from rules.hpa.cluster_explanations import explain_clusters
    from rules.hpa.cluster_placement import place_applications

    intents = _select_intents(_load_intents(context, files, url, token_file, ca_file), apps, group)
    placement = place_applications(intents, _load_fleet(context, nodes or [], cluster or []))
    if placement.unsatisfied:
        typer.echo(render_document({"unsatisfied": placement.unsatisfied}, Format(output.value)), nl=False)
        raise typer.Exit(EXIT_NEGATIVE)
    result: dict[str, Any] = placement.candidates()
    if explain:
        allowed = {partition.app: partition.combined for partition in placement.partitions}
        result["scores"] = placement.scores()
        result["reasons"] = {
            app.key: explain_clusters(app.key, app.workloads, placement.fleet, app.scored, allowed[app.key])
            for app in placement.applications
        }
    typer.echo(render_document(result, Format(output.value)), nl=False)
    raise typer.Exit(EXIT_OK)


def apply(
    context: typer.Context,
    manifests: Annotated[list[Path], typer.Option("--manifests", "-m", help="manifests, YAML or JSON")],
    cluster: Annotated[str, typer.Option("--cluster", callback=validate_cluster_option, help="target cluster")],
    files: Files = None,
    url: Url = None,
    token_file: TokenFile = None,
    ca_file: CaFile = None,
    apps: Apps = None,
    group: GroupName = None,
    nodes: Annotated[
        list[Path] | None,
        typer.Option("--nodes", help="file of the cluster's Nodes and Pods; default: the snapshot"),
    ] = None,
    explain: Annotated[
        bool, typer.Option("--explain", help="report which optional requirements are granted")
    ] = False,
    output: Annotated[DocumentFormat, typer.Option("--output", "-o", help="output format")] = DocumentFormat.yaml,
) -> None:
    """Write the hardware requirements into manifests.

    Optional requirements are written only if the cluster meets them. If a manifest conflicts with an intent, the
    command prints no manifests and exits with code 1. Warnings go to standard error.
    """
    from jobs.hpa import input_files as hpa_files
    from rules.hpa.cluster_placement import place_applications
    from rules.hpa.manifest_mutation import mutate_manifests
    from rules.hpa.resource_quantities import Contradiction

    intents = _select_intents(_load_intents(context, files, url, token_file, ca_file), apps, group)
    names = [app for _, app in intents.apps]
    if not files and (repeated := next((name for name in names if names.count(name) > 1), None)):
        groups = ", ".join(path for path, app in intents.apps if app == repeated)
        raise BadInput(f"--group: application {repeated} has intents in several groups; specify one of {groups}")
    manifest_files = [hpa_files.read_manifests(file) for file in manifests]
    placement = place_applications(intents, _load_fleet(context, nodes or [], [cluster] * max(1, len(nodes or ()))))
    granted = _granted_requirements(placement, cluster)

    def select_optional(workload: MergedWorkload) -> list[ConsumerRequirement]:
        selected = [item for item in workload.optional if item in granted]
        for consumer, requirement in workload.optional if explain else ():
            verdict = "granted" if (consumer, requirement) in selected else "not available, omitted"
            warn(f"{workload.kind} {workload.name}: {consumer.name}: {requirement}: {verdict}")
        return selected

    try:
        documents = [item for file in manifest_files for item in file.documents]
        mutation = mutate_manifests(documents, intents.consumers, cluster, select_optional, hpa_files.quote_scalar)
    except Contradiction as error:
        warn(str(error))
        raise typer.Exit(EXIT_NEGATIVE) from None
    for warning in (*mutation.warnings, *_placement_warnings(placement, cluster)):
        warn(f"warning: {warning}")
    if output is DocumentFormat.json:
        plain = [hpa_files.to_builtins(item) for item in mutation.manifests]
        typer.echo(render_document(plain[0] if len(plain) == 1 else plain, Format.json), nl=False)
        return
    texts = []
    first = 0
    for file in manifest_files:
        texts.append(file.dump(mutation.manifests[first : first + len(file.documents)]))
        first += len(file.documents)
    typer.echo(
        "".join(text if not index or text.startswith("---") else f"---\n{text}" for index, text in enumerate(texts)),
        nl=False,
    )


def _load_intents(
    context: typer.Context, files: list[Path] | None, url: str | None, token_file: Path | None, ca_file: Path | None
) -> Intents:
    """Load the intents from files, or else from a server, or else from the local store."""
    if files:
        if url is not None:
            raise BadInput("--url: cannot be combined with --file")
        return _read_intents(files)

    from featurestore.store.engine.control_store import ControlStore
    from jobs.hpa import stored_intents

    if url is not None:
        source = "--url"
        intents = stored_intents.fetch_intents(url, token_file, ca_file)
    else:
        store = read_settings(context).store
        source = str(store.control)
        intents = stored_intents.load_intents(ControlStore(store.control, store.deadline))
    if not intents.apps:
        raise BadInput(f"{source}: no hardware intent has been posted; post one, or pass --file or --url")
    return intents


def _select_intents(intents: Intents, apps: list[str] | None, group: str | None) -> Intents:
    """Keep the intents that ``--app`` and ``--group`` select, and reject names that select nothing."""
    selected = [
        (path, app) for path, app in intents.apps if group is None or f"/v2/{path}".endswith(f"/{group.strip('/')}")
    ]
    if not selected:
        groups = ", ".join(dict.fromkeys(path for path, _ in intents.apps))
        raise BadInput(f"--group: {group!r} has no intents; specify one of {groups}")
    names = sorted({app for _, app in selected})
    if unknown := [app for app in apps or () if app not in names]:
        raise BadInput(f"--app: {unknown[0]!r} has no intents; specify one of {', '.join(names)}")
    return intents.select((path, app) for path, app in selected if not apps or app in apps)


def _read_intents(files: list[Path]) -> Intents:
    from jobs.hpa import input_files as hpa_files

    parsed = hpa_files.read_intents(files)
    for kind, count in sorted(parsed.ignored.items()):
        warn(f"{escape_unprintable(kind)}: {count} document{'s' if count > 1 else ''} skipped: not a hardware intent")
    if not parsed.intents.apps:
        raise BadInput(f"{files[0]}: contains no hardware intent (expected a path ending in /hpa-intents)")
    return parsed.intents


def _load_fleet(context: typer.Context, files: list[Path], names: list[str]) -> Fleet:
    """Load the nodes and pods of the candidate clusters from the ``--nodes`` files, or else from the snapshot."""
    import numpy as np

    from jobs.hpa import input_files as hpa_files
    from rules.hpa import fleet_capacity

    if not files:
        settings = read_settings(context)
        if not settings.store.snapshot.exists():
            warn(f"{settings.store.snapshot}: no snapshot, so no node data; run colocate collect or use --nodes")
            return fleet_capacity.fleet_from_records(dict.fromkeys(names, ((), ())))
        full_fleet = fleet_capacity.fleet_from_snapshot(read_snapshot(settings), names)
        if not names:
            return full_fleet
        indices = [number for number, name in enumerate(full_fleet.clusters) if name in names]
        return fleet_capacity.select_clusters(full_fleet, np.array(indices, dtype=np.intp))[0]
    if len(files) != len(names):
        raise BadInput(f"--nodes: got {len(files)} files for {len(names)} clusters; pass one --cluster per file")
    records: dict[str, tuple[list[Any], list[Any]]] = {}
    for name, file in zip(names, files, strict=True):
        nodes, pods = hpa_files.read_nodes(file)
        cluster_records = records.setdefault(name, ([], []))
        cluster_records[0].extend(nodes)
        cluster_records[1].extend(pods)
    return fleet_capacity.fleet_from_records(records)


def _granted_requirements(placement: PlacementResult, cluster: str) -> list[ConsumerRequirement]:
    by_app: Mapping[str, list[ConsumerRequirement]] = (
        placement.granted_requirements(cluster) if cluster in placement.fleet.clusters else {}
    )
    return [requirement for requirements in by_app.values() for requirement in requirements]


def _placement_warnings(placement: PlacementResult, cluster: str) -> list[str]:
    """Return a warning for each reason why an application does not fit on the cluster's nodes."""
    from rules.hpa.cluster_explanations import explain_unfit_clusters

    if not placement.fleet.node_count or cluster not in placement.fleet.clusters:
        return [f"no node data for cluster {cluster}, so optional requirements are omitted"]
    is_target = [name == cluster for name in placement.fleet.clusters]
    return [
        f"{app.key} does not fit on {cluster}: {mismatch.message}"
        for app in placement.applications
        for mismatch in explain_unfit_clusters(app.key, app.workloads, placement.fleet, app.scored, _mask(is_target))
    ]


def _mask(flags: list[bool]) -> Any:
    import numpy as np

    return np.array(flags, dtype=np.bool_)
