"""Sends a worker's calls of ``on_gpu`` functions to a GPU process, and repeats the lost ones."""

from __future__ import annotations

import mmap
import os
import pickle
import socket
import threading
from collections.abc import Callable
from queue import SimpleQueue
from types import FrameType
from typing import Any

from map_reduce.errors import FunctionError
from map_reduce.execution.diagnostics.symptoms import mark_as_remote
from map_reduce.execution.gpu_calls import CallContext
from map_reduce.pickling import PROCESS
from map_reduce.pickling.gpu_function import GpuFunction
from map_reduce.pickling.gpu_values import dump_arguments
from map_reduce.system import processes, reject_on_windows
from map_reduce.util.record_clock import outside_call_timeout
from map_reduce.util.running_task import running_task
from map_reduce.util.user_warnings import warn
from map_reduce.workers.capture import OutputMarker
from map_reduce.workers.frames import REPORT_INTERVAL_S, ConnectToGpu
from map_reduce.workers.gpu.protocol import (
    STARTED_OFFSET,
    Handshake,
    Loss,
    Reply,
    Request,
    receive_message,
    send_message,
)

LOSSES_MAX = 3
"""Number of GPU processes that must end during a call before the call is taken as the cause."""

ALIGNMENT_BYTES = 64

_NO_GPU = (
    "no GPU was found, so the on_gpu functions run on the CPU, in one process for each node. A "
    "node uses the GPUs in MR_GPUS or CUDA_VISIBLE_DEVICES, or else all NVIDIA GPUs. To limit a "
    "job to the nodes that have one, import the function's module in your script"
)


class GpuCaller:
    """A worker's connections to its job's GPU processes, one for each concurrent call.

    Args:
        sockets: receives the socket that the node sends in reply to each ``ConnectToGpu``.
        keep_alive: restarts the timeout of the worker's attempt.
    """

    def __init__(
        self, sockets: SimpleQueue[int], output: OutputMarker, keep_alive: Callable[[], None]
    ) -> None:
        self._sockets = sockets
        self._output = output
        self._keep_alive = keep_alive
        self._connecting = threading.Lock()
        self._idle: list[_Channel] = []

    def call(
        self,
        function: GpuFunction,
        arguments: tuple[Any, ...],
        keywords: dict[str, Any],
        frame: FrameType,
    ) -> Any:
        """Run the call that ``frame`` has made in a GPU process, and return or raise as it does."""
        name = function.__qualname__
        buffers: list[pickle.PickleBuffer] = []
        try:
            target = dump_arguments(function)
            data = dump_arguments((arguments, keywords), buffers.append)
        except (pickle.PicklingError, TypeError) as error:
            raise FunctionError(
                f"the call of {name} cannot be sent to its GPU process: {error}. Create such an "
                "object inside the function, with per_worker"
            ) from error
        parts = [memoryview(data), *(buffer.raw() for buffer in buffers)]
        files = dict(running_task().shared_files)
        context = CallContext.capture()
        request = Request(name, target, [], context, files, PROCESS.find_item_number())
        # The node enforces the timeout in the GPU process, where waiting does not count.
        with outside_call_timeout():
            reply = self._send_until_done(request, parts)
        reply.effects.apply(function.__wrapped__, frame)
        if reply.is_error:
            raise mark_as_remote(pickle.loads(reply.data))
        result, is_iterator = pickle.loads(reply.data)
        return map(pickle.loads, result) if is_iterator else result

    def _send_until_done(self, request: Request, parts: list[memoryview]) -> Reply:
        try:
            channel = self._idle.pop()
        except IndexError:
            channel = self._connect()
        losses = 0
        while True:
            try:
                reply = channel.exchange(request, parts)
            except BaseException:
                channel.close()
                raise
            if reply is not None and not reply.is_broken:
                self._idle.append(channel)
                return reply
            has_started = channel.has_started
            channel.close()
            if reply is not None and (reply.is_proven or losses + 1 == LOSSES_MAX):
                return reply
            channel = self._connect(channel.handshake.serial)
            loss = channel.handshake.loss
            losses += reply is not None or (has_started and bool(loss.crash))
            if has_started and (loss.timeout_s or losses == LOSSES_MAX):
                self._idle.append(channel)
                raise _describe_loss(request.name, loss)

    def _connect(self, lost: int = 0) -> _Channel:
        reject_on_windows("on_gpu")
        with self._connecting:
            PROCESS.notify_node(ConnectToGpu(lost))
            sock = socket.socket(fileno=self._sockets.get())
        channel = _Channel(sock, self._output, self._keep_alive)
        if (failure := channel.handshake.loss.failure) is not None:
            channel.close()
            PROCESS.notify_node(failure)
            raise FunctionError(failure.text)
        if not channel.handshake.has_gpu:
            warn(_NO_GPU, of_process=True)
        return channel


