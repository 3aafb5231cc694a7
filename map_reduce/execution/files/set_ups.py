"""Records the files of a ``per_worker`` value, and adds them to the work that uses the value."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from map_reduce.execution.files.earlier_reads import MODEL_BYTES_MAX, EarlierReads
from map_reduce.execution.files.file_log import OPEN_LOGS, SET_UP_LOGS, FileLog, paused
from map_reduce.fingerprints.file_states import UNTRUSTED, is_changed_since
from map_reduce.messages.call_cache import FileState


class SetUpFiles:
    """The files of one value.

    Args:
        maker: the ``per_worker`` function.
    """

    def __init__(self, maker: Any) -> None:
        self._maker = maker
        self._log = FileLog(MODEL_BYTES_MAX)

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Record the set-up, but not in its caller's logs, which compare only smaller files."""
        SET_UP_LOGS[self._maker] = self._log
        with paused():
            earlier = EarlierReads(self._maker.__wrapped__, is_set_up=True)
            with self._log.recording():
                yield
            self._log.add_earlier_reads(earlier)

    def add_unobserved(self, started_ns: int) -> None:
        """Record the files that the code names, for a set-up that ran before the cached run."""
        named = FileLog()
        with paused():
            states = named.finish(EarlierReads(self._maker.__wrapped__, is_set_up=True))
            self._log.add_states(
                FileState(state.path, UNTRUSTED, b"", state.role)
                if is_changed_since(os.fsdecode(state.path), started_ns)
                else state
                for state in states
            )

    def record_use(self) -> None:
        logs = OPEN_LOGS.get()
        for log in logs:
            log.add_set_up(self._log)
        if not (logs or self._log.is_used_unseen):
            self._log.is_used_unseen = True
            SET_UP_LOGS[self._maker] = self._log
