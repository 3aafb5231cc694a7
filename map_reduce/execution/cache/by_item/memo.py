"""Finds the results of a function's slow calls by their items, and stores new ones.

The memo wraps the function inside the fused chain, so it sees only the records that a task maps.
A call is known to be slow only afterwards, but its item must be digested before it. So calls are
*watched* only while slow calls pay for that. Timing decides what is stored, but no plan or key.

A result is stored with the states of its files, and is reused only while they hold. A scratch file
can hold another document for each call, and a lookup would have to try all these results. So if the
job itself has written an item's file, the file's content is also part of the result's digest.
"""

from __future__ import annotations

import os
import pickle
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from time import perf_counter, thread_time, time_ns
from typing import Any

from msgspec.structs import replace

from map_reduce.counters import Counter
from map_reduce.execution.cache.by_item import identity
from map_reduce.execution.cache.by_item.channel import ItemChannel
from map_reduce.execution.cache.by_item.copies import is_like_its_copy
from map_reduce.execution.cache.by_item.edits import apply_edit, find_edit
from map_reduce.execution.cache.by_item.recording import Recording
from map_reduce.execution.calls.cached_results import CacheQuery, CallResultLookup, FoundCallResult
from map_reduce.execution.calls.outcomes import pickle_result
from map_reduce.execution.calls.shared_results import UsedResultIds
from map_reduce.execution.files.earlier_reads import EarlierReads
from map_reduce.execution.files.file_log import FileLog, pass_on, paused
from map_reduce.execution.files.named_paths import list_paths
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.execution.tracking.state_watch import StateWatch
from map_reduce.fingerprints.file_states import is_changed_since
from map_reduce.fingerprints.stage_items import StageDigester
from map_reduce.messages.base import ObjectTokens
from map_reduce.messages.cache import CachedFunction
from map_reduce.messages.call_cache import (
    VERSIONED_ROLES,
    CachedCallResult,
    CallResultKey,
    FileState,
)
from map_reduce.messages.item_cache import CHUNK_BITS
from map_reduce.pickling import PROCESS
from map_reduce.util.environment import known_secrets
from map_reduce.util.secret_values import conceal
from map_reduce.util.user_warnings import Warnings

SLOW_S = 0.001
"""A call is stored if it takes this long."""

BUDGET = 0.2
"""The fraction of the slow calls' time that can be spent on digests and on failed lookups."""

PROBING_BUDGET = 0.01
"""That fraction for a pause between two unwatched calls, which a busy machine can also cause."""

FIRST_CREDIT_S = 0.005
FIRST_LOOKUP_CREDIT_S = 0.05
"""The time that a worker can spend on watching before it has seen a slow call, or a result."""

BYTES_PER_S_MAX = 20 << 20
"""A result is not stored if its function produces it faster than this."""

STATE_BYTES = 100
"""The approximate size of a file's stored state."""

WARNING_S_MIN = 0.05
"""The time that a worker's calls of one step must lose before the reason is reported."""

STATE = (
    "it changes a global variable, a closure or an attribute, or fills a per_worker container. If "
    "that only holds a model or a client, create it with per_worker. For a memo, use "
    "functools.cache"
)
_ORIGIN = "it calls origin(). Add the origin to the item in an earlier step"
_UNKNOWN_ITEMS = "its items are too large, or cannot be identified. Pass plain values"
_CHANGED_ITEMS = "it changes an object inside its item, which other steps can see. Change a copy"
_CHANGED_RESULTS = (
    "it or a later step changes its results or their files after yielding them. Yield a complete "
    "copy"
)
_SHARED_RESULTS = (
    "the next step could tell its results from their stored copies: other code refers to them, or "
    "their class pickles only a part. Return new dicts, dataclasses or arrays, or a key"
)
_UNSTORABLE = "its results cannot be pickled, or are very large. Return plain values"


class Losses:
    """The time that a worker's slow calls of a job will take again in the next run.

    Attributes:
        lost_s: the time of the slow calls that cannot be reused, by step and reason.
        saved_s: the time of the other slow calls, including the reused ones, by step.
    """

    def __init__(self) -> None:
        self.lost_s: defaultdict[tuple[str, str], float] = defaultdict(float)
        self.saved_s: defaultdict[str, float] = defaultdict(float)

    def add(self, name: str, reason: str, duration_s: float) -> None:
        if duration_s >= SLOW_S:
            self.lost_s[name, reason] += duration_s

    def list_warnings(self) -> list[tuple[str, str]]:
        """Return a subject and a text for each step that loses most of its slow calls."""
        return [
            (
                f"not cached by item: {name}",
                f"{name} is slow, but its results cannot be reused by item, because {reason}",
            )
            for (name, reason), lost_s in self.lost_s.items()
            if lost_s >= max(WARNING_S_MIN, 4 * self.saved_s[name])
        ]


