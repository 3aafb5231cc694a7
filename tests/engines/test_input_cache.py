"""The files that an engine's workers cache: their boundaries, their keys and their eviction."""

import os
from pathlib import Path

from map_reduce.engines import input_cache
from map_reduce.engines.input_cache import FILE_BYTES_MIN, FILES_MAX, SharedFile, compute_key


def test_least_recently_used_files_are_evicted_unless_in_use(tmp_path, monkeypatch):
    # The clock of a file system is too coarse to order these files.
    monkeypatch.setattr(os.path, "getctime", lambda path: int(Path(path).name))
    (cache := tmp_path / "cache").mkdir()
    for number in range(FILES_MAX + 3):
        (path := tmp_path / str(number)).touch()
        input_cache.add(cache, path.name, path)
        if number != 1:
            path.unlink()
    assert sorted(map(int, os.listdir(cache))) == [1, *range(3, FILES_MAX + 3)]


def test_key_depends_on_contents_of_large_file_or_on_name_if_it_has_gaps(tmp_path):
    (path := tmp_path / "file").write_bytes(bytes(FILE_BYTES_MIN + 1) + b"x")

    def key(name, offset, size_bytes=FILE_BYTES_MIN, has_gaps=False):
        return compute_key(SharedFile(name, path, offset, size_bytes), has_gaps=has_gaps)

    assert key("a", 0) == key("b", 1) != key("a", 2)
    assert key("a", 0, FILE_BYTES_MIN - 1) == ""
    assert key("a", 0, 1, has_gaps=True) != key("b", 0, 1, has_gaps=True)


def test_only_arrays_above_a_third_of_the_file_get_their_own_group(tmp_path, monkeypatch):
    spans = [(3, 5), (6, 9), (10, 41), (42, 72), (73, 90)]
    monkeypatch.setattr(input_cache, "locate_buffers", lambda data: spans)
    (path := tmp_path / "functions").write_bytes(data := bytes(range(90)))
    files = input_cache.split_functions("name", path)
    assert [file.read() for file in files] == [data[:3], data[3:9], data[10:41], data[42:]]
    assert len({file.name for file in files}) == 4
