"""Saving JSON strings as JSON Lines encodes them twice, and warns once."""

import json

import pytest

from map_reduce import Csv, Files, JsonLines, Options
from map_reduce.errors import ConfigError, MapReduceWarning

pytestmark = pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")

STRINGS = ['{"a": 1}', '["b", 2]', '{"c": NaN}\n']


@pytest.mark.parametrize("options", [{}, {"single_file": True}, {"rows_per_file": 1}])
@pytest.mark.parametrize("in_script", [False, True])
def test_json_string_items_warn_once(server, tmp_path, options, in_script):
    items = server.read(STRINGS)
    with pytest.warns(MapReduceWarning, match='encoded twice.*format="lines"') as caught:
        paths = (items.start() if in_script else items).save(tmp_path / "a.jsonl", **options)
    assert len(caught) == 1
    assert [json.loads(line) for path in paths for line in path.read_text().splitlines()] == STRINGS


@pytest.mark.parametrize(("save_as", "by"), [("", str), ("jsonl.gz", None)])
def test_json_string_results_warn_once(server, tmp_path, save_as, by):
    job = server.startup(
        STRINGS, lambda key, text: [(key, text)], lambda key, texts: texts[0], save_as=save_as
    )
    with pytest.warns(MapReduceWarning, match="encoded twice") as caught:
        job.save(tmp_path / "out", by=by)
    assert len(caught) == 1


@pytest.mark.parametrize("item", ["a", "12", "[1]", "{}", "[a, b]", STRINGS, {"raw": STRINGS[0]}])
def test_other_items_do_not_warn(server, tmp_path, item):
    [path] = server.read([item]).save(tmp_path / "out")
    assert json.loads(path.read_text()) == item


@pytest.mark.long
@pytest.mark.workers
def test_cached_strings_warn_only_when_saved_as_json_lines(server, tmp_path):
    (path := tmp_path / "a.jsonl").write_text(STRINGS[0])
    items = server.read(JsonLines(path), options=Options(cache=True)).map(json.dumps)
    for name in ("first", "rerun"):
        with pytest.warns(MapReduceWarning, match="encoded twice"):
            items.save(tmp_path / name)
    items.save(tmp_path / "corrected", format="lines")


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
