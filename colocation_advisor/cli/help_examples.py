"""The examples that ``--help`` and the command reference show for each command."""

from collections.abc import Iterator, Mapping
from typing import Any

#: Example arguments by command name.
EXAMPLES: Mapping[str, tuple[str, ...]] = {
    "scan": (
        "scan",
        "scan --prometheus http://localhost:9090 --html report.html",
        "scan --days 2 --namespace shop --patches patches",
        "scan --baseline before.json --fail-on-new -o markdown",
        "scan --prometheus https://mimir/prometheus --tenant a -o json",
    ),
    "helm-values": ('helm-values --chart shop/web=./chart -f prod.yaml "$CHANGE"',),
    "collect": ("collect", "collect nodes placements --cluster edge", "collect usage -o json"),
    "learn": (
        "learn",
        "learn --full --cluster edge",
        "learn --list",
        "learn --use 3 --cluster edge",
        "learn --engine spark --master spark://head:7077 --cluster edge",
    ),
    "import": (
        "import activations history.csv --cluster edge",
        "import windows windows.parquet --cluster edge",
        "import placements pods.csv --cluster edge",
        "import invoker-logs invoker.log --cluster edge",
        "import nodes nodes.yaml --cluster edge",
        "import profiles profiles.parquet --cluster edge",
    ),
    "store purge": ("store purge test", "store purge test -o json"),
    "store backup": ("store backup", "store backup colocation.tar"),
    "store restore": ("store restore colocation.tar",),
    "doctor": ("doctor", "doctor -o json"),
    "recommend": (
        "recommend -f pod.yaml",
        "recommend guest/resize -o json",
        "recommend -f manifests --context prod --fail-on risky -o markdown",
        "recommend -f deployment.yaml --mode require -o patch",
        "recommend -f deployment.yaml -o kustomize",
        "recommend -f - -n guest -o json",
    ),
    "findings": ("findings", "findings -n shop --verbose", "findings --html report.html -o json"),
    "interference": (
        "interference",
        "interference --all -n shop",
        "interference --status observed -o csv",
        "interference --verdict found --min-slowdown 0.1",
        "interference guest/resize guest/train",
    ),
    "workloads": (
        "workloads",
        "workloads --dominant cpu --wide",
        "workloads shop/deployment/cart -o json",
        "workloads --functions --dominant disk",
    ),
    "nodes": ("nodes", "nodes worker-1 -o yaml"),
    "decisions": ("decisions", "decisions -n guest --limit 20 -o json"),
    "bootstrap": ("bootstrap --namespace apps --host advisor.apps.svc --once",),
    "serve": ("serve", "serve --no-schedule --port 8081"),
    "demo": (
        "demo",
        "demo --verbose",
        "demo --serve --port 8080",
        "demo --directory demo",
        "demo --sources --directory tutorial",
    ),
    "trial start": (
        "trial start",
        "trial start --namespace shop --holdout 30%",
        "trial start --design switchback --period 6h -o json",
    ),
    "trial status": ("trial status", "trial status --html trial.html", "trial status --namespace shop -o json"),
    "trial stop": ("trial stop", "trial stop --namespace shop"),
    "trial reset": ("trial reset", "trial reset --cluster edge --namespace shop"),
    "export parquet": ("export parquet tables", "export parquet tables --cluster edge --since 2026-05-01T00:00:00Z"),
    "export duckdb": ("export duckdb views.duckdb", "export duckdb views.duckdb --since 24h"),
    "export setup": ("export setup setup", "export setup setup -o json"),
    "sql": ("sql 'FROM findings'", "sql 'SELECT node, count(*) FROM windows GROUP BY node' --since 24h -o csv"),
    "streams plan": ("streams plan -f job.yaml", "streams plan -f job.yaml --nodes nodes.json -o json"),
    "streams submit": (
        "streams submit -f job.yaml --change-nodes",
        "streams submit -f job.yaml --dry-run -o json",
        "streams submit -f main.spl --image example/runtime:1 --name ex",
    ),
    "streams status": ("streams status ex", "streams status ex -n streams -o json"),
    "streams cancel": ("streams cancel ex", "streams cancel ex --grace-period 30"),
    "streams reconcile": ("streams reconcile",),
    "streams regions": ("streams regions", "streams regions ex -n streams -o json"),
    "streams reset": ("streams reset ex 0", "streams reset ex 0 --force -o json"),
    "streams drain": ("streams drain ex 0", "streams drain ex 0 -o json"),
    "streams operator": ("streams operator --job ex -n streams",),
    "hpa place": (
        "hpa place -f intents.yaml --explain",
        "hpa place -f intents.yaml --cluster edge --nodes edge.yaml -o json",
    ),
    "hpa apply": (
        "hpa apply -f intents.yaml -m manifests.yaml --cluster edge",
        "hpa apply --url http://localhost:8080 --app fwall -m fwall.yaml --cluster edge",
    ),
    "disks plan": ("disks plan -f web.yaml --state objects", "disks plan -f web.yaml -o json"),
}


def walk_commands(command: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[str, Any]]:
    """Yield the full name and the Click object of every command in a group and its subgroups."""
    children = getattr(command, "commands", None)
    if children is None:
        yield " ".join(path), command
    else:
        for name, child in children.items():
            yield from walk_commands(child, (*path, name))


def add_examples(root: Any) -> Any:
    """Append the examples to the help of every command, and return the root command."""
    for name, command in walk_commands(root):
        lines = [f"  colocate {line}" for line in EXAMPLES.get(name, ())]
        command.epilog = "\n".join(["\b", "Examples:", *lines])  # \b stops Click from rewrapping the lines.
    return root
