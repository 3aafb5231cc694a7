"""Tests how ``run`` and ``fetch`` check their output flags, and print or save results."""

import io
import math
import random
import shlex
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from map_reduce.cli import output, tables
from map_reduce.cli.output import Printer, select_largest
from map_reduce.cli.parser import build_parser
from map_reduce.cli.tables import Layout, format_table
from map_reduce.client.jobs.handle import JobHandle
from map_reduce.errors import ConfigError, OutputError
from map_reduce.util.column_names import AnySpellingRow

PARSER = build_parser()
ITEMS = Layout(("item",), None)


def parse(flags):
    return PARSER.parse_args(["fetch", "ab", *shlex.split(flags)])


def test_largest_results_do_not_depend_on_order_or_batches(monkeypatch):
    def rank(pair):
        key, value = pair
        return (2, 0, key) if value is None else (1, 0, key) if value != value else (0, -value, key)

    monkeypatch.setattr(output, "RESULTS_PER_BATCH", 3)
    rng = random.Random(0)
    for _ in range(200):
        values = rng.choice(([1, 2, 3], [-1, 0, 0.5, None, math.nan], [1, None]))
        pairs = [(key, rng.choice(values)) for key in rng.sample(range(20), rng.randrange(15))]
        count = rng.randint(1, 5)
        assert select_largest(pairs, count) == sorted(pairs, key=rank)[:count]
    with pytest.raises(OutputError, match="cannot be ranked"):
        select_largest([("a", 1), ("b", "x")], 1)


def test_save_flags_are_passed_to_the_job_before_it_is_released():
    job = Mock(id="ab" * 32)
    flags = "--rows-per-file 2 --bytes-per-file 3 --partition-by 'x, y' --write-header a,b"
    output.save_output(job, parse(f"--output o --format csv --mode append {flags}"), None)
    limits = {"rows_per_file": 2, "bytes_per_file": 3, "partition_by": ["x", "y"]}
    job.save.assert_called_once_with(
        "o", "csv", header=["a", "b"], single_file=False, mode="append", **limits
    )
    assert [call[0] for call in job.method_calls] == ["save", "release"]
    with pytest.raises(ConfigError, match="is a pipeline"):
        output.save_output(job, parse("--output o"), str)
    job.__class__ = JobHandle
    output.save_output(job, parse("--output o --single-file"), str)
    job.save.assert_called_with("o", "", by=str, header=None, single_file=True, mode="error")
    for flag in ("--partition-by x", "--rows-per-file 1", "--bytes-per-file 1"):
        with pytest.raises(ConfigError, match=r"needs? rows"):
            output.save_output(job, parse(f"--output o {flag}"), None)


def test_conflicting_output_flags_are_rejected(tmp_path, capsys):
    out = f"--output {tmp_path}/out"
    for flags, message in {
        "--top 0": "at least 1",
        f"--top 1 {out}": "--top prints",
        "--write-header": "is for saved files",
        "--by str": "needs --output",
        "--mode append": "need --output",
        "--single-file": "need --output",
        "--rows-per-file 9": "need --output",
        "--bytes-per-file 999999": "need --output",
        "--partition-by x": "need --output",
        f"--single-file --by str {out}": "cannot be used with --by",
    }.items():
        with pytest.raises(ConfigError, match=message):
            output.prepare_output(parse(flags))
    for flags in ("--top 1", f"--by str {out}", f"--format csv {out}", "--csv --format csv-raw"):
        output.prepare_output(parse(flags))
    assert not capsys.readouterr().err
    output.prepare_output(parse("--format csv"))
    assert "--format is for files" in capsys.readouterr().err
    assert output.choose_style(parse(f"--json {out}")) == "json"
    (tmp_path / "file").touch()
    with pytest.raises(OutputError):
        output.prepare_output(parse(f"--output {tmp_path}"))


def test_bad_records_path_must_be_a_file_in_a_folder(tmp_path):
    (tmp_path / "file").touch()
    for name in ("file", "new", "new/folder/file"):
        output.check_bad_records_file(f"{tmp_path}/{name}")
    for name in ("", "file/below"):
        with pytest.raises(OutputError, match="cannot be written"):
            output.check_bad_records_file(f"{tmp_path}/{name}")


