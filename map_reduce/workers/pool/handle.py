"""The node's side of the connection to one worker process."""

from __future__ import annotations

import contextlib
import logging
import os
import socket
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from msgspec.structs import replace

from map_reduce.errors import ProtocolError
from map_reduce.messages.call_streams import CallStreamResults
from map_reduce.messages.work import MapOutput, ReduceOutput
from map_reduce.system import processes
from map_reduce.system.files import remove_tree
from map_reduce.system.machine import count_oom_kills
from map_reduce.workers.capture import stdout_path
from map_reduce.workers.exit_status import describe_exit, describe_oom_kill
from map_reduce.workers.frames import (
    CLEAN_UP_S_MAX,
    CleanUp,
    CleanUpEnded,
    CleanUpFailed,
    CleanUpStarted,
    ConnectToGpu,
    FromWorker,
    Imported,
    NeedsCleanUp,
    Ready,
    Recall,
    Recalled,
    RestartTimeout,
    SetUpEnded,
    SetUpStarted,
    ToWorker,
    encode_frame,
    node_frame_reader,
)
from map_reduce.workers.interface import Assignment, JobKey
from map_reduce.workers.pool.forkserver_client import ERROR_BYTES_MAX
from map_reduce.workers.pool.interpreter_process import InterpreterProcess
from map_reduce.workers.pool.output_reader import OutputReader
from map_reduce.workers.pool.spawner import WorkerSpawner
from map_reduce.workers.process import read_until_eof

log = logging.getLogger(__name__)

T = TypeVar("T", bound=MapOutput | ReduceOutput | CallStreamResults)

SET_UP_GRACE_S = 2.0
"""Grace period in which a worker can report a set-up timeout itself, with a traceback."""

END_WAIT_S = 0.5
REAP_WAIT_S = 5.0
UNKNOWN_EXIT = "ended; its exit status is unknown, because its parent process also exited"


