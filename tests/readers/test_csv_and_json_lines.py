"""CSV and JSON Lines records match the standard library's parsers, for any split boundaries."""

from __future__ import annotations

import csv
import io
import json
import re
import tempfile
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from reader_helpers import records, shrink

from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files.text_splits import plan_file_splits
from map_reduce.errors import ClusterError, ConfigError, InputUnreadableError
from map_reduce.execution.batches import UnreadableInput, describe_record
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.files import Csv, Files, JsonLines
from map_reduce.messages import Rows, TextFormat
from map_reduce.readers.csv import rows as csv_rows
from map_reduce.readers.kinds import get_record_kind
from map_reduce.readers.text.lines import Undecodable

LETTERS = st.sampled_from(["a", "ü", "\n", '"', ",", ";", " ", "\r\n", "some words"])
CELLS = st.lists(LETTERS, max_size=4).map("".join)
TABLES = st.lists(st.tuples(CELLS, CELLS, CELLS), max_size=6)


@pytest.mark.long
@given(
    table=TABLES,
    separator=st.sampled_from([",", ";", "\t"]),
    encoding=st.sampled_from(["utf-8", "utf-8-sig", "utf-16", "cp1252"]),
    split_bytes=st.integers(1, 60),
    read_bytes=st.integers(1, 60),
)
def test_rows_written_by_csv_module_are_read_back(
    table: list[tuple[str, str, str]],
    separator: str,
    encoding: str,
    split_bytes: int,
    read_bytes: int,
) -> None:
    text = io.StringIO()
    writer = csv.writer(text, delimiter=separator)
    writer.writerows([["x", "y", "z"], *table])
    lines = text.getvalue().split("\n")
    expected = [[*row] for row in table if any(row)]
    with tempfile.TemporaryDirectory() as name, pytest.MonkeyPatch.context() as patch:
        shrink(patch, split_bytes, read_bytes)
        path = Path(name, "a")
        path.write_bytes(text.getvalue().encode(encoding))
        found = records(Csv(path, encoding=encoding, quotes=True), path.parent)
        assert [list(row.values()) for _, row in found] == expected
        assert all(list(row) == ["x", "y", "z"] for _, row in found)
        # A row's number is the number of its first line.
        for number, row in found:
            first = row["x"].partition("\n")[0].replace('"', '""')
            assert lines[number].removeprefix('"').startswith(first)
        lists = Csv(path, encoding=encoding, header=False, separator=separator, quotes=True)
        rows = records(lists, path.parent)
        assert [row for _, row in rows] == [["x", "y", "z"], *expected]


@pytest.mark.long
@given(
    table=st.lists(st.tuples(*[st.text('a\\",\n', max_size=6)] * 2), max_size=6),
    read_bytes=st.integers(1, 60),
)
def test_backslash_escaped_quotes_are_decoded(
    table: list[tuple[str, str]], read_bytes: int
) -> None:
    """This is Spark's format, in which backslashes are doubled only inside quoted fields."""

    def quoted(cell: str) -> str:
        signs = re.sub(r'(["\\])', r"\\\1", cell)
        return f'"{signs}"' if re.search(r'[",\n]', cell) or not cell else cell

    text = "".join(f"{quoted(x)},{quoted(y)}\n" for x, y in [('x"', "y"), *table])
    with tempfile.TemporaryDirectory() as name, pytest.MonkeyPatch.context() as patch:
        shrink(patch, 30, read_bytes)
        path = Path(name, "a")
        path.write_text(text)
        found = records(Csv(path, separator=",", escape="\\", quotes=True), path.parent)
    assert [row for _, row in found] == [{'x"': x, "y": y} for x, y in table if x or y]


