"""Upload the partitions of an export to an object store, with PyArrow's file systems."""

import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pyarrow as pa
from pyarrow import fs

from pipeline.errors import BadInput


class ObjectStore:
    """A directory at a URL such as ``s3://bucket/tables``. Credentials come from the environment.

    Attributes:
        url: The URL without its options.

    Raises:
        BadInput: If the URL contains a password or is not supported, or if a request fails.
    """

    def __init__(self, url: str) -> None:
        if re.match(r"\w+://[^/]*:.*@", url):
            raise BadInput("DIR: the URL contains a password; put the credentials into the environment")
        self.url = url.partition("?")[0].rstrip("/")
        self._options = url.partition("?")[2]
        with self._translate_errors():
            self._files, root = fs.FileSystem.from_uri(url)
        self._root = root.rstrip("/")

    def replace_directory(self, relative_path: str, source: Path) -> None:
        """Upload the files of a local directory, and then delete the other files at that path."""
        directory = f"{self._root}/{relative_path}"
        with self._translate_errors():
            existing = self._files.get_file_info(fs.FileSelector(directory, allow_not_found=True, recursive=True))
            outdated = {info.path for info in existing if info.is_file}
            for file in source.rglob("*.parquet"):
                target = f"{directory}/{file.relative_to(source).as_posix()}"
                self._files.create_dir(target.rpartition("/")[0])
                with file.open("rb") as content, self._files.open_output_stream(target) as stream:
                    shutil.copyfileobj(content, stream)
                outdated.discard(target)
            for path in outdated:
                self._files.delete_file(path)

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except (pa.ArrowException, OSError) as error:
            problem = str(error).splitlines()[0].replace(f"?{self._options}", "")
            advice = "check the URL, that the bucket exists, and the credentials in the environment"
            raise BadInput(f"{self.url}: cannot be written ({problem}); {advice}") from None
