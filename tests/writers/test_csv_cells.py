"""Our CSV output matches the ``csv`` module."""

from __future__ import annotations

import csv
import io
from itertools import product

import pytest

from map_reduce.writers.csv_cells import csv_row_formatter

CELLS = (None, "", " ", "plain", "é\\", "a,b", '"', "a\r", "\nb", "a;b", "\t", "|", "\ufeffa")


@pytest.mark.parametrize("also_quoted", ["", ";\t", ",;\t|\ufeff"])
@pytest.mark.parametrize("quoting", [csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
def test_cell_quoting_matches_csv_module(also_quoted: str, quoting: int) -> None:
    format_row = csv_row_formatter(also_quoted, quote_all=quoting == csv.QUOTE_ALL)
    # The csv module quotes any cell that contains a character of the line terminator.
    end = "\r\n" + also_quoted
    for cells in (cells for count in range(4) for cells in product(CELLS, repeat=count)):
        file = io.StringIO(newline="")
        csv.writer(file, lineterminator=end, quoting=quoting).writerow(cells)
        assert format_row(cells) == file.getvalue().removesuffix(end) + "\n"


def test_overridden_methods_of_str_subclass_do_not_affect_quoting() -> None:
    class Markup(str):
        def replace(self, *arguments):
            return self

    assert csv_row_formatter()([Markup('<a href="b">'), "c"]) == '"<a href=""b"">",c\n'