@pytest.mark.long
@given(
    table=st.lists(st.tuples(*[st.text('a"; ', min_size=1, max_size=6)] * 2)),
    split_bytes=st.integers(1, 60),
)
def test_quotes_are_literal_when_quoting_is_disabled(
    table: list[tuple[str, str]], split_bytes: int
) -> None:
    with tempfile.TemporaryDirectory() as name, pytest.MonkeyPatch.context() as patch:
        shrink(patch, split_bytes, 30)
        path = Path(name, "a")
        path.write_text("".join(f"{x}\t{y}\n" for x, y in [("x", "y"), *table]))
        found = records(Csv(path, quotes=False), path.parent)
    assert found == [(number, {"x": x, "y": y}) for number, (x, y) in enumerate(table, 1)]


def test_unterminated_quoted_field_is_scanned_only_up_to_line_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(csv_rows, "ROW_LINES_MAX", 5)
    lines = iter([b"a\n"] * 100)
    size_bytes, _ = csv_rows.CsvRows(Rows("csv")).skip(lines, TextFormat(), is_open=True)
    assert size_bytes > 200
    assert len([*lines]) == 94


def test_large_csv_with_multiline_cells_is_split_correctly(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shrink(monkeypatch, 100, 30)
    path = tmp_path / "a.csv"
    path.write_text("name,text\n" + 'ann,"one\n\ntwo, ""three"""\n' * 50)
    splits = plan_file_splits(describe_input(Csv(path)), 2).splits  # type: ignore[arg-type]
    assert len(splits) > 8
    assert records(Csv(path), tmp_path) == [
        (1 + 3 * row, {"name": "ann", "text": 'one\n\ntwo, "three"'}) for row in range(50)
    ]


ANN = {"name": "ann", "city": "Rome"}


@pytest.mark.parametrize(
    ("text", "how", "expected"),
    [
        ("\ufeffname;city\r\nann;Rome\r\n", {}, [(1, ANN)]),
        ("name\tcity\nann\tRome\n", {}, [(1, ANN)]),
        ("sep=|\nname|city\nann|Rome\n", {}, [(2, ANN)]),
        ("name,city\rann,Rome\r", {}, [(1, ANN)]),
        ('name,city\rann,"Rome\n(Italy)"\r', {}, [(1, {"name": "ann", "city": "Rome\n(Italy)"})]),
        ("\ufeff\ufeffname,city\nann,Rome\n", {}, [(1, ANN)]),
        ('a,b\n"C:\\",x\n', {}, [(1, {"a": "C:\\", "b": "x"})]),
        ('a,b\n"x" ,y\n', {}, [(1, {"a": "x ", "b": "y"})]),
        ('a\tb\n"x" y\t"z\n', {"quotes": False}, [(1, {"a": '"x" y', "b": '"z'})]),
        ("name,city\nann,Rome\nname,city\n", {}, [(1, ANN)]),
        ("name,city,,\nann,Rome,,\n,,,\n\n", {}, [(1, ANN)]),
        ('name, city \nann, "Rome"\n  \n', {}, [(1, ANN)]),
        ("\n\nname,city\nann,Rome\n", {}, [(3, ANN)]),
        ("Sales 2024\n\nname,city\nann,Rome\n", {"skip_lines": 1}, [(3, ANN)]),
        ("Sales 2024,\n,\nname,city\nann,Rome\n", {"skip_lines": 1}, [(3, ANN)]),
        ("text\none, two\n", {"separator": ";"}, [(1, {"text": "one, two"})]),
        ("text\none; two\n", {}, [(1, {"text": "one; two"})]),
        ("ann,Rome\n", {"header": ["name", "city"]}, [(0, ANN)]),
        ("ann,Rome\n", {"header": False}, [(0, ["ann", "Rome"])]),
        ("a;b,c\n1;2\n", {"separator": ";"}, [(1, {"a": "1", "b,c": "2"})]),
        ("a,b,c\n1,2\n", {"pad_rows": True}, [(1, {"a": "1", "b": "2", "c": ""})]),
        ('a,b\n5" pipe,6" pipe\n7" pipe,\n', {}, [(1, {"a": '5" pipe', "b": '6" pipe'}),
                                                   (2, {"a": '7" pipe', "b": ""})]),
        ("name,city\n", {}, []),
        ("\n \n", {}, []),
        ("", {}, []),
    ],
)  # fmt: skip
def test_real_world_csv_variants_are_parsed(
    tmp_path: Path, text: str, how: dict[str, Any], expected: list[Any]
) -> None:
    path = tmp_path / "a.csv"
    path.write_text(text, encoding="utf-8", newline="")
    assert records(Csv(path, **how), tmp_path) == expected


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("name^city\nann^Rome\nbob^\n", r"names one column, 'name\^city'\. If '\^' separates"),
        ("Sales 2024\nname,city\nann,Rome\n", r"line 1 of .*a\.csv.*title.*skip_lines=1"),
        ("Sales,,\n,,\nname,city,x\nann,Rome,y\n", r"line 1 of .*a\.csv.*title.*skip_lines=2"),
        ("# made by x\n# in May\na\tb\n1\t2\n3\t4\nend\n", "2, separated by '.t'.*skip_lines=2"),
        ("Who,,Where\nname,age,city,x\nann,3,Rome,y\n", "line 2 of .*title.*skip_lines=1"),
        (",\n" * 200_000 + "a,b\n1,2\n", "begins with .* lines without a row"),
        ('a,b\n"say \\"hi\\"",1\n', r"line 2 of .*quotes follow a backslash; .*escape="),
        ('a,b\n"{\n\\"x\\": 1}",1\n', r"line 2 of .*quotes follow a backslash"),
        ('a,b\n"x" y,1\n', r"line 2 of .*text follows a quoted field; .*quotes=False"),
        ('{"a": 1, "b": 2}\n', r"is not CSV but JSON: .* Pass JsonLines"),
        ('[{"a": 1}]\n', r"is not CSV but JSON: .* Pass JsonArray"),
        ("<table><tr><td>a</td></tr></table>", r"is not CSV but a web page: .* Save it as CSV"),
        ("<!DOCTYPE html><title>Log in</title>", r"is not CSV but a web page: .* login page"),
        ("a;b,c\n1;2,3\n", "separated by ',' or ';'"),
        ('a,b\n1,"2\n3,4\n', r"line 2 of .* a quoted field that does not end"),
        ("a,b\n1,2\n1,2,3\n", "line 3 of .* a different number of columns than the 2"),
    ],
    ids=range(16),
)
def test_ambiguous_csv_file_is_rejected_with_reason(tmp_path: Path, text: str, says: str) -> None:
    path = tmp_path / "a.csv"
    path.write_text(text)
    with pytest.raises(InputUnreadableError, match=says):
        records(Csv(path, skip_lines=0), tmp_path)


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    max_leaves=20,
)


