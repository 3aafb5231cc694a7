"""A script writes its jobs' status to a private file, but only while a dashboard is open."""

from __future__ import annotations

import os
import stat
import time
from pathlib import Path

import msgspec
import pytest
from message_samples import sample
from msgspec.structs import replace

from map_reduce import ServerInterface
from map_reduce.client.dashboard.script_source import ScriptSource
from map_reduce.errors import JobLostError
from map_reduce.messages import (
    GetJob,
    GetNode,
    GetTasks,
    JobStatus,
    JobTasks,
    Message,
    NodeStatus,
    Progress,
    Request,
    WrittenLine,
)
from map_reduce.messages.timeouts import STATUS_STALE_S
from map_reduce.scheduling.runner.task_output import PrintedLines
from map_reduce.server.status_file import (
    LINES_MAX,
    VIEWER_FILE,
    VIEWER_VALID_S,
    StatusFileWriter,
    read_status_files,
)
from map_reduce.util.user_folders import scripts_folder

JOB = "0" * 64


def answer(request: Request) -> Message:
    """Respond to status requests like a node with one job."""
    kind = {GetNode: NodeStatus, GetJob: JobStatus, GetTasks: JobTasks}[type(request.body)]
    status_file = sample(kind)
    if isinstance(status_file, NodeStatus):
        line = msgspec.structs.replace(status_file.jobs[0], job_id=JOB)
        return msgspec.structs.replace(status_file, jobs=(line,))
    return msgspec.structs.replace(status_file, job_id=JOB)


def printed() -> PrintedLines:
    """Return sample task output for the fake job."""
    outputs = PrintedLines()
    lines = [WrittenLine("map", 0, 0, 0, n, 0.0, f"<b>{n}", True) for n in range(LINES_MAX + 9)]
    outputs.add(JOB, lines)
    return outputs


def files(folder: Path) -> list[str]:
    return [path.name for path in folder.iterdir() if path.name != VIEWER_FILE]


def test_nothing_is_written_without_a_dashboard(tmp_path: Path) -> None:
    showing = StatusFileWriter(answer, printed(), lambda: tmp_path)
    showing.step()
    assert files(tmp_path) == []
    (tmp_path / VIEWER_FILE).touch()
    # The last dashboard visit was long ago.
    os.utime(tmp_path / VIEWER_FILE, (0, 0))
    showing.step()
    assert files(tmp_path) == []


def test_viewer_sees_job_status_without_results(tmp_path: Path) -> None:
    showing = StatusFileWriter(answer, printed(), lambda: tmp_path)
    assert list(read_status_files(tmp_path)) == []
    showing.step()
    (script,) = read_status_files(tmp_path)
    (job,) = script.jobs
    assert (script.pid, job.status.job_id, job.status.parts) == (os.getpid(), JOB, ())
    (name,) = files(tmp_path)
    assert stat.S_IMODE((tmp_path / name).stat().st_mode) == 0o600
    os.utime(tmp_path / VIEWER_FILE, (0, 0))
    showing._seen_s -= VIEWER_VALID_S
    showing._touched_ns = 0
    showing.step()
    assert files(tmp_path) == [], "nobody looks any more"


def test_dead_scripts_status_file_is_removed(tmp_path: Path) -> None:
    left, damaged = tmp_path / "host-1", tmp_path / "host-2"
    left.write_bytes(b"")
    os.utime(left, (left.stat().st_mtime - STATUS_STALE_S - 1,) * 2)
    damaged.write_bytes(b"\xff")
    assert list(read_status_files(tmp_path)) == []
    assert files(tmp_path) == ["host-2"]


def test_a_missing_home_folder_is_looked_up_only_once() -> None:
    tries = []

    def no_home() -> Path:
        tries.append(1)
        raise RuntimeError("Could not determine home directory.")

    showing = StatusFileWriter(answer, printed(), no_home)
    showing.step()
    showing.step()
    assert len(tries) == 1


def test_dashboard_shows_jobs_of_scripts_without_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Hide the jobs of other tests.
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    shown = ScriptSource(None)
    assert shown.get_data("jobs")["jobs"] == []
    showing = StatusFileWriter(answer, printed(), scripts_folder)
    showing.step()
    status_file = shown.get_data("jobs")
    assert [job["id"] for job in status_file["jobs"]] == [JOB]
    assert status_file["scripts"] == 1
    assert shown.get_data(f"job/{JOB}")["id"] == JOB
    showing.close()
    assert shown.get_data(f"job/{JOB}")["id"] == JOB, "it is shown as it was last"
    assert shown.get_data("jobs")["scripts"] == 0
    prints = shown.get_data(f"prints/{JOB}")
    assert prints["lines"][-1] == ("map 0", "", f"<b>{LINES_MAX + 8}")
    assert (len(prints["lines"]), prints["before"]) == (LINES_MAX, 9)
    for kind in ("job", "prints"):
        with pytest.raises(JobLostError):
            shown.get_data(f"{kind}/{'1' * 64}")
    with pytest.raises(KeyError):
        shown.get_data("secrets")


def test_job_of_silent_script_is_shown_as_ended_until_it_writes_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def answer_as_running(request: Request) -> Message:
        reply = answer(request)
        if isinstance(reply, NodeStatus):
            return replace(reply, jobs=(replace(reply.jobs[0], progress=Progress("map")),))
        is_status = isinstance(reply, JobStatus)
        return replace(reply, progress=Progress("map"), failure=None) if is_status else reply

    def get_states(after_s: float) -> tuple[str, str]:
        times.append(times[-1] + after_s)
        [entry] = shown.get_data("jobs")["jobs"]
        return entry["state"], shown.get_data(f"job/{JOB}")["state"]

    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    times = [0.0]
    shown = ScriptSource(None, lambda: times[-1])
    shown.get_data("jobs")
    writer = StatusFileWriter(answer_as_running, printed(), scripts_folder)
    writer.step()
    assert get_states(1) == ("map", "map")
    # Scripts write nothing while no page is open.
    assert get_states(600) == ("map", "map")
    assert [get_states(1) for _ in range(10)][-1] == ("cancelled", "cancelled")
    assert "script has ended" in shown.get_data(f"job/{JOB}")["failure"]["what"]
    monkeypatch.setattr(time, "time", lambda: 1.0)
    writer.step()
    assert get_states(1) == ("map", "map")


@pytest.mark.long
def test_short_script_leaves_status_file_for_open_dashboard(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    folder = scripts_folder()
    # Reading the status files marks the dashboard as open.
    assert not [*read_status_files(folder)]
    with ServerInterface(quiet=True, slots=1) as server:
        job = server.startup(["a b"], lambda n, text: [(text, n)], lambda text, numbers: numbers)
        assert job.result(60) == {"a b": [0]}
    (status_file,) = read_status_files(folder)
    assert (status_file.pid, status_file.ended) == (os.getpid(), True)
