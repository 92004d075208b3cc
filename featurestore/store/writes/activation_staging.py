"""Parse and validate OpenWhisk activation records in DuckDB, and store each activation's resource usage.

DuckDB's JSON reader converts OpenWhisk records to columns as follows:

* The function is the ``path`` annotation, or else ``namespace/name``.
* The status code is the first failure that ``response.statusCode``, the top-level ``statusCode`` or the status text
  reports, because ``wsk`` prints 0 for a code that the server omitted. Without one, a result that contains an
  ``error`` gives 1. A record that reports neither failure nor success gives -1.
* Sequences, conductors and triggers have no container and are marked as composite. A trigger is a record
  without an end, a kind or limits.
* OpenWhisk stops an activation at its timeout. An end later than twice the timeout plus one minute is
  implausible and is stored as null.
* The parent is ``parent_id``, or else ``cause``, which names the sequence or conductor of a step.
* The invokers' health check actions are skipped.
"""

import json
import re
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from itertools import chain
from pathlib import Path

import duckdb
import msgspec
import pyarrow as pa
import pyarrow.compute as pc
from duckdb import DuckDBPyConnection

from featurestore.schemas import RESOURCE_USAGE
from featurestore.store.engine.database import execute_counting
from featurestore.store.tables.queries import query_arrow
from pipeline.errors import JSON_ERRORS, BadInput
from pipeline.file_io import open_text
from pipeline.importers.wsk_output import is_wsk_output, read_wsk_records
from pipeline.records import Rejection
from pipeline.schemas import RUN_DETAILS

#: Verdict for a valid record that is not a workload.
HEALTH_CHECK_VERDICT = "health action"

#: Maximum number of rejected records that are reported individually.
_MAX_REPORTED_REJECTIONS = 5

# Default record size limit of the JSON reader, whose memory use is a multiple of it. Raised only when needed.
_MAX_RECORD_BYTES = 16 << 20

# With ignore_errors, a field of the wrong type becomes null and validation handles it. Invalid JSON still fails.
_READ_RECORDS = """
SELECT * FROM read_json(?, columns = {
    activationId: 'VARCHAR', namespace: 'VARCHAR', name: 'VARCHAR', version: 'VARCHAR',
    "start": 'BIGINT', "end": 'BIGINT', duration: 'DOUBLE', statusCode: 'INTEGER',
    response: 'STRUCT(statusCode INTEGER, status VARCHAR, success BOOLEAN, result STRUCT(error JSON))',
    annotations: 'STRUCT("key" VARCHAR, "value" VARCHAR)[]',
    node: 'VARCHAR', pod: 'VARCHAR', node_type: 'VARCHAR', cause: 'VARCHAR', parent_id: 'VARCHAR'
}, format = ?, maximum_object_size = ?, ignore_errors = true, hive_partitioning = false, compression = 'none')
"""

