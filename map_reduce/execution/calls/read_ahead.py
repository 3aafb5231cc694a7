"""Prefetches an attempt's records in a thread, so that calls do not wait for cache lookups."""

from __future__ import annotations

import asyncio
import contextvars
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Executor

from map_reduce.execution.calls.outcomes import RecordCall

RecordGroups = Iterator[list[RecordCall]]
"""An attempt's records in order, divided into non-empty groups that fit in memory."""


class ReadAhead:
    """Buffers one group of records while a thread prefetches the next. Use only on the event loop.

    Args:
        thread: the executor in which ``groups`` is advanced.
        on_ready: called whenever another group has been prefetched.
    """

    def __init__(
        self, groups: RecordGroups, thread: Executor, on_ready: Callable[[], None]
    ) -> None:
        self._groups = groups
        self._thread = thread
        self._on_ready = on_ready
        self._ready: deque[RecordCall] = deque()
        self._next: asyncio.Future[list[RecordCall]] | None = self._prepare()

    def peek(self) -> RecordCall | None:
        """Return the next record, or None if none is ready. Propagates errors from ``groups``."""
        if not self._ready and self._next is not None and self._next.done():
            self._ready.extend(self._next.result())
            self._next = self._prepare() if self._ready else None
        return self._ready[0] if self._ready else None

    def advance(self) -> None:
        """Remove the record that :meth:`peek` returned."""
        self._ready.popleft()

    def close(self) -> None:
        """Cancel the prefetch of the next group, and ignore any error in those unneeded records."""
        if self._next is not None and not self._next.cancel():
            # Retrieve the exception, or asyncio would log it as never retrieved.
            self._next.exception()

    def _prepare(self) -> asyncio.Future[list[RecordCall]]:
        prepared = self._thread.submit(contextvars.copy_context().run, self._read_group)
        future = asyncio.wrap_future(prepared)
        future.add_done_callback(lambda _: self._on_ready())
        return future

    def _read_group(self) -> list[RecordCall]:
        return next(self._groups, [])
