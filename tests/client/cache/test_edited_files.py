"""A cached run over paths warns if it reuses the result for a file that has been edited."""

import os
import warnings
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from map_reduce import Cache, Options, ServerInterface
from map_reduce.client.cache import edited_files
from map_reduce.client.inputs.stable.path_items import PROBES, PathFinder
from map_reduce.client.loops import windows
from map_reduce.errors import MapReduceWarning
from map_reduce.messages.tally import BadRecord, Tally

CACHED = Options(cache=True)


def read(item):
    return int(Path(item[0] if isinstance(item, tuple) else item).read_text())


def append(path):
    with open(path, "a") as file:
        return file.write("0")


def as_items(items):
    """Convert a list's Path objects to strings, since a job would read those files itself."""
    is_files = isinstance(items, list) and isinstance(items[0], Path)
    return [*map(str, items)] if is_files else items


def steps(server, items):
    return server.read(as_items(items), options=CACHED)


def run_startup(server, function, items):
    def map_item(_, item):
        return [(function(item), 1)]

    items = as_items(items)
    return server.startup(items, map_item, lambda _, ones: sum(ones), options=CACHED).result()


RUNS = {
    "loop": lambda server, f, items: list(server.map(f, items, options=CACHED)),
    "loop with calls": lambda server, f, items: list(server.map(f, items, options=CACHED, retry=1)),
    "pipeline": lambda server, f, items: steps(server, items).map(f).collect(),
    "iterator": lambda server, f, items: steps(server, iter(items)).map(f).collect(),
    "calls": lambda server, f, items: steps(server, items).map(f, retry=1).collect(),
    "dedupe": lambda server, f, items: steps(server, items).map(f, dedupe=True).collect(),
    "before sort": lambda server, f, items: steps(server, items).map(f).sort().collect(),
    "after rebalance": lambda server, f, items: steps(server, items).rebalance().map(f).collect(),
    "key": lambda server, f, items: steps(server, items).count_by(f).collect(),
    "startup": run_startup,
}


@pytest.fixture(scope="module")
def server():
    with ServerInterface("inline") as server:
        yield server


@pytest.fixture
def paths(tmp_path):
    paths = [tmp_path / f"{number}.txt" for number in range(PROBES + 4)]
    for path in paths:
        path.write_text("1")
        os.utime(path, (1, 1))
    return paths