@pytest.mark.long
@given(values=st.lists(VALUES), ascii=st.booleans(), split_bytes=st.integers(1, 60))
def test_json_lines_are_read_back_for_any_split_size(
    values: list[Any], ascii: bool, split_bytes: int
) -> None:
    text = "".join(json.dumps(value, ensure_ascii=ascii) + "\n\n" for value in values)
    with tempfile.TemporaryDirectory() as name, pytest.MonkeyPatch.context() as patch:
        shrink(patch, split_bytes, 40)
        path = Path(name, "a.jsonl")
        path.write_bytes(text.encode())
        expected = [(2 * number, value) for number, value in enumerate(values)]
        assert records(JsonLines(path), path.parent) == expected


def test_bom_and_eof_markers_in_concatenated_files_are_ignored(tmp_path: Path) -> None:
    """Concatenation leaves BOMs inside the file, and Windows' ``copy`` also appends Ctrl-Z."""
    path = tmp_path / "a"
    path.write_text('\ufeffa,b\r\n1,2\r\n\ufeffa,b\r\n"3",4\r\n\x1a')
    assert records(Csv(path), tmp_path) == [(1, {"a": "1", "b": "2"}), (3, {"a": "3", "b": "4"})]
    assert records(Csv(path, header=False, skip_lines=2), tmp_path)[:2] == [
        (2, ["a", "b"]),
        (3, ["3", "4"]),
    ]
    path.write_text('\ufeff{"a": 1}\n\ufeff{"a": 2}\n\0\0\x1e{"a": 3}\n\x1a')
    assert records(JsonLines(path), tmp_path) == [(0, {"a": 1}), (1, {"a": 2}), (2, {"a": 3})]


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("a,b\n1,2\n\nSource: me\n", "may be a comment"),
        ("a,b\n1,2\nx, y,2\n", "contains ',' needs quotes"),
        ("a,b\n1,10,20\n", r"header=\['row', 'a', 'b'\], skip_lines=1"),
        ("a,b\nc,d,e,f\n1,2,3,4\n", "names the columns, below a title, pass .*skip_lines=1"),
    ],
)
def test_rows_with_wrong_column_count_raise_error_with_hint(
    tmp_path: Path, text: str, advice: str
) -> None:
    path = tmp_path / "a"
    path.write_text(text)
    with pytest.raises(InputUnreadableError, match=advice):
        records(Csv(path, skip_lines=0), tmp_path)


