"""Remembers the files that a process has read for earlier partial outputs.

A function can keep a file's content in a lazy global or in a memo. A later partial output then
depends on that file without reading it.
"""

from __future__ import annotations

import gc
from collections.abc import Hashable, Iterable
from functools import cached_property
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

from map_reduce.execution.files.file_log import EarlierReads
from map_reduce.fingerprints.file_states import has_changed
from map_reduce.messages.call_cache import FileState
from map_reduce.pickling.introspection import owning_module
from map_reduce.pickling.ownership import is_user_class, is_user_module

MEMO_FILES_MAX = 1000
"""Number of files beyond which a site is assumed to keep none. Every entry would list them all."""

OBJECTS_MAX = 20_000
"""Number of objects beyond which a function is assumed to reach all code."""


class FeedId(NamedTuple):
    """Identifies the tasks that run the same functions. ``input`` is None for reduce tasks."""

    job_id: str
    stage: int
    input: int | None


class _Site:
    """The files that one place in the user's code has read.

    Attributes:
        states: None if there have been too many.
        can_be_memo: whether a partial output has had more records than the site has read files.
    """

    def __init__(self, feed: FeedId) -> None:
        self.feeds = {feed}
        self.states: dict[str, FileState] | None = {}
        self.can_be_memo = False

    def add(self, feed: FeedId, states: dict[str, FileState]) -> None:
        if all(known.job_id != feed.job_id for known in self.feeds):
            # The site still reads files, so the user expects it to see the edits between two jobs.
            earlier = (self.states or {}).items()
            self.states = {key: state for key, state in earlier if not has_changed(state)}
            self.feeds.clear()
            self.can_be_memo = False
        self.feeds.add(feed)
        if self.states is not None:
            self.states.update(states)
            self.states = self.states if len(self.states) <= MEMO_FILES_MAX else None


class _View(EarlierReads):
    """The earlier reads that count for one partial output."""

    def __init__(
        self, sites: dict[Any, _Site], feed: FeedId, functions: Iterable[object], records: int
    ) -> None:
        self._all = sites
        self._feed = feed
        self._functions = functions
        self._records = records

    def exchange(self, reads: dict[Hashable, dict[str, FileState]]) -> dict[str, FileState]:
        for position, states in reads.items():
            if states:
                self._all.setdefault(position, _Site(self._feed)).add(self._feed, states)
        kept: dict[str, FileState] = {}
        for position, site in [*self._all.items()] if self._records else ():
            if site.states and (self._feed in site.feeds or self._can_reach(position)):
                site.can_be_memo |= len(reads.get(position, ())) < self._records
                kept |= site.states if site.can_be_memo else {}
        return kept

    def _can_reach(self, position: Iterable[tuple[CodeType, int]]) -> bool:
        return self._codes is None or any(code in self._codes for code, _ in position)

    @cached_property
    def _codes(self) -> set[CodeType] | None:
        return _find_code(self._functions)


class WorkerReads:
    """The reads of all partial outputs in this process, by their sites."""

    def __init__(self) -> None:
        self._sites: dict[Any, _Site] = {}

    def view(self, feed: FeedId, functions: Iterable[object], records: int) -> EarlierReads:
        """Return the reads that count for a partial output with these costly functions."""
        return _View(self._sites, feed, functions, records)


WORKER_READS = WorkerReads()


def _find_code(functions: Iterable[object]) -> set[CodeType] | None:
    """Return the code that some functions can call, or None if they refer to too much."""
    found = {id(function): function for function in functions}
    unseen = [*found.values()]
    while unseen and len(found) <= OBJECTS_MAX:
        for part in _list_parts(unseen.pop()):
            if id(part) not in found and (gc.is_tracked(part) or type(part) is CodeType):
                found[id(part)] = part
                unseen.append(part)
    return None if unseen else {one for one in found.values() if type(one) is CodeType}


def _list_parts(value: Any) -> Iterable[Any]:
    kind = type(value)
    if kind is FunctionType:
        module = owning_module(value.__globals__)
        if module is not None and not is_user_module(module):
            # A package's or this library's function matters only as a wrapper.
            wrapped = gc.get_referents(*value.__closure__ or ())
            return [part for part in wrapped if callable(part)]
        # Imported lazily, because few jobs read files in several stages.
        from map_reduce.analysis.harmless import list_referenced_values

        return list_referenced_values(value) or ()
    if issubclass(kind, ModuleType):
        return vars(value).values() if is_user_module(value) else ()
    if issubclass(kind, type):
        return [*vars(value).values(), *value.__bases__] if is_user_class(value) else ()
    return gc.get_referents(value)
