"""Duplicate and empty column names are handled the same way in CSV files and Excel sheets."""

import openpyxl
import pytest
from hypothesis import given
from hypothesis import strategies as st
from reader_helpers import records

from map_reduce import Csv, Excel, ServerInterface, maps, reducers
from map_reduce.errors import InputUnreadableError
from map_reduce.readers.unique_names import column_letter, name_columns


def rows_of(folder, kind, lines, **arguments):
    if kind is Csv:
        (path := folder / "a.csv").write_text("\n".join(lines))
    else:
        book = openpyxl.Workbook()
        for line in lines:
            book.active.append(line.split(","))
        book.save(path := folder / "a.xlsx")
    return [row for _, row in records(kind(path, **arguments), folder)]


@pytest.mark.parametrize("kind", [Csv, Excel])
@pytest.mark.parametrize(
    ("written", "names"),
    [
        ("a,b,a,a", "a b a.1 a.2"),
        ("a,a,a.1,a ", "a a.2 a.1 a.3"),
        ("a,,b,,c", "a B b D c"),
        ("a,,,B,B", "a B.2 C B B.1"),
        ("a,b,", "a b C"),
    ],
)
def test_duplicate_or_empty_column_names_lose_no_cells(tmp_path, kind, written, names):
    row = {name: str(at) for at, name in enumerate(names.split())}
    line = ",".join(row.values())
    found = rows_of(tmp_path, kind, [written, line, written, line])
    assert [[*each.items()] for each in found] == [[*row.items()]] * 2


def test_last_duplicate_in_explicit_header_keeps_its_name(tmp_path):
    found = rows_of(tmp_path, Csv, ["1,2,3"], header=["x", "x", "x"])
    assert found == [{"x.1": "1", "x.2": "2", "x": "3"}]


@pytest.mark.parametrize("kind", [Csv, Excel])
def test_trailing_empty_columns_are_omitted(tmp_path, kind):
    assert rows_of(tmp_path, kind, ["a,a,,", "1,2,,"]) == [{"a": "1", "a.1": "2"}]


def test_title_row_is_not_padded_with_generated_column_names(tmp_path):
    with pytest.raises(InputUnreadableError, match="skip_lines=1"):
        rows_of(tmp_path, Csv, ["Sales,May,,", "a,b,c,d", "1,2,3,4"], skip_lines=0)


@given(st.lists(st.sampled_from(["", " ", "a", "a.1", "a.1.1", "a.2", "B", "B.1", "C"])))
def test_column_names_are_unique_and_first_occurrence_keeps_its_name(written):
    names = [*name_columns(dict(enumerate(written))).values()]
    assert len(set(names)) == len(written)
    assert all(names[written.index(name)] == name for name in written if name.strip())


def test_column_letters_follow_spreadsheet_convention():
    assert " ".join(map(column_letter, (0, 25, 26, 701, 702, 16_383))) == "A Z AA ZZ AAA XFD"


@pytest.mark.parametrize(
    ("first_lines", "message"),
    [("7,7,7,7,7\n", "seem to be data: '7, 7,"), ("In,,Out,,All\na,b,c,d,e\n", "group names")],
)
def test_suspicious_header_row_raises(tmp_path, first_lines, message):
    (path := tmp_path / "a.csv").write_text(first_lines + "1,2,3,4,5\n" * 4)
    with pytest.raises(InputUnreadableError, match=message):
        records(Csv(path), tmp_path)


@pytest.mark.long
def test_columnar_and_row_paths_use_same_generated_names(tmp_path):
    (path := tmp_path / "a.csv").write_text(("n,,n,,n,\n" + "1,a,2,b,3,c\n" * 100) * 2)
    with ServerInterface(quiet=True) as server:
        for function in (
            maps.fields("F", number="n.1"),
            lambda _, row: [(row["F"], int(row["n.1"]))],
        ):
            assert server.startup(Csv(path), function, reducers.sum).result(60) == {"c": 400}
