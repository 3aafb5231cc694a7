"""Connects a node with one of its worker processes."""

from __future__ import annotations

import contextlib
import logging
import os
from collections import deque
from collections.abc import Callable
from pathlib import Path

from map_reduce.errors import ProtocolError
from map_reduce.system import processes
from map_reduce.system.files import remove_tree
from map_reduce.workers.capture import stdout_path
from map_reduce.workers.exit_status import describe_exit, describe_oom_kill
from map_reduce.workers.frames import (
    CleanUp,
    CleanUpFailed,
    FromWorker,
    Imported,
    Ready,
    Recall,
    Recalled,
    RestartTimeout,
    SetUpBegan,
    SetUpEnded,
    ToWorker,
    encode_frame,
    node_frame_reader,
)
from map_reduce.workers.interface import Assignment, JobKey
from map_reduce.workers.pool.forkserver_client import ERROR_BYTES_MAX
from map_reduce.workers.pool.interpreter_process import InterpreterProcess
from map_reduce.workers.pool.output_reader import OutputReader
from map_reduce.workers.pool.spawner import WorkerSpawner
from map_reduce.workers.process import until_hangup

log = logging.getLogger(__name__)

SET_UP_GRACE_S = 2.0
"""A process gets this long to report by itself, with a traceback, that a set-up is overdue."""

END_WAIT_S = 0.5
REAP_WAIT_S = 5.0
UNKNOWN_EXIT = "ended; its exit status is unknown, because its parent process also exited"


