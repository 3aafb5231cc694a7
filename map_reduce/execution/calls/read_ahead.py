"""Prepares the records of an attempt in a thread, so that no call waits for a lookup."""

from __future__ import annotations

import asyncio
import contextvars
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Executor

from map_reduce.execution.calls.outcomes import RecordCall

RecordGroups = Iterator[list[RecordCall]]
"""An attempt's records in their order, in groups that are not empty and fit in memory."""


class ReadAhead:
    """Has one group of records ready, and prepares the next. Only the event loop uses it.

    Args:
        thread: advances ``groups``.
        on_ready: called when a further group has been prepared.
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
        """Return the next record, or None if none is ready. Raises what ``groups`` has raised."""
        if not self._ready and self._next is not None and self._next.done():
            self._ready.extend(self._next.result())
            self._next = self._prepare() if self._ready else None
        return self._ready[0] if self._ready else None

    def advance(self) -> None:
        """Drop the record that :meth:`peek` has returned."""
        self._ready.popleft()

    def close(self) -> None:
        """Give up the next group, and with it any error in records that nobody needs."""
        if self._next is not None and not self._next.cancel():
            self._next.exception()  # or asyncio would log it

    def _prepare(self) -> asyncio.Future[list[RecordCall]]:
        prepared = self._thread.submit(contextvars.copy_context().run, self._read_group)
        future = asyncio.wrap_future(prepared)
        future.add_done_callback(lambda _: self._on_ready())
        return future

    def _read_group(self) -> list[RecordCall]:
        return next(self._groups, [])