class WorkerHandle:
    """Starts a worker process, exchanges messages with it, and terminates it.

    Args:
        imports, is_spare: see :meth:`WorkerSpawner.start`.

    Raises:
        OSError: the process cannot be started.
    """

    def __init__(
        self, spawner: WorkerSpawner, imports: bytes | None = b"", *, is_spare: bool = False
    ) -> None:
        self.job: JobKey | None = None
        """The job to which the worker is dedicated, which its first attempt determines."""
        self.job_is_over = False
        """Whether the worker's job has finished. Guarded by the pool's lock."""
        self.number = 0
        """The worker's number: the lowest unused positive integer when it was assigned to its job.
        """
        self.threads = 0
        self.gpus: tuple[str, ...] = ()
        self.uses_gpu_process = False
        """Whether the worker has called a GPU process, for whose end the script then waits."""
        self.holds_values = False
        """Whether the worker has called a ``per_worker`` function."""
        self.set_ups: dict[int, tuple[float, SetUpStarted]] = {}
        """The ``per_worker`` set-ups in progress, each with its deadline."""
        self.set_up_ended_s = 0.0
        self._needs_clean_up = False
        self._holds_data = False
        # Whether the clean-up is pending in the log, and whether marked results depend on it.
        self._is_awaited = False
        self._has_unsaved_results = False
        self._clean_up: CleanUpStarted | None = None
        self._clean_up_failure: CleanUpFailed | None = None
        self.forward_remaining_output: Callable[[], None] = lambda: None
        """Callback that forwards an exited worker's last output before its files are closed."""
        self.idle_since_s = 0.0
        self.ready = False
        self.attempts = 0
        self.was_fast = False  # whether the last attempt was short
        self.recalling = False
        """Whether a ``Recall`` was sent and its reply has not been processed yet."""
        self.inbox: deque[FromWorker] = deque()
        self.closed = False
        """Whether the worker has closed its connection, because it has exited or is unusable."""
        self.killed = False
        """Whether the worker was killed externally, by the OOM killer or by a user."""
        self.killed_bytes = 0
        """The worker's memory usage if the OOM guard killed it."""
        # The kernel's OOM kills before the first attempt, plus those that have been claimed.
        self._known_oom_kills = 0
        self._spawner = spawner
        self._folder: Path | None = None
        self._disconnect_reason = ""
        self._reader = node_frame_reader()
        self._outgoing = bytearray()
        self._passed: deque[socket.socket] = deque()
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
        self.socket.setblocking(False)  # noqa: FBT003
        self.output = OutputReader(self._output_file)

    @property
    def pid(self) -> int:
        """The process id, or 0 if the process has not started yet."""
        return self._process.pid

    @property
    def awaits_packages(self) -> bool:
        """Whether the worker's start is waiting for packages to be preloaded."""
        return self._process.awaits_packages

    def would_delay(self, job: JobKey) -> bool:
        """Return whether a new interpreter would be ready for the job sooner than this worker.

        That is the case if this worker is still preloading packages, and the job needs none of
        them.
        """
        process = self._process
        if not isinstance(process, InterpreterProcess) or not process.packages:
            return False
        return self.is_alive() and not self.ready and not process.has_any(job.imports)

    def is_fresh_for(self, job: JobKey) -> bool:
        """Return whether a new worker for the job would inherit the same state as this one did."""
        return self._spawner.is_fresh(self._process, job)

    def claim_oom_kill(self) -> bool:
        """Return whether an OOM kill can explain a child's death. Each kill explains only one."""
        is_explained = count_oom_kills() > self._known_oom_kills
        self._known_oom_kills += is_explained
        return is_explained

    def belongs_to(self, job_id: str) -> bool:
        return self.job is not None and self.job.job_id == job_id

    def folder_for(self, task: Assignment, name: str = "") -> Path:
        """Return the worker's private folder, creating it for the worker's first attempt.

        Later attempts reuse the folder, because creating one takes longer than a small attempt.
        """
        if self._folder is None:
            launch = self._spawner.launch
            launch.restore_scratch()
            folder = launch.scratch / name if name else task.folder(launch.scratch)
            folder.mkdir()
            self._folder = folder
            self._known_oom_kills = count_oom_kills()
            self.output.create_stdout(folder)
            if launch.user is not None:
                launch.user.chown_to_user(stdout_path(folder))
                launch.user.chown_to_user(folder)
        return self._folder

    def send(self, message: ToWorker, passed: socket.socket | None = None) -> None:
        """Send as much of a message as possible without blocking. :meth:`pump` sends the rest.

        Args:
            passed: a socket of which the worker gets a copy, no later than the message.

        Raises:
            ProtocolError: the message is too large.
        """
        self._outgoing += encode_frame(message)
        if passed is not None:
            self._passed.append(passed.dup())
        self.recalling = self.recalling or isinstance(message, Recall)
        self._send_more()

    @property
    def is_sending(self) -> bool:
        """Whether outgoing data is still waiting for the socket to become writable."""
        return bool(self._outgoing)

    def pump(self) -> bool:
        """Send and receive without blocking, and return whether anything was received.

        Messages about the worker's own state are handled here, and ``Imported`` is passed to the
        spawner. All other messages are appended to ``inbox``. A worker that sends an invalid
        message is treated as if it had closed its connection.
        """
        self._send_more()
        try:
            if not self._reader.receive(self.socket):
                self.closed = True
                self._disconnect_reason = "closed its connection to the node, and was stopped"
            messages = list(self._reader.messages())
        except BlockingIOError:
            return False
        except ProtocolError as error:
            self.closed = True
            self._disconnect_reason = f"sent an invalid message, and was stopped: {error}"
            return False
        for message in messages:
            if isinstance(message, Ready):
                self.ready = True
                self.output.skip()
                self._process.record_ready()
            elif isinstance(message, Imported):
                if self.job is not None:
                    self._spawner.record_slow_imports(self.job, message)
            elif isinstance(message, RestartTimeout):
                self.set_up_ended_s = processes.awake_s() + message.delay_s
            elif isinstance(message, SetUpStarted):
                self.holds_values = True
                deadline_s = processes.awake_s() + message.timeout_s + SET_UP_GRACE_S
                self.set_ups[message.number] = deadline_s, message
            elif isinstance(message, SetUpEnded):
                self.set_ups.pop(message.number, None)
                self.set_up_ended_s = processes.awake_s()
                self._needs_clean_up = True
            elif isinstance(message, NeedsCleanUp):
                self._needs_clean_up = True
                self._holds_data = message.holds_data
            elif isinstance(message, CleanUpStarted):
                self._clean_up = message
            elif isinstance(message, CleanUpEnded):
                self._record_clean_up()
            elif isinstance(message, CleanUpFailed):
                log.warning("%s", message.text)
                self._clean_up_failure = self._clean_up_failure or message
            else:
                self.inbox.append(message)
        return True

    @property
    def needs_clean_up(self) -> bool:
        """Whether the worker must clean up before it is killed."""
        return self._needs_clean_up and not self.closed

    def mark_results(self, results: T) -> T:
        """Mark the tally of results, if their script has to wait for this worker's clean-up."""
        if not (self._needs_clean_up or self.uses_gpu_process):
            return results
        log_id = self.expect_clean_up() if self._needs_clean_up else ""
        mark = self._spawner.launch.node, log_id
        return replace(results, tally=replace(results.tally, clean_ups=(mark,)))

    def expect_clean_up(self) -> str:
        """Count the clean-up as pending. Return the log's id if the worker holds data, or ""."""
        # Imported lazily, because few jobs need a clean-up.
        from map_reduce.workers.clean_up_log import CLEAN_UPS

        assert self.job is not None
        if not self._is_awaited:
            self._is_awaited = True
            CLEAN_UPS.add_pending(self.job.job_id)
        self._has_unsaved_results = self._holds_data
        return CLEAN_UPS.id if self._holds_data else ""

    def start_clean_up(self) -> None:
        """Request that the worker clean up and exit. :meth:`end` must still be called."""
        self.send(CleanUp())

    def is_alive(self) -> bool:
        """Return whether an idle worker is still connected, and discard its pending messages."""
        while not self.closed and self.pump():
            pass
        # Expect only the reply to a Recall from the worker's last attempt, and the request of a
        # thread that has outlived that attempt, which the next attempt answers.
        if any(isinstance(message, Recalled) for message in self.inbox):
            self.recalling = False
        self.inbox = deque(one for one in self.inbox if isinstance(one, ConnectToGpu))
        return not self.closed

    def _send_more(self) -> None:
        try:
            while self._passed:
                socket.send_fds(self.socket, [self._outgoing[:1]], [self._passed[0].fileno()])
                del self._outgoing[:1]
                self._passed.popleft().close()
            while self._outgoing:
                del self._outgoing[: self.socket.send(self._outgoing)]
        except BlockingIOError:
            return
        except ConnectionError:
            # Do not mark the connection as closed yet: the worker's last messages must still be
            # read.
            self._outgoing.clear()
            self._close_passed()

    def _close_passed(self) -> None:
        while self._passed:
            self._passed.pop().close()

    def kill(self) -> None:
        """Kill the worker and its process group. :meth:`end` must still be called."""
        self._process.kill()

    def end(self) -> str:
        """Kill and reap the worker's process group, and release its files and descriptors.

        Returns a human-readable description of how the worker exited.
        """
        process = self._process
        by_itself = self.closed and process.has_ended(END_WAIT_S)
        process.kill()
        self._lifeline.close()
        status = process.reap(REAP_WAIT_S)
        if status is None and process.pid:
            self._await_hangup()
        self.killed = by_itself and status is not None and processes.was_killed(status)
        self._record_clean_up(is_complete=False)
        self._spawner.release_process(process)
        self._close_passed()
        self.socket.close()
        try:
            self.forward_remaining_output()
        except Exception:
            log.exception("the last log records of worker process %d were lost", process.pid)
        os.close(self._output_file)
        self.output.close()
        if self._folder is not None:
            remove_tree(self._folder)
        if by_itself and status is not None:
            if process.oom_kill:
                self.killed_bytes = process.oom_kill[0] << 20
                return describe_oom_kill(*process.oom_kill)
            return describe_exit(status)
        if self.closed and status is None:
            return UNKNOWN_EXIT
        return self._disconnect_reason or "stopped by its node"

    def _record_clean_up(self, *, is_complete: bool = True) -> None:
        """Record the outcome of the clean-up, once it has ended or the worker has been killed."""
        if not self._is_awaited:
            return
        from map_reduce.workers.clean_up_log import CLEAN_UPS, describe_loss

        assert self.job is not None
        self._is_awaited = False
        failed = self._clean_up_failure
        # A job survives a worker that breaks or is killed, unless its results are affected.
        is_healthy = not self.killed and (self._clean_up is None or self._clean_up.is_healthy)
        failure = ""
        if failed is not None:
            if self._has_unsaved_results or is_healthy:
                failure = failed.text
        elif not is_complete and self._clean_up is not None and is_healthy:
            cause = "terminated the worker" if self.closed else f"exceeded {CLEAN_UP_S_MAX:g} s"
            failure = f"the clean-up of a per_worker value, exit handler or open file {cause}"
        elif not is_complete and self._has_unsaved_results:
            failure = describe_loss(f"worker process {self.pid}")
            log.warning("%s", failure)
        CLEAN_UPS.add_ended(self.job.job_id, failure)

    def _await_hangup(self) -> None:
        """Wait for the worker's socket to close, as a substitute for its missing exit status."""
        # This also suppresses the TimeoutError.
        with contextlib.suppress(OSError):
            deque(read_until_eof(self.socket, END_WAIT_S), maxlen=0)

    def disown(self) -> None:
        """Close the inherited connections to the worker. Call in a forked child of the node.

        Otherwise the child would keep them open, and the worker would not exit when the node does.
        """
        self.socket.close()
        self._lifeline.close()
        os.close(self._output_file)
        self.output.close()
        self._process.close()

    def startup_output(self) -> str:
        """Return the tail of the output that the worker wrote before it became ready."""
        start = max(0, os.fstat(self._output_file).st_size - ERROR_BYTES_MAX)
        data = processes.read_output(self._output_file, ERROR_BYTES_MAX, start)
        return data.decode("utf-8", "replace").strip()
