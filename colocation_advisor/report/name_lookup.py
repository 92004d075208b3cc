"""Look up the names of a snapshot's workloads and consistent regions, in their full and their short form."""

from collections.abc import Collection, Mapping, Sequence

from colocation_advisor.report.tables import NAME_FILTERS
from diagnosis.findings.short_names import omit_kinds, suggest_workloads
from featurestore.records.subjects import choose_match
from featurestore.snapshot import Snapshot, read_subjects
from pipeline.errors import BadInput
from pipeline.workload_names import REGION_PREFIX, region_function_name

_LIST_COMMANDS: Mapping[str, str] = {
    "workload": "colocate workloads",
    "region": "colocate streams regions",
}


def names_by_cluster(snapshot: Snapshot) -> dict[str, set[str]]:
    """Return the names of the functions, workloads and consistent regions of each cluster."""
    names: dict[str, set[str]] = {}
    for row in snapshot["functions"].select(["cluster", "function"]).to_pylist():
        names.setdefault(row["cluster"], set()).add(row["function"])
    for row in snapshot["workload_summaries"].select(["cluster", "workload"]).to_pylist():
        names.setdefault(row["cluster"], set()).add(row["workload"])
    for row in snapshot["pairs"].group_by(["cluster", "aggressor"]).aggregate([]).to_pylist():
        names.setdefault(row["cluster"], set()).add(row["aggressor"])
    for row in snapshot["regions"].select(["cluster", "namespace", "stream_job", "region"]).to_pylist():
        names.setdefault(row["cluster"], set()).add(
            region_function_name(row["namespace"], row["stream_job"], row["region"])
        )
    return names


def list_short_names(snapshot: Snapshot) -> dict[str, str]:
    """Apply `omit_kinds` to the names of all clusters."""
    return omit_kinds({name for names in names_by_cluster(snapshot).values() for name in names})


def expand_name(name: str, snapshot: Snapshot, cluster: str | None = None) -> str:
    """Return the full name of the subject or operation that a name means, in one or any cluster.

    An unknown name stays unchanged.

    Raises:
        BadInput: If the name is ambiguous.
    """
    matches = set[str]()
    for each, names in names_by_cluster(snapshot).items():
        if cluster in (None, each):
            subjects = read_subjects(snapshot, each)
            own = subjects.list_matches(name, names - (subjects.operations - subjects.owners))
            matches.update([name] if len(own) == 1 and name in subjects.operations else own)
    return name if name in matches else choose_match(name, sorted(matches)) or name


def expand_subject(name: str, snapshot: Snapshot, cluster: str | None = None) -> str:
    """Like `expand_name`, but replace an operation by its workload."""
    name = expand_name(name, snapshot, cluster)
    subjects = (read_subjects(snapshot, each) for each in snapshot.clusters if cluster in (None, each))
    return next((each.list_owners(name)[0] for each in subjects if name in each.operations - each.owners), name)


def expand_filters(filters: Mapping[str, str], snapshot: Snapshot) -> dict[str, str]:
    """Apply `expand_name` to those filters of a table that name a workload or a function."""
    keys = filters.keys() & NAME_FILTERS
    full_names = {key: expand_name(filters[key], snapshot, filters.get("cluster")) for key in keys}
    return {**filters, **full_names}


def require_names(names: Sequence[str], existing: Mapping[str, Collection[str]], cluster: str | None) -> None:
    """Raise `BadInput` if a workload or region does not exist in `cluster`, or in any cluster if that is None."""
    clusters = existing if cluster is None else (cluster,)
    for name in names:
        if not any(name in existing.get(candidate, ()) for candidate in clusters):
            kind = "region" if name.startswith(REGION_PREFIX) else "workload"
            where = "" if cluster is None else f" in cluster {cluster}"
            message = f"{kind} {name!r}: no such {kind}{where} ({_LIST_COMMANDS[kind]} lists them)"
            workloads = [each for candidate in clusters for each in existing.get(candidate, ())]
            raise BadInput(message if "/" in name else f"{message}; {suggest_workloads(name, workloads)}")