class AttemptLog:
    """What the memos have done in one attempt.

    Attributes:
        counters: the attempt's counters.
        on_new: is called with the size of each new result.
        new: the results that the node has not received yet, by memo.
        used_ids: the results in the current partial output, both reused and new.
        reused_ids: the results that the attempt's memos have reused.
        found_count, found_ids: the results that its fused steps have reused.
        is_storable: whether the attempt's output can be cached.
    """

    def __init__(
        self,
        tracker: ProgressTracker,
        counters: dict[str, int],
        losses: Losses,
        on_new: Callable[[int], None],
    ) -> None:
        self.tracker = tracker
        self.channel = ItemChannel(tracker)
        self.counters = counters
        self.losses = losses
        self.on_new = on_new
        self.new: dict[ItemMemo, list[tuple[bytes, CachedCallResult]]] = {}
        self.used_ids: list[int] = []
        self.reused_ids: list[int] = []
        self.found_count = 0
        self.found_ids = UsedResultIds()
        self.warnings: Warnings = ()
        self.is_storable = True

    def add_found(self, name: str, ids: list[int]) -> None:
        self.found_count += len(ids)
        self.warnings = self.warnings or self.found_ids.add(name, ids)

    def add_result(self, name: str, result: CachedCallResult) -> None:
        self.used_ids.append(result.id)
        self.losses.saved_s[name] += result.duration_s


class WatchedCall:
    """Records what the user's code does in a call, which can run in several steps."""

    def __init__(self, log: AttemptLog, files: FileLog) -> None:
        self.log = log
        self.files = files
        self.duration_s = 0.0
        self.counts: dict[str, int] = {}
        self.needs_origin = False

    def run(self, function: Callable[..., Any], *arguments: Any) -> Any:
        tracker = self.log.tracker
        counters = self.log.counters
        before = counters.copy()
        was_queried = tracker.was_origin_queried
        tracker.was_origin_queried = False
        start_s = perf_counter()
        try:
            with self.files.recording():
                return function(*arguments)
        finally:
            self.duration_s += perf_counter() - start_s
            self.needs_origin |= tracker.was_origin_queried
            tracker.was_origin_queried |= was_queried
            for name, count in counters.items() - before.items():
                self.counts[name] = self.counts.get(name, 0) + count - before.get(name, 0)


class _Call(WatchedCall):
    """A call that a memo watches."""

    def __init__(self, log: AttemptLog, arguments: Sequence[Any], digest: bytes) -> None:
        super().__init__(log, FileLog())
        self.arguments = arguments
        self.digest = digest
        item = arguments[-1]
        self.row = dict(item) if type(item) is dict else None


class _Lookup:
    """Finds the stored results of one function that its step can use."""

    def __init__(
        self,
        cached: CachedFunction,
        channel: ItemChannel,
        digester: StageDigester,
        tokens: ObjectTokens,
    ) -> None:
        self.results = CallResultLookup(self._claim, digester, tokens, pickle.loads)
        self._cached = cached
        self._channel = channel
        self._arguments: Sequence[Any] = ()

    def find(self, digest: bytes, arguments: Sequence[Any]) -> FoundCallResult | None:
        self._arguments = arguments
        try:
            with paused():
                # Without the values, the lookup tries no other digests.
                return self.results.look_up([CacheQuery(CallResultKey(digest, b""), ())])[0]
        finally:
            self._arguments = ()

    def _claim(self, keys: Sequence[CallResultKey]) -> list[CachedCallResult | None]:
        cached = self._cached
        while (stored := self._channel.find(cached.key, keys[0].digest)) is not None:
            if not (stored.is_shared and cached.passes_results) and self._covers_item(stored):
                if cached.has_version:
                    named = tuple(one for one in stored.files if one.role in VERSIONED_ROLES)
                    stored = replace(stored, files=named) if named != stored.files else stored
                break
        return [stored]

    def _covers_item(self, stored: CachedCallResult) -> bool:
        """Return whether a result has a state for each of the item's files, unlike an old one."""
        if not (paths := list_paths(self._arguments)):
            return True
        known = {os.path.abspath(os.fsdecode(state.path)) for state in stored.files}
        # A folder into which the call has written is represented by the call's own files.
        return all(
            any(one.startswith(path + os.sep) for one in known) or not os.path.exists(path)
            for path in {*map(os.path.abspath, paths)} - known
        )


