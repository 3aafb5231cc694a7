"""The queries and warnings of ``LoopCache``, without a store."""

from types import SimpleNamespace
from unittest.mock import ANY, Mock, call

import pytest

from map_reduce.cache.store import EntryOwner
from map_reduce.calls import CallPolicy
from map_reduce.client.loops import loop_cache
from map_reduce.client.loops.loop_cache import LoopCache
from map_reduce.counters import Origin
from map_reduce.errors import MapReduceWarning
from map_reduce.execution.calls.cached_results import FoundCallResult
from map_reduce.execution.calls.outcomes import digest_origin
from map_reduce.execution.loops.function import LoopFunction
from map_reduce.fingerprints.items import digest_builtin_item
from map_reduce.messages.call_cache import SCRIPT_PREFIX, CallResultKey
from map_reduce.plan.labels import StepLabel

pytestmark = pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")


@pytest.fixture
def fakes(monkeypatch):
    fakes = Mock()
    for name in (
        "CacheLookup",
        "describe_loop",
        "EvictionWatch",
        "check_shared_files",
        "choose_file_rules",
        "CallResultReader",
        "CallResultLookup",
        "check_old_calls",
        "warn_of_changed_limits",
    ):
        monkeypatch.setattr(loop_cache, name, getattr(fakes, name))
    fakes.describe_loop.return_value = fakes.calls
    fakes.calls.key = "key"
    fakes.calls.fingerprint.tokens = ("c", "a")
    return fakes


def open_cache(dedupe=False, version=None, seeder=None):
    loop = LoopFunction(abs, StepLabel(1, "step 1"), seeder=seeder, dedupes=dedupe)
    loop.has_version = version is not None
    job = SimpleNamespace(name="name", options=None)
    return LoopCache(
        SimpleNamespace(cache="store"), job, loop, CallPolicy(dedupe=dedupe, version=version)
    )


def test_run_is_recorded_after_it_is_compared_with_the_last_one(fakes):
    cache = open_cache(version="2")
    lookup = fakes.CacheLookup()
    fakes.describe_loop.assert_called_once_with(ANY, "2", lookup)
    _, run_id, code = lookup.record_run.call_args.args
    assert code == [fakes.calls.code]
    for item, number in [("text", 0), ({"a": 1}, 0), ({"b": 1}, 1)]:
        cache.build_query(item, number)
        cache.record_call()
    owner = EntryOwner(run_id, "name")
    assert fakes.calls.mock_calls == [
        call.warn_if_results_not_reused("store", "name"),
        call.record_run("store", "name", run_id),
        call.record_columns("store", owner, {"a": 1}),
    ]
    fakes.warn_of_changed_limits.assert_called_once_with("store", owner, fakes.calls.feed)
    cache.evictions.check.assert_called_once()
    fakes.CallResultReader.assert_called_once_with("store", "key")
    for is_empty in (True, False):
        fakes.CallResultReader().is_empty = is_empty
        assert cache.has_answers is not is_empty


def test_script_digests_only_custom_items_and_ignores_code_with_a_version(fakes, monkeypatch):
    digester = Mock(tokens={"b", "c"}, digest=lambda values: b"own")
    monkeypatch.setattr(loop_cache, "ItemDigester", new_digester := Mock(return_value=digester))
    for version in (None, "2"):
        cache = open_cache(version=version)
        new_digester.assert_called_with(with_code=version is None, with_all_tokens=True)
    for item, digest in [("a", digest_builtin_item(["a"])), (object(), SCRIPT_PREFIX + b"own")]:
        assert cache.build_query(item, 4) == (
            CallResultKey(digest, digest_origin(Origin("", 4))),
            [item],
        )
    assert cache.tokens == ("a", "b", "c")
    fakes.CallResultLookup.assert_called_with(ANY, digester, ("c", "a"), ANY, files=ANY)


def test_seed_is_part_of_the_key_unless_only_a_worker_can_derive_it(fakes):
    seeder = SimpleNamespace(name_call=str)
    custom = SimpleNamespace(a=1)
    cache = open_cache(dedupe=True, seeder=seeder)
    assert cache.build_query(custom, 1).values == [custom, "its digest"]
    assert cache.build_query("a", 1).values == ["a", digest_builtin_item(["a"]).hex()]
    cache = open_cache(seeder=seeder)
    assert cache.build_query(custom, 1).key.digest != cache.build_query(custom, 2).key.digest


def test_shared_result_warns_once_and_only_without_dedupe(fakes):
    found = [None, FoundCallResult("result", SimpleNamespace(id=7), b"")]
    fakes.CallResultLookup().look_up.return_value = found
    open_cache(dedupe=True).record_used([7, 7])
    cache = open_cache()
    assert cache.look_up(["miss", "hit"]) == found
    with pytest.warns(MapReduceWarning, match="step 1"):
        cache.record_used([7])
    cache.record_used([7])
