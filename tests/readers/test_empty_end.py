"""With types, rows of bare separators are left out only below a table, wherever it is cut."""

import gzip

import pytest
from reader_helpers import records, shrink

from map_reduce import Csv

EMPTY = {"a": None, "b": ""}


@pytest.mark.filterwarnings("ignore:rows of CSV may be lost")  # the last cell looks like a row
@pytest.mark.parametrize("split_bytes", [7, 30, 1 << 20])
@pytest.mark.parametrize(
    ("name", "encoding", "separator", "end"),
    [
        ("a.csv", "utf-8", ",", "\n"),
        ("a.csv", "utf-16", "\t", "\r\n"),
        ("a.gz", "utf-8", ";", "\n"),
    ],
)
def test_only_the_rows_below_a_table_are_left_out(
    tmp_path, monkeypatch, split_bytes, name, encoding, separator, end
):
    shrink(monkeypatch, split_bytes, 6)
    gap = [","] * 20 + ["", '"",""']
    lines = ["a,b", *gap, "1,x", *gap, '2,"y', ",", '"', *gap, "", ","]
    data = end.join(lines).replace(",", separator).encode(encoding)
    (path := tmp_path / name).write_bytes(gzip.compress(data) if name == "a.gz" else data)
    found = records(Csv(path, types={"a": int}, separator=separator), tmp_path)
    last = {"a": 2, "b": f"y\n{separator}\n"}
    assert [row for _, row in found] == [*[EMPTY] * 21, {"a": 1, "b": "x"}, *[EMPTY] * 21, last]