def test_malformed_json_lines_raise_errors_with_hints(tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    path.write_text('{"a": "\\ud83d"}\n{"a"\n')
    with pytest.raises(InputUnreadableError, match=r"line 2 of .* is not valid JSON"):
        records(JsonLines(path), tmp_path)
    path.write_text('{}\n{"a": 1} {"a": 2}\n')
    with pytest.raises(InputUnreadableError, match=r"Extra data.* put each on its own line"):
        records(JsonLines(path), tmp_path)
    for text in ('[\n{"a": 1}\n]\n', '[{"a": 1},\n{"a": 2}]\n'):
        path.write_text(text)
        with pytest.raises(InputUnreadableError, match=r"pass JsonArray"):
            records(JsonLines(path), tmp_path)
    path.write_text('{"a": 1,\n"b": 2}\n')
    assert records(JsonLines(path), tmp_path) == [(0, {"a": 1, "b": 2})]
    path.write_text('{"a": 1},\n{"a": 2}\n')
    with pytest.raises(InputUnreadableError, match=r"Remove the comma at its end"):
        records(JsonLines(path), tmp_path)


@pytest.mark.parametrize("kind", [Csv, JsonLines])
def test_bad_records_are_reported_and_good_records_are_kept(
    tmp_path: Path, kind: type[Files]
) -> None:
    path = tmp_path / "a"
    path.write_bytes(
        b'a,b\n1,2\n1,\xff\n1,2,3\n3,4\n' if kind is Csv else b'\n{"a": 1}\n"\xff"\n{"a"\n2\n'
    )  # fmt: skip
    [split] = plan_file_splits(describe_input(kind(path, encoding="utf-8")), 2).splits
    batches = read_batches(split, None, keep_bad=True)
    places = [(batch, at) for batch in batches for at in range(len(batch.values))]
    assert [batch.keys[at] for batch, at in places] == [1, 2, 3, 4]
    is_bad = [type(batch.values[at]) is Undecodable for batch, at in places]
    assert is_bad == [False, True, True, False]
    assert describe_record(split, *places[2]) == f"line 4 of {path}"
    path.write_text('a,b\n1,2\n1,"2\n3,4\n')
    [split] = plan_file_splits(describe_input(Csv(path)), 2).splits  # type: ignore[arg-type]
    *_, last = read_batches(split, None, keep_bad=True)
    assert type(last.values[-1]) is UnreadableInput


@pytest.mark.parametrize(
    "how",
    [{"header": "name"}, {"header": []}, {"separator": ",,"}, {"skip_lines": -1}, {"escape": '"'}],
)
def test_invalid_arguments_are_rejected(how: dict[str, Any]) -> None:
    with pytest.raises(ConfigError):
        Csv("a.csv", **how)


def test_unknown_record_kind_asks_to_update_nodes() -> None:
    with pytest.raises(ClusterError, match=r"records of the kind 'newer'.*Update the nodes"):
        get_record_kind(TextFormat(rows=Rows("newer")))
