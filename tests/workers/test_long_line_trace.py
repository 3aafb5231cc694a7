"""How a crash report names a line that is too long to be read."""

import pytest

from map_reduce import ServerInterface
from map_reduce.execution.inputs import text_batches
from map_reduce.execution.tracking.progress import READ_PHASE
from map_reduce.readers import split_reader
from map_reduce.util.running_task import RunningTask
from map_reduce.workers.crashes import AttemptPosition
from map_reduce.workers.trace_file import TraceEntry


@pytest.mark.parametrize("length", [10, 10_000])
def test_only_long_line_is_traced_while_it_is_read(tmp_path, monkeypatch, length):
    traced = []
    task = RunningTask()
    task.trace_reading = lambda describe: traced.append(describe().partition(",")[0])
    monkeypatch.setattr(text_batches, "running_task", lambda: task)
    monkeypatch.setattr(text_batches, "LONG_RECORD_BYTES", 2000)
    monkeypatch.setattr(split_reader, "CHUNK_BYTES", 500)
    path = tmp_path / "lines.txt"
    path.write_text("short\n" * 1000 + "x" * length + "\nlast\n")
    with ServerInterface("inline", quiet=True) as server:
        assert max(server.read(str(path)).map(len).collect()) == length
    assert set(traced) == ({f"line 1001 of {path.as_posix()}"} if length > 2000 else set())


def test_line_that_is_being_read_is_named_but_not_skipped():
    position = AttemptPosition(TraceEntry(READ_PHASE, -1, 0.0, "line 3 of a.txt", ""))
    assert position.describe() == "while reading line 3 of a.txt"
    assert position.suspect("killed", "WorkerDiedError", sure=False) is None
