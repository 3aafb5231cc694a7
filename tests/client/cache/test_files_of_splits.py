"""With ``cache=True``, a split or a stage is reused only while its files are unchanged."""

import _io
import builtins
import os
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from os import listdir
from pathlib import Path

import pytest
from expected_warnings import may_skip_records

from map_reduce import Cache, Options, ServerInterface
from map_reduce.client.cache import lookup, outdated_splits
from map_reduce.client.cache.outdated_splits import find_stage_obstacle
from map_reduce.execution.files.path_watch import FIRST_CALLS
from map_reduce.fingerprints import fingerprint_code
from map_reduce.fingerprints.file_states import read_state
from map_reduce.fingerprints.items import ItemDigester
from map_reduce.messages.call_cache import FileRole
from map_reduce.pickling.file_calls import listening
from map_reduce.testing import ChaosCluster

pytestmark = pytest.mark.long

CACHED = Options(cache=True)


@pytest.fixture(
    scope="module",
    params=[
        "embedded",
        "inline",
        pytest.param("ring", marks=[pytest.mark.slow, pytest.mark.posix]),
    ],
)
def anywhere(request):
    if request.param == "ring":
        with ChaosCluster(3) as cluster, cluster.server() as server:
            yield server
    else:
        slots = {"slots": 2} if request.param == "embedded" else {}
        with ServerInterface(request.param, quiet=True, **slots) as server:
            yield server


@pytest.fixture
def inline():
    with ServerInterface("inline", quiet=True) as server:
        yield server


@pytest.fixture
def paths(tmp_path):
    files = [tmp_path / f"{number}.txt" for number in range(4)]
    for file in files:
        file.write_text("old")
    return [*map(str, files)]


def read_unseen(path):
    """Read a file like compiled code, whose file calls cannot be observed."""
    with _io.FileIO(path) as file:
        return file.read().decode()


def stamp(value):
    """Pair a value with a token that changes whenever the step runs again."""
    return value, os.urandom(8)


def run(pipeline):
    job = pipeline.start()
    return sorted(job.result()), job.report.cache


def read_in_thread(path):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(Path(path).read_text).result()


def yield_text(path):
    yield read_unseen(path)


PROGRAMS = {
    "built path": lambda names, path: names.map(lambda name: Path(path(name)).read_text()),
    "thread": lambda names, path: names.map(lambda name: read_in_thread(path(name))),
    "middle of a chain": lambda names, path: names.map(path).map(read_unseen).map(str.strip),
    "generator": lambda names, path: names.map(path).flat_map(yield_text),
    "batch": lambda names, path: names.map(path).map_batches(
        lambda b: [*map(read_unseen, b)], size=2
    ),
    "join": lambda names, path: (
        names.map(path)
        .join(names.map(lambda n: ["old", "new"][n % 2]), left_on=read_unseen, right_on=str)
        .map(lambda pair: pair[1])
    ),
    "key": lambda names, path: names.map(path).count_by(read_unseen).map(lambda pair: pair[0]),
    "reducer": lambda names, path: (
        names.map(lambda name: (name, path(name)))
        .reduce_by_key(lambda key, values: read_unseen(values[0]))
        .map(lambda pair: pair[1])
    ),
    "group": lambda names, path: (
        names.map(path).group_by(os.path.basename).map(lambda pair: read_unseen(pair[1][0]))
    ),
}


@pytest.mark.parametrize("program", PROGRAMS)
def test_edited_file_is_named_and_read_again_once(inline, paths, tmp_path, program):
    check_edit(inline, paths, tmp_path, program)


def test_workers_record_the_files_of_splits_and_of_reduce_tasks(anywhere, paths, tmp_path):
    check_edit(anywhere, paths, tmp_path, "group")


def check_edit(server, paths, tmp_path, program):
    names = server.read(range(4), options=CACHED)
    texts = PROGRAMS[program](names, partial("{}{}{}.txt".format, tmp_path, os.sep))
    stamped = texts.distinct().map(stamp)
    first, _ = run(stamped)
    assert [text for text, _ in first] == ["old"]
    assert run(stamped)[0] == first
    Path(paths[2]).write_text("new")
    assert "2.txt' changed" in str(stamped.explain())
    second, summary = run(stamped)
    assert [text for text, _ in second] == ["new", "old"]
    assert "2.txt' changed" in summary
    assert run(stamped)[0] == second


def test_startup_and_loop_see_an_edited_file(anywhere, paths):
    def run_both():
        anywhere.startup(
            paths,
            lambda _, path: [(read_unseen(path), 1)],
            lambda _, ones: sum(ones),
            options=CACHED,
        )
        return dict(anywhere.await_results()), [*anywhere.map(read_unseen, paths, options=CACHED)]

    assert run_both() == ({"old": 4}, ["old"] * 4)
    Path(paths[0]).write_text("new")
    assert run_both() == ({"old": 3, "new": 1}, ["new", "old", "old", "old"])


def test_listing_through_an_imported_name_sees_a_new_file(anywhere, paths, tmp_path):
    parent, name = str(tmp_path.parent), tmp_path.name
    counts = anywhere.read([0], options=CACHED).map(lambda _: len(listdir(f"{parent}/{name}")))
    assert counts.collect() == [4]
    (tmp_path / "late").touch()
    assert counts.collect() == [5]


