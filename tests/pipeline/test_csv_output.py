"""In the CSV that we write, text never becomes a formula and numbers stay numbers."""

import csv
import io

import duckdb
import pytest

from pipeline.csv_output import escape_formula, escape_formula_sql, format_csv

FORMULAS = ["=1+1", "+1+1", "-2+3", "@SUM(A1)", "\t=1", "\rx", "  =1", "-cmd|' /C calc'!A0", "-1\n=2"]
HARMLESS = ["shop/deployment/cart", "a=1", "-5", "+2.5", "-1e-05", "", "'=1"]


@pytest.mark.parametrize(("text", "expected"), [*((t, f"'{t}") for t in FORMULAS), *((t, t) for t in HARMLESS)])
def test_python_and_sql_escape_only_formulas(text: str, expected: str) -> None:
    assert escape_formula(text) == expected
    query = f"SELECT {escape_formula_sql('name')} FROM (VALUES (?), (NULL)) names(name)"
    assert duckdb.execute(query, [text]).fetchall() == [(expected,), (None,)]


def test_cells_keep_their_types_and_their_row() -> None:
    text = format_csv(["=a", "b"], [[-0.25, None], [True, "x\r=1+1"], ["=1+1", -3]])
    rows = list(csv.reader(io.StringIO(text, newline="")))
    assert rows == [["'=a", "b"], ["-0.25", ""], ["true", "x\r=1+1"], ["'=1+1", "-3"]]
    assert "\r\n" not in text
