"""Read files of traces in batches of limited size, and continue where an earlier collection stopped.

A file is known by its content, so one that is renamed, copied or compressed is not read again. If that recognition
fails, the file is read from its start, and the store drops the spans that it has.
"""

import os
from collections import Counter
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from compression import zstd
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from pipeline.errors import BadInput, PermanentError
from pipeline.formats import count_noun, format_duration
from pipeline.importers import sanity_checks
from pipeline.importers.traces.files import NOT_TRACES, TraceFile, describe_limit, list_files, open_traces
from pipeline.importers.traces.spans import SpanReader
from pipeline.importers.traces.spool import list_spooled
from pipeline.records import Batch, Bookmark, FilePosition, NoRuns, Rejection

#: A batch ends with the request that reaches this number of spans, which is one of DuckDB's row groups.
SPANS_PER_BATCH = 122_880
#: A file that has not changed for this long is no longer being written, so an unfinished request is cut off.
_WRITE_TIMEOUT: Final = timedelta(minutes=5)
_MAX_CLOCK_ERROR: Final = timedelta(days=1)
#: Further rejections in a batch are counted under one description.
_MAX_DESCRIBED: Final = 100
#: No file has this size, so the next collection opens it.
_UNFINISHED: Final = -1
_FURTHER: Final = Rejection("further spans or requests", "invalid")


class TraceBatches:
    """Reads the spans of files.

    Args:
        files: The status of each file, by path.
        positions: How far earlier collections have read each file, by the path that it had then.
        now: The current time, if files may still be growing.
        spooled: Received requests. Each is among the `Batch.files` of the batch that has its spans.
    """

    def __init__(
        self,
        files: Mapping[str, os.stat_result],
        positions: Mapping[str, FilePosition] | None = None,
        now: datetime | None = None,
        spooled: Iterable[Path] = (),
    ) -> None:
        self._files = files
        self._positions = positions or {}
        self._now = now
        self._spooled = spooled
        self._consumed: list[Path] = []
        self._reader = SpanReader()
        self._rejected: list[Rejection] = []
        self._has_rejected = False
        self._moved: dict[str, FilePosition | None] = {}
        self._bookmarks: dict[int, set[Bookmark]] = {}
        #: Why each file could not be read to its end, by path. It includes the files that have not changed.
        self.problems: dict[str, str] = {}

    @property
    def counts(self) -> Counter[str]:
        """`SpanReader.counts` of the batches so far."""
        return self._reader.counts

    def __iter__(self) -> Iterator[Batch]:
        """Yield the batches. There is at least one."""
        for position in self._positions.values():
            if position.bookmark.offset:
                self._bookmarks.setdefault(position.start_checksum, set()).add(position.bookmark)
        for path, status in self._files.items():
            previous = self._positions.get(path)
            if previous and (previous.size, previous.modified_ns) == (status.st_size, status.st_mtime_ns):
                self.problems |= {path: previous.problem} if previous.problem else {}
                continue
            try:
                with open_traces(path) as file:
                    yield from self._read_file(path, file)
            except FileNotFoundError:
                if self._now is None:  # The next collection would find it under its new name.
                    self.problems[path] = "was renamed or deleted during the import; repeat the import"
            except OSError as error:
                self.problems[path] = f"cannot be read: {error.strerror}"
        yield from self._read_spooled()
        self._moved |= dict.fromkeys(self._positions.keys() - self._files.keys())
        yield self._pop_batch(has_more=False)

    def list_notes(self, now: datetime) -> Iterator[str]:
        """Yield warnings about the spans that were read."""
        counts = self.counts
        if not counts["entries"] and (counts["spans"] or not self._has_rejected):
            yield (
                f"found {count_noun(counts['spans'], 'span')}, but no run; a run is a function's own span of the"
                " kind server or consumer, or one with faas.trigger, so instrument the functions' servers too"
            )
        if counts["unplaced"]:
            yield (
                f"spans without a node or a pod cannot show interference ({counts['unplaced']:,} of"
                f" {counts['entries']:,}); add k8s.node.name and k8s.pod.name with the Collector's k8s_attributes"
                " processor"
            )
        for note in sanity_checks.check_time_unit(self._reader.latest_us):
            yield note.replace("milliseconds", "nanoseconds")
        ahead_s = (self._reader.latest_us or 0) / 1e6 - now.timestamp()
        if ahead_s > _MAX_CLOCK_ERROR.total_seconds():
            yield f"a span starts {format_duration(ahead_s)} in the future; check the clocks of the nodes"

    def _read_file(self, path: str, file: TraceFile) -> Iterator[Batch]:
        status = file.stat()
        is_growing = self._now is not None and self._now.timestamp() - status.st_mtime < _WRITE_TIMEOUT.seconds
        start_checksum = file.identify()
        problem = file.identify_format()
        if problem is None:  # The first words of a request may not have been written yet.
            problem = "" if status.st_size < (100 if is_growing else 1) else NOT_TRACES
        bookmarks = sorted(self._bookmarks.get(start_checksum, ()), reverse=True)
        any(map(file.resume, bookmarks))
        is_finished = True
        try:
            for request in () if problem else file.read_requests():
                reasons = [describe_limit()] if request.text is None else self._reader.add_request(request.text)
                if reasons and is_growing and not request.is_closed:
                    is_finished = False
                elif reasons:
                    self._reject(f"{path}, line {request.line}", reasons)
                if len(self._reader) >= SPANS_PER_BATCH:
                    self._moved[path] = FilePosition(_UNFINISHED, status.st_mtime_ns, start_checksum, file.bookmark)
                    yield self._pop_batch(has_more=True)
        except EOFError:
            is_finished = not is_growing
            if is_finished:
                problem = "the compressed file is cut off, so its rest is missing; copy it again when it is complete"
        except BadInput as error:
            problem = str(error)
        if problem:
            self.problems[path] = problem
        size = status.st_size if is_finished else _UNFINISHED
        self._moved[path] = FilePosition(size, status.st_mtime_ns, start_checksum, file.bookmark, problem)

    def _read_spooled(self) -> Iterator[Batch]:
        for path in self._spooled:
            try:
                reasons = self._reader.add_request(zstd.decompress(path.read_bytes()))
            except FileNotFoundError:  # Another collection has stored it.
                continue
            except zstd.ZstdError:
                reasons = ["its file in the spool is damaged; check the volume"]
            if reasons:
                self._reject("a received request", reasons)
            self._consumed.append(path)
            if len(self._reader) >= SPANS_PER_BATCH:
                yield self._pop_batch(has_more=True)

    def _reject(self, where: str, reasons: Sequence[str]) -> None:
        self._has_rejected = True
        for why in reasons:
            self._rejected.append(Rejection(where, why) if len(self._rejected) < _MAX_DESCRIBED else _FURTHER)

    def _pop_batch(self, *, has_more: bool) -> Batch:
        spans, no_runs = self._reader.pop_spans()
        batch = Batch(
            "spans",
            spans,
            files=tuple(self._consumed),
            no_runs=no_runs,
            rejected=tuple(self._rejected),
            has_more=has_more,
            positions=self._moved,
        )
        self._rejected = []
        self._moved = {}
        self._consumed = []
        return batch