def test_printer_formats_each_style(capsys):
    pairs = [("a\nb", 1), (("c", 2), 3)]
    flat = Layout(("k",), ("n",), is_flat=True)
    several = [("a", {"x": 1, "y": 9}), ("b", {"x": 2, "y": 0})]
    for printer, results, expected in (
        (Printer("", Layout()), pairs, "a\\nb\t1\n('c', 2)\t3\n"),
        (Printer("json", Layout(), head=1), pairs, '["a\\nb", 1]\n'),
        (Printer("", flat, top=2, head=1), pairs, "c\t2\t3\n"),
        (Printer("", flat, top=1, ranks_first=True), several, "b\t2\t0\n"),
        (Printer("json", flat), [((), 5), ("", 6)], '5\n["", 6]\n'),
        (Printer("", ITEMS), [("a\nb", 1), ("c\nd",), 5], "a\\nb\t1\nc\nd\n5\n"),
        (Printer("json", ITEMS), [("a\nb", 1), "c"], '["a\\nb", 1]\n"c"\n'),
        (Printer("tsv", flat), [("a\t\\", None)], "k\tn\na\\t\\\\\t\n"),
        (Printer("tsv-raw", flat), [("=1", -1)], "k\tn\n=1\t-1\n"),
        (Printer("csv", flat), [], "k,n\n"),
        (Printer("csv-raw", flat), [("=1", -1)], "k,n\n=1,-1\n"),
    ):
        printer.print(results)
        assert capsys.readouterr() == (expected, "")
    Printer("csv", flat).print([("=1", -1), ("=2", 1)])
    out, err = capsys.readouterr()
    assert out == "k,n\n'=1,-1\n'=2,1\n"
    assert "changed 2 of the cells" in err
    assert "such as '=1'" in err
    Printer("tsv", Layout(("@k",), ("n",), is_flat=True)).print([("=1", "+47 22 00")])
    assert capsys.readouterr().out == "'@k\tn\n'=1\t+47 22 00\n"
    with pytest.raises(OutputError, match="--top ranks"):
        Printer("", ITEMS, top=1).print([(1, 2, 3)])


def test_terminal_gets_a_table_unless_results_are_strings(monkeypatch):
    for results, expected in (([1, 22], "item\n   1\n  22\n"), (["a", "b"], "a\nb\n"), ([], "")):
        with monkeypatch.context() as patch:
            patch.setattr(sys, "stdout", out := io.StringIO())
            out.isatty = lambda: True
            Printer("", ITEMS).print(iter(results))
        assert out.getvalue() == expected


def test_characters_that_the_stream_cannot_encode_are_escaped():
    for as_json, expected in ((False, b"\\xe4\t1\n"), (True, b'["\\u00e4", 1]\n')):
        out = io.TextIOWrapper(io.BytesIO(), "ascii", newline="", write_through=True)
        output.write_results([("ä", 1)], out, as_json=as_json)
        assert out.buffer.getvalue() == expected


def test_later_batches_add_and_widen_table_columns(monkeypatch):
    monkeypatch.setattr(tables, "ROWS_PER_BATCH", 2)
    rows = [{"a": 1}, {"a": 2}, {"a": 333}, {"b": 4}, {"c": 5, "a": 6}]
    assert [*format_table(rows, ITEMS, "csv")] == ["a,b,c", "1,,", "2,,", "333,,", ",4,", "6,,5"]
    assert [*format_table(rows[:3], ITEMS, "table")] == ["  a", "  1", "  2", "333"]


def test_columns_keep_the_first_spelling_of_their_name():
    rows = [AnySpellingRow({"City": "a"}), AnySpellingRow({"city": "b", "n": 1})]
    assert [*format_table(rows, ITEMS, "csv")] == ["City,n", "a,", "b,1"]


def test_layout_converts_results_for_each_file_format():
    layout = Layout(("x", "y"), ("sum",))
    result = (("a", "b\r"), 3)
    assert layout.converter("csv")(result) == {"x": "a", "y": "b\r", "sum": 3}
    assert layout.converter("text")(result) == "a\tb\\r\t3"
    assert layout.converter("jsonl")(result) == result
    assert layout.to_line(["a", 3]) == "a\t3"
    assert [ITEMS.to_line(item) for item in ("a\nb", ("a\nb", 1))] == ["a\nb", "a\\nb\t1"]
    assert layout.header() == ["x", "y", "sum"]


def test_summary_lists_counters_and_number_of_omitted_bad_records():
    listed = ["map-reduce: skipped:", "  f:1: x: bad", "  g: worse"]
    for total, ending in ((0, []), (2, listed), (3, [*listed, "  and 1 more"])):
        job = SimpleNamespace(report=Mock(cache="reused"), counters={"b": 1000, "a": 1})
        job.skipped, job.skipped_total = [("f:1", "x", "bad"), ("g", "", "worse")], total
        output.write_summary(job, out := io.StringIO())
        start = ["map-reduce: cache: reused", "map-reduce: a: 1", "map-reduce: b: 1,000"]
        assert out.getvalue().splitlines() == start + ending


@pytest.mark.parametrize("style", ["", "json", *tables.TABLE_STYLES])
def test_only_a_pipe_receives_control_characters(monkeypatch, style):
    for is_terminal in (False, True):
        out = io.StringIO()
        out.isatty = lambda is_terminal=is_terminal: is_terminal
        monkeypatch.setattr(sys, "stdout", out)
        Printer(style, ITEMS).print(["a\x1b[2J\x9b"])
        assert ("\x9b" in out.getvalue()) == (not is_terminal and style != "table")
    assert "\x1b" not in out.getvalue()


def test_error_messages_escape_control_characters():
    assert str(OutputError("a\x1b[2J\n\tb")) == "a\\x1b[2J\n\tb"


@pytest.mark.parametrize("fields", [("a",), ("a", ""), ("a\tb", "c\r\nd", "=1"), ("é", "é")])
def test_plain_fields_are_printed_like_nested_ones(fields):
    layout = Layout(("x", "x"), None)
    assert layout.to_line(fields) == layout.to_line((fields,))
