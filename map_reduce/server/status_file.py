"""Publishes a script's jobs in a status file while a dashboard is open.

An embedded node has no socket, so other programs cannot query it. Instead, an open dashboard
periodically touches a file in the user's state folder, and each script that notices this writes the
state of its jobs to a file::

    state folder/scripts/looked-at       touched periodically by the dashboard
                        /host-4711       written by a script every second while a dashboard is open

Without an open dashboard, a script only checks the modification time of one file. The folder and
its files are private to the user. A script that exits while a dashboard is open writes a final
status, which the dashboard deletes after reading it.
"""

from __future__ import annotations

import contextlib
import logging
import os
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec

from map_reduce.messages import (
    GetJob,
    GetNode,
    GetTasks,
    JobStatus,
    JobTasks,
    Message,
    NodeStatus,
    Request,
    WrittenLine,
)
from map_reduce.messages.base import NOT_DECODABLE, msgpack_decoder
from map_reduce.messages.timeouts import STATUS_STALE_S
from map_reduce.scheduling.runner.task_output import PrintedLines
from map_reduce.system.files import replace_file
from map_reduce.system.names import host_name
from map_reduce.util.user_folders import scripts_folder

log = logging.getLogger(__name__)

VIEWER_FILE = "looked-at"
STATUS_INTERVAL_S = 1.0
"""Interval between checks for an open dashboard, and between updates of the status file."""

VIEWER_VALID_S = 6.0
"""How long a dashboard counts as open after it last touched the viewer file."""

JOBS_MAX = 20
"""Maximum number of jobs in a status file. The most recent jobs are included."""

LINES_MAX = 500
LINE_MAX = 1000
CHARACTERS_MAX = 1 << 18
"""Maximum total number of printed characters in a status file.

``LINES_MAX`` limits the number of lines per job, and ``LINE_MAX`` the length of each line.
"""


class ReportedJob(msgspec.Struct, frozen=True, array_like=True):
    """A job's status and tasks in a status file, without its results."""

    status: JobStatus
    tasks: JobTasks | None


class JobPrints(msgspec.Struct, frozen=True, array_like=True):
    """The latest lines printed by a job's tasks. ``before`` counts the earlier lines."""

    job_id: str
    lines: tuple[WrittenLine, ...]
    before: int


class ScriptJobs(msgspec.Struct, frozen=True, array_like=True):
    """The contents of a script's status file.

    Attributes:
        command: the name of the script, without its arguments, or "" if it is unknown.
        prints: the printed lines of each job, including jobs that have been released.
        ended: whether the script has exited.
        written_s: the script's wall-clock time, whose changes show that the script is alive.
    """

    pid: int
    command: str
    node: NodeStatus
    jobs: tuple[ReportedJob, ...]
    prints: tuple[JobPrints, ...] = ()
    ended: bool = False
    written_s: float = 0.0