class ItemMemo:
    """The stored calls of one function, for all attempts of a job in one worker."""

    def __init__(
        self, cached: CachedFunction, tokens: ObjectTokens, function: Callable[..., Any]
    ) -> None:
        self.cached = cached
        self.digester = StageDigester()
        self._state = StateWatch((function,))
        self._tokens = tokens
        self._credit_s = FIRST_LOOKUP_CREDIT_S if cached.has_results else FIRST_CREDIT_S
        self._has_watched = False
        self._started_ns = time_ns()
        with paused():
            self._earlier = EarlierReads(function)
        self._next_id = 0

    def has_state(self, *, is_exact: bool = False) -> bool:
        """Return whether the function's results can depend on its earlier calls."""
        values = PROCESS.containers_by_maker
        if values and any(value and self._state.can_reach(key) for key, value in values.items()):
            return True
        return self._state.has_state(is_exact=is_exact)

    def list_tokens(self) -> ObjectTokens:
        return tuple(sorted({*self._tokens, *self.digester.tokens}))

    def wrap(
        self, function: Callable[..., Any], log: AttemptLog, *, expands: bool
    ) -> Callable[..., Any]:
        """Return a function that has the same results, but can take them from the cache."""
        previous_s = perf_counter()
        lookup = _Lookup(self.cached, log.channel, self.digester, self._tokens)

        def call(*arguments: Any) -> Any:
            nonlocal previous_s
            if self._credit_s > 0:
                result = self._call_watched(function, arguments, log, lookup, expands=expands)
                previous_s = perf_counter()
                return result
            # This reads the clock only once, and includes a generator, which runs after its call.
            now_s = perf_counter()
            if now_s - previous_s >= SLOW_S:
                self._credit_s += PROBING_BUDGET * (now_s - previous_s)
                if self._credit_s > 0:
                    return call(*arguments)
            previous_s = now_s
            return function(*arguments)

        return call

    def _call_watched(
        self,
        function: Callable[..., Any],
        arguments: tuple[Any, ...],
        log: AttemptLog,
        lookup: _Lookup,
        *,
        expands: bool,
    ) -> Any:
        start_s = thread_time()
        values = arguments if self.cached.uses_key else (None, arguments[-1])
        has_state = self.has_state()
        call = _Call(log, values, b"" if has_state else self._digest(values))
        can_find = call.digest and self.cached.has_results
        found = self._find(call, call.digest, lookup, expands=expands) if can_find else None
        # The first call also pays for imports, and for the digests of classes.
        if self._has_watched:
            self._credit_s -= thread_time() - start_s
        self._has_watched = True
        # Reading the files is not charged, because the split's log needs their digests anyway.
        if found is None and call.digest and call.files.add_item(values) and can_find:
            digest = identity.add_contents(call.digest, call.files.list_item_states())
            found = self._find(call, digest, lookup, expands=expands)
        if found is not None:
            return found[0]
        call.files.add_built_paths(self._earlier.built.find(values))
        # The list has the only reference, so that any other shows that the result is shared.
        held = [call.run(function, *arguments)]
        if has_state:
            log.losses.add(self.cached.name, STATE, call.duration_s)
        elif not call.digest:
            log.losses.add(self.cached.name, _UNKNOWN_ITEMS, call.duration_s)
        elif expands and isinstance(held[0], Iterator):
            return self._record(call, held.pop())
        elif call.duration_s >= SLOW_S:
            is_plain = is_like_its_copy(held, values if self.cached.drops_items else ())
            self._store(call, held[0], is_shared=not is_plain)
        return held.pop()

    def _digest(self, arguments: Sequence[Any]) -> bytes:
        return identity.digest_arguments(self.digester, arguments)

    def _find(
        self, call: _Call, digest: bytes, lookup: _Lookup, *, expands: bool
    ) -> tuple[Any] | None:
        """Repeat the effects of a stored call, and return its result in a tuple."""
        if (found := lookup.find(digest, call.arguments)) is None:
            return None
        result, stored = found.result, found.stored
        if stored.is_recorded and not expands:
            return None
        if stored.edit:
            edit = lookup.results.load_part(stored, stored.edit)
            result = apply_edit(edit, call.arguments[-1], result)
        elif stored.changes_item and not self.cached.owns_items:
            return None
        for name, count in stored.counters.items():
            Counter(name).add(count)
        pass_on(stored.files)
        call.log.add_result(self.cached.name, stored)
        call.log.reused_ids.append(stored.id)
        # A step with call limits does not record its durations, but its calls are worth a lookup.
        self._credit_s += stored.duration_s or FIRST_LOOKUP_CREDIT_S
        return (result,)

    def _record(self, call: _Call, results: Iterator[Any]) -> Iterator[Any]:
        """Yield an iterator's items, and store them as a list if the steps read them all."""
        recording = Recording(results, call.run)
        while item := recording.read():
            # Keep no reference, or it would look as if the user's generator held the item.
            yield item.pop()
            if not recording.is_complete:
                del recording
                call.log.losses.add(self.cached.name, _UNSTORABLE, call.duration_s)
                yield from results
                return
        if call.duration_s < SLOW_S:
            return
        if recording.has_changed_items():
            call.log.losses.add(self.cached.name, _CHANGED_RESULTS, call.duration_s)
        else:
            is_shared = not recording.is_like_its_copy
            self._store(call, recording.to_list(), is_shared=is_shared, is_recorded=True)

    def _store(
        self, call: _Call, result: Any, *, is_shared: bool, is_recorded: bool = False
    ) -> None:
        log = call.log
        name = self.cached.name
        self._credit_s += BUDGET * call.duration_s
        # The next steps get a generator's items one by one, so each of them is a whole value.
        for part in result if is_recorded else [result]:
            call.files.add_result(part)
        files = call.files.finish(self._earlier)
        pass_on(files)
        if call.needs_origin:
            log.losses.add(name, _ORIGIN, call.duration_s)
            return
        is_unchanged = all(map(identity.is_immutable, call.arguments))
        changes_item = not is_unchanged and self._digest(call.arguments) != call.digest
        edit = self._pickle_edit(call, result) if changes_item else b""
        if changes_item and not (edit or self.cached.owns_items):
            log.losses.add(name, _CHANGED_ITEMS, call.duration_s)
            return
        pickled = b"" if isinstance(result, Iterator) else pickle_result(result)
        size_bytes = len(pickled) + STATE_BYTES * len(files)
        if not pickled or size_bytes > call.duration_s * BYTES_PER_S_MAX:
            log.losses.add(name, _UNSTORABLE, call.duration_s)
            return
        if is_shared and self.cached.passes_results:
            log.losses.add(name, _SHARED_RESULTS, call.duration_s)
            return
        secrets = known_secrets()
        stored = CachedCallResult(
            self._make_id(),
            conceal(pickled, secrets),
            call.counts,
            needs_origin=False,
            tokens=(),
            changes_item=changes_item,
            edit=edit and conceal(edit, secrets),
            duration_s=call.duration_s,
            is_recorded=is_recorded,
            files=files,
            is_shared=is_shared,
        )
        log.new.setdefault(self, []).append((self._choose_digest(call, files), stored))
        log.add_result(name, stored)
        log.on_new(size_bytes)

    def _choose_digest(self, call: _Call, files: Sequence[FileState]) -> bytes:
        states = call.files.list_item_states()
        paths = (os.fsdecode(state.path) for state in states)
        # A later lookup sees other contents if the call has written one of the files.
        if states and {*states} <= {*files}:
            with paused():
                if any(is_changed_since(path, self._started_ns) for path in paths):
                    return identity.add_contents(call.digest, states)
        return call.digest

    def _pickle_edit(self, call: _Call, result: Any) -> bytes:
        """Return the call's change of its item, or b"" unless it has only changed columns."""
        *others, item = call.arguments
        # The shallow copy shares its values with the row, so it shows any deeper change.
        if call.row is None or self._digest((*others, call.row)) != call.digest:
            return b""
        edit = find_edit(call.row, item, result)
        # The row has the new values too, so they are tested like the parts of an item.
        return pickle_result(edit) if is_like_its_copy([edit], [edit]) else b""

    def _make_id(self) -> int:
        if not self._next_id % (1 << CHUNK_BITS):
            self._next_id = int.from_bytes(os.urandom(8), "big") >> CHUNK_BITS << CHUNK_BITS
        self._next_id += 1
        return self._next_id - 1
