"""Finds the files that a call depends on although it has not read them itself.

A lazy global or a memo keeps what an earlier call has read, possibly a call of another step. And
compiled code reads unobserved, so the files that the function's code names count too.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Iterator
from types import CodeType

from map_reduce.execution.files.built_paths import BuiltPaths
from map_reduce.execution.files.function_code import FunctionCode, assigns_shared_variable
from map_reduce.fingerprints.file_states import UNTRUSTED, read_state
from map_reduce.messages.call_cache import FileRole, FileState

MODEL_BYTES_MAX = 512 << 20
"""Size up to which the content of a file that a process loads once is compared.

Digesting 400 MiB took 1.5 s on a processor without SHA instructions.
"""

KEPT_FILES_MAX = 32
"""Number of files beyond which a call site reads a file for each item, rather than for a memo."""

LOADED_FILES_MAX = 1000
"""Number of files that are remembered for a site. Each result can have to store them all."""

Site = tuple[tuple[CodeType, int], ...]
"""The positions of the user's frames during a read."""

States = dict[str, FileState]
"""States by absolute path. A listed folder's key ends with a separator."""

# The reads that this process has observed. The second mapping has the same dicts as the first.
_reads: dict[Site, States] = {}
_reads_by_code: defaultdict[CodeType, dict[Site, States]] = defaultdict(dict)


def remember_read(site: Site, key: str, state: FileState) -> None:
    """Record a read for the later calls of all functions that can reach its code."""
    states = _reads.setdefault(site, {})
    for code, _ in site:
        _reads_by_code[code][site] = states
    if len(states) <= LOADED_FILES_MAX:
        states[key] = state


def forget_read(key: str) -> None:
    """Record that a file belongs to an item, or that the run writes it."""
    for states in [*_reads.values()]:
        states.pop(key, None)


def _forget_reads_of(code: CodeType) -> None:
    for site in _reads_by_code.pop(code, ()):
        _reads.pop(site, None)


class EarlierReads:
    """The files that a function can have kept in memory. Create it before the first call.

    A call that does not reach the site of an earlier read presumably uses a lazy global or a memo.

    Args:
        function: without it, only the reads that are passed to :meth:`exchange` are known.

    Attributes:
        built: finds the paths that the function builds from its items.
        set_ups: the ``per_worker`` functions that the function can call.
        kept_set_ups: those whose values it can keep, so that a later call does not fetch them.
    """

    def __init__(self, function: object = None, *, is_set_up: bool = False) -> None:
        self._sites: dict[Site, States | None] = {}
        self._skipped: set[Site] = set()
        code = FunctionCode(function, is_set_up=is_set_up)
        self._named = {
            os.path.abspath(path): read_state(path, FileRole.OTHER, MODEL_BYTES_MAX)
            for path in code.list_paths()
        }
        loaders = [*filter(assigns_shared_variable, code.functions)]
        self._own = [one.__code__ for one in code.functions[:1]]
        self._loaders = [one.__code__ for one in loaders if one.__code__ not in self._own]
        self._memos = {
            memo: inner.__code__
            for memo in code.memos
            for inner in FunctionCode(memo).functions[:1]
        }
        self._codes = [*self._own, *self._loaders, *self._memos.values()]
        self.built = BuiltPaths(code)
        self.set_ups = code.set_ups
        self.kept_set_ups = FunctionCode((*loaders, *code.memos)).set_ups
        # The script can have run this code for an earlier job, whose files no longer matter.
        for one in {*self._own, *self._memos.values()} - {one.__code__ for one in loaders}:
            memos = (memo for memo, inner in self._memos.items() if inner == one)
            if not any(memo.cache_info().currsize for memo in memos):
                _forget_reads_of(one)

    def exchange(self, reads: dict[Site, States], is_output: Callable[[str], bool]) -> States:
        """Add a call's reads, and return the other files that count for it.

        Args:
            is_output: returns whether the call has written a file, or into a folder.
        """
        has_reads = reads or self._sites or any(map(_reads_by_code.get, self._codes))
        if not (has_reads or self._named):
            return {}
        self._named = {key: state for key, state in self._named.items() if not is_output(key)}
        # Calls without a log of their own have read these.
        unlogged = {site: states for code in self._own for site, states in _list_reads(code)}
        for site, states in (unlogged | reads).items():
            if (known := self._sites.setdefault(site, {})) is not None:
                is_varying = known and not states.keys() <= known.keys()
                known.update(states)
                if is_varying and len(known) > KEPT_FILES_MAX:
                    self._sites[site] = None
        self._skipped |= self._sites.keys() - reads.keys()
        kept = [*filter(None, map(self._sites.get, [*self._skipped])), *self._iter_loaded()]
        return self._named | {key: state for states in kept for key, state in states.items()}

    def _iter_loaded(self) -> Iterator[States]:
        for code in self._loaders:
            yield from (one for _, one in _list_reads(code) if len(one) <= LOADED_FILES_MAX)
        for memo, code in self._memos.items():
            for _, states in _list_reads(code) if memo.cache_info().hits else ():
                yield states if len(states) <= LOADED_FILES_MAX else _make_outdated(states)


def _list_reads(code: CodeType) -> list[tuple[Site, States]]:
    """Return copies, because other threads can add reads."""
    return [(site, states.copy()) for site, states in [*_reads_by_code.get(code, {}).items()]]


def _make_outdated(states: States) -> States:
    """Return a state that never holds, in place of an incomplete set of files."""
    key, state = next(iter(states.items()))
    return {key: FileState(state.path, UNTRUSTED, b"", state.role)}