def test_splits_with_unchanged_files_stay_cached(inline, paths, tmp_path):
    for number, path in enumerate(paths):
        (tmp_path / f"{number}.list").write_text(f"{path}\n" + "\n" * 300_000)
    lines = inline.read(str(tmp_path / "*.list"), options=CACHED)
    texts = lines.filter(bool).map(lambda path: stamp(read_unseen(path)))
    first = texts.collect()
    Path(paths[1]).write_text("new")
    second = texts.collect()
    assert [old == new for old, new in zip(first, second, strict=True)] == [True, False, True, True]


def test_split_depends_on_a_file_that_an_earlier_split_has_loaded(tmp_path):
    (table := tmp_path / "table").write_text("old")
    for number in range(2):
        (tmp_path / f"{number}.list").write_text(f"{number}\n" + "\n" * 300_000)
    loaded = []

    def look_up(line):
        if not loaded:
            loaded.append(Path(tmp_path, "elbat"[::-1]).read_text())
        return loaded[0]

    with ServerInterface(slots=1, quiet=True) as server:
        texts = server.read(str(tmp_path / "*.list"), options=CACHED).filter(bool).map(look_up)
        assert texts.collect() == ["old"] * 2
        table.write_text("new")
        assert texts.collect() == ["new"] * 2


def test_slow_call_is_searched_after_many_items_without_paths(inline, paths):
    def load(item):
        return read_unseen(item) * len([*range(300_000)][:1]) if item else ""

    texts = inline.read([[""] * 4 * FIRST_CALLS + paths[:1]], options=CACHED)
    loaded = texts.flat_map(lambda items: items).map(load).filter(bool)
    assert loaded.collect() == ["old"]
    Path(paths[0]).write_text("new")
    assert loaded.collect() == ["new"]


def test_scratch_file_does_not_count_but_a_returned_file_does(anywhere, paths, tmp_path):
    def convert(path):
        descriptor, scratch = tempfile.mkstemp(".tmp", dir=tmp_path)
        with open(descriptor, "w") as file:
            file.write(Path(path).read_text())
        return scratch

    converted = anywhere.read(paths, options=CACHED).map(convert)
    texts = converted.map(lambda path: stamp(read_unseen(path)))
    first, outputs = texts.collect(), converted.collect()
    assert converted.collect() == outputs
    for scratch in tmp_path.glob("*.tmp"):
        scratch.unlink()
    assert texts.collect() == first
    assert [*map(read_unseen, converted.collect())] == ["old"] * 4


@may_skip_records
def test_skipped_record_is_retried_when_its_file_appears(inline, paths):
    os.remove(paths[0])
    texts = inline.read(paths, options=Options(cache=True, on_bad_record="skip")).map(read_unseen)
    assert texts.count() == 3
    Path(paths[0]).write_text("late")
    assert texts.count() == 4


def test_version_ignores_all_files_but_those_that_items_name(inline, paths):
    named, other = paths[:2]
    items = inline.read([named], options=Options(cache=Cache(version=named)))
    texts = items.map(lambda path: read_unseen(path) + Path(other).read_text())
    assert texts.collect() == ["oldold"]
    Path(other).write_text("new")
    assert texts.collect() == ["oldold"]
    Path(named).write_text("new")
    assert texts.collect() == ["newnew"]


def test_workers_check_the_files_that_the_script_cannot_see(paths, monkeypatch):
    monkeypatch.setattr(lookup.CacheLookup, "is_local", False)
    monkeypatch.setattr(outdated_splits, "has_changed", lambda state: False)
    monkeypatch.setattr(outdated_splits, "is_same_file", lambda state: False)
    with ServerInterface(slots=1, quiet=True) as server:
        texts = server.read(paths, options=CACHED).map(lambda path: stamp(read_unseen(path)))
        ordered = texts.sort()
        first = ordered.collect()
        assert ordered.collect() == first
        Path(paths[0]).write_text("new")
        second = ordered.collect()
        assert [text for text, _ in second] == ["new", "old", "old", "old"]
        assert ordered.collect() == second


def test_stage_on_a_cluster_is_not_reused_on_the_evidence_of_a_copy(paths):
    states = [read_state(paths[0], FileRole.ITEM), read_state(paths[0] + "x", FileRole.ITEM)]
    os.utime(paths[0], (1, 1))
    assert find_stage_obstacle(states, is_local=True) is None
    assert find_stage_obstacle(states, is_local=False) == ""


def test_inline_run_leaves_no_wrappers(inline, paths):
    assert inline.read(paths, options=CACHED).map(os.path.getsize).collect() == [3] * 4
    assert {*map(type, (builtins.open, os.stat, listdir))} == {type(len)}


class Document:
    def load(self):
        return open(self), os.stat(self), listdir(self)


def test_wrappers_change_no_key():
    def list_keys():
        functions = Document.load, os.stat, partial(open, mode="rb")
        caches = Cache(), Cache(version="1")
        codes = [fingerprint_code({"f": one}, cache) for one in functions for cache in caches]
        items = [ItemDigester(with_code=True).digest([one]) for one in (Document(), os.stat)]
        return [code.digest for code in codes], items

    keys = list_keys()
    with listening(lambda call: None):
        assert list_keys() == keys
