"""Strings are saved as JSON strings, or unchanged as lines."""

import json

import pytest

from map_reduce import Csv, Files
from map_reduce.errors import ConfigError

pytestmark = pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")

STRINGS = ['{"a": 1}', '["b", 2]', '{"c": NaN}\n']


@pytest.mark.parametrize("item", ["a", "12", *STRINGS, STRINGS, {"raw": STRINGS[0]}])
def test_saved_item_reads_back_unchanged(server, tmp_path, item):
    [path] = server.read([item]).save(tmp_path / "out")
    assert json.loads(path.read_text()) == item


def test_lines_format_writes_json_strings_unchanged(server, tmp_path):
    [path] = server.read(STRINGS[:1]).save(tmp_path / "out", format="lines")
    assert json.loads(path.read_text()) == {"a": 1}


def test_table_read_as_lines_is_rejected_until_it_is_confirmed(server, tmp_path):
    (path := tmp_path / "a.csv").write_text("id\n1\n")
    with pytest.raises(ConfigError, match=r"write read\(Csv.*read\(Files"):
        server.read(path).save(tmp_path / "out")
    for reader, expected in (Csv, '{"id":"1"}\n'), (Files, '"id"\n"1"\n'):
        [saved] = server.read(reader(path)).save(tmp_path / reader.__name__)
        assert saved.read_text() == expected