# Timestamps are limited to the years 1 to 9999, the range of `datetime`.
_EXTRACT_FIELDS = """
WITH listed AS (
    SELECT *, list_transform(annotations, lambda a: a."key") AS k,
        list_transform(annotations, lambda a: a."value") AS v
    FROM records
), annotated AS (
    SELECT * EXCLUDE (annotations, k, v), v[list_position(k, 'path')] AS path, v[list_position(k, 'kind')] AS kind,
        v[list_position(k, 'limits')] AS limits, v[list_position(k, 'causedBy')] AS caused_by,
        v[list_position(k, 'initTime')] AS init, v[list_position(k, 'waitTime')] AS wait,
        coalesce(v[list_position(k, 'conductor')] = 'true', false) AS conductor,
        "end" IS NULL OR ("end" = 0 AND "start" > 0) AS endless
    FROM listed
), limited AS (
    SELECT *, CASE WHEN json_valid(limits)
        THEN json_extract_string(limits, ['$.memory', '$.timeout', '$.concurrency']) END AS l
    FROM annotated
)
SELECT activationId AS activation_id, coalesce(path, namespace || '/' || nullif(name, '')) AS function, version, kind,
    CASE WHEN "start" BETWEEN -62135596800000 AND 253402300799999 THEN "start" * 1000 END AS start_us,
    CASE WHEN endless THEN NULL WHEN "end" BETWEEN -62135596800000 AND 253402300799999 THEN "end" * 1000
        ELSE -9e18::BIGINT END AS end_us,
    CASE WHEN NOT endless OR duration > 0 THEN duration END AS duration_ms,
    TRY_CAST(init AS DOUBLE) AS init_ms, TRY_CAST(wait AS DOUBLE) AS wait_ms,
    coalesce(
        nullif(response.statusCode, 0), nullif(statusCode, 0),
        CASE replace(lower(response.status), '_', ' ')
            WHEN 'application error' THEN 1 WHEN 'action developer error' THEN 2 WHEN 'developer error' THEN 2
            WHEN 'whisk internal error' THEN 3 WHEN 'whisk error' THEN 3 END,
        CASE WHEN response.result.error IS NOT NULL THEN 1 END,
        response.statusCode, statusCode, CASE WHEN response.status = 'success' OR response.success THEN 0 END
    ) AS status_code,
    TRY_CAST(l[1] AS INTEGER) AS memory_mb, TRY_CAST(l[2] AS BIGINT) AS timeout_ms,
    TRY_CAST(l[3] AS INTEGER) AS concurrency,
    coalesce(kind = 'sequence', false) OR conductor OR (endless AND kind IS NULL AND limits IS NULL) AS composite,
    caused_by, nullif(trim(node), '') AS node, nullif(trim(pod), '') AS pod, nullif(trim(node_type), '') AS node_type,
    coalesce(parent_id, cause) AS parent_id,
    CASE WHEN namespace <> split_part(path, '/', 1) THEN namespace END AS caller
FROM limited
"""

_SELECT_IMPORTED = """
SELECT activation_id, function, version, kind, epoch_us("start") AS start_us, epoch_us("end") AS end_us, duration_ms,
    init_ms, wait_ms, status_code, memory_mb, timeout_ms, concurrency, composite, caused_by, node, pod, node_type,
    parent_id, caller, weight, is_tail_sampled, call_ms, calls
FROM imported
"""

# A timeout that is not positive, or is longer than the whole calendar, is treated as unknown.
_VALIDATE = """
WITH facts AS (
    SELECT * REPLACE (CASE WHEN timeout_ms BETWEEN 1 AND 315537897600000 THEN timeout_ms END AS timeout_ms)
    FROM extracted
)
SELECT activation_id, function, coalesce(version, '') AS version, coalesce(kind, '') AS kind,
    make_timestamptz(start_us) AS "start",
    CASE WHEN end_us >= start_us AND (
        coalesce(composite, false) OR coalesce(end_us - start_us <= 2000 * timeout_ms + 60000000, true)
    ) THEN make_timestamptz(end_us) END AS "end",
    duration_ms, CASE WHEN isfinite(init_ms) AND init_ms >= 0 THEN init_ms END AS init_ms,
    CASE WHEN isfinite(wait_ms) THEN wait_ms END AS wait_ms, coalesce(status_code, -1) AS status_code,
    memory_mb, timeout_ms, concurrency, coalesce(composite, false) AS composite,
    coalesce(caused_by, '') AS caused_by, node, pod, node_type, nullif(trim(parent_id), '') AS parent_id,
    COLUMNS('^(caller|weight|is_tail_sampled|call_ms|calls)$'),
    CASE
        WHEN coalesce(activation_id, '') = '' THEN 'missing activation id'
        WHEN coalesce(function, '') = '' THEN 'missing function name'
        WHEN regexp_matches(concat_ws('', activation_id, function, node, pod, node_type),
            '[[:cntrl:]\\x{80}-\\x{9f}]') THEN 'a name contains control characters'
        WHEN start_us IS NULL THEN 'invalid start time'
        WHEN end_us < start_us THEN 'end time is invalid or before the start'
        WHEN duration_ms < 0 OR NOT isfinite(duration_ms) THEN 'invalid duration'
        WHEN starts_with(function, 'whisk.system/invokerHealthTestAction') THEN 'health action'
    END AS verdict
FROM facts
"""


