"""The outcomes of crashes, timeouts and unhandled exceptions."""

import errno

from simulated_workers import make_order

from map_reduce.messages import InlineItems, MapWork
from map_reduce.messages.tally import Skipping
from map_reduce.messages.work import BatchSearch, Rest
from map_reduce.workers import crashes
from map_reduce.workers.crashes import AttemptPosition
from map_reduce.workers.trace_file import TraceEntry

ORDER = make_order(work=MapWork(InlineItems(b"", 9, 20, False), 1))


def at(phase, position=23):
    return AttemptPosition(TraceEntry(phase, position, 100.0, "item 23", "'x'"), "item 1", 1)


def test_position_uses_most_precise_source():
    for position, text in [
        (at("map"), "at item 23"),
        (at("read"), "while reading item 23"),
        (AttemptPosition(None, "item 1", 1), "near item 1"),
        (AttemptPosition(None, "", 1), "after about 1 records"),
        (AttemptPosition(None), ""),
    ]:
        assert position.describe() == text


def test_trace_entry_keeps_every_field():
    entry = TraceEntry("reduce", 1, 2.5, "where", "a\0b", leaked_bytes=3, used_bytes=4)
    assert TraceEntry.parse(entry.text()) == entry


def test_record_is_blamed_only_if_it_used_half_of_timeout():
    assert crashes.describe_timeout(ORDER, "node", at("map"), 104.9).suspect is None
    assert crashes.describe_timeout(ORDER, "node", at("read"), 110).suspect is None
    failed = crashes.describe_timeout(ORDER, "node", at("map"), 105)
    assert (failed.retry, failed.is_local, failed.record) == (True, False, 3)
    assert (failed.suspect.position, failed.suspect.sure) == (23, True)
    assert (failed.suspect.bad.where, failed.suspect.bad.record) == ("item 23", "'x'")


def test_crash_blames_record_unless_killed_or_processor_is_unsupported():
    skips = make_order(skipping=Skipping(), work=MapWork(InlineItems(b"", 9, 20, True), 1))
    for order, cause, position, expected in [
        (ORDER, "SIGSEGV", at("map"), (True, False, 3)),
        (ORDER, "SIGKILL", at("map"), (False, False, 3)),
        (ORDER, "SIGILL", at("map"), (None, True, 0)),
        (skips, "SIGSEGV", at("map"), (True, True, 23)),
        (skips, "SIGSEGV", AttemptPosition(None), (None, False, 0)),
    ]:
        failed = crashes.describe_crash(order, "node", cause, cause == "SIGKILL", position)
        assert (failed.suspect and failed.suspect.sure, failed.is_local, failed.record) == expected
        assert failed.retry


def test_search_starts_at_batch_and_excludes_returned_records():
    rest = Rest(7, 9, 0, 0.0, 0.0)
    order = crashes.plan_bad_record_search(ORDER, at("batch", 4), rest)
    assert (order.search, order.work.last) == (BatchSearch(4, rest), 7)
    assert crashes.plan_bad_record_search(ORDER, at("batch", -1), None).search == BatchSearch(0)
    assert crashes.plan_bad_record_search(ORDER, at("map"), None) is None


def test_exception_is_retried_only_if_another_attempt_can_succeed():
    for error, expected in [
        (SystemExit(1), ("UserCodeError", False, False)),
        (RecursionError(), ("UserCodeError", False, False)),
        (MemoryError(), ("UserCodeError", True, False)),
        (OSError(errno.ENOSPC, "full"), ("JobError", True, True)),
        (KeyError(), ("JobError", True, False)),
    ]:
        failed = crashes.describe_exception(error, ORDER.attempt, "node")
        assert (failed.failure.kind, failed.retry, failed.is_local) == expected
    failed = crashes.describe_start_failure(ORDER, "node", 3, "reason")
    assert (failed.retry, failed.is_local) == (True, True)
