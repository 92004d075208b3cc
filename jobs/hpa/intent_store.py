"""Store hardware intents in SQLite, and keep an in-memory index of them up to date for the admission webhook."""

import sqlite3
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from featurestore.store.engine import control_store
from featurestore.store.engine.control_store import ControlStore, TreeItem
from jobs.runtime.periodic import PeriodicTask
from pipeline.errors import BadInput
from rules.hpa import model
from rules.hpa.plugin import ConsumerIndex, build_index
from rules.hpa.validation import LEVELS, Body, check_consumer, collection_template, item_template

PathParams = Mapping[str, str]
#: Interval for detecting changes by other processes. Local changes wake the watcher immediately.
_POLL_INTERVAL_S = 1.0


class IntentStore:
    """Create, read, replace and delete the resources of the hardware intent API, each in one transaction.

    An item is addressed by its level name (see `rules.hpa.validation.LEVELS`) and its path parameters. Methods raise
    `BadInput` for an invalid body, and the store's errors for a missing or conflicting item. `on_change` is called
    after every write.
    """

    def __init__(
        self,
        store: ControlStore,
        on_change: Callable[[], None] = lambda: None,
        now: Callable[[], datetime] = lambda: datetime.now(UTC),
    ) -> None:
        self._control = store
        self._on_change = on_change
        self._now = now

    def create(self, level_name: str, params: PathParams, document: object) -> Body:
        """Validate and store a new resource of the hardware intent API, such as a project, and return its body."""
        level = LEVELS[level_name]
        body = level.validate(document)
        collection = collection_template(level_name).format_map(params)
        parent = _parent_path(level_name, params)
        path = f"{collection}/{level.item_name(body)}"

        def transaction(con: sqlite3.Connection) -> None:
            self._check(con, level_name, parent, body)
            control_store.add_item(con, parent, collection, path, body, self._now())

        self._control.write(transaction)
        self._on_change()
        return body

    def replace(self, level_name: str, params: PathParams, document: object) -> Body:
        """Validate and overwrite a resource of the hardware intent API, and return its new body."""
        level = LEVELS[level_name]
        body = level.validate(document)
        path = item_template(level_name).format_map(params)
        body_name = level.item_name(body)
        path_name = "/".join(params[part] for part in level.path_params)
        if body_name != path_name:
            raise BadInput(f"metadata.name: {body_name} does not match {path_name} in the URL path")

        def transaction(con: sqlite3.Connection) -> None:
            control_store.require_item(con, path)
            self._check(con, level_name, _parent_path(level_name, params), body)
            control_store.update_item(con, path, body, self._now(), childless=level.immutable_with_children)

        self._control.write(transaction)
        self._on_change()
        return body

    def delete(self, level_name: str, params: PathParams) -> None:
        """Delete a resource of the hardware intent API. It must have no child resources."""
        path = item_template(level_name).format_map(params)

        def transaction(con: sqlite3.Connection) -> None:
            if level_name == "app":
                control_store.require_item(con, path)
                _check_app_unused(con, path, params["app"])
            control_store.delete_item(con, path)

        self._control.write(transaction)
        self._on_change()

    def get(self, level_name: str, params: PathParams) -> Any:
        """Return one resource of the hardware intent API. An intent includes the workloads that it applies to."""
        path = item_template(level_name).format_map(params)
        return self._control.read(lambda con: _response_body(con, level_name, control_store.get_item(con, path)))

    def list_items(self, level_name: str, params: PathParams) -> list[Any]:
        """Return all resources in one collection of the hardware intent API, sorted by name."""
        collection = collection_template(level_name).format_map(params)
        parent = _parent_path(level_name, params)

        def transaction(con: sqlite3.Connection) -> list[Any]:
            control_store.require_item(con, parent)
            return [_response_body(con, level_name, item) for item in control_store.list_items(con, collection)]

        return self._control.read(transaction)

    def load_group(self, params: PathParams) -> tuple[model.Intents, list[str]]:
        """Return the hardware intents of one group of applications, and the names of all registered clusters."""
        path = item_template("group").format_map(params)

        def transaction(con: sqlite3.Connection) -> tuple[list[TreeItem], list[TreeItem]]:
            items = [control_store.get_item(con, path), *control_store.list_descendants(con, path)]
            return items, control_store.list_items(con, collection_template("cluster"))

        items, clusters = self._control.read(transaction)
        return model.build_intents((item.path, item.body) for item in items), [item.name for item in clusters]

    @staticmethod
    def _check(con: sqlite3.Connection, level_name: str, parent: str, body: Body) -> None:
        if level_name == "requirement" and (
            problem := check_consumer(body, control_store.get_item(con, parent).body)
        ):
            raise BadInput(problem)


def _parent_path(level_name: str, params: PathParams) -> str:
    parent = LEVELS[level_name].parent
    return item_template(parent).format_map(params) if parent else ""


def _response_body(con: sqlite3.Connection, level_name: str, item: TreeItem) -> Any:
    if level_name != "intent":
        return item.body
    consumers = control_store.list_items(con, f"{item.path}/{LEVELS['consumer'].segment}")
    spec = {**item.body["spec"], "resourceConsumers": [consumer.body for consumer in consumers]}
    return {**item.body, "spec": spec}


def _check_app_unused(con: sqlite3.Connection, path: str, app: str) -> None:
    """Prevent the deletion of an application that a hardware intent still refers to, by raising a conflict error."""
    composite_app = path.rsplit("/", 2)[0]
    for item in control_store.list_descendants(con, f"{composite_app}/{LEVELS['group'].segment}"):
        if item.path.split("/")[-2] == LEVELS["intent"].segment and item.body["spec"]["appName"] == app:
            raise control_store.ItemConflictError(
                f"{path}: {item.path.removeprefix(composite_app)[1:]} refers to it; delete that intent first"
            )


class IntentWatcher:
    """Polls the stored hardware intents and keeps `current`, an index of their requirements by workload, up to date.

    The index covers only the served cluster. Readers never block.
    """

    def __init__(self, path: Path, served_cluster: Callable[[], str]) -> None:
        self.current = ConsumerIndex()
        self._path = path
        self._control = ControlStore(path)
        self._served_cluster = served_cluster
        self._cluster = ""
        self._thread = PeriodicTask("intents", _POLL_INTERVAL_S, self.refresh)

    def start(self) -> None:
        """Start a background thread that polls the database for changed hardware intents."""
        self._thread.start()

    def close(self) -> None:
        """Stop polling. The current index remains readable."""
        self._thread.close()

    def wake(self) -> None:
        """Check for changed hardware intents now, without waiting for the polling interval."""
        self._thread.wake()

    def refresh(self) -> None:
        """Rebuild the index if the intents or the served cluster changed. A missing database is not created."""
        if not self._path.exists():
            return
        version = self._control.read(control_store.count_changes)
        cluster = self._served_cluster()
        if version == self.current.version and cluster == self._cluster:
            return
        version, items = self._control.read(
            lambda con: (control_store.count_changes(con), control_store.list_descendants(con, ""))
        )
        intents = model.build_intents((item.path, item.body) for item in items)
        self.current = build_index(intents, cluster, version)
        self._cluster = cluster
