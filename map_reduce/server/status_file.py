"""Publishes the jobs of a script in a file, while a dashboard is open.

A script's own node has no socket, so other programs cannot ask it. Instead, an open dashboard
touches a file in the user's state folder again and again, and each script that notices this writes
down the state of its jobs::

    state folder/scripts/looked-at       touched by the dashboard, again and again
                        /host-4711       written by a script each second, as long as that goes on

Without an open dashboard, a script only checks the time of one file. The folder and its files
belong to this user alone. A script that ends while a dashboard is open leaves a last description,
and the dashboard deletes it after reading.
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
from map_reduce.messages.timeouts import SHOWN_S_MAX
from map_reduce.scheduling.runner.task_output import PrintedLines
from map_reduce.system.files import replace_file
from map_reduce.system.names import host_name
from map_reduce.util.redaction import redact_arguments
from map_reduce.util.user_folders import scripts_folder

log = logging.getLogger(__name__)

VIEWER_FILE = "looked-at"
STATUS_INTERVAL_S = 1.0
"""Pause between two checks for an open dashboard, and between two descriptions."""

VIEWER_VALID_S = 6.0
"""A dashboard counts as open for this long after it has touched the file."""

SHELL_SAFE = frozenset(
    character
    for character in map(chr, range(128))
    if character.isalnum() or character in "@%+=:,./-_"
)
"""Words of these characters need no quotes in a shell."""

COMMAND_MAX = 2000
JOBS_MAX = 20
"""The latest jobs of a script."""

LINES_MAX = 500
LINE_MAX = 1000
CHARACTERS_MAX = 1 << 18
"""Limits for printed lines: latest lines of each job, characters of a line, and of all lines."""


class ReportedJob(msgspec.Struct, frozen=True, array_like=True):
    """A job, without its results."""

    status: JobStatus
    tasks: JobTasks | None


class JobPrints(msgspec.Struct, frozen=True, array_like=True):
    """The latest lines that a job's tasks have printed, after ``before`` earlier ones."""

    job_id: str
    lines: tuple[WrittenLine, ...]
    before: int


class ScriptJobs(msgspec.Struct, frozen=True, array_like=True):
    """The contents of a script's status file. ``command`` starts the script again, if it is known.
    ``prints`` also has released jobs. ``ended``: the script has ended."""

    pid: int
    command: str
    node: NodeStatus
    jobs: tuple[ReportedJob, ...]
    prints: tuple[JobPrints, ...] = ()
    ended: bool = False


class StatusFileWriter:
    """Writes the status file of this script.

    Args:
        handle: the function with which the script's node answers requests.
        outputs: the lines that its tasks have printed.
        folder: returns the folder for the descriptions; can fail if a user has no home.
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
        """Write the description if a dashboard is open."""
        self._write(ended=False)

    def is_watched(self) -> bool:
        """Whether a dashboard is open."""
        try:
            return self._has_viewer(self._find_folder() / VIEWER_FILE)
        except RuntimeError:  # no home
            return False

    def _write(self, *, ended: bool) -> None:
        if self._failed:
            return
        try:
            folder = self._folder = self._folder or self._find_folder()
            if self._has_viewer(folder / VIEWER_FILE):
                self._path = self._path or folder / f"{host_name()}-{os.getpid()}"
                from map_reduce.util.secret_values import mask  # late: few scripts are watched

                write_private(self._path, mask(msgspec.msgpack.encode(self._collect(ended=ended))))
            else:
                self._remove_file()
        except (OSError, RuntimeError) as error:  # no home, a full disk, or no permission to write
            self._failed = True
            log.info("the jobs of this script cannot be shown to other programs: %s", error)

    def close(self) -> None:
        """Write the last description. Call this while the script's node still answers."""
        self._write(ended=True)

    def _remove_file(self) -> None:
        if self._path is not None:
            self._path.unlink(missing_ok=True)
            self._path = None

    def _has_viewer(self, path: Path) -> bool:
        """Whether a dashboard is open. Only changes of the file's time count: the folder can be on
        another machine with another clock."""
        try:
            touched_ns = os.stat(path).st_mtime_ns
        except OSError:  # no dashboard was ever open
            return False
        now_s = time.monotonic()
        if touched_ns != self._touched_ns:
            is_first = not self._touched_ns
            self._touched_ns = touched_ns
            if not is_first or abs(time.time() - touched_ns / 1e9) < VIEWER_VALID_S:
                self._seen_s = now_s
        return now_s - self._seen_s < VIEWER_VALID_S

    def _collect(self, *, ended: bool) -> ScriptJobs:
        node = self._ask(GetNode())
        assert isinstance(node, NodeStatus)
        jobs = []
        for line in node.jobs[-JOBS_MAX:]:
            status = self._ask(GetJob(line.job_id, tally=True))
            tasks = self._ask(GetTasks(line.job_id))
            if isinstance(status, JobStatus):
                status = msgspec.structs.replace(status, parts=())
                jobs.append(ReportedJob(status, tasks if isinstance(tasks, JobTasks) else None))
        prints = tuple(self._prints())
        return ScriptJobs(os.getpid(), current_command(), node, tuple(jobs), prints, ended)

    def _prints(self) -> Iterator[JobPrints]:
        """Yield the printed lines, the latest job first, so that it gets most of the space."""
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

    def _ask(self, message: Message) -> Message:
        return self._handle(Request("", None, message))


def current_command() -> str:
    """Return the command that started this process, for a shell; "" if it is long, or would not
    start it again."""
    main = getattr(sys.modules.get("__main__"), "__spec__", None)
    script = sys.argv[0] if sys.argv else ""
    command = ""
    if Path(script).name == "map-reduce" or (main is not None and main.parent == "map_reduce"):
        command = _shell_command(["map-reduce", *sys.argv[1:]])
    elif main is None and script.endswith(".py"):
        command = _shell_command(["python", *sys.argv])
    return command if len(command) <= COMMAND_MAX else ""


def _shell_command(words: list[str]) -> str:
    """Return these words as a command, without secrets."""
    words = redact_arguments(words)
    if all(words) and SHELL_SAFE.issuperset("".join(words)):
        return " ".join(words)
    import shlex  # late: few commands need it

    return shlex.join(words)


def write_private(path: Path, data: bytes) -> None:
    """Write a file in one step, readable only by this user. Raises OSError."""
    import tempfile  # late, too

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
    """Yield the status of each script that has noticed an open dashboard. Call this again at least
    every other second.

    Raises:
        OSError: the folder cannot be written to.
    """
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    (folder / VIEWER_FILE).touch(mode=0o600)
    now_s = os.stat(folder / VIEWER_FILE).st_mtime
    for path in sorted(folder.iterdir()):
        if path.name == VIEWER_FILE or path.name.startswith("."):
            continue
        try:
            if now_s - path.stat().st_mtime > SHOWN_S_MAX:
                path.unlink(missing_ok=True)  # a live script writes it again
                continue
            status = msgpack_decoder(ScriptJobs).decode(path.read_bytes())
        except (OSError, *NOT_DECODABLE):
            continue  # the script has just ended, or has another version
        yield status