def _staging_query(records: str) -> str:
    return f"WITH records AS ({records}), extracted AS ({_EXTRACT_FIELDS}) SELECT * FROM ({_VALIDATE})"


def stage_files(con: DuckDBPyConnection, files: Sequence[Path]) -> None:
    """Load files of OpenWhisk records into the temporary table ``staged``, in order.

    A file contains an array of records, one record per line, a single record, or the output of ``wsk``. The table has
    the columns of `pipeline.schemas.ACTIVATIONS` plus ``caller`` and ``verdict``, which is null for a valid record,
    `HEALTH_CHECK_VERDICT`, or the reason for rejection.

    Raises:
        BadInput: If a file cannot be split into records, for example because it is truncated.
    """
    create = f"CREATE OR REPLACE TEMP TABLE staged AS {_staging_query(_READ_RECORDS)}"
    try:
        form = "newline_delimited" if all(map(_is_json_lines, files)) else "array"
        con.execute(create, [[_escape_glob(file) for file in files], form, _MAX_RECORD_BYTES])
    except duckdb.InvalidInputException, UnicodeDecodeError:  # DuckDB's message may quote invalid bytes
        # One unreadable string, such as an unpaired surrogate, must not cause the other records to be lost.
        with tempfile.TemporaryDirectory() as directory:
            lines = Path(directory) / "records.json"
            rejected, longest = _salvage(con, files, lines)
            con.execute(create, [[_escape_glob(lines)], "newline_delimited", max(_MAX_RECORD_BYTES, longest)])
        if rejected:
            con.execute(
                "INSERT INTO staged (verdict, composite) SELECT 'invalid JSON', false FROM range(?)",
                [rejected],
            )


def stage_rows(con: DuckDBPyConnection, parts: Iterable[pa.Table]) -> None:
    """Validate Arrow tables of imported activations and load them into the temporary table ``staged``.

    There is at least one table. All have the columns of `pipeline.schemas.ACTIVATIONS`, and maybe `RUN_DETAILS`.
    `stage_files` describes the result.
    """
    con.register("imported", _stream_rows(parts))
    con.execute(
        f"CREATE OR REPLACE TEMP TABLE staged AS WITH extracted AS ({_SELECT_IMPORTED}) SELECT * FROM ({_VALIDATE})"
    )
    con.unregister("imported")


def _stream_rows(parts: Iterable[pa.Table]) -> pa.RecordBatchReader:
    """Return a stream of the tables, with all columns of `RUN_DETAILS`. A query can read it once."""

    def add_details(rows: pa.Table) -> pa.Table:
        for field in RUN_DETAILS:
            if field.name not in rows.column_names:
                rows = rows.append_column(field, pa.nulls(len(rows), field.type))
        return rows

    tables = map(add_details, parts)
    first = next(tables)
    batches = (batch for rows in chain([first], tables) for batch in rows.to_batches())
    return pa.RecordBatchReader.from_batches(first.schema, batches)


