"""A run's report explains why existing cache entries could not be reused."""

import pytest
from expected_warnings import warns_of_skipped

from map_reduce import Options, ServerInterface, reducers
from map_reduce.cli.entry_point import main
from map_reduce.errors import MapError

pytestmark = pytest.mark.long


def parse(line_number, line):
    return [(0, int(line))]


def test_report_explains_why_cache_was_missed(tmp_path, monkeypatch):
    monkeypatch.setenv("MR_CACHE_FOLDER", str(tmp_path / "cache"))
    (tmp_path / "a.log").write_text("1\n2\n")
    (tmp_path / "b.log").write_text("3\nbad\n")

    def say(reduce, on_bad_record="skip:1"):
        options = Options(cache=True, on_bad_record=on_bad_record)
        job = server.startup(tmp_path / "*.log", parse, reduce, options=options)
        if on_bad_record == "fail":
            with pytest.raises(MapError):
                job.result()
        else:
            with warns_of_skipped("1 bad record"):
                job.result()
        return job.report.cache

    with ServerInterface(slots=1, quiet=True) as server:
        say(reducers.sum)
        assert "again: it was stored for another reduce" in say(reducers.collect)
        assert "1 (stored without its bad records" in say(reducers.collect, "fail")
        (tmp_path / "b.log").rename(tmp_path / "c.log")
        assert "mapped 1 (moved, " in say(reducers.collect)


def test_cli_reports_cache_reuse_for_short_run(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("MR_CACHE_FOLDER", str(tmp_path / "cache"))
    (tmp_path / "a.log").write_text("a b\n")
    command = ["run", str(tmp_path / "a.log"), "--map", "words", "--reduce", "count"]
    for flags, said in (["--cache"], "mapping everything"), (["--cache"], "reused 1 of 1 file"):
        assert main([*command, *flags]) == 0
        assert f"map-reduce: cache: {said}" in capsys.readouterr().err
    assert main(command) == 0
    assert "cache:" not in capsys.readouterr().err
