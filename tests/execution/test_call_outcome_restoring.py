"""Lookup of earlier call results through cache links and journals."""

import pickle
from collections import deque
from contextlib import closing
from types import SimpleNamespace

import pytest
from worker_fakes import (
    SECRET,
    FakeCache,
    Node,
    Unloadable,
    assert_fields,
    fail,
    fresh_process,  # noqa: F401
    make_batch_call,
    make_call,
)

from map_reduce.execution.calls import cached_results, previous_outcomes, shared_results
from map_reduce.execution.calls.cached_results import REJECTED_MAX, CacheQuery, CallResultLookup
from map_reduce.execution.calls.function import ManagedFunction
from map_reduce.execution.calls.journal import JournalIndex, JournalWriter
from map_reduce.execution.calls.outcomes import OVERHEAD_BYTES
from map_reduce.execution.loops.function import LoopFunction, seed_path_of_item
from map_reduce.execution.seeding.seeders import Seeder
from map_reduce.fingerprints.items import ItemDigester
from map_reduce.messages.call_cache import SCRIPT_PREFIX, CallResultKey
from map_reduce.pickling.aliases import resolve
from map_reduce.plan.labels import StepLabel


def digest(*values):
    return ItemDigester(with_code=True).digest([*values])


def look_up(cache, items, prefix=b"", unpickle=pickle.loads, tokens=(), **options):
    lookup = CallResultLookup(cache.find, ItemDigester(with_code=True), tokens, unpickle, **options)
    queries = [CacheQuery(CallResultKey(prefix + digest(item), b"o"), [item]) for item in items]
    return [found and (found.result, found.digest) for found in lookup.look_up(queries)]


def restore(calls, cache=None, journals=None, has_cache=True, **options):
    managed = ManagedFunction(str, None, **options)
    restorer = previous_outcomes.CallOutcomeRestorer(
        managed, journals, cache and cache.find, (), has_cache=has_cache
    )
    group = deque(calls)
    assert [*restorer.restore(group)] == calls
    assert not group
    return calls


def test_limited_number_of_unusable_results_is_skipped():
    cache = FakeCache()
    for item, unusable in (("a", REJECTED_MAX - 1), ("b", REJECTED_MAX)):
        for result in [Unloadable()] * unusable + ["good"]:
            cache.add(digest(item), result)
    assert look_up(cache, "abc") == [("good", digest("a")), None]
    with pytest.raises(MemoryError):
        look_up(cache, "a", unpickle=lambda _: fail(MemoryError()))


def test_links_are_followed_until_one_leads_to_a_result():
    cache = FakeCache(keys_max=9)
    cache.add(b"target", "found")
    links = {"b": [b"target"], "c": [b"gone", b"gone", b"lost", b"target"], "d": [b"dead"]}
    for item, targets in links.items():
        for target in targets:
            cache.add(SCRIPT_PREFIX + digest(item), pickled=target)
    assert look_up(cache, "abcd", SCRIPT_PREFIX) == [None, *[("found", b"target")] * 2, None]
    assert [key.digest for key in cache.keys].count(b"gone") == 1
    assert {(key.origin, key.rejected) for key in cache.keys if key.digest == b"target"} == {
        (b"o", ())
    }
    find = cache.find
    cache.find = lambda keys: find(keys[:1] if keys[0].digest == b"target" else keys)
    assert look_up(cache, "bca", SCRIPT_PREFIX) == [("found", b"target")]


@pytest.mark.long
def test_cached_results_are_loaded_with_current_tokens_and_secrets(monkeypatch):
    monkeypatch.setenv("SERVICE_API_KEY", SECRET)
    cache = FakeCache(keys_max=3)
    for item in "ab":
        cache.add(digest(item), item, tokens=(("Point", item),))
    cache.add(digest("c"), pickled=make_call(result=SECRET).to_rows()[0].pickled)
    found = look_up(cache, "abc", b"", lambda data: resolve(pickle.loads(data)), (("Point", "x"),))
    assert [result for result, _ in found] == ["x", "x", SECRET]


@pytest.mark.parametrize("has_version", [False, True])
def test_loops_and_pipelines_digest_the_same_seed(has_version):
    seeder = Seeder(42, "step")
    call = make_call(3, seed=seeder.name_call(seed_path_of_item(3)))
    restore([call], seeder=seeder, has_version=has_version)
    loop = LoopFunction(str, StepLabel(0, ""), seeder=seeder)
    loop.has_version = has_version
    values = ["item", 42 if has_version else "42 step 3 0 "]
    assert loop.list_key_values(3, "item") == loop.list_key_values(9, "item", "3 0 ") == values
    assert call.digest == ItemDigester(with_code=not has_version).digest(values)