class WorkerHandle:
    """The node's handle of one worker process.

    Args:
        imports, is_spare: see :meth:`WorkerSpawner.start`.

    Raises:
        OSError: the process cannot be started.
    """

    def __init__(
        self, spawner: WorkerSpawner, imports: bytes | None = b"", *, is_spare: bool = False
    ) -> None:
        self.job: JobKey | None = None
        """The job whose functions it runs: that of its first attempt."""
        self.job_is_over = False
        """Whether that job is over. Guarded by the pool's lock."""
        self.number = 0
        """Once it has a job, the lowest number from 1 that no other living worker had then."""
        self.threads = 0
        self.gpus: tuple[str, ...] = ()
        self.holds_values = False
        """Whether a ``per_worker`` function was called in it."""
        self.set_ups: dict[int, tuple[float, SetUpBegan]] = {}
        """The calls of such functions that are under way, each with its deadline."""
        self.set_up_ended_s = 0.0
        self._needs_clean_up = False
        self.pass_on_rest: Callable[[], None] = lambda: None
        """Called when it has ended, while ``output`` can still be read."""
        self.idle_since_s = 0.0
        self.ready = False
        self.attempts = 0
        self.was_fast = False  # whether the last attempt was short
        self.recalling = False
        """Whether it was asked to give back an attempt, and its answer has not been read."""
        self.inbox: deque[FromWorker] = deque()
        self.closed = False
        """Whether the process has closed its end of the connection. It has ended, or is lost."""
        self.killed = False
        """Whether another party has killed it: the kernel, when memory ran out, or a user."""
        self._spawner = spawner
        self._folder: Path | None = None
        self._fault = ""
        self._reader = node_frame_reader()
        self._outgoing = bytearray()
        spawner.launch.restore_scratch()
        with contextlib.ExitStack() as undo, contextlib.ExitStack() as child_ends:
            path = spawner.launch.scratch / os.urandom(8).hex()
            self._output_file = processes.create_output(path)
            undo.callback(os.close, self._output_file)
            errors = processes.open_output(path)
            child_ends.callback(os.close, errors)
            self.socket, child_end = processes.socket_pair()
            undo.callback(self.socket.close)
            child_ends.callback(child_end.close)
            self._lifeline = lifeline = processes.Lifeline()
            child_ends.callback(lifeline.close_child_end)
            undo.callback(lifeline.close)
            self._process = spawner.start(child_end, lifeline, errors, imports, is_spare=is_spare)
            undo.pop_all()
        self.socket.setblocking(False)
        self.output = OutputReader(self._output_file)

    @property
    def pid(self) -> int:
        """The process id; 0 if it has none yet."""
        return self._process.pid

    @property
    def awaits_packages(self) -> bool:
        """Whether it starts only when packages are imported."""
        return self._process.awaits_packages

    def would_delay(self, job: JobKey) -> bool:
        """Whether a new interpreter would be ready sooner for the job: this one is still importing
        packages, of which the job names none."""
        process = self._process
        if not isinstance(process, InterpreterProcess) or not process.packages:
            return False
        return self.is_alive() and not self.ready and not process.has_any(job.imports)

    def is_fresh_for(self, job: JobKey) -> bool:
        """Whether a process started now for the job would inherit the same state."""
        return self._spawner.is_fresh(self._process, job)

    def belongs_to(self, job_id: str) -> bool:
        return self.job is not None and self.job.job_id == job_id

    def folder_for(self, task: Assignment) -> Path:
        """The process's own folder, named by its first attempt. Creating a folder for each attempt
        would take longer than a small attempt itself."""
        if self._folder is None:
            launch = self._spawner.launch
            launch.restore_scratch()
            folder = task.folder(launch.scratch)
            folder.mkdir()
            self._folder = folder
            self.output.create_stdout(folder)
            if launch.user is not None:
                launch.user.give(stdout_path(folder))
                launch.user.give(folder)
        return self._folder

    def send(self, message: ToWorker) -> None:
        """Send as much as possible at once. :meth:`pump` sends the rest.

        Raises:
            ProtocolError: the message is too long.
        """
        self._outgoing += encode_frame(message)
        self.recalling = self.recalling or isinstance(message, Recall)
        self._send_more()

    @property
    def sending(self) -> bool:
        """Whether a part of the messages still waits for room in the socket."""
        return bool(self._outgoing)

    def pump(self) -> bool:
        """Send and receive as much as possible without waiting. Returns whether anything was
        received.

        Messages are added to ``inbox``, except those that only set attributes or are logged, and
        Imported, which is for the next fork server. If a process sends an invalid message, it is
        treated as if it had closed its connection.
        """
        self._send_more()
        try:
            if not self._reader.receive(self.socket):
                self.closed = True
                self._fault = "closed its connection to the node, and was stopped"
            messages = list(self._reader.messages())
        except BlockingIOError:
            return False
        except ProtocolError as error:
            self.closed = True
            self._fault = f"sent an invalid message, and was stopped: {error}"
            return False
        for message in messages:
            if isinstance(message, Ready):
                self.ready = True
                self.output.skip()
                self._process.note_ready()
            elif isinstance(message, Imported):
                if self.job is not None:
                    self._spawner.learn(self.job, message)
            elif isinstance(message, RestartTimeout):
                self.set_up_ended_s = processes.awake_s() + message.delay_s
            elif isinstance(message, SetUpBegan):
                self.holds_values = True
                deadline_s = processes.awake_s() + message.timeout_s + SET_UP_GRACE_S
                self.set_ups[message.number] = deadline_s, message
            elif isinstance(message, SetUpEnded):
                self.set_ups.pop(message.number, None)
                self.set_up_ended_s = processes.awake_s()
                self._needs_clean_up |= message.needs_clean_up
            elif isinstance(message, CleanUpFailed):
                log.warning("%s", message.text)
            else:
                self.inbox.append(message)
        return True

    @property
    def needs_clean_up(self) -> bool:
        """Whether it must be asked to clean up before it is killed."""
        return self._needs_clean_up and not self.closed

    def begin_clean_up(self) -> None:
        """Ask the process to clean up and end. :meth:`end` must still be called."""
        self.send(CleanUp())

    def is_alive(self) -> bool:
        """Whether an idle process can still take an attempt, as far as is known."""
        while not self.closed and self.pump():
            pass
        while self.inbox:  # at most the answer to a question during its last attempt
            if isinstance(self.inbox.popleft(), Recalled):
                self.recalling = False
        return not self.closed

    def _send_more(self) -> None:
        try:
            while self._outgoing:
                del self._outgoing[: self.socket.send(self._outgoing)]
        except BlockingIOError:
            return
        except ConnectionError:
            # Its last messages still have to be received, and then its end.
            self._outgoing.clear()

    def kill(self) -> None:
        """Kill the process and its group. :meth:`end` must still be called."""
        self._process.kill()

    def end(self) -> str:
        """Kill and reap the process and its group, delete its attempts' files, and close its
        descriptors.

        Returns how it has ended, in words.
        """
        process = self._process
        by_itself = self.closed and process.has_ended(END_WAIT_S)
        process.kill()
        self._lifeline.close()
        status = process.reap(REAP_WAIT_S)
        if status is None and process.pid:
            self._await_hangup()
        self._spawner.release_process(process)
        self.socket.close()
        try:
            self.pass_on_rest()
        except Exception:
            log.exception("the last log records of worker process %d were lost", process.pid)
        os.close(self._output_file)
        self.output.close()
        if self._folder is not None:
            remove_tree(self._folder)
        if by_itself and status is not None:
            self.killed = processes.was_killed(status)
            if process.oom_kill:
                return describe_oom_kill(*process.oom_kill)
            return describe_exit(status)
        if self.closed and status is None:
            return UNKNOWN_EXIT
        return self._fault or "stopped by its node"

    def _await_hangup(self) -> None:
        """Wait until the process closes its end of the connection, as its exit is not reported."""
        with contextlib.suppress(OSError):  # also if it takes too long
            deque(until_hangup(self.socket, END_WAIT_S), maxlen=0)

    def disown(self) -> None:
        """In a forked copy of this process: close all connections to the worker process. If it
        still runs when its node has ended, it then kills itself."""
        self.socket.close()
        self._lifeline.close()
        os.close(self._output_file)
        self.output.close()
        self._process.close()

    def startup_output(self) -> str:
        """Return the end of the output that the process wrote before it was ready."""
        start = max(0, os.fstat(self._output_file).st_size - ERROR_BYTES_MAX)
        data = processes.read_output(self._output_file, ERROR_BYTES_MAX, start)
        return data.decode("utf-8", "replace").strip()
