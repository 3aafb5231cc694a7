"""In typed CSV, rows with only separators are handled the same way for any split boundaries."""

import gzip

import pytest
from reader_helpers import records, shrink

from map_reduce import Csv
from map_reduce.errors import ConfigError, InputUnreadableError

EMPTY = {"a": None, "b": ""}


# The last cell looks like a row, which triggers this warning.
@pytest.mark.parametrize(("empty_rows", "kept"), [("keep", 1), ("skip", 0)])
@pytest.mark.parametrize("split_bytes", [7, 30, 1 << 20])
@pytest.mark.parametrize(
    ("name", "encoding", "separator", "end"),
    [
        ("a.csv", "utf-8", ",", "\n"),
        ("a.csv", "utf-16", "\t", "\r\n"),
        ("a.gz", "utf-8", ";", "\n"),
    ],
)
@pytest.mark.sampled
def test_separator_only_rows_follow_empty_rows_option(
    tmp_path, monkeypatch, split_bytes, name, encoding, separator, end, empty_rows, kept
):
    shrink(monkeypatch, split_bytes, 6)
    gap = [","] * 20 + ["", '"",""']
    lines = ["a,b", *gap, "1,x", *gap, '2,"y', ",", '"', *gap, "", ","]
    data = end.join(lines).replace(",", separator).encode(encoding)
    (path := tmp_path / name).write_bytes(gzip.compress(data) if name == "a.gz" else data)
    found = records(
        Csv(path, types={"a": int}, separator=separator, empty_rows=empty_rows, quotes=True),
        tmp_path,
    )
    last = {"a": 2, "b": f"y{end}{separator}{end}"}
    empty = [EMPTY] * 21 * kept
    expected = [*empty, {"a": 1, "b": "x"}, *empty, last, *empty, *empty[:1]]
    assert [row for _, row in found] == expected


@pytest.mark.parametrize(
    ("how", "count"),
    [
        ({}, 2),
        ({"types": {"a": int}}, 3),
        ({"empty_rows": "keep"}, 5),
        ({"empty_rows": "keep", "header": False}, 6),
    ],
)
def test_padding_below_a_table_is_skipped_by_default(tmp_path, how, count):
    (path := tmp_path / "a.csv").write_text("a,b\n1,x\n,\n2,y\n,\n,\n")
    assert len(records(Csv(path, **how), tmp_path)) == count


def test_very_long_padding_needs_confirmation_only_with_types(tmp_path):
    (path := tmp_path / "a.csv").write_text("a,b\n1,x\n" + ",\n" * 40_000)
    with pytest.raises(InputUnreadableError, match="empty_rows='skip'"):
        records(Csv(path, types={"a": int}), tmp_path)
    for how in ({}, {"types": {"a": int}, "empty_rows": "skip"}):
        assert len(records(Csv(path, **how), tmp_path)) == 1


def test_invalid_empty_rows_argument_is_rejected():
    with pytest.raises(ConfigError, match="'skip' or 'keep'"):
        Csv("a.csv", empty_rows=True)
