"""Tests that a table gives the same rows however it was saved, or an error that names the line and the cause."""

import datetime as dt
import io
import json
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet
import pytest

from featurestore.store.engine.database import Store
from jobs.config import Settings
from jobs.history.importing import import_files
from pipeline.errors import BadInput
from pipeline.importers.table_conversion import read_activations
from pipeline.importers.table_spool import TableSpool
from pipeline.importers.windows import read_windows

NINE = dt.datetime(2026, 1, 5, 9, tzinfo=dt.UTC)
TIME = "2026-01-05T09:00:00Z"
HEADER = "time,workload,pod,node,requests,cpu_cores\n"
ROWS = f"{TIME},shop/deployment/cart,cart-0,n1,1200,0.25\n{TIME},batch/cronjob/report,report-1,n1,,3\n"
CLEAN = HEADER + ROWS
GERMAN = CLEAN.replace(",", ";").replace(".", ",")
EXPECTED = [
    (NINE, "shop/deployment/cart", "cart-0", "n1", 1200, 0.25),
    (NINE, "batch/cronjob/report", "report-1", "n1", None, 3),
]
QUOTED = "".join('"' + line.replace(",", '", "') + '"\n' for line in CLEAN.splitlines())
SAME = {
    "letter case": HEADER.upper() + ROWS.replace("deployment", "Deployment").replace("cronjob", "CronJob"),
    "words": CLEAN.replace("cpu_cores", "CPU cores "),
    "tabs": CLEAN.replace(",", "\t"),
    "decimal comma": GERMAN,
    "grouped with points": GERMAN.replace("1200", "1.200"),
    "grouped with commas": CLEAN.replace("1200", '"1,200"'),
    "grouped with spaces": GERMAN.replace("1200", "1\u202f200"),
    "quoted decimal comma": CLEAN.replace("0.25", '"0,25"').replace("1200", "1.200"),
    "comma in a name": GERMAN.replace("\n", ";note, free\n"),
    "semicolon in a name": HEADER.replace("\n", ",note; free\n") + ROWS.replace("\n", ",a\n"),
    "apostrophes in names": HEADER.replace("\n", ",'95,'99'\n") + ROWS.replace("\n", ",a,b\n"),
    "line breaks in names": CLEAN.replace("cpu_cores", '"CPU\ncores"').replace("time,", '"time\n",'),
    "quotes in the title": '"",' * 60 + '"' * 61 + f"\n{CLEAN}",
    "single quotes": QUOTED.replace('"', "'"),
    "quotes after spaces": QUOTED,
    "title": f"\nUsage in January,,,,,\nsep=,\n{CLEAN}",
    "blank rows": f"{HEADER}  \n\n{ROWS},,,,,\n,,\n",
    "trailing separators": CLEAN.replace("\n", ",,\n"),
    "carriage returns": CLEAN.replace("\n", "\r"),
    **{marker: CLEAN.replace(",,", f",{marker},") for marker in ("NULL", "n/a", "#N/A", "NA", "NaN", "-", "\\N")},
    **{
        time: CLEAN.replace(TIME, f'"{time}"')
        for time in (
            *("2026-01-05 09:00:00+00", "2026-01-05T14:30+05:30", "2026-01-05 09:00:00 UTC"),
            *("2026-01-05 10:00:00.000000000 +0100 CET", "2026-01-05T10:00+01:00[Europe/Paris]"),
            *("1767603600", "1767603600.0", "1767603600000", "1767603600000000", "1767603600000000000"),
            *("Mon, 05 Jan 2026 09:00:00 GMT", "5 January 2026 10:00:00 +0100", "05/Jan/2026:04:00:00 -0500"),
            *("Mon Jan 05 2026 10:00:00 GMT+0100 (Central European Standard Time)", "Mon Jan  5 10:00:00 CET 2026"),
            *("20260105T090000Z", "2026-01-05 9:00:00 Z", "2026-01-05 10:00 UTC+1", "2026-01-05 14:30:00 +5:30"),
            *("2026-01-05 04:00:00 EST", "2026-01-05 12:00:00 +0300 +03", "2026-01-05 09:00:00 +0000 UTC m=+0.5"),
            "1.767603600000E+12",
            "1 767 603 600 000",
        )
    },
}


def read(directory: Path, content: bytes) -> list[tuple[object, ...]]:
    (directory / "w.csv").write_bytes(content)
    rows = read_windows(directory / "w.csv").rows.select(HEADER.strip().split(","))
    return [tuple(row.values()) for row in rows.to_pylist()]


