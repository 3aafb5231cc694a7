"""Reads the input of a ``server.map`` in a thread, so that a blocked input does not delay results.

The thread reads only on request: at most one batch, and only when all earlier items were sent. The
loop therefore reads no further ahead than it would without a thread.
"""

from __future__ import annotations

import contextvars
import threading
from collections import deque
from collections.abc import Iterator
from itertools import islice
from queue import SimpleQueue
from typing import Any

from map_reduce.client.inputs.items.snapshots import has_snapshot
from map_reduce.client.loops.feeder import READ_BYTES_MAX, LoopInput
from map_reduce.system import signals
from map_reduce.util.size_meter import SizeMeter


class ThreadedInput(LoopInput):
    """A ``LoopInput`` whose :meth:`read` never blocks, and returns the items buffered so far."""

    def __init__(
        self, items: Iterator[Any], length: int | None, *, start_singly: bool, can_change: bool
    ) -> None:
        super().__init__(items, length, start_singly=start_singly, can_change=can_change)
        # Each request is a number of items to read. A request of 0 stops the thread.
        self._requests: SimpleQueue[int] = SimpleQueue()
        self._batch_size = 1
        # This lock guards the attributes below.
        self._lock = signals.RLock()
        self._buffer: deque[Any] = deque()
        self._is_requested = self._has_ended = self._is_closed = False
        self._read_error: BaseException | None = None

    def is_empty(self) -> bool:
        # Imported lazily, because few loops read in a thread.
        from map_reduce.client.jobs.gpu_groups import CURRENT_THREAD

        gpu_group = CURRENT_THREAD.gpu_group

        def serve() -> None:
            CURRENT_THREAD.gpu_group = gpu_group
            self._serve()

        has_arrived = signals.InterruptibleEvent()
        self.on_readable = has_arrived.set
        run = contextvars.copy_context().run
        threading.Thread(target=run, args=(serve,), name="map-reduce-input", daemon=True).start()
        while not self.can_read():
            has_arrived.wait(signals.TURN_S)
        return not (self._buffer or self.read(1))

    def peek(self) -> Any:
        with self._lock:
            return self._buffer[0]

    def can_read(self) -> bool:
        with self._lock:
            self.is_awaited = self.has_more and not (self._buffer or self._has_ended)
            if self.is_awaited and not self._is_requested:
                self._is_requested = True
                self._requests.put(1 if self.must_send_individually else self._batch_size)
            return self.has_more and not self.is_awaited

    def read(self, size: int) -> list[Any]:
        self._batch_size = size
        with self._lock:
            items = [self._buffer.popleft() for _ in range(min(size, len(self._buffer)))]
            if self._has_ended and not self._buffer:
                self.has_more = False
                self.error = self._read_error
        self.count += len(items)
        return items

    def close(self) -> None:
        """Stop the reader thread. If it is blocked on the input, it exits after the next item."""
        self._is_closed = True
        self._requests.put(0)

    def _serve(self) -> None:
        has_more = True
        while has_more and (size := self._requests.get()) and not self._is_closed:
            try:
                has_more = self._fetch(size)
            except BaseException as error:  # noqa: BLE001  re-raised in the user's thread
                has_more = False
                self._read_error = error
            with self._lock:
                self._is_requested = False
                self._has_ended = not has_more
                self._notify_readable()

    def _fetch(self, size: int) -> bool:
        """Read up to ``size`` items. Return False at the end of the input."""
        meter = SizeMeter()
        items = []
        next_sample = 1
        for item in islice(self._items, size):
            # The size meter requires the items to stay alive.
            items.append(item)
            if len(items) == next_sample:
                meter.add(item)
                next_sample += meter.stride
            with self._lock:
                self._buffer.append(item)
                self._notify_readable()
            if self._is_closed or meter.size_bytes > READ_BYTES_MAX or has_snapshot(item):
                return True
        return len(items) == size

    def _notify_readable(self) -> None:
        if self.is_awaited:
            self.is_awaited = False
            self.on_readable()
