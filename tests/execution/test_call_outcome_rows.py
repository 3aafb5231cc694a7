"""The outcome of a record's or a batch's call, and its journal rows."""

import pickle

import pytest
from worker_fakes import (
    Unloadable,
    Unpicklable,
    assert_fields,
    catch,
    caused_by,
    fresh_process,  # noqa: F401
    make_batch_call,
    make_call,
)

from map_reduce.counters import Origin, counting
from map_reduce.errors import CounterError, FunctionError
from map_reduce.execution.calls.cached_results import FoundCallResult
from map_reduce.execution.calls.function import (
    ITEMS,
    MISSING_ITEMS,
    DryRunPlaceholder,
    FailedItem,
    ManagedFunction,
)
from map_reduce.execution.calls.outcomes import (
    OVERHEAD_BYTES,
    digest_origin,
    is_final,
    is_job_wide_error,
)
from map_reduce.execution.seeding.placed import Placed
from map_reduce.messages.call_cache import CachedCallResult


@pytest.mark.parametrize(("result", "error"), [([1], None), (None, ValueError("no"))])
def test_outcome_survives_its_journal_row(result, error):
    printed = [("stdout", "é\udc80"), ("stderr", "b")]
    call = make_call(4, digest=b"d", counters={"n": 2}, printed=printed, length=3)
    assert call.query_origin() == ("in.txt", 4)
    call.conclude(result, error)
    assert call.list_result_ids() == []
    [row] = call.to_rows()
    assert_fields(row, number=4, digest=b"d", origin=call.origin_digest, has_failed=bool(error))
    assert call.size_bytes == OVERHEAD_BYTES + len(row.pickled) + 6
    assert (call.count_failed(), call.count_cached()) == (3 if error else 0, 0)
    copy = make_call(4)
    assert copy.restore(row)
    assert_fields(copy, result=result, counters={"n": 2}, printed=printed, needs_origin=True)
    assert_fields(copy, is_cached=False, size_bytes=OVERHEAD_BYTES + len(row.pickled))
    assert repr(copy.error) == repr(error)
    assert copy.list_result_ids() == call.list_result_ids() == [row.answer_id]
    assert copy.to_rows() == []


def test_unusable_outcomes_are_neither_journaled_nor_restored():
    assert make_call(result=Unpicklable()).to_rows() == []
    assert make_call(error=FileNotFoundError()).to_rows() == []
    call = make_call()
    assert not call.restore(*make_call(result=Unloadable()).to_rows())
    assert not call.is_restored
    call.set_substitute_result(5)
    assert (call.result, call.to_rows()) == (5, [])


def test_cached_result_brings_its_metadata():
    call = make_call(length=3)
    call.set_cached_result(
        FoundCallResult("r", CachedCallResult(7, b"ab", {"n": 1}, True, ()), b"")
    )
    assert_fields(call, result="r", counters={"n": 1}, needs_origin=True, answer_id=7)
    assert_fields(call, is_restored=True, size_bytes=OVERHEAD_BYTES + 2)
    assert call.count_cached() == 3


def test_origin_digest_covers_file_and_number():
    assert len({digest_origin(Origin(file, n)) for file in "ab" for n in (0, 1, None)}) == 6


def test_error_description_does_not_call_users_repr():
    assert make_call(error=KeyError(1)).describe_error() == "KeyError: 1 (item: 'item')"
    assert "<unpicklable>" not in make_call(0, Unpicklable(), error=KeyError()).describe_error()


def test_only_errors_of_the_record_are_final():
    wrapped = caused_by(ValueError(), MemoryError())
    for error in (SystemExit(), ImportError(), FunctionError(""), CounterError(""), wrapped):
        assert (is_job_wide_error(error), is_final(error)) == (True, False), error
    for error, expected in ((ValueError(), True), (OSError(), True), (PermissionError(), False)):
        assert (is_job_wide_error(error), is_final(error)) == (False, expected), error


