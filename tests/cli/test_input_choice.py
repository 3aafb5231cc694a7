"""Whether ``run`` reads lines or rows, and which flags are passed to the reader."""

from types import SimpleNamespace

import pytest

from map_reduce.cli import run_input
from map_reduce.cli.input_flags import INPUT_FLAGS
from map_reduce.client.inputs.inference import tables
from map_reduce.files import INPUT_FORMATS

OUTPUT_FLAGS = "table", "tsv", "csv", "json", "format", "reduce", "partition_by"


@pytest.fixture
def choose(monkeypatch):
    """Return the format and flags of the chosen reader. Detected tables are JSON files."""

    def files_from_flags(format, paths, encoding, flags):
        return format, {name for name, value in flags.items() if value is not None}

    table = INPUT_FORMATS["json"]("a.json")
    monkeypatch.setattr(run_input, "files_from_flags", files_from_flags)
    monkeypatch.setattr(tables, "as_table", lambda files, names: table)

    def choose(path, kind, **flags):
        unset = dict.fromkeys((*INPUT_FLAGS, *OUTPUT_FLAGS, "input_format", "encoding"))
        query = SimpleNamespace(
            column_names=(),
            uses_column_names=kind == "columns",
            splits_lines=kind == "fields",
            is_passthrough=kind == "print",
        )
        chosen = run_input.choose_input(SimpleNamespace(files=[path], **unset | flags), query)
        return "detected" if chosen is table else chosen

    return choose


def test_printed_text_table_is_read_as_rows_only_if_the_output_needs_rows(choose):
    lines = "lines", set()
    assert choose("a.csv", "print") == choose("a.parquet", "fields") == lines
    assert choose("a.parquet", "print") == choose("a.xlsx", "print") == "detected"
    for flag in OUTPUT_FLAGS:
        assert choose("a.csv", "print", **{flag: True}) == "detected"
        assert choose("a.txt", "print", **{flag: True}) == lines
        assert choose("a.csv", "print", input_format="lines", **{flag: True}) == lines


def test_reader_gets_only_the_flags_that_the_query_does_not_apply_itself(choose):
    for kind, flags, expected in [
        ("columns", {"members": "*"}, "detected"),
        ("columns", {"skip_lines": 0}, ("json", {"skip_lines"})),
        ("columns", {"sheet": "a"}, ("lines", {"sheet"})),
        ("columns", {"array": "a"}, ("lines", {"array"})),
        ("columns", {"decimal": ","}, ("json", set())),
        ("columns", {"decimal": ",", "input_format": "csv"}, ("csv", {"decimal"})),
        ("fields", {"separator": ";", "decimal": ","}, ("lines", set())),
        ("fields", {"separator": ";", "types": "infer"}, ("csv", {"separator", "types"})),
        ("print", {"separator": ";", "decimal": ","}, ("lines", {"separator", "decimal"})),
    ]:
        assert choose("a.txt", kind, **flags) == expected, flags
