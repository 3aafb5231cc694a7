"""Tasks write the files of ``save`` into the destination, and the script only publishes them."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from map_reduce import Csv, Options, Parquet, ServerInterface
from map_reduce.cli.entry_point import main
from map_reduce.client.pipeline import saving
from map_reduce.client.results import staged_files
from map_reduce.errors import ConfigError, MapError
from map_reduce.execution.outputs.result_writer import TextWriter
from map_reduce.execution.pipeline import staging
from map_reduce.messages import Storage

pytestmark = pytest.mark.workers

ROWS = 60


def make_rows(source):
    """Yield the rows of one task. By default, their file is too large to be sent inline."""
    import random

    number, odd = source
    draw = random.Random(number)
    for at in range(ROWS if odd != "small" else 2):
        row = {"n": at, "half": at % 2, "text": draw.randbytes(2000).hex() + ',"\n'}
        yield row | ({"n": 0.5, "more": 1} if odd == "wide" else {})


def three_tasks(server, middle=""):
    first, second, third = (server.read([one]) for one in [(0, ""), (1, middle), (2, "")])
    return first.concat(second).concat(third).flat_map(make_rows)


def contents(folder):
    files = (path for path in sorted(folder.rglob("*")) if not path.is_dir())
    assert not [*folder.glob(".*")]
    return {str(path.relative_to(folder)): path.read_bytes() for path in files}


@pytest.fixture
def changed(monkeypatch):
    """For each staged file, whether the script had to change it."""
    files = {}
    add, fetch = saving._add_staged, staged_files.Outlines.fetch

    def add_and_note(new_files, staged, *more):
        files.update(dict.fromkeys((file.name for file in staged), False))
        add(new_files, staged, *more)

    def fetch_and_note(self, path):
        if path in self:
            files[self[path].file.name] = True
        fetch(self, path)

    monkeypatch.setattr(saving, "_add_staged", add_and_note)
    monkeypatch.setattr(staged_files.Outlines, "fetch", fetch_and_note)
    return files.values()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("format", "middle", "options", "expected"),
    [
        ("jsonl.gz", "small", {}, [False, False]),
        ("csv", "", {}, [False] * 3),
        ("csv", "small", {"header": False}, [False, False]),
        ("csv.gz", "", {"header": ["a", "b", "c"]}, [False] * 3),
        ("csv", "wide", {"header": False}, [True, False, True]),
        ("csv", "wide", {"header": ["a", "b", "c", "d"]}, [True, False, True]),
        ("csv", "small", {"partition_by": "half", "header": False}, [False] * 4),
        ("parquet", "small", {}, [False, False]),
        ("parquet", "wide", {}, [True, False, True]),
        ("parquet", "", {"partition_by": "half"}, [False] * 6),
    ],
)
def test_staged_files_equal_files_written_by_script(
    server, tmp_path, changed, format, middle, options, expected
):
    if format == "parquet":
        pytest.importorskip("pyarrow")
    rows = three_tasks(server, middle)
    handle = rows.start(save_as=format, partition_by=options.get("partition_by"))
    [fetched, *_] = handle.save(tmp_path / "fetched", **options)
    assert not changed
    [staged, *_] = rows.save(tmp_path / "staged", format, **options)
    assert [*changed] == expected
    assert contents(tmp_path / "staged") == contents(tmp_path / "fetched")
    assert staged.stat().st_mode == fetched.stat().st_mode


@pytest.mark.slow
@pytest.mark.parametrize("format", ["csv", "parquet"])
def test_staged_files_support_append_and_overwriting_their_input(server, tmp_path, changed, format):
    if format == "parquet":
        pytest.importorskip("pyarrow")
    out, rows = tmp_path / f"out.{format}", three_tasks(server)
    rows.save(out)
    rows.save(out, mode="append")
    assert [*changed] == [False] * 6
    rows.select("text", "half", "n").save(out, mode="append")
    assert [*changed][6:] == [True] * 3
    assert len({*contents(out).values()}) == 3
    assert len(contents(out)) == 9
    table = Csv(out) if format == "csv" else Parquet(out)
    server.read(table).filter(lambda row: int(row["half"])).save(out, mode="overwrite")
    assert server.read(table).count() == 9 * ROWS // 2


@pytest.mark.long
def test_failed_save_leaves_no_files(server, tmp_path):
    with pytest.raises(MapError):
        three_tasks(server, "wide").map(lambda row: row | {"n": range(row["n"]).stop}).save(
            tmp_path
        )
    with pytest.raises(ConfigError, match="header has 1"):
        three_tasks(server).save(tmp_path, header=["a"])
    assert not [*tmp_path.iterdir()]


@pytest.mark.long
def test_staging_folder_is_removed_only_if_its_script_is_gone(server, tmp_path):
    with staged_files.open_staging(str(tmp_path), Storage(), "append") as running:
        server.read([1]).save(tmp_path, mode="append")
        assert os.path.isdir(running)
    server.read([2]).save(tmp_path, mode="append")
    assert [*contents(tmp_path).values()] == [b"1\n", b"2\n"]


@pytest.mark.long
def test_the_cache_does_not_depend_on_the_destination(tmp_path, changed, calls):
    source = tmp_path / "lines.txt"
    source.write_text("a\n")
    widen = calls.wrap("widen", lambda line: line * 100_000)
    with ServerInterface(slots=1, quiet=True) as server:
        lines = server.read(source, options=Options(cache=True)).map(widen)
        for name in ("first", "second"):
            [path] = lines.save(tmp_path / name, "lines")
            assert path.stat().st_size == 100_001
    assert (calls.count("widen"), len(changed)) == (1, 2)


@pytest.mark.long
def test_run_command_stages_its_output_files(tmp_path, changed):
    source, out, text = tmp_path / "rows.csv", tmp_path / "out", "a" * 100_000
    source.write_text(f"name,n\n{text},2\n")
    query = ["--key", "name", "--value", "n", "--reduce", "sum"]
    assert main(["run", str(source), *query, "--output", str(out), "--write-header", "x,y"]) == 0
    assert [*changed] == [False]
    assert contents(out)["part-00000.csv"].decode().split() == ["x,y", f"{text},2"]


def finish_task(folder: Path, output: Path, host: str = "elsewhere"):
    place = staging.Staging(str(folder), Storage(), None, host)
    writer = staging.StagingWriter(place, lambda path, _: TextWriter(path, "lines"), output, True)
    writer.add(1, b"a" * 100_000)
    return writer.finish()


def test_staging_folder_without_token_file_is_not_used(tmp_path):
    (folder := tmp_path / "same path").mkdir()
    part = finish_task(folder, tmp_path / "output")
    assert (part.is_staged, part.size_bytes, [*folder.iterdir()]) == (False, 100_000, [])
    assert (tmp_path / "output").stat().st_size == 100_000


@pytest.mark.skipif(os.name != "posix" or os.geteuid() != 0, reason="only root can give files away")
@pytest.mark.parametrize("can_give", [True, False])
def test_files_belong_to_the_user_of_the_script(tmp_path, monkeypatch, can_give):
    def refuse(*_):
        raise PermissionError

    (folder := tmp_path / "staging").mkdir()
    (folder / "token").touch(0o640)
    os.chown(folder / "token", 1234, 5678)
    if not can_give:
        monkeypatch.setattr(os, "fchown", refuse)
    part = finish_task(folder, tmp_path / "output", os.uname().nodename)
    found = [(one.st_uid, one.st_gid, one.st_mode) for one in map(Path.stat, folder.iterdir())]
    assert found == [(1234, 5678, 0o100640)] * (1 + can_give)
    assert part.is_staged == can_give != (tmp_path / "output").exists()
