"""Records the files of each managed call. ``changed_files.py`` checks them in later runs.

Their states are stored in the call's result, because a new key would repeat paid calls.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import filterfalse, islice
from typing import Any

from map_reduce.execution.calls.changed_files import get_digest_limit
from map_reduce.execution.calls.outcomes import RecordCall
from map_reduce.execution.calls.paid_files import PaidFiles
from map_reduce.execution.files.earlier_reads import EarlierReads
from map_reduce.execution.files.file_log import FileLog, paused
from map_reduce.execution.files.named_paths import list_paths
from map_reduce.fingerprints.file_states import MISSING
from map_reduce.messages.call_cache import VERSIONED_ROLES, FileRole, FileState
from map_reduce.messages.calls import CallLimits
from map_reduce.util.job_local import JobLocal

LOADING_CALLS_MAX = 64
"""Number of the oldest running calls that can be loading a file on behalf of the others."""

_functions: JobLocal[dict[str, tuple[EarlierReads, PaidFiles | None]]] = JobLocal(dict)
"""What the job's attempts have learned about each function, by its cache key."""


class CallFileRecorder:
    """Gives each call of a cached step a file log. Use it in only one thread."""

    def __init__(self, limits: CallLimits, function: object, *, spreads: bool) -> None:
        self._rules = limits.files
        self._spreads = spreads
        if limits.cache_key not in (known := _functions.get()):
            with paused():
                paid = PaidFiles(function) if self._rules.is_paid else None
                known[limits.cache_key] = EarlierReads(function), paid
        self._earlier, self._paid = known[limits.cache_key]
        self._running: dict[FileLog, None] = {}

    async def open_log(self, call: RecordCall) -> FileLog:
        """Return the log for all tries of a call, with the files that its items name."""
        if self._earlier.built or list_paths(self._list_all_values(call)):
            # Digesting a large file would block the other calls.
            return await asyncio.to_thread(self.create_log, call)
        return FileLog(get_digest_limit(self._rules))

    def create_log(self, call: RecordCall) -> FileLog:
        """Like :meth:`open_log`, but in this thread."""
        log = FileLog(get_digest_limit(self._rules))
        values = self._list_all_values(call)
        if self._paid is not None and len(values) == 1:
            values = [self._paid.narrow(values[0])]
        log.add_item(values)
        log.add_built_paths(self._earlier.built.find(values))
        return log

    @contextmanager
    def recording(self, log: FileLog) -> Iterator[None]:
        self._running[log] = None
        try:
            with log.recording():
                yield
        finally:
            del self._running[log]

    def finish(self, log: FileLog, call: RecordCall) -> None:
        """Set the ``files`` of a call that has an outcome, and those of its batch's items."""
        parts = call.list_called_items()
        for part in parts:
            # Inside a list, a label such as "docs" does not name a folder, and stops no later run.
            log.add_result([part.result] if self._rules.is_paid else part.result)
        log.add_skipped_reads(islice(self._running, LOADING_CALLS_MAX))
        states = tuple(filterfalse(_is_new_folder, log.finish(self._earlier)))
        if self._paid is not None and states:
            results = [part.result for part in parts]
            with paused():
                states = tuple(self._paid.select(states, log, self._list_all_values(call), results))
        if self._rules.has_version:
            # A version is the user's consent to keep paid results, even without their outputs.
            roles = (FileRole.ITEM, FileRole.UNREAD) if self._rules.is_paid else VERSIONED_ROLES
            states = tuple(state for state in states if state.role in roles)
        call.files = states
        if len(parts) == 1:
            parts[0].files = states
        elif states:
            self._distribute(states, parts)

    def _distribute(self, states: Sequence[FileState], parts: Sequence[RecordCall]) -> None:
        """Give each item of a batch the files that it names, and those that no item names."""
        owners: dict[str, set[RecordCall]] = {}
        for part in parts:
            for path in list_paths([*self._list_values(part), part.result]):
                owners.setdefault(os.path.abspath(path), set()).add(part)
        files: dict[RecordCall, list[FileState]] = {part: [] for part in parts}
        for state in states:
            named_by = {part for path in _iter_parents(state) for part in owners.get(path, ())}
            for part in named_by or parts:
                files[part].append(state)
        for part in parts:
            part.files = tuple(files[part])

    def _list_all_values(self, call: RecordCall) -> list[Any]:
        return [value for one in call.list_called_items() for value in self._list_values(one)]

    def _list_values(self, call: RecordCall) -> Sequence[Any]:
        return call.item if self._spreads else [call.item]


def _is_new_folder(state: FileState) -> bool:
    """Return whether a call has lost the race with another one to create their output folder."""
    return state.role == FileRole.OTHER and state.stamp == MISSING and os.path.isdir(state.path)


def _iter_parents(state: FileState) -> Iterator[str]:
    """Yield a state's absolute path, and the folders above it."""
    path = os.path.abspath(os.fsdecode(state.path))
    while (parent := os.path.dirname(path)) != path:
        yield path
        path = parent
