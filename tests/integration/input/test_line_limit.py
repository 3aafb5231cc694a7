"""A line that is too long is an error that names it, in every kind of text file."""

import gzip

import pytest

from map_reduce import Csv, Files, JsonArray, JsonLines, Options, WholeFiles
from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files.text_splits import (
    plan_file_splits,
    read_file_blocks,
    read_split_blocks,
)
from map_reduce.errors import InputUnreadableError, MapReduceError
from map_reduce.readers.text import line_endings

LIMIT = 1 << 20


@pytest.fixture
def write(tmp_path, monkeypatch):
    monkeypatch.setattr(line_endings, "LINE_BYTES_MAX", LIMIT)

    def write(length, pack=bytes, before=b'"a"\n\n'):
        (tmp_path / "a").write_bytes(pack(before + b'"' + b"x" * (length - 3) + b'"\n"b"\n'))
        return tmp_path / "a"

    return write


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
@pytest.mark.parametrize("kind", [Files, Csv, JsonLines])
def test_line_at_the_limit_is_named_in_tasks_and_in_the_script(inline_server, write, kind, pack):
    assert inline_server.read(kind(write(LIMIT - 1, pack))).count() >= 2
    files = kind(write(LIMIT, pack))
    with pytest.raises(InputUnreadableError, match=r"line 3 of .* limit of 1 MiB") as caught:
        inline_server.read(files).count()
    assert "failed attempts" not in str(caught.value)
    with pytest.raises(InputUnreadableError, match="line 3 of"):
        [*read_file_blocks(describe_input(files), 1, 1 << 16)]


def test_line_is_named_in_a_split_whose_lines_were_not_counted(write):
    files = describe_input(Files(write(LIMIT, before=(b"y" * 999 + b"\n") * 4000)))
    _, *later = plan_file_splits(files, 2, numbered=False).splits
    with pytest.raises(InputUnreadableError, match="line 4001 of"):
        [block for split in later for block in read_split_blocks(split, 1 << 16)]


@pytest.mark.long
def test_json_arrays_and_whole_files_have_no_line_limit(inline_server, write):
    path = write(LIMIT)
    path.write_text("[" + "1000000," * LIMIT + "1]")
    assert inline_server.read(JsonArray(path)).count() == LIMIT + 1
    assert inline_server.read(WholeFiles(path)).count() == 1


@pytest.mark.long
@pytest.mark.linux
def test_line_beyond_the_memory_limit_is_named(worker_server, tmp_path):
    megabyte = gzip.compress(b"a" * 2**20)
    (path := tmp_path / "a.gz").write_bytes(gzip.compress(b"1\n2\n") + megabyte * 200)
    lines = worker_server.read(Files(path), options=Options(memory_mb_max=150))
    with pytest.raises(MapReduceError, match="line 3 of"):
        lines.map(len).count()