def test_occurrences_are_counted_for_each_origin(monkeypatch):
    monkeypatch.setattr(previous_outcomes, "QUERIES_MAX", 3)
    cache = FakeCache()
    cache.add(digest("b"), "B")
    calls = restore([*map(make_call, (0, 0, 0, 1, 1), "ababa")], cache)
    assert [call.result for call in calls] == [None, "B", None, "B", None]
    assert [key.occurrence for key in cache.keys] == [0, 0, 1, 0, 0]
    assert [key.origin for key in cache.keys] == [call.origin_digest for call in calls]
    assert restore([make_call()], has_cache=False)[0].digest == b""


def test_batches_are_restored_from_journals_cached_items_and_cached_batches(tmp_path):
    seeder = Seeder(42, "step")
    done, failed = restore([make_batch_call("a"), make_batch_call("f", 1)], seeder=seeder)
    done.printed = [("stdout", "x")]
    done.conclude(["A"], None)
    failed.conclude(None, ValueError("no"))
    node = Node(tmp_path)
    writer = JournalWriter(tmp_path / "journal", (), node.take)
    for row in done.to_rows() + failed.to_rows():
        writer.add(row)
    writer.flush()
    cache = FakeCache()
    cache.add(digest("item of a batch", "b", 42), "B")
    cache.add(digest([*"de"]), [*"DE"])
    calls = [*map(make_batch_call, ("abc", "f", "bb", "de"), range(4))]
    with closing(JournalIndex(node.files.values())) as journals:
        mixed, failed, cached, whole = restore(calls, cache, journals, seeder=seeder)
    assert_fields(mixed, item=["c"], is_restored=False, printed=done.printed)
    assert [part.result for part in mixed.parts] == ["A", "B", None]
    assert mixed.size_bytes == OVERHEAD_BYTES + sum(part.size_bytes for part in mixed.parts[:2])
    assert (str(failed.error), failed.is_restored) == ("no", True)
    assert_fields(cached, result=[*"BB"], is_restored=True, is_cached=True)
    assert [key.occurrence for key in cache.keys if key.origin == cached.origin_digest] == [0, 1]
    assert_fields(whole, result=[*"DE"], is_restored=True, is_cached=True)
    assert whole.size_bytes > 2 * OVERHEAD_BYTES


def test_repeated_result_id_is_reported_while_it_is_tracked(monkeypatch):
    monkeypatch.setattr(shared_results, "IDS_MAX", 4)
    monkeypatch.setattr(shared_results, "JOB_IDS_MAX", 2)
    used = shared_results.UsedResultIds()
    assert used.get_attempt_ids() is None
    assert used.add("step", [5, 4, 3]) == ()
    assert used.add("step", [5, 2])[0][0] == "shared answers of step"
    assert sorted(used.get_attempt_ids().ids) == [2, 3, 4, 5]
    assert used.add("step", [6, 5, 1]) == ()
    assert sorted(used.get_attempt_ids().ids) == [1, 2, 3]
    assert_fields(used.get_job_ids(), step="step", ids=(1, 2))


def test_digests_of_generated_classes_are_tried_only_if_the_items_can_have_them(monkeypatch):
    def list_digests(has_classes=False, with_code=True, values=("a",)):
        cache = FakeCache()
        asker = SimpleNamespace(has_generated_classes=has_classes, tokens=())
        lookup = CallResultLookup(
            cache.find, ItemDigester(with_code=with_code), (), pickle.loads, asker
        )
        assert lookup.look_up([CacheQuery(CallResultKey(b"own", b""), values)]) == [None]
        return [key.digest for key in cache.keys]

    monkeypatch.setattr(
        cached_results,
        "GeneratedClassDigester",
        lambda has_imported: SimpleNamespace(digest=lambda _: b"%d" % has_imported),
    )
    assert list_digests() == [b"own"]
    assert list_digests(True) == [b"own", b"0", b"1"]
    assert list_digests(True, with_code=False) == list_digests(True, values=()) == [b"own"]


def test_tokens_of_later_items_apply_to_later_lookups():
    cache = FakeCache()
    cache.add(b"d", "old", tokens=(("Point", "old"),))
    digester = SimpleNamespace()
    lookup = CallResultLookup(cache.find, digester, (), lambda data: resolve(pickle.loads(data)))
    for tokens, expected in (((), "old"), ((("Point", "new"),), "new")):
        digester.tokens = tokens
        assert lookup.look_up([CacheQuery(CallResultKey(b"d", b""), ())])[0].result == expected
