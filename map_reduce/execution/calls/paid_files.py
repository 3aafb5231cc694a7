"""Selects the files of a call with call limits, for which a doubt must not mean another call.

An unpaid call can depend on too many files, because that only repeats it. Here it would cost money,
or stop a correct program. So a path counts only with some evidence that the call has used it.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from typing import Any

from msgspec.structs import replace

from map_reduce.analysis.column_usage import ColumnUsageAnalysis, find_union
from map_reduce.execution.files.file_log import FileLog
from map_reduce.execution.files.function_code import FunctionCode
from map_reduce.execution.files.named_paths import list_paths
from map_reduce.fingerprints.file_states import MISSING
from map_reduce.messages.call_cache import FileRole, FileState


class PaidFiles:
    """What one job has learned about the files of a paid function."""

    def __init__(self, function: Any) -> None:
        self._code = FunctionCode(function)
        self._spelled = self._code.list_base_names()
        paths = ColumnUsageAnalysis([function]).find(function, find_union(function))
        is_whole = any(not path or type(path[0]) is not str for path in paths)
        self._columns = None if is_whole else {path[0] for path in paths}
        self._written: set[str] = set()

    def narrow(self, value: Any) -> Any:
        """Return a row without the columns that the function cannot read, such as its source."""
        if self._columns is None or type(value) is not dict:
            return value
        return {name: cell for name, cell in value.items() if name in self._columns}

    def select(
        self, states: Iterable[FileState], log: FileLog, values: Sequence[Any], results: list[Any]
    ) -> Iterator[FileState]:
        """Yield the states to store for a call with the arguments ``values``, not narrowed."""
        self._written |= log.list_written_paths()
        whole = {os.fspath(one) for one in values if isinstance(one, str | os.PathLike)}
        new = set(list_paths([results])).difference(list_paths(values))
        for state in states:
            path = os.fsdecode(state.path)
            if state.role == FileRole.ITEM:
                if os.sep not in path and os.path.isdir(path):
                    yield from self._select_word(state, path, log)
                elif log.has_read(path) or (path in whole and state.stamp != MISSING):
                    yield state
                # Compiled code can have read it, but it can also be a label or a later destination.
                elif state.stamp != MISSING:
                    yield replace(state, role=FileRole.UNREAD)
            elif state.role == FileRole.OUTPUT:
                # A folder in the item is shared, and a column that is only passed on is no output.
                is_own = path in new or (os.path.isfile(path) and log.has_output(path))
                if is_own and state.stamp != MISSING:
                    yield state
            elif not self._is_bookkeeping(state, path, log):
                yield state

    def _select_word(self, state: FileState, word: str, log: FileLog) -> Iterator[FileState]:
        """Yield the state of a folder whose name is in an item, unless that is by chance."""
        # A prompt in "data/" is read for every item, and has its own state.
        if log.has_read(word) and os.path.abspath(word) not in self._own_folders:
            yield state
        elif self._can_read_unobserved:
            yield replace(state, role=FileRole.UNREAD)

    @cached_property
    def _own_folders(self) -> set[str]:
        codes = self._code.with_set_ups()
        return {os.path.abspath(folder) for code in codes for folder in code.list_folders()}

    @cached_property
    def _can_read_unobserved(self) -> bool:
        codes = self._code.with_set_ups()
        return any(code.can_read_unobserved() or code.uses_compiled_package() for code in codes)

    def _is_bookkeeping(self, state: FileState, path: str, log: FileLog) -> bool:
        """Return whether a call has used the run's own file, or has tested for an item's output."""
        if os.path.abspath(path) in self._written:
            return True
        is_tested = state.stamp == MISSING and log.has_only_tested(path)
        return is_tested and os.path.basename(path) not in self._spelled
