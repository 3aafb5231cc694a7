"""Pipes are read only once, and their data is stored for later reads."""

from __future__ import annotations

import gzip
import os
import tarfile
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files.text_splits import TextBlock, read_file_blocks
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.client.inputs.sampling.costs import sample_inputs
from map_reduce.errors import InputTypeError, InputUnreadableError
from map_reduce.files import Files
from map_reduce.messages import UnreadFile


@pytest.fixture
def pipe(tmp_path: Path) -> Iterator[Path]:
    """A named pipe that delivers the contents of the file "text" once."""
    path = tmp_path / "pipe"
    os.mkfifo(path)

    def write() -> None:
        with open(path, "wb") as file:
            file.write((tmp_path / "text").read_bytes())

    writer = threading.Thread(target=write)
    writer.start()
    yield path
    writer.join()


def test_pipe_is_read_alongside_files_but_cannot_be_sampled(tmp_path: Path, pipe: Path) -> None:
    (tmp_path / "text").write_bytes("größe\r\n2\r\n".encode("utf-16"))
    (tmp_path / "file").write_text("3\n")
    source = describe_input(Files(tmp_path / "file", pipe))
    assert isinstance(source, FileInput)
    with pytest.raises(InputTypeError, match=f"a sample from the pipe {pipe}"):
        sample_inputs([source], 1.0, 2, 100)
    found = [block for block in read_file_blocks(source, 2) if isinstance(block, TextBlock)]
    assert [(block.path, [record[:2] for record in block.records(99)]) for block in found] == [
        (str(tmp_path / "file"), [(0, "3")]),
        (str(pipe), [(0, "größe"), (1, "2")]),
    ]


def test_zip_archive_in_a_pipe_is_rejected(tmp_path: Path, pipe: Path) -> None:
    (tmp_path / "text").write_bytes(b"PK\3\4")
    with pytest.raises(
        InputUnreadableError, match="a zip archive inside another archive or in a pipe"
    ):
        list(read_file_blocks(describe_input(Files(pipe)), 2))  # type: ignore[arg-type]


def test_corrupt_member_of_piped_tar_does_not_affect_other_members(
    tmp_path: Path, pipe: Path
) -> None:
    with tarfile.open(tmp_path / "text", "w") as archive:
        for name in ("one", "two", "three"):
            packed = gzip.compress(name.encode())
            (tmp_path / name).write_bytes(packed[:-4] if name == "two" else packed)
            archive.add(tmp_path / name, name)
    source = describe_input(Files(pipe), skip_unreadable=True)
    one, two, three = read_file_blocks(source, 2)  # type: ignore[arg-type]
    assert isinstance(one, TextBlock)
    assert isinstance(two, UnreadFile)
    assert isinstance(three, TextBlock)
    assert (one.data, two.path, three.data) == (b"one", f"{pipe}/two", b"three")


@pytest.mark.skipif(not Path("/proc/version").exists(), reason="only Linux has it")
def test_a_virtual_file_without_a_size_is_read() -> None:
    [block] = read_file_blocks(describe_input("/proc/version"), 2)  # type: ignore[arg-type]
    assert isinstance(block, TextBlock)
    assert block.data.startswith(b"Linux version")
