"""A worker requests cached call results from its node in batches."""

import pickle
import threading
from collections import deque
from concurrent.futures import ThreadPoolExecutor

import pytest

from map_reduce.counters import Origin
from map_reduce.execution.calls import lookup_channel
from map_reduce.execution.calls.batch_calls import BatchCall
from map_reduce.execution.calls.function import ManagedFunction
from map_reduce.execution.calls.lookup_channel import LookupChannel, build_reply
from map_reduce.execution.calls.outcomes import RecordCall
from map_reduce.execution.calls.previous_outcomes import CallOutcomeRestorer
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.messages.call_cache import CachedCallResult, CallResultKey

KEY = CallResultKey(b"digest", b"origin")


def stored(result, tokens=()):
    return CachedCallResult(1, pickle.dumps(result), {}, False, tokens)


def channel_to(find):
    tracker = ProgressTracker()
    tracker.request_cached_results = lambda data: [
        *map(tracker.reply_parts.put, build_reply(find, data))
    ]
    return LookupChannel(tracker)


def earlier_calls(find):
    return CallOutcomeRestorer(ManagedFunction(str, None), None, find, (), has_cache=True)


def test_lookup_reply_is_reassembled_from_multiple_parts(monkeypatch):
    monkeypatch.setattr(lookup_channel, "PART_BYTES_MAX", 7)
    first, second = (("Row", "a"),), (("Row", "b"),)
    answers = [stored("x" * 99, first), None, stored(2, second), stored(3, first)]
    channel = channel_to(lambda keys: answers[: len(keys)])
    assert channel.find([KEY] * 4) == answers
    assert channel.find([KEY]) == answers[:1]


def test_unreadable_cache_raises_instead_of_reporting_a_miss():
    def find(keys):
        raise OSError("stale file handle")

    with pytest.raises(OSError, match="stale file handle"):
        channel_to(find).find([KEY])


def test_closing_channel_aborts_pending_lookup():
    tracker, asked = ProgressTracker(), threading.Event()
    tracker.request_cached_results = lambda request: asked.set()
    channel = LookupChannel(tracker)
    with ThreadPoolExecutor(1) as thread:
        waiting = thread.submit(channel.find, [KEY])
        assert asked.wait(10)
        channel.close()
        assert isinstance(waiting.exception(10), EOFError)


def test_duplicate_items_are_numbered_consecutively_across_lookups():
    earlier = earlier_calls(lambda keys: [stored(key.occurrence) for key in keys])
    results = []
    for group in ([("a", 0), ("b", 0), ("a", 0)], [("a", 0), ("a", 1)]):
        calls = deque(RecordCall(0, Origin("", line), item) for item, line in group)
        results += [call.result for call in earlier.restore(calls)]
    assert results == [0, 0, 1, 2, 0]


def test_cached_results_are_fetched_lazily():
    asked = []

    def find_two(keys):
        asked.append(len(keys))
        return [stored(len(asked)), None][: len(keys)]

    calls = deque(RecordCall(n, Origin("", n), n) for n in range(5))
    restored = earlier_calls(find_two).restore(calls)
    assert (next(restored).result, asked) == (1, [5])
    assert [call.result for call in restored] == [None, 2, None, 3]
    assert asked == [5, 3, 1]


def test_items_of_several_batches_share_one_lookup():
    asked = []

    def find(keys):
        asked.append(len(keys))
        return [stored(n) if 0 < n < 4 else None for n in range(len(keys))]

    batches = deque(BatchCall(n, Origin("", n), [f"{n}a", f"{n}b"]) for n in range(2))
    first, second = earlier_calls(find).restore(batches)
    assert (first.is_restored, first.item) == (False, ["0a"])
    assert (second.is_restored, second.result) == (True, [2, 3])
    # The partly cached batch needs a second lookup, for a result of the whole batch.
    assert asked == [4, 1]
