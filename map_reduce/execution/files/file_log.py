"""Collects the files on which the result of a call, a set-up or a partial output depends.

=====================================================  =========================================
a path that is                                         is recorded
=====================================================  =========================================
read, listed, or named by an item                      with its state before that
named by an item or a result, and written by the work  with its state at the end
named by a result                                      with its state at the end
written, and not named                                 not at all: it is a log or a scratch file
=====================================================  =========================================
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from contextvars import ContextVar
from itertools import chain
from typing import Any, Literal
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from map_reduce.execution.files.earlier_reads import (
    EarlierReads,
    Site,
    States,
    forget_read,
    remember_read,
)
from map_reduce.execution.files.named_paths import list_paths
from map_reduce.fingerprints.file_states import (
    DIGESTED_BYTES_MAX,
    MISSING,
    has_changed,
    read_state,
)
from map_reduce.messages.call_cache import VERSIONED_ROLES, FileRole, FileState

Access = Literal["test", "read", "update"]
"""How a path is used. After an "update", a change until the end of the work is the work's own."""

OPEN_LOGS: ContextVar[tuple[FileLog, ...]] = ContextVar("the open file logs", default=())
"""The logs that record the file calls of the running code, outermost first."""

SET_UP_LOGS: WeakKeyDictionary[Any, FileLog] = WeakKeyDictionary()
"""The log of the latest value of each ``per_worker`` function."""


