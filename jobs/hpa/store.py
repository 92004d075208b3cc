"""The intents in the control store: what each request of the API does to them, in one transaction each.

What admission looks at of the stored intents: an index that is made anew when they changed.
"""

import sqlite3
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from featurestore.store import control
from featurestore.store.control import ControlStore, TreeItem
from jobs.runtime.periodic import PeriodicTask
from pipeline.errors import BadInput
from rules.hpa import model
from rules.hpa.plugin import ConsumerIndex, build_index
from rules.hpa.validation import LEVELS, Body, check_consumer, collection_template, item_template

PathParams = Mapping[str, str]


class IntentStore:
    """Items by level (`rules.hpa.validation`) and the fields of their paths; *changed* is told of every change.

    Methods raise `tree.Missing`, `tree.Taken` and, for a body that is wrong, `BadInput`.
    """

    def __init__(
        self,
        control: ControlStore,
        on_change: Callable[[], None] = lambda: None,
        now: Callable[[], datetime] = lambda: datetime.now(UTC),
    ) -> None:
        self._control = control
        self._on_change = on_change
        self._now = now

    def create(self, name: str, fields: PathParams, given: object) -> Body:
        """Create an item below its parent and return its body."""
        level = LEVELS[name]
        body = level.validate(given)
        collection, parent = collection_template(name).format_map(fields), _parent_path(name, fields)
        path = f"{collection}/{level.item_name(body)}"

        def work(con: sqlite3.Connection) -> None:
            self._check(con, name, parent, body)
            control.add_item(con, parent, collection, path, body, self._now())

        self._control.write(work)
        self._on_change()
        return body

    def replace(self, name: str, fields: PathParams, given: object) -> Body:
        """Replace an item and return its body."""
        level = LEVELS[name]
        body = level.validate(given)
        path = item_template(name).format_map(fields)
        said, asked = level.item_name(body), "/".join(fields[part] for part in level.path_params)
        if said != asked:
            raise BadInput(f"metadata.name: {said} is not {asked} of the path")

        def work(con: sqlite3.Connection) -> None:
            control.require_item(con, path)
            self._check(con, name, _parent_path(name, fields), body)
            control.update_item(con, path, body, self._now(), childless=level.immutable_with_children)

        self._control.write(work)
        self._on_change()
        return body

    def delete(self, name: str, fields: PathParams) -> None:
        """Delete an item that has no children."""
        path = item_template(name).format_map(fields)

        def work(con: sqlite3.Connection) -> None:
            if name == "app":
                control.require_item(con, path)
                _check_app_unused(con, path, fields["app"])
            control.delete_item(con, path)

        self._control.write(work)
        self._on_change()

    def get(self, name: str, fields: PathParams) -> Any:
        """Return one item as it is shown."""
        path = item_template(name).format_map(fields)
        return self._control.read(lambda con: _response_body(con, name, control.get_item(con, path)))

    def list_items(self, name: str, fields: PathParams) -> list[Any]:
        """Return every item of a collection as it is shown, in order of their names."""
        collection, parent = collection_template(name).format_map(fields), _parent_path(name, fields)

        def work(con: sqlite3.Connection) -> list[Any]:
            control.require_item(con, parent)
            return [_response_body(con, name, item) for item in control.list_items(con, collection)]

        return self._control.read(work)

    def load_group(self, fields: PathParams) -> tuple[model.Intents, list[str]]:
        """Return the intents of one group, and the names of the clusters that were created."""
        path = item_template("group").format_map(fields)

        def work(con: sqlite3.Connection) -> tuple[list[TreeItem], list[TreeItem]]:
            return [control.get_item(con, path), *control.list_descendants(con, path)], control.list_items(
                con, collection_template("cluster")
            )

        items, clusters = self._control.read(work)
        return model.build_intents((item.path, item.body) for item in items), [item.name for item in clusters]

    @staticmethod
    def _check(con: sqlite3.Connection, name: str, parent: str, body: Body) -> None:
        if name == "requirement" and (wrong := check_consumer(body, control.get_item(con, parent).body)):
            raise BadInput(wrong)


def _parent_path(name: str, fields: PathParams) -> str:
    above = LEVELS[name].parent
    return item_template(above).format_map(fields) if above else ""


def _response_body(con: sqlite3.Connection, name: str, item: TreeItem) -> Any:
    if name != "intent":
        return item.body
    consumers = control.list_items(con, f"{item.path}/{LEVELS['consumer'].segment}")
    spec = {**item.body["spec"], "resourceConsumers": [consumer.body for consumer in consumers]}
    return {**item.body, "spec": spec}


def _check_app_unused(con: sqlite3.Connection, path: str, app: str) -> None:
    """Raise `tree.Taken` where an intent of the composite application is for *app*."""
    above = path.rsplit("/", 2)[0]
    for item in control.list_descendants(con, f"{above}/{LEVELS['group'].segment}"):
        if item.path.split("/")[-2] == LEVELS["intent"].segment and item.body["spec"]["appName"] == app:
            raise control.ItemConflictError(
                f"{path}: {item.path.removeprefix(above)[1:]} is for it, and has to be deleted first"
            )


#: How often the store is asked whether anything changed, in seconds; a change of this process is seen at once.
_POLL_INTERVAL_S = 1.0


class IntentWatcher:
    """Holds the *current* index of the intents for the cluster that is *served*; readers take the one reference and
    never wait."""

    def __init__(self, path: Path, served_cluster: Callable[[], str]) -> None:
        self.current = ConsumerIndex()
        self._path = path
        self._control = ControlStore(path)
        self._served_cluster = served_cluster
        self._cluster = ""
        self._thread = PeriodicTask("intents", _POLL_INTERVAL_S, self.refresh)

    def start(self) -> None:
        """Begin to watch the store."""
        self._thread.start()

    def close(self) -> None:
        """Stop watching; the current index stays."""
        self._thread.close()

    def wake(self) -> None:
        """Look at the store as soon as possible."""
        self._thread.wake()

    def refresh(self) -> None:
        """Take up what changed; a store that is not there yet has no intents, and is not made for that."""
        if not self._path.exists():
            return
        version, cluster = self._control.read(control.count_changes), self._served_cluster()
        if version == self.current.version and cluster == self._cluster:
            return
        version, items = self._control.read(
            lambda con: (control.count_changes(con), control.list_descendants(con, ""))
        )
        intents = model.build_intents((item.path, item.body) for item in items)
        self.current, self._cluster = build_index(intents, cluster, version), cluster
