"""Runs the calls that a GPU process receives from its job's workers.

The main thread runs one call at a time, in the order of their arrival. Each connection has a thread
that receives and unpickles its next call, and sends the reply, so that the main thread never waits
for a worker.
"""

from __future__ import annotations

import mmap
import os
import pickle
import socket
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from queue import Empty, SimpleQueue
from typing import Any, NoReturn
from weakref import WeakValueDictionary

from map_reduce.errors import FunctionError, WorkerBrokenError
from map_reduce.execution.diagnostics.error_causes import reject_result
from map_reduce.execution.diagnostics.error_frames import release_frames
from map_reduce.execution.diagnostics.error_text import format_error, format_frames
from map_reduce.execution.diagnostics.symptoms import Symptom, diagnose, find_declaration
from map_reduce.execution.diagnostics.worker_health import HEALTH
from map_reduce.execution.gpu_calls import CallEffects, ServedFunction
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.pickling import PROCESS
from map_reduce.pickling.exceptions import pickle_exception
from map_reduce.pickling.gpu_values import dump_result, outline_argument
from map_reduce.util.running_task import RunningTask, running
from map_reduce.workers.capture import OutputMarker
from map_reduce.workers.frames import REPORT_INTERVAL_S, GpuCallsStarted, SetUpFailed
from map_reduce.workers.gpu.protocol import (
    STARTED_OFFSET,
    Reply,
    Request,
    receive_message,
    send_message,
)
from map_reduce.workers.preparation import PreparedCalls

_Arguments = tuple[tuple[Any, ...], dict[str, Any]]


class _Connection:
    """A worker's connection. The main thread owns it from a request's arrival to its reply."""

    request: Request
    memory: mmap.mmap

    def __init__(self, descriptor: int) -> None:
        self.socket = socket.socket(fileno=descriptor)
        self.socket.setblocking(True)  # noqa: FBT003
        self.replies: SimpleQueue[Reply] = SimpleQueue()
        self.output: Sequence[int] = ()
        self.functions: dict[str, ServedFunction] = {}
        self._arguments: _Arguments | None = None
        self._copies_arguments = False
        self._copies: list[bytearray] = []
        self._references = 0

    def serve(self, ready: SimpleQueue[_Connection]) -> None:
        """Pass each request to the main thread, and send its reply, until the worker exits."""
        with self.socket, suppress(ConnectionError):
            while True:
                self._receive()
                ready.put(self)
                send_message(self.socket, self.replies.get())
        self._set_output(())

    def _receive(self) -> None:
        self.request, descriptors = receive_message(self.socket)
        if descriptors:
            self.memory = mmap.mmap(descriptors[0], 0)
            os.close(descriptors[0])
            self._set_output(descriptors[1:])
        self._references = sys.getrefcount(self.memory)
        # The arguments of a new function can need code that the main thread has yet to load.
        if not self.request.target:
            # The main thread repeats this if it fails, and reports the error.
            with suppress(Exception):
                self._arguments = self.take_arguments()

    def _set_output(self, descriptors: Sequence[int]) -> None:
        for descriptor in self.output:
            os.close(descriptor)
        self.output = descriptors

    def take_arguments(self) -> _Arguments:
        arguments, self._arguments = self._arguments, None
        if arguments is None:
            view = memoryview(self.memory)
            parts: list[Any] = [view[start : start + size] for start, size in self.request.spans]
            self._copies = [*map(bytearray, parts[1:])] if self._copies_arguments else []
            arguments = pickle.loads(parts[0], buffers=self._copies or parts[1:])
        return arguments

    def write_back_copies(self) -> None:
        """Let the caller see the changes to arrays that were not views of the shared memory."""
        for (start, size), data in zip(self.request.spans[1:], self._copies, strict=False):
            self.memory[start : start + size] = data
        self._copies = []

    def check_memory_kept(self) -> bool:
        """Return whether the call has kept an argument, so that its memory must not be reused.

        Later arguments are then copied, because each mapping holds a file descriptor.
        """
        is_kept = sys.getrefcount(self.memory) > self._references
        self._copies_arguments |= is_kept
        return is_kept