@pytest.mark.parametrize("name", SAME)
def test_reads_other_spelling(tmp_path: Path, name: str) -> None:
    assert read(tmp_path, SAME[name].encode()) == EXPECTED


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_reads_other_encoding(tmp_path: Path, encoding: str) -> None:
    assert read(tmp_path, CLEAN.replace("\n", "\r\n").encode(encoding)) == EXPECTED


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (CLEAN.replace(TIME, "2026-01-05 09:00:00"), "line 2: time .*: has no time zone"),
        (CLEAN.replace(TIME, "1/5/2026 9:00"), "line 2: time .*: has no time zone"),
        (CLEAN.replace(TIME, "46027.375"), "line 2: time .*: is a date without a time zone"),
        (CLEAN.replace(TIME, "20260105090000"), "line 2: time .*: is a date without a time zone"),
        (CLEAN.replace(TIME, "1.7676E+12"), "line 2: time .*: has lost digits"),
        (CLEAN.replace(TIME, "1.7676e+12"), "line 2: time .*: has lost digits"),
        (CLEAN.replace(TIME, "1767603600000", 1).replace(TIME, "1.7676E+12"), "line 3: time .*: has lost digits"),
        (CLEAN.replace(TIME, "2026-01-05 09:00:00 IST"), "line 2: time .*: needs the offset"),
        (GERMAN.replace(TIME, "1,7676E+12"), "line 2: time .*: has lost digits"),
        (GERMAN.replace("0,25", "1,250"), "line 2: cpu_cores '1,250': could have decimals or thousands"),
        (CLEAN.replace(",3\n", ',"3,5"\n'), "line 3: cpu_cores '3,5': is not a number like 12.5"),
        (f"Title\n\n{HEADER},,,,,\n{ROWS.replace('n1,,', 'NULL,,')}", "line 6: node 'NULL': missing"),
        (ROWS + CLEAN, "line 1: remove the values above the header"),
        (CLEAN.replace("requests", "Node"), "line 1: duplicate column name node"),
    ],
)
def test_rejects_ambiguous_table(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(BadInput, match=message):
        read(tmp_path, text.encode())


def test_reads_an_exact_exponent_among_full_times(tmp_path: Path) -> None:
    text = CLEAN.replace(TIME, "1.7676036e+12", 1).replace(TIME, "1767603600000")
    assert read(tmp_path, text.encode()) == EXPECTED


def test_rejects_id_that_a_spreadsheet_has_rounded(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text(f"activation_id,function,start,end\n1.23457E+31,guest/f,{TIME},{TIME}\n")
    with pytest.raises(BadInput, match=r"line 2: activation_id .*: has lost digits"):
        read_activations(tmp_path / "a.csv", TableSpool(io.BytesIO()))


def test_parquet_times_need_a_zone_unless_spark_wrote_them(tmp_path: Path) -> None:
    columns = {
        "Time": [NINE.replace(tzinfo=None)],
        "workload": ["w"],
        "pod": ["p"],
        "node": ["NULL"],
        "requests": [1],
    }
    pa.parquet.write_table(
        pa.table(columns), tmp_path / "w", use_deprecated_int96_timestamps=True, store_schema=False
    )
    assert read_windows(tmp_path / "w").rows.select(["time", "node"]).to_pylist() == [{"time": NINE, "node": "NULL"}]
    pa.parquet.write_table(pa.table(columns), tmp_path / "w")
    with pytest.raises(BadInput, match=r"row 1: time .*: has no time zone"):
        read_windows(tmp_path / "w")


@pytest.mark.slow
def test_function_keeps_the_case_of_its_package(tmp_path: Path) -> None:
    record = {"activationId": "a", "namespace": "guest/Images", "name": "resize", "start": 1767603600000}
    (tmp_path / "activations").write_text(json.dumps(record), encoding="utf-16")
    (tmp_path / "placements").write_text(f"pod,node,workload,start\np,n1,guest/Images/resize,{TIME}\n")
    store = Store(tmp_path / "history.duckdb")
    for kind in ("placements", "activations"):
        import_files(Settings(), kind, [tmp_path / kind], cluster="c1", now=lambda: NINE, store=store)
    stored = store.read(lambda con: con.execute("SELECT workload, function FROM placements").fetchall())
    assert stored == [("guest/Images/resize", "guest/Images/resize")]
