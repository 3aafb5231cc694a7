"""A moved file of ``WholeFiles`` is not mapped again, unless a function gets its path."""

import shutil
import uuid

import pytest

from map_reduce import Cache, Options, ServerInterface, WholeFiles, origin
from map_reduce.client.inputs.splitter import FileReaders, InputSplitter

pytestmark = pytest.mark.long


def draw(text):
    return text, uuid.uuid4().hex


def draw_with_origin(text):
    return origin().file, uuid.uuid4().hex


def key_by_path(path, text):
    return [(path, text)]


@pytest.fixture(scope="module")
def server():
    with ServerInterface("embedded") as server:
        yield server


@pytest.fixture
def options():
    return Options(cache=Cache(values=uuid.uuid4().hex))


@pytest.fixture(params=["read by nodes", "uploaded"])
def folder(tmp_path, request, monkeypatch):
    if request.param == "uploaded":
        monkeypatch.setattr(InputSplitter, "_find_readers", lambda *_: FileReaders())
    folder = tmp_path / "first"
    folder.mkdir()
    for name in "ab":
        (folder / f"{name}.txt").write_text(name)
    return folder


@pytest.fixture
def run(server, options):
    def run(folder, function=draw, **arguments):
        files = WholeFiles(folder / "*.txt", **arguments)
        return server.read(files, options=options).map(function).collect()

    return run


@pytest.mark.parametrize("binary", [False, True])
def test_moved_and_renamed_files_keep_their_results(run, folder, binary):
    first = run(folder, binary=binary)
    moved = folder.rename(folder.with_name("second"))
    (moved / "a.txt").rename(moved / "c.txt")
    assert run(moved, binary=binary) == first[::-1]


def test_other_contents_or_another_format_are_mapped_again(run, folder):
    first = run(folder)
    (folder / "a.txt").write_text("edited")
    edited, kept = run(folder)
    assert (edited[0], kept) == ("edited", first[1])
    assert [data for data, _ in run(folder, binary=True)] == [b"edited", b"b"]


def test_origin_is_fresh_after_a_move(run, folder):
    assert run(folder, draw_with_origin) == run(folder, draw_with_origin)
    moved = folder.rename(folder.with_name("second"))
    paths = [path for path, _ in run(moved, draw_with_origin)]
    assert paths == [str(moved / "a.txt"), str(moved / "b.txt")]


def test_startup_gets_the_new_path_after_a_move(server, options, folder):
    for name in "second", "third":
        folder = folder.rename(folder.with_name(name))
        files = WholeFiles(folder / "a.txt")
        job = server.startup(files, key_by_path, lambda _, texts: texts, options=options)
        assert dict(job.result()) == {str(folder / "a.txt"): ["a"]}


def test_equal_files_keep_their_own_results(run, folder):
    (folder / "b.txt").write_text("a")
    first = run(folder)
    assert first[0] != first[1]
    assert run(folder) == first
    (folder / "a.txt").unlink()
    assert run(folder) == first[1:]


def test_file_keeps_its_result_when_it_gets_a_copy(run, folder):
    first = run(folder)
    (folder / "c.txt").write_text("a")
    assert run(folder)[:2] == first


def test_copies_of_a_file_get_their_own_results(run, folder):
    first = run(folder)
    copy = shutil.copytree(folder, folder.with_name("copy"))
    assert {*run(copy)}.isdisjoint(first)
    assert run(folder) == first


def test_moved_file_and_its_restored_original_do_not_share_a_result(run, folder):
    first = run(folder)
    moved = folder.rename(folder.with_name("moved"))
    assert run(moved) == first
    shutil.copytree(moved, folder)
    assert {*run(moved)}.isdisjoint(first)
    assert run(folder) == first