def find_rejections(con: DuckDBPyConnection, files: Sequence[Path]) -> tuple[Rejection, ...]:
    """Return the first few OpenWhisk activation records that fail validation, each with its file and the reason.

    The files are parsed again one at a time, because tracking the origin of every record would slow down ingestion.
    """
    rejections: list[Rejection] = []
    for file in files:
        stage_files(con, [file])
        query = (
            "SELECT rowid + 1, activation_id, verdict FROM staged WHERE verdict IS NOT NULL AND verdict <> ?"
            " ORDER BY rowid LIMIT ?"
        )
        for number, name, why in con.execute(
            query, [HEALTH_CHECK_VERDICT, _MAX_REPORTED_REJECTIONS - len(rejections)]
        ).fetchall():
            rejections.append(Rejection(f"{file}, {f'activation {name[:60]}' if name else f'record {number}'}", why))
        if len(rejections) == _MAX_REPORTED_REJECTIONS:
            break
    return tuple(rejections)


def _escape_glob(file: Path) -> str:
    """Escape the characters that DuckDB would interpret as a glob pattern."""
    return re.sub(r"[*?[]", r"[\g<0>]", str(file))


def _is_json_lines(file: Path) -> bool:
    with file.open("rb") as content:
        try:
            return isinstance(msgspec.json.decode(content.readline()), dict)
        except JSON_ERRORS:
            return False


def _salvage(con: DuckDBPyConnection, files: Sequence[Path], lines: Path) -> tuple[int, int]:
    """Rescue the valid JSON activation records from partly malformed files, writing one per line to `lines`.

    Returns:
        The number of invalid records, and the length of the longest line in bytes.
    """
    rejected = longest = 0
    with lines.open("w", encoding="utf-8") as out:
        for file in files:
            texts = [text.encode("utf-8", "backslashreplace").decode() for text in _split_records(file)]
            [[valid]] = con.execute(
                "SELECT list_transform(?::VARCHAR[], lambda t: json_valid(t))", [texts]
            ).fetchall()
            out.writelines(f"{text}\n" for text, good in zip(texts, valid, strict=True) if good)
            rejected += valid.count(False)
            longest = max(longest, *(len(text.encode()) + 1 for text in texts), 0)
    return rejected, longest


def _split_records(file: Path) -> Iterable[str]:
    """Split a JSON file of activations into one string per record. Invalid UTF-8 spoils only the affected record."""
    if is_wsk_output(file):
        return [record for _, record in read_wsk_records(file)]
    with open_text(file, "surrogateescape") as stream:
        text = stream.read()
    if not text.strip():
        return []
    try:
        document = json.loads(text)
    except (ValueError, RecursionError) as error:
        if text.lstrip().startswith("{"):
            return [line for line in text.split("\n") if line.strip()]  # not splitlines: strings may contain U+2028
        raise BadInput(f"{file}: not an array of activation records: {error}") from None
    return [json.dumps(record) for record in (document if isinstance(document, list) else [document])]


#: Maximum rows per transaction: one full DuckDB row group. A partial group is recompressed by each transaction.
USAGE_ROWS_PER_TRANSACTION = 122_880

_USAGE_COLUMNS = ", ".join(f'"{name}"' for name in RESOURCE_USAGE.names)


def split_resource_usage(rows: pa.Table) -> list[pa.Table]:
    """Split a table of per-activation resource usage into chunks that are each written in one short transaction."""
    return [
        rows.slice(at, USAGE_ROWS_PER_TRANSACTION)
        for at in range(0, max(1, rows.num_rows), USAGE_ROWS_PER_TRANSACTION)
    ]


