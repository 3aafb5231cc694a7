"""In typed CSV, rows with only separators are handled the same way for any split boundaries."""

import gzip

import pytest
from reader_helpers import records, shrink

from map_reduce import Csv
from map_reduce.errors import ConfigError

EMPTY = {"a": None, "b": ""}


# The last cell looks like a row, which triggers this warning.
@pytest.mark.filterwarnings("ignore:rows of CSV may be lost")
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
        Csv(path, types={"a": int}, separator=separator, empty_rows=empty_rows), tmp_path
    )
    last = {"a": 2, "b": f"y\n{separator}\n"}
    empty = [EMPTY] * 21 * kept
    expected = [*empty, {"a": 1, "b": "x"}, *empty, last, *empty, *empty[:1]]
    assert [row for _, row in found] == expected


@pytest.mark.parametrize(
    ("keywords", "text"),
    [({"empty_rows": True}, "'skip' or 'keep'"), ({"empty_rows": "keep"}, "types='infer'")],
)
def test_invalid_empty_rows_argument_is_rejected(keywords, text):
    with pytest.raises(ConfigError, match=text):
        Csv("a.csv", **keywords)