class FileLog:
    """The files of one piece of work. Its methods take paths as the user has spelled them.

    Args:
        bytes_max: the size up to which a file's content is compared.

    Attributes:
        is_used_unseen: whether a thread without a log has used the value of this set-up.
    """

    def __init__(self, bytes_max: int = DIGESTED_BYTES_MAX) -> None:
        self.is_used_unseen = False
        self._bytes_max = bytes_max
        # These are all keyed by absolute paths. A listed folder's key ends with a separator.
        self._named: dict[str, FileState] = {}
        self._built: dict[str, FileState] = {}
        self._returned: dict[str, str] = {}
        self._read: dict[str, FileState] = {}
        self._updated: set[str] = set()
        self._opened: set[str] = set()
        self._tested: set[str] = set()
        self._appended: set[str] = set()
        self._written: dict[str, str] = {}
        self._sites: dict[Site, set[str]] = {}
        self._last_key = ""
        self._set_ups: set[FileLog] = set()

    def recording(self) -> AbstractContextManager[None]:
        """Record the file calls of the block, in this log and in those that are already open."""
        return _OpenLogs((*OPEN_LOGS.get(), self))

    def add_item(self, arguments: Sequence[Any]) -> bool:
        """Record the paths in a call's arguments, before the call. Return whether it has any."""
        with paused():
            paths = list_paths(arguments)
            for path in paths:
                # A file that an earlier step has written is that step's scratch file or output.
                key = os.path.abspath(path)
                if key not in self._named and not self._is_written(key):
                    self._named[key] = self._read_state(path, FileRole.ITEM)
        return bool(paths)

    def add_built_paths(self, paths: Iterable[str]) -> None:
        """Record the results of ``BuiltPaths.find``, before the call."""
        with paused():
            for path in paths:
                if (key := os.path.abspath(path)) not in self._built:
                    self._built[key] = self._read_state(path, FileRole.OTHER)

    def list_item_states(self) -> list[FileState]:
        """Return the states that :meth:`add_item` has recorded."""
        return [*self._named.values()]

    def add_result(self, result: Any) -> bool:
        """Record the paths in a result. Return whether it has any."""
        paths = list_paths([result])
        for path in paths:
            self._returned[os.path.abspath(path)] = path
        return bool(paths)

    def add_states(self, states: Iterable[FileState]) -> None:
        """Record the files of other work that this work uses, such as a reused result."""
        for state in states:
            key = _make_key(os.fsdecode(state.path), state.role)
            known = self._read.setdefault(key, state)
            if state.role in VERSIONED_ROLES and known.role not in VERSIONED_ROLES:
                self._read[key] = replace(known, role=state.role)

    def add_site(self, site: Site, states: Iterable[FileState]) -> None:
        """Record which of the user's code has caused the reads of :meth:`add_states`."""
        keys = self._sites.setdefault(site, set())
        for state in states:
            key = _make_key(os.fsdecode(state.path), state.role)
            if key in self._read and key not in self._named:
                keys.add(key)
                remember_read(site, key, state)

    def add_set_up(self, log: FileLog) -> None:
        """Record the use of a ``per_worker`` value, through which the work can still write."""
        self._set_ups.add(log)

    def add_read(self, path: str, role: FileRole, site: Site, access: Access) -> None:
        """Record a path that is about to be read.

        Args:
            site: identifies the user's code that reads it.
        """
        with paused():
            key = _make_key(path, role)
            if self._is_written(key):
                return
            if key not in self._read:
                self._read[key] = self._named.get(key) or self._read_state(path, role)
            if key in self._named:
                self._sites.setdefault(site, set())
                forget_read(key)
            # After a test for an optional file, a call that does not open it has kept nothing.
            elif key != self._last_key or site in self._sites:
                self._sites.setdefault(site, set()).add(key)
                remember_read(site, key, self._read[key])
            self._last_key = key
            (self._tested if access == "test" else self._opened).add(key)
            if access == "update":
                self._updated.add(key)

    def add_skipped_reads(self, running: Iterable[FileLog]) -> None:
        """Record what concurrent calls have read at other sites, as ``EarlierReads`` will later."""
        for other in running:
            for site in other._sites and other._sites.keys() - self._sites.keys():
                for key in [*other._sites[site]]:
                    if not (key in other._named or other._is_written(key)):
                        self._read.setdefault(key, other._read[key])

    def add_write(self, path: str, *, is_append: bool = False) -> None:
        """Record a file that the work writes or deletes, or a folder that it creates.

        Args:
            is_append: whether it is a log or a database. Other work adds to such a file too, so it
                never has a state.
        """
        self._written[key := os.path.abspath(path)] = path
        forget_read(key)
        if is_append:
            self._appended.add(key)

    def has_read(self, path: str) -> bool:
        """Return whether Python code has opened or tested a path, or anything inside it."""
        prefix = os.path.join(key := os.path.abspath(path), "")
        return any(one == key or one.startswith(prefix) for one in self._opened | self._tested)

    def has_only_tested(self, path: str) -> bool:
        return os.path.abspath(path) in self._tested - self._opened

    def has_output(self, path: str) -> bool:
        """Return whether the work was seen to write a path, or has got it in its item."""
        return (key := os.path.abspath(path)) in self._named or self._is_written(key)

    def list_written_paths(self) -> set[str]:
        """Return the absolute paths that the work has written."""
        return {*self._written}

    def finish(self, earlier: EarlierReads | None = None) -> tuple[FileState, ...]:
        """Return the states that must hold for the work's result to be reused."""
        with paused():
            if earlier is not None:
                self.add_earlier_reads(earlier)
            if not (self._read or self._named or self._returned or self._set_ups):
                return ()
            states = self._list_set_up_inputs() | self._list_inputs()
            for key, state in self._named.items():
                states.update(self._finish_named(key, state))
            for key in self._returned.keys() - self._named.keys() - states.keys():
                states.update(self._read_output(key, self._returned[key]))
        return tuple(state for key, state in states.items() if key not in self._appended)

    def add_earlier_reads(self, earlier: EarlierReads) -> None:
        """Record the files that the work's function can have kept in memory, after the work."""
        for key, state in earlier.exchange(self._list_reads_by_site(), self._is_output).items():
            self._read.setdefault(key, state)
        if earlier.built:
            earlier.built.forget_folders_of(chain(self._opened, self._written, self._named))
            for key in filter(earlier.built.covers, self._built):
                self._read.setdefault(key, self._built[key])
        for maker in earlier.set_ups:
            log = SET_UP_LOGS.get(maker)
            if log is not None and (log.is_used_unseen or maker in earlier.kept_set_ups):
                self.add_set_up(log)

    def _list_reads_by_site(self) -> dict[Site, States]:
        if not self._sites:
            return {}
        own = self._list_inputs().keys() - self._named.keys()
        return {
            site: {key: self._read[key] for key in keys & own}
            for site, keys in [*self._sites.items()]
        }

    def _list_inputs(self) -> States:
        for key in [*self._updated]:
            if key not in self._written and (state := self._read.get(key)) and has_changed(state):
                self.add_write(os.fsdecode(state.path))
        return {key: one for key, one in self._read.copy().items() if not self._is_written(key)}

    def _list_set_up_inputs(self) -> States:
        """Return the files of the set-ups, except for those that any of their users has written."""
        logs = [*self._set_ups]
        states: States = {}
        # A set-up can use other set-ups, so the list grows during the loop.
        for log in logs:
            logs += log._set_ups.difference(logs)
            for key, state in log._list_inputs().items():
                if self._is_output(key):
                    # Unlike add_write, this keeps the other files in a folder.
                    log._read.pop(key, None)
                else:
                    states[key] = state
        return states

    def _is_output(self, key: str) -> bool:
        return bool(self._written) and (self._is_written(key) or bool(self._list_written(key)))

    def _finish_named(self, key: str, before: FileState) -> dict[str, FileState]:
        if not (self._is_written(key) or has_changed(before)):
            return {key: before}
        # Compiled code and child processes write unseen. So a changed path is also an output if it
        # was missing, or if Python has not read it and something else can be the input.
        can_be_output = key not in self._read and (key in self._returned or len(self._named) > 1)
        is_written = self._is_written(key) or self._list_written(key)
        if is_written or can_be_output or before.stamp == MISSING:
            return self._read_output(key, os.fsdecode(before.path))
        return {key: replace(before, role=FileRole.OTHER)}

    def _read_output(self, key: str, path: str) -> dict[str, FileState]:
        """Return an output's state. Other calls can share a folder, so only own files count."""
        paths = {one: self._written[one] for one in self._list_written(key)} or {key: path}
        return {one: self._read_state(paths[one], FileRole.OUTPUT) for one in paths}

    def _list_written(self, folder: str) -> list[str]:
        if not os.path.isdir(folder):
            return []
        prefix = os.path.join(folder, "")
        return [key for key in self._written if key.startswith(prefix) and not os.path.isdir(key)]

    def _is_written(self, key: str) -> bool:
        """Return whether the work has written a path, or has created a folder above it."""
        while self._written and key not in self._written:
            if (parent := os.path.dirname(key)) == key:
                return False
            key = parent
        return bool(self._written)

    def _read_state(self, path: str, role: FileRole) -> FileState:
        return read_state(path, role, self._bytes_max)


def _make_key(path: str, role: FileRole) -> str:
    absolute = os.path.abspath(path)
    return os.path.join(absolute, "") if role == FileRole.LISTED else absolute


def pass_on(files: Sequence[FileState]) -> None:
    """Add a result's files to the split or the stage that contains the result."""
    for log in OPEN_LOGS.get():
        log.add_states(files)


def paused() -> AbstractContextManager[None]:
    """Keep a log's own file calls out of all logs."""
    return _OpenLogs(())


class _OpenLogs:
    """Sets ``OPEN_LOGS`` in a block. Each call needs several, for which a generator is too slow."""

    __slots__ = ("_logs", "_token")

    def __init__(self, logs: tuple[FileLog, ...]) -> None:
        self._logs = logs

    def __enter__(self) -> None:
        self._token = OPEN_LOGS.set(self._logs)

    def __exit__(self, *_: object) -> None:
        OPEN_LOGS.reset(self._token)