def list_reported(action, *arguments):
    """Run an action, and return the names of the files that it reports as edited."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", MapReduceWarning)
        action(*arguments)
    texts = [str(warning.message) for warning in caught]
    return [Path(text.split("'")[1]).name for text in texts if "was modified" in text]


@pytest.fixture(params=RUNS)
def run(server, request):
    return lambda function, items: list_reported(RUNS[request.param], server, function, items)


@pytest.mark.long
@pytest.mark.parametrize("make_item", [Path, lambda path: (str(path), "label")])
def test_each_stale_rerun_names_first_edited_file(run, paths, make_item):
    items = [*map(make_item, paths)]
    assert run(read, items) == []
    paths[0].touch()
    for path in paths[10:]:
        path.write_text("2")
    assert run(read, items) == ["10.txt"]
    assert run(read, items) == ["10.txt"]


@pytest.mark.long
def test_items_with_modification_times_do_not_warn(run, paths):
    for text in "2", "33":
        paths[3].write_text(text)
        os.utime(paths[3], (len(text), len(text)))
        assert run(read, [(path, os.path.getmtime(path)) for path in paths]) == []


@pytest.mark.long
def test_function_that_writes_its_file_does_not_warn(run, paths):
    paths[0].unlink()
    for _ in range(2):
        assert run(append, paths[:2]) == []
        append(paths[1])


@pytest.mark.long
def test_edited_function_does_not_warn(run, paths):
    run(read, paths[:1])
    paths[0].write_text("2")
    for _ in range(2):
        assert run(lambda path: -read(path), paths[:1]) == []


@pytest.mark.long
@pytest.mark.parametrize("form", ["loop with calls", "calls"])
def test_call_result_is_reported_after_its_item_has_moved(server, paths, form):
    list_reported(RUNS[form], server, read, paths[1:])
    paths[0].write_text("2")
    paths[5].write_text("2")
    assert list_reported(RUNS[form], server, read, paths) == ["5.txt"]


@pytest.mark.long
def test_repaired_file_of_failed_call_is_not_reported(server, paths):
    collect = steps(server, paths).map(read, retry=1, default=0).collect
    paths[2].write_text("damaged")
    list_reported(collect)
    paths[2].write_text("2")
    paths[5].write_text("2")
    assert list_reported(collect) == ["5.txt"]


@pytest.mark.long
def test_declared_files_do_not_warn(server, paths):
    options = Options(cache=Cache(files=paths))
    for text in "1", "2", "1":
        paths[0].write_text(text)
        assert list_reported(list, server.map(read, paths, options=options)) == []


@pytest.mark.long
def test_loop_with_several_windows_warns_once(server, paths, monkeypatch):
    monkeypatch.setattr(windows, "FIRST_ITEMS", 2)
    list_reported(RUNS["loop"], server, read, (str(path) for path in paths))
    for path in paths:
        path.write_text("2")
    assert list_reported(RUNS["loop"], server, read, (str(path) for path in paths)) == ["0.txt"]


def test_files_beyond_read_limit_are_compared_by_time(server, paths, monkeypatch):
    monkeypatch.setattr(edited_files, "READ_BYTES_MAX", edited_files.OPEN_COST_BYTES + 1)
    list_reported(RUNS["pipeline"], server, read, paths)
    for path in paths:
        path.touch()
    assert list_reported(RUNS["pipeline"], server, read, paths) == ["1.txt"]


@pytest.mark.parametrize(
    ("item", "calls"),
    [(1, 0), ("word", PROBES), ("a\0\ud800", PROBES), ({"a": "1.5", "b": "s3://b/c.txt"}, 0)],
    ids=["number", "word", "invalid path", "row"],
)
def test_other_items_need_few_system_calls(item, calls):
    with mock.patch("map_reduce.client.inputs.stable.path_items.os", wraps=os) as spy:
        assert PathFinder().find([item] * 1000) == []
    assert len(spy.mock_calls) == calls


def test_batch_of_paths_is_digested_once(paths):
    with mock.patch("map_reduce.client.inputs.stable.path_items.digest_builtin_item") as digest:
        assert len(PathFinder().find([paths])) == len(paths)
    digest.assert_called_once()


def test_search_does_not_compare_classes_of_items():
    class Incomparable(type):
        def __eq__(cls, other):
            raise TypeError

        __hash__ = type.__hash__

    assert PathFinder().find([Incomparable("Item", (), {})()]) == []


class TestFileWatch:
    @pytest.fixture(autouse=True)
    def stamps(self, monkeypatch):
        stamps = {}
        monkeypatch.setattr(edited_files, "load_metadata", lambda keys: dict(stamps))
        monkeypatch.setattr(edited_files, "store_metadata", stamps.update)
        return stamps

    @staticmethod
    def start(paths, is_reused, **options):
        """Start a run, and return its watch and the names of the files that it reports."""
        watch = edited_files.FileWatch(**options)
        uses = [edited_files.PathUse(str(path), b"id", is_reused) for path in paths]
        return watch, list_reported(watch.check, uses)

    def run(self, paths, is_reused=True):
        watch, reported = self.start(paths, is_reused)
        watch.finish_job(None)
        return reported

    @pytest.mark.parametrize(
        ("text", "mtime_s", "is_edited"),
        [("1", 1, False), ("1", 2, False), ("2", 2, True), ("11", 1, True), ("", 2, True)],
    )
    def test_file_is_reported_only_if_its_contents_differ(self, paths, text, mtime_s, is_edited):
        self.run(paths[:2], is_reused=False)
        for path in paths[:2]:
            path.write_text(text)
            os.utime(path, (mtime_s, mtime_s))
        for _ in range(2):
            assert self.run(paths[:2]) == (["0.txt"] if is_edited else [])

    def test_recomputed_deleted_and_written_files_are_not_reported(self, paths):
        self.run(paths[:3])
        paths[0].write_text("2")
        paths[1].unlink()
        assert self.start(paths[:1], is_reused=False)[1] == []
        watch, _ = self.start(paths[2:3], is_reused=False)
        append(paths[2])
        watch.finish_job(None)
        append(paths[2])
        assert self.run(paths[:3]) == []

    @pytest.mark.parametrize(
        ("phase", "records", "counts", "stamped"),
        [
            ("done", [], {}, 2),
            ("failed", [], {}, 0),
            ("done", ["'0.txt'"], {"records_skipped": 1}, 1),
            ("done", ["'0.txt'"], {"records_skipped": 1, "extra_failed": 1}, 0),
            ("done", ["'unknown'"], {"records_skipped": 1}, 0),
        ],
    )
    def test_assumed_reuse_stamps_only_successes(
        self, paths, stamps, phase, records, counts, stamped
    ):
        watch, _ = self.start(paths[:2], is_reused=True, assumes_reuse=True)
        tally = Tally(skipped=tuple(BadRecord("", record, "") for record in records), **counts)
        watch.finish_job(SimpleNamespace(progress=SimpleNamespace(phase=phase), tally=tally))
        assert len(stamps) == stamped

    def test_item_is_reused_if_a_cached_range_covers_it(self):
        items = [SimpleNamespace(position=number, path="path") for number in range(6)]
        content = SimpleNamespace(paths=items, digest=b"digest")
        ranges = [SimpleNamespace(first=1, last=3), SimpleNamespace(first=4, last=None)]
        split = SimpleNamespace(ranges=ranges)
        uses = edited_files.list_chunk_uses(b"", [None, content, content], [split, None, split])
        assert [use.is_reused for use in uses] == [False, True, True, False, True, True]