class _Channel:
    """One connection to a GPU process, with the shared memory for its arguments."""

    def __init__(
        self, sock: socket.socket, output: OutputMarker, keep_alive: Callable[[], None]
    ) -> None:
        sock.setblocking(True)  # noqa: FBT003
        self._socket = sock
        self._output = output
        self._keep_alive = keep_alive
        self._poller = processes.new_poller()
        self._poller.register(sock, processes.READABLE)
        self._memory: mmap.mmap | None = None
        self._targets: dict[str, bytes] = {}
        self.handshake: Handshake = self._receive()

    @property
    def has_started(self) -> bool:
        """Whether the GPU process was running this channel's call when it ended."""
        return self._memory is not None and bool(self._memory[STARTED_OFFSET])

    def exchange(self, request: Request, parts: list[memoryview]) -> Reply | None:
        """Send a request, and return its reply, or None if the GPU process has ended."""
        spans = []
        end = ALIGNMENT_BYTES
        for part in parts:
            spans.append((end, len(part)))
            end += len(part) + -len(part) % ALIGNMENT_BYTES
        is_known = self._targets.get(request.name) == request.target
        self._targets[request.name] = request.target
        request = request._replace(spans=spans, target=b"" if is_known else request.target)
        descriptors = []
        try:
            if self._memory is None or len(self._memory) < end:
                # Pages that are never written take no memory.
                memory = processes.create_shared_memory(2 * end)
                descriptors = [memory, *self._output.list_descriptors()]
                self._memory = mmap.mmap(memory, 0)
            self._memory[STARTED_OFFSET] = 0
            for (start, size), part in zip(spans, parts, strict=True):
                self._memory[start : start + size] = part
            self._output.drain()
            send_message(self._socket, request, descriptors)
            reply: Reply = self._receive()
        except ConnectionError:
            return None
        finally:
            if descriptors:
                os.close(descriptors[0])
        for (start, size), part in zip(spans, parts, strict=True):
            # An array that the function has changed in place. Comparing views is 20 times slower.
            if not (part.readonly or (data := self._memory[start : start + size]).startswith(part)):
                part[:] = data
        if reply.is_memory_kept:
            self._memory = None
        return reply

    def _receive(self) -> Any:
        while not self._poller.poll(1000 * REPORT_INTERVAL_S / 2):
            self._keep_alive()
        return receive_message(self._socket)[0]

    def close(self) -> None:
        self._socket.close()


def _describe_loss(name: str, loss: Loss) -> Exception:
    if loss.timeout_s:
        # Imported lazily, because that module imports asyncio.
        from map_reduce.execution.calls.invocation import CallTimeoutError

        return CallTimeoutError(
            f"{name} was still running in its GPU process after {loss.timeout_s:g} s; if a call "
            "needs more time, raise the limit, as in Options(timeout_s=600)"
        )
    return RuntimeError(
        f"{LOSSES_MAX} GPU processes ended during the same call of {name}. The last one "
        f"{loss.crash}"
    )
