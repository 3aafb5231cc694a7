"""A growing file is read up to its size at planning time. Other changes raise an error."""

from __future__ import annotations

import gzip
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from reader_helpers import records_of, shrink

from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files import growing_files
from map_reduce.client.inputs.files.text_splits import FilePlan, plan_file_splits, read_file_blocks
from map_reduce.errors import InputChangedError
from map_reduce.files import Files
from map_reduce.server.shared_files import is_same_file_visible


@pytest.fixture
def log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    shrink(monkeypatch, 20, 9)
    path = tmp_path / "access.log"
    path.write_text("GET /page 200\n" * 10)
    return path


def plan_of(path: Path) -> FilePlan:
    return plan_file_splits(describe_input(path), 2)


def lines_of(plan: FilePlan) -> list[str]:
    return [line for _, line in records_of((split, None) for split in plan.splits)]


def test_lines_appended_later_are_read_by_the_next_job(log: Path) -> None:
    plan = plan_of(log)
    assert len(plan.splits) > 3
    with log.open("a") as file:
        file.write("GET /new 200\n" * 9)
    assert all(map(is_same_file_visible, plan.stamps)), "nodes still see the file that was cut"
    assert lines_of(plan) == ["GET /page 200"] * 10
    assert len(lines_of(plan_of(log))) == 19


def test_compressed_log_can_grow_after_planning(log: Path) -> None:
    log.write_bytes(gzip.compress(b"one\n"))
    plan = plan_of(log)
    with log.open("ab") as file:
        file.write(gzip.compress(b"two\n"))
    assert lines_of(plan) == ["one"]
    assert lines_of(plan_of(log)) == ["one", "two"]


def truncated(log: Path) -> None:
    os.truncate(log, 20)


def replaced(log: Path) -> None:
    log.rename(log.with_suffix(".1"))
    log.write_text("GET /page 200\n" * 20)


def written_anew(log: Path) -> None:
    log.write_text("GET /other 200\n" * 20)


def touched(log: Path) -> None:
    os.utime(log, ns=(0, 1))


@pytest.mark.parametrize(
    ("change", "says"),
    [
        (truncated, "it had 140 bytes and now has 20"),
        (replaced, "replaced by another file"),
        (written_anew, "it was rewritten"),
        (touched, "its content was changed"),
    ],
)
@pytest.mark.parametrize("during", [False, True])
def test_file_modified_after_planning_is_named_in_the_error(
    log: Path, change: Callable[[Path], None], says: str, during: bool
) -> None:
    [last] = plan_of(log).splits[-1:]
    records = records_of([(last, None)])
    if during:
        next(records)
        if change is replaced:
            # Replacing the file does not affect a reader that already has it open.
            change(log)
            assert list(records) == []
            return
    change(log)
    with pytest.raises(InputChangedError, match=f"{log} (has changed .*{says}|became shorter)"):
        list(records)


def test_partially_written_line_is_read_once_complete(
    log: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Most programs buffer their writes, so a growing file often ends in the middle of a line."""
    log.write_text("GET /page 200\nGET /pa")
    real = growing_files.os.fstat
    looks = []

    def growing_fstat(file: int) -> os.stat_result:
        status = real(file)
        looks.append(status.st_size)
        if len(looks) == 1:
            with log.open("a") as more:
                more.write("ge 200\nGET /pag")
        return status

    monkeypatch.setattr(growing_files.os, "fstat", growing_fstat)
    plan = plan_of(log)
    monkeypatch.undo()
    assert lines_of(plan) == ["GET /page 200"] * 2


@pytest.mark.skipif(sys.platform != "linux", reason="needs leases")
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le"])
def test_unfinished_line_of_another_process_is_deferred_to_next_job(
    log: Path, encoding: str
) -> None:
    files = Files(log, encoding=encoding)
    log.write_bytes("GET /page 200\nGET /pa".encode(encoding))
    command = ["sh", "-c", 'exec 3>>"$0"; echo ready; read x', log]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as writer:
        assert writer.stdout is not None
        assert writer.stdout.readline() == b"ready\n"
        plan = plan_file_splits(describe_input(files), 2)  # type: ignore[arg-type]
        writer.communicate(b"\n")
    assert lines_of(plan) == ["GET /page 200"]
    with log.open("ab") as file:
        file.write("ge 200\n".encode(encoding))
        assert lines_of(plan) == ["GET /page 200"]
        file.write("GET".encode(encoding))
        file.flush()
        plan = plan_file_splits(describe_input(files), 2)  # type: ignore[arg-type]
    assert lines_of(plan) == ["GET /page 200", "GET /page 200", "GET"], "it is our own"


def test_last_line_of_idle_file_needs_no_newline(log: Path) -> None:
    log.write_text("one\ntwo")
    assert lines_of(plan_of(log)) == ["one", "two"]
    assert [block.data for block in read_file_blocks(describe_input(log), 2)] == [b"one\n", b"two"]  # type: ignore[union-attr]