def sum_no_runs(counts: Iterable[NoRuns]) -> tuple[NoRuns, ...]:
    """Return one count for each kind, the largest first."""
    totals = Counter[str]()
    examples: dict[str, str] = {}
    for count in counts:
        totals[count.kind] += count.spans
        examples.setdefault(count.kind, count.example)
    return tuple(NoRuns(kind, spans, examples[kind]) for kind, spans in totals.most_common())


def list_directory(directory: Path) -> dict[str, os.stat_result]:
    """Apply `list_files` to a configured directory. Raises `PermanentError`."""
    try:
        return list_files(directory)
    except OSError as error:
        raise PermanentError("traces", "directory", f"{error.filename or directory}: {error.strerror}") from None


def collect_directory(directory: Path, positions: Mapping[str, FilePosition], now: datetime) -> Generator[Batch]:
    """Yield the new spans in a directory. The last batch has the failures, and the newest change as its watermark.

    Raises:
        PermanentError: If the directory cannot be listed.
    """
    files = list_directory(directory)
    yield from _finish_collection(TraceBatches(files, positions, now), files.values(), now)


def collect_spool(directory: Path, now: datetime) -> Generator[Batch]:
    """Like `collect_directory`, for received requests. The caller deletes each batch's files once it is stored."""
    files = list_spooled(directory)
    yield from _finish_collection(TraceBatches({}, now=now, spooled=files), files.values(), now)


def _finish_collection(batches: TraceBatches, files: Iterable[os.stat_result], now: datetime) -> Iterator[Batch]:
    for batch in batches:
        if batch.has_more:
            yield batch
            continue
        problems = [f"{path}: {problem}" for path, problem in batches.problems.items()]
        failures = [PermanentError("traces", "trace_file", problem) for problem in problems]
        if batches.counts["entries"] and batches.counts["unplaced"] == batches.counts["entries"]:
            failures.append(PermanentError("traces", "no_pods", next(batches.list_notes(now))))
        changes = [min(status.st_mtime, now.timestamp()) for status in files]
        watermark = datetime.fromtimestamp(max(changes), UTC) if changes else None
        yield replace(batch, failures=tuple(failures), watermark=watermark)


def select_traces(paths: Sequence[Path]) -> tuple[TraceBatches | None, list[Path]]:
    """Return the batches of the files and directories that contain traces, if there are any, and the other paths.

    Raises:
        BadInput: If a file has telemetry in another format, or a directory has no traces at all.
    """
    files: dict[str, os.stat_result] = {}
    others = []
    for path in paths:
        try:
            if path.is_dir():
                listed = list_files(path)
                _require_traces(path, listed)
                files |= listed
            elif path.is_file() and (problem := _identify_format(path)) is not None:
                if problem:
                    raise BadInput(f"{path}: {problem}")
                files[str(path)] = path.stat()
            else:
                others.append(path)
        except OSError as error:
            raise BadInput(f"{error.filename or path}: {error.strerror}") from None
    return (TraceBatches(files) if files else None), others


def _identify_format(path: Path | str) -> str | None:
    with open_traces(path) as file:
        return file.identify_format()


def _require_traces(directory: Path, files: Iterable[str]) -> None:
    message = f"{directory}: is a directory without OTLP traces; to import other files, specify them"
    for path in files:
        problem = _identify_format(path)
        if problem == "":
            return
        if problem:
            message = f"{path}: {problem}"
    raise BadInput(message)