class StatusFileWriter:
    """Writes this script's status file.

    Args:
        handle: the request handler of the script's embedded node.
        outputs: the lines that the script's tasks have printed.
        folder: returns the folder for status files. It can fail if the user has no home directory.
    """

    def __init__(
        self,
        handle: Callable[[Request], Message],
        outputs: PrintedLines,
        folder: Callable[[], Path] = scripts_folder,
    ) -> None:
        self._handle = handle
        self._outputs = outputs
        self._find_folder = folder
        self._folder: Path | None = None
        self._failed = False
        self._path: Path | None = None
        self._touched_ns = 0
        self._seen_s = -VIEWER_VALID_S

    def step(self) -> None:
        """Update the status file if a dashboard is open."""
        self._write(ended=False)

    def is_watched(self) -> bool:
        """Return whether a dashboard is open."""
        try:
            return self._has_viewer(self._find_folder() / VIEWER_FILE)
        except RuntimeError:
            # The user has no home directory.
            return False

    def _write(self, *, ended: bool) -> None:
        if self._failed:
            return
        try:
            folder = self._folder = self._folder or self._find_folder()
            if self._has_viewer(folder / VIEWER_FILE):
                self._path = self._path or folder / f"{host_name()}-{os.getpid()}"
                # Import this lazily, because few scripts run while a dashboard is open.
                from map_reduce.util.secret_values import mask

                write_private(self._path, mask(msgspec.msgpack.encode(self._collect(ended=ended))))
            else:
                self._remove_file()
        except (OSError, RuntimeError) as error:
            # There is no home directory, the disk is full, or the folder is not writable.
            self._failed = True
            log.info("cannot publish this script's job status for the dashboard: %s", error)

    def close(self) -> None:
        """Write the final status. Call this before the script's node is closed."""
        self._write(ended=True)

    def _remove_file(self) -> None:
        if self._path is not None:
            self._path.unlink(missing_ok=True)
            self._path = None

    def _has_viewer(self, path: Path) -> bool:
        """Return whether a dashboard has touched the viewer file recently.

        This relies on changes of the file's mtime rather than its value, because the folder can be
        on another machine with a different clock.
        """
        try:
            touched_ns = os.stat(path).st_mtime_ns
        except OSError:
            # No dashboard has ever been opened.
            return False
        now_s = time.monotonic()
        if touched_ns != self._touched_ns:
            is_first = not self._touched_ns
            self._touched_ns = touched_ns
            if not is_first or abs(time.time() - touched_ns / 1e9) < VIEWER_VALID_S:
                self._seen_s = now_s
        return now_s - self._seen_s < VIEWER_VALID_S

    def _collect(self, *, ended: bool) -> ScriptJobs:
        node = self._request(GetNode())
        assert isinstance(node, NodeStatus)
        jobs = []
        for line in node.jobs[-JOBS_MAX:]:
            status = self._request(GetJob(line.job_id, tally=True))
            tasks = self._request(GetTasks(line.job_id))
            if isinstance(status, JobStatus):
                status = msgspec.structs.replace(status, parts=())
                jobs.append(ReportedJob(status, tasks if isinstance(tasks, JobTasks) else None))
        prints = tuple(self._iter_printed_lines())
        return ScriptJobs(
            os.getpid(), _program_name(), node, tuple(jobs), prints, ended, time.time()
        )

    def _iter_printed_lines(self) -> Iterator[JobPrints]:
        """Yield each job's latest printed lines, newest job first, up to a total size limit."""
        characters_left = CHARACTERS_MAX
        for job_id, latest, count in self._outputs.latest(JOBS_MAX, LINES_MAX):
            lines: list[WrittenLine] = []
            for line in reversed(latest):
                text = line.text[:LINE_MAX]
                characters_left -= len(text)
                if characters_left < 0:
                    break
                lines.append(msgspec.structs.replace(line, text=text))
            yield JobPrints(job_id, tuple(reversed(lines)), count - len(lines))

    def _request(self, message: Message) -> Message:
        return self._handle(Request("", None, message))


def _program_name() -> str:
    """Return the name of this script or module, or "". Its arguments can contain passwords."""
    main = sys.modules.get("__main__")
    if (spec := getattr(main, "__spec__", None)) is not None:
        return str(spec.name).removesuffix(".__main__")
    return os.path.basename(getattr(main, "__file__", None) or "")


def write_private(path: Path, data: bytes) -> None:
    """Write a file atomically, readable only by the current user. Raises OSError on failure."""
    # Import this lazily, because few scripts write a status file.
    import tempfile

    descriptor, name = tempfile.mkstemp(dir=path.parent, prefix=".")  # mode 600
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
        replace_file(name, path)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(name)
        raise


def read_status_files(folder: Path) -> Iterator[ScriptJobs]:
    """Yield the contents of all scripts' status files.

    This also signals that a dashboard is open, which makes scripts write those files. Call this at
    least every two seconds.

    Raises:
        OSError: the folder is not writable.
    """
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    (folder / VIEWER_FILE).touch(mode=0o600)
    now_s = os.stat(folder / VIEWER_FILE).st_mtime
    for path in sorted(folder.iterdir()):
        if path.name == VIEWER_FILE or path.name.startswith("."):
            continue
        try:
            if now_s - path.stat().st_mtime > STATUS_STALE_S:
                # Delete the stale file. If its script is still running, it will write a new one.
                path.unlink(missing_ok=True)
                continue
            status = msgpack_decoder(ScriptJobs).decode(path.read_bytes())
        except (OSError, *NOT_DECODABLE):
            # The script has just exited, or runs another version of the library.
            continue
        yield status