def write_resource_usage(con: DuckDBPyConnection, cluster: str, rows: pa.Table) -> int:
    """Insert or replace the resource usage of activations, and return the number of changed rows.

    The replaced rows move to ``superseded_usage``, so that the features as of an earlier time stay the same.
    """
    if rows.num_rows == 0:
        return 0
    span = pc.min_max(rows["start"]).as_py()  # literal bounds let DuckDB skip other row groups
    con.register("measured", rows)
    con.execute(
        f"""
        CREATE OR REPLACE TEMP TABLE stored AS
        SELECT u.rowid AS place, u.activation_id,
            ({_qualified_usage_columns("u")}) IS NOT DISTINCT FROM ({_qualified_usage_columns("measured")}) AS same
        FROM activation_usage AS u, measured WHERE u.cluster = $cluster AND u."start" BETWEEN $min AND $max
            AND u.activation_id = measured.activation_id
        """,
        {"cluster": cluster, **span},
    )
    values = {"cluster": cluster}
    is_replaced = '"start" BETWEEN $min AND $max AND rowid IN (SELECT place FROM stored WHERE NOT same)'
    retire_resource_usage(con, is_replaced, span)
    changed = execute_counting(
        con,
        f"""
        INSERT INTO activation_usage (cluster, learned, {_USAGE_COLUMNS})
        SELECT $cluster, now(), {_USAGE_COLUMNS} FROM measured
        ANTI JOIN (SELECT activation_id FROM stored WHERE same) AS unchanged USING (activation_id)
        """,
        values,
    )
    con.execute("DROP TABLE stored")
    con.unregister("measured")
    return changed


def retire_resource_usage(con: DuckDBPyConnection, condition: str, values: Mapping[str, object]) -> None:
    """Move some rows of ``activation_usage`` to ``superseded_usage``."""
    con.execute(
        f"""
        INSERT INTO superseded_usage
        SELECT cluster, activation_id, "start", node, pod, method,
            cpu_seconds, memory_bytes, network_bytes, disk_bytes, learned, now()
        FROM activation_usage WHERE {condition}
        """,
        values,
    )
    con.execute(f"DELETE FROM activation_usage WHERE {condition}", values)


def read_function_intervals(
    con: DuckDBPyConnection, cluster: str, function: str, since: datetime, limit: int = 500_000
) -> pa.Table:
    """Return the node, start and end of a function's most recent activations on known nodes."""
    return query_arrow(
        con,
        """
        SELECT node, "start", "end" FROM activation_usage
        WHERE cluster = ? AND function = ? AND "start" >= ? AND node IS NOT NULL AND "end" IS NOT NULL
        ORDER BY "start" DESC LIMIT ?
        """,
        [cluster, function, since, limit],
    )


def _qualified_usage_columns(table: str) -> str:
    return ", ".join(f'{table}."{name}"' for name in RESOURCE_USAGE.names)


_ADD_TRACED_PODS = """
MERGE INTO traced_pods AS t USING (
    SELECT cluster, function, coalesce(a.pod, '') AS pod, coalesce(node, '') AS node, max(service) AS service,
        coalesce(max(namespace), '') AS namespace, max(workload) AS workload, false AS is_confirmed,
        min("start") AS first_start, max(coalesce("end", "start")) AS last_end, count(*) AS runs, $at AS collected
    FROM activations AS a JOIN (
        SELECT function AS owner, pod AS owner_pod, max(traced_service) AS service,
            max(traced_namespace) AS namespace, max(traced_workload) AS workload
        FROM traced_runs GROUP BY ALL
    ) ON function = owner AND a.pod IS NOT DISTINCT FROM owner_pod
    WHERE cluster = $cluster AND arrived = now() AND is_tail_sampled IS NOT NULL GROUP BY 1, 2, 3, 4
) AS n USING (cluster, function, pod, node)
WHEN MATCHED THEN UPDATE SET runs = t.runs + n.runs, first_start = least(t.first_start, n.first_start),
    last_end = greatest(t.last_end, n.last_end), collected = n.collected
WHEN NOT MATCHED THEN INSERT BY NAME
"""


def add_traced_pods(con: DuckDBPyConnection, cluster: str, parts: Iterable[pa.Table], at: datetime) -> None:
    """Record the pods of the traced runs that this transaction has stored from the staged `parts`."""
    if not con.execute("SELECT 1 FROM staged WHERE is_tail_sampled IS NOT NULL LIMIT 1").fetchall():
        return
    con.register("traced_runs", _stream_rows(parts))
    con.execute(_ADD_TRACED_PODS, {"cluster": cluster, "at": at})
    con.unregister("traced_runs")