class GpuServer:
    """The attempt of a GPU process.

    Args:
        tracker: counts the calls, so that the node's timeout applies to each of them.
        flush_files: saves what the calls have written to files that stay open.
    """

    def __init__(
        self,
        functions: LoadedFunctions,
        tracker: ProgressTracker,
        output: OutputMarker,
        flush_files: Callable[[], None],
    ) -> None:
        self._job_function = getattr(functions.map, "function", None)
        self._tracker = tracker
        self._output = output
        self._flush_files = flush_files
        self._ready: SimpleQueue[_Connection] = SimpleQueue()
        # Workers that send equal pickles share one function.
        self._functions: WeakValueDictionary[bytes, ServedFunction] = WeakValueDictionary()
        self._send_to_node = PROCESS.notify_node
        self._has_failed_set_up = False

    def serve(self, sockets: SimpleQueue[int]) -> NoReturn:
        """Serve the sockets that the node sends. Raise WorkerBrokenError if the device breaks."""
        PROCESS.notify_node = self._notify_node
        threading.Thread(target=self._accept, args=(sockets,), daemon=True).start()
        calls = 0
        while True:
            try:
                connection = self._ready.get(timeout=REPORT_INTERVAL_S / 2)
            except Empty:
                self._tracker.is_alive = True
                continue
            connection.memory[STARTED_OFFSET] = 1
            if not calls:
                self._send_to_node(GpuCallsStarted())
            calls += 1
            self._tracker.start_partial_output(calls, 0)
            with self._output.redirected(*connection.output):
                reply = self._run(connection)
            if self._has_failed_set_up:
                # The node ends this process, and then fails the attempts of its callers.
                continue
            if reply.is_broken:
                HEALTH.retire()
                with suppress(ConnectionError):
                    send_message(connection.socket, reply)
                raise WorkerBrokenError("a call has left the GPU unusable")
            connection.write_back_copies()
            # The next call can end this process before the reply has been sent.
            connection.memory[STARTED_OFFSET] = 0
            connection.replies.put(reply._replace(is_memory_kept=connection.check_memory_kept()))

    def _notify_node(self, message: object) -> None:
        self._has_failed_set_up |= isinstance(message, SetUpFailed)
        self._send_to_node(message)

    def _accept(self, sockets: SimpleQueue[int]) -> NoReturn:
        while True:
            serve = _Connection(sockets.get()).serve
            threading.Thread(target=serve, args=(self._ready,), daemon=True).start()

    def _run(self, connection: _Connection) -> Reply:
        request = connection.request
        PROCESS.find_item_number = lambda: request.item_number
        task = RunningTask()
        task.shared_files = request.shared_files
        effects = CallEffects()
        try:
            with running(task), self._prepare_process():
                if request.target:
                    connection.functions[request.name] = self._load(request.target)
                data = _call(connection, effects)
            # A kernel's failure is only raised by a later wait, which must not be another call's.
            _synchronize()
            self._flush_files()
        except Exception as error:  # noqa: BLE001  user code can raise anything
            return _describe_error(error, effects)
        return Reply(data, is_error=False, effects=effects)

    def _prepare_process(self) -> AbstractContextManager[object]:
        """Give this process the code and the initializer of a ``Pool`` or an executor."""
        if isinstance(self._job_function, PreparedCalls):
            return self._job_function.prepared()
        return nullcontext()

    def _load(self, target: bytes) -> ServedFunction:
        if (served := self._functions.get(target)) is None:
            served = ServedFunction(pickle.loads(target).__wrapped__)
            self._functions[target] = served
        return served


def _call(connection: _Connection, effects: CallEffects) -> bytes:
    """Run a connection's call, and return its pickled outcome."""
    request = connection.request
    name = request.name
    arguments, keywords = connection.take_arguments()
    watched = [*arguments, *keywords.values()]
    outlines = [*map(outline_argument, watched)]
    outcome = connection.functions[name].call(arguments, keywords, request.context, effects)
    for value, before in zip(watched, outlines, strict=True):
        if value is not outcome[0] and outline_argument(value) != before:
            raise reject_result(
                FunctionError(
                    f"{name} changes an argument of the type {type(value).__name__}, but its GPU "
                    "process has only a copy, so the caller would miss the change. Change a copy, "
                    "or return the argument. Keep a model in a per_worker function, not in self"
                )
            )
    try:
        return dump_result(outcome)
    except (pickle.PicklingError, TypeError) as error:
        raise FunctionError(
            f"the result of {name} cannot be sent from its GPU process: {error}. Return arrays, "
            "tensors or plain values"
        ) from error


def _synchronize() -> bool:
    """Wait for PyTorch's kernels, and raise if one has failed. Return False if it uses no GPU."""
    cuda = getattr(sys.modules.get("torch"), "cuda", None)
    if cuda is None or not cuda.is_initialized():
        return False
    cuda.synchronize()
    return True


def _describe_error(error: Exception, effects: CallEffects) -> Reply:
    """Return the reply for a failed call, and free the tensors in its frames."""
    is_broken = find_declaration(error) is not None
    is_proven = False
    try:
        is_broken |= not _synchronize() and diagnose(error).symptom is Symptom.GPU
    except RuntimeError:
        is_broken = is_proven = True
    frames = "\n".join(["in the GPU process:", *format_frames(error.__traceback__)])
    vars(error).setdefault("__notes__", []).append(frames)
    data = pickle_exception(error) or pickle.dumps(RuntimeError(format_error(error)))
    release_frames(error)
    return Reply(data, is_error=True, effects=effects, is_broken=is_broken, is_proven=is_proven)