def test_batch_merges_new_results_with_cached_ones_and_journals_only_the_new():
    batch = make_batch_call("abcd", digest=b"d", printed=[("stdout", "x")], needs_origin=True)
    a, b, c, d = batch.parts
    b.set_cached_result(FoundCallResult("B", CachedCallResult(7, b"", {"n": 10}, False, ()), b""))
    assert not batch.restrict_to([a, c, d])
    assert batch.item == [*"acd"]
    batch.counters = {"n": 5}
    batch.conclude(iter("ACD"), None)
    assert_fields(batch, result=[*"ABCD"], counters={"n": 15}, error=None, is_cached=False)
    rows = batch.to_rows()
    assert [(pickle.loads(row.pickled), row.counters["n"], row.printed) for row in rows] == [
        ("A", 1, [("stdout", b"x")]),
        ("C", 2, []),
        ("D", 2, []),
    ]
    assert all(row.needs_origin for row in rows)
    assert batch.size_bytes == OVERHEAD_BYTES + a.size_bytes + c.size_bytes + d.size_bytes
    assert batch.list_result_ids() == [a.answer_id, 7, c.answer_id, d.answer_id]
    assert (batch.count_cached(), batch.count_failed()) == (1, 0)


def test_batch_with_wrong_number_of_results_fails_as_one_row():
    for results in ([1], [1, 2, 3]):
        batch = make_batch_call("ab", digest=b"d")
        batch.conclude(results, None)
        assert f"got 2 items and returned {len(results)}." in str(batch.error)
        assert (batch.raised, batch.count_failed()) == (None, 2)
        assert [row.has_failed for row in batch.to_rows()] == [True]


def test_batch_has_one_row_without_cache_and_none_in_dry_run():
    batch = make_batch_call("ab")
    batch.conclude([1, 2], None)
    assert [pickle.loads(row.pickled) for row in batch.to_rows()] == [[1, 2]]
    assert make_batch_call("ab", digest=b"d", result=DryRunPlaceholder([])).to_rows() == []


def test_failed_batch_keeps_its_error_until_a_subset_succeeds():
    error = ValueError()
    batch = make_batch_call("ab", 3, digest=b"d", set_seeds=print)
    batch.conclude(None, error)
    batch.keep_good_parts()
    assert_fields(batch, error=error, raised=error)
    subset = batch.select(batch.parts[1:])
    assert_fields(subset, item=["b"], number=3, origin=batch.origin, digest=b"d", set_seeds=print)
    subset.conclude(["B"], None)
    batch.keep_good_parts()
    assert_fields(batch, result=[FailedItem(error), "B"], error=None, raised=None)
    assert batch.count_failed() == 1


def test_substitute_replaces_only_the_missing_results_of_a_batch():
    batch = make_batch_call("ab")
    batch.parts[0].result = "A"
    batch.parts[0].is_cached = True
    batch.restrict_to(batch.parts[1:])
    batch.set_substitute_result(0)
    assert_fields(batch, result=["A", 0], is_restored=True, is_cached=False)


def test_result_of_whole_batch_is_adopted_only_if_its_length_fits():
    batch = make_batch_call("ab")
    assert not batch.split_result(make_call(result=[1], answer_id=7))
    assert_fields(batch, error=None, answer_id=0, is_cached=False)
    batch.parts[0].set_substitute_result("own")
    whole = make_call(result=[1, 2], answer_id=7, counters={"n": 4}, needs_origin=True)
    assert batch.split_result(whole)
    assert_fields(batch, result=["own", 2], counters={"n": 2}, needs_origin=True)
    assert (batch.list_result_ids(), batch.count_cached()) == ([7], 2)


def test_proxy_raises_error_of_item_that_cannot_be_skipped():
    error = ValueError()
    managed = ManagedFunction(str, None, per_item=True)
    managed.take_result = lambda: [1, FailedItem(error)]
    assert catch(managed, "ab") is error
    managed.skip_item = lambda *arguments: arguments == (["b"], error)
    assert managed("ab") == [1, FailedItem(error)]


def test_dry_run_counts_all_items_and_missing_items():
    managed = ManagedFunction(str, None)
    managed.take_result = lambda: DryRunPlaceholder("ab")
    assert isinstance(catch(managed, "ab"), FunctionError)
    with counting() as counts:
        assert managed.needs_call(True, Placed("0", "abcde"))
        assert managed.needs_call(False, "abc")
        managed.take_result = lambda: "cached"
        assert not managed.needs_call(False, "abc")
    assert counts == {ITEMS: 7, MISSING_ITEMS: 3}
