"""Find the damaged files that an installation has kept, for ``colocate doctor`` and ``/metrics``."""

from glob import escape

from featurestore.store.engine.damaged_files import DamagedFile, list_kept
from featurestore.store.engine.database import Store
from featurestore.store.engine.recovery import log_path
from jobs.config import StoreSettings


def find_kept_files(settings: StoreSettings) -> dict[str, list[DamagedFile]]:
    """Return the damaged files that were moved aside and have not been deleted yet, by kind of file."""
    database = settings.path.resolve()
    files = {
        "log": log_path(database),
        "control": settings.control,
        "snapshot": settings.snapshot,
    }
    directories = {"slice": Store(database).slice_directory, "spool": settings.spool}
    return {
        **{kind: list(list_kept(path.parent, escape(path.name))) for kind, path in files.items()},
        **{kind: list(list_kept(directory, "*")) for kind, directory in directories.items()},
    }
