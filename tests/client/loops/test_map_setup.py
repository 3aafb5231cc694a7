"""How the arguments of ``server.map`` select and configure the parts of a loop."""

import math
from collections import namedtuple
from decimal import Decimal
from itertools import repeat
from types import SimpleNamespace
from unittest.mock import ANY, Mock

import numpy as np
import pytest

from map_reduce import Options, maps
from map_reduce.client.checks import package_check, required_modules
from map_reduce.client.loops import dedupe, functions, loop_cache, map_loop, server_map, windows
from map_reduce.client.loops.dependencies import BatchDependencies
from map_reduce.client.loops.feeder import LoopInput
from map_reduce.client.loops.threaded_input import ThreadedInput
from map_reduce.client.pipeline.planning.seed_paths import create_first_seeder
from map_reduce.errors import (
    ClusterError,
    ConfigError,
    FunctionError,
    InputChangedError,
    MapReduceWarning,
)
from map_reduce.job import Skip
from map_reduce.messages.calls import CallLimits

pytestmark = pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")

NO_LIMITS = dict.fromkeys(["concurrency", "rate", "retry", "version", "calls_max"]) | {
    "dedupe": False
}
CACHED = Options(cache=True)
Pair = namedtuple("Pair", "left right")


def echo(*arguments):
    return arguments


@pytest.fixture
def fakes(monkeypatch):
    fakes = Mock()
    fakes.session.uses_engine = False
    fakes.pickle_code.return_value = "code", {"avoided"}
    for name in ("pickle_code", "LoopRun", "BatchFeeder", "CallFeeder", "check_picklable"):
        monkeypatch.setattr(server_map, name, getattr(fakes, name))
    monkeypatch.setattr(map_loop, "MapLoop", fakes.MapLoop)
    monkeypatch.setattr(windows, "map_in_windows", fakes.map_in_windows)
    monkeypatch.setattr(loop_cache, "LoopCache", fakes.LoopCache)
    monkeypatch.setattr(dedupe, "DuplicateItemTracker", lambda: "tracker")
    return fakes


def set_up(fakes, *inputs, function=echo, options=None, default=..., threaded=False, **limits):
    """Return the job, input and start function of the loop, or None if it runs in windows."""
    fakes.MapLoop.reset_mock()
    server_map.map_items(
        fakes,
        function,
        inputs,
        False,
        options,
        NO_LIMITS | limits,
        default=default,
        read_in_thread=threaded,
    )
    if not fakes.MapLoop.called:
        return None
    _, job, items, start, given_default = fakes.MapLoop.call_args.args
    assert given_default is default
    fakes.MapLoop.return_value.results.assert_called_once_with(False)
    if not threaded:
        items.is_empty()
    return SimpleNamespace(job=job, items=items, start=start)


def test_loop_without_limits_sends_batches(fakes):
    loop = set_up(fakes, [1, 2, 3])
    assert loop.start() == (fakes.LoopRun.return_value, fakes.BatchFeeder.return_value, set())
    assert (loop.job.name, loop.job.options) == ("map(echo)", Options(timeout_s=math.inf))
    assert loop.job.map.label.text.startswith("step 1, map(echo) at ")
    fakes.session.check_usable.assert_called_once()
    fakes.session.expect_work.assert_called_once_with(3)
    fakes.LoopRun.assert_called_once_with(
        fakes.session,
        loop.job,
        length=3,
        has_default=False,
        avoided={"avoided"},
        untaken_bytes_max=map_loop.WAITING_BYTES_MAX,
        joins_gpu_group=True,
    )
    with pytest.raises(InputChangedError, match="was changed during the loop"):
        loop.items.on_end(2)
    assert type(loop.items) is LoopInput
    assert type(set_up(fakes, [1], threaded=True).items) is ThreadedInput


def test_limits_and_cache_are_passed_to_the_function_run_and_feeder(fakes):
    limits = {"concurrency": 3, "rate": "5/s", "retry": 2, "version": 0, "calls_max": 9}
    loop = set_up(
        fakes, [1], options=Options(cache=True, seed=0), dedupe=True, default=None, **limits
    )
    run, _, _ = loop.start()
    function = loop.job.map
    assert (function.dedupes, function.has_version) == (True, True)
    assert function.retry is not None
    assert function.seeder.name_call("a") == create_first_seeder(0, "map(echo)").name_call("a")
    cache = fakes.LoopCache.return_value
    arguments = fakes.LoopRun.call_args.kwargs
    assert arguments["limits"] == CallLimits(
        3, 5, cache.key, 9, step=function.label.text, files=cache.file_rules
    )
    assert (arguments["has_answers"], arguments["has_default"]) == (cache.has_answers, True)
    fakes.CallFeeder.assert_called_once_with(
        loop.items, run, BatchDependencies("code"), cache, "tracker", ...
    )
    fakes.session.expect_work.assert_not_called()


def test_default_replaces_calls_only_if_none_are_allowed(fakes):
    for calls_max, stand_in in [(0, "default"), (None, ...)]:
        loop = set_up(fakes, [1], options=CACHED, default="default", calls_max=calls_max)
        loop.start()
        assert fakes.CallFeeder.call_args.args[-2:] == (None, stand_in)
        assert (loop.job.options.skip, loop.job.map.has_version) == (Skip(share=1), False)
    loop = set_up(fakes, [1], options=Options(on_bad_record="skip:2"), default=None)
    assert loop.job.options.skip == Skip(up_to=2)
    assert loop.start().feeder is fakes.BatchFeeder.return_value


def test_version_without_cache_warns(fakes):
    with pytest.warns(MapReduceWarning, match="version"):
        assert len(set_up(fakes, [1], version=2).start().warned) == 1
    fakes.LoopCache.assert_not_called()
    assert fakes.LoopRun.call_args.kwargs["has_answers"] is False


def test_pickling_error_is_attributed_to_the_step(fakes):
    fakes.pickle_code.side_effect = FunctionError("cannot pickle")
    loop = set_up(fakes, [1])
    with pytest.raises(FunctionError, match="cannot pickle"):
        loop.start()
    fakes.check_picklable.assert_called_once_with(ANY, f"the function of {loop.job.map.label.text}")


def test_loops_that_need_jobs_run_in_windows_and_cannot_read_in_a_thread(fakes, monkeypatch):
    monkeypatch.setattr(maps, "is_ready_made", lambda function: function is abs)
    fakes.session.uses_engine = True
    assert set_up(fakes, [1]) is not None
    for arguments, message in [
        ({"options": CACHED}, "the cache but no call limits.* add a limit"),
        ({"function": abs}, "a built-in map.* your own function"),
        ({"retry": 1, "default": 0}, "call limits on Dask.* use a map-reduce cluster"),
    ]:
        assert set_up(fakes, [1, 2], **arguments) is None
        with pytest.raises(ConfigError, match=message):
            set_up(fakes, [1], threaded=True, **arguments)
    step = ("map(echo)", echo, NO_LIMITS | arguments, ANY, ANY)
    fakes.map_in_windows.assert_called_with(fakes.pipelines(), step, ([1, 2],), 2, ANY, False)


def test_only_long_collections_of_plain_values_are_batched_from_the_start(fakes):
    for inputs, is_single, can_change in [
        ([range(18)], False, False),
        ([range(17)], True, False),
        ([[0] * 16 + [[], []]], False, False),
        ([range(18), [0] * 15 + [[], 0, 0]], True, False),
        ([iter(range(18))], True, True),
        ([range(18), repeat(1)], True, True),
    ]:
        items = set_up(fakes, *inputs).items
        assert (items.must_send_individually, items.can_change) == (is_single, can_change), inputs


def test_list_is_copied_only_with_cache_or_dedupe(fakes):
    for arguments, second in [({}, "new"), ({"dedupe": True}, "old"), ({"options": CACHED}, "old")]:
        source = ["first", "old"]
        items = set_up(fakes, source, retry=1, **arguments).items
        source[1] = "new"
        assert items.read(2) == ["first", second]


def test_packages_of_the_first_item_are_preloaded(fakes):
    for inputs, expected in [
        ([[np.random.SeedSequence(1)]], {"numpy"}),
        ([[Pair(Decimal(1), 2)]], {"decimal", "builtins"}),
        ([(SimpleNamespace() for _ in "a")], {"types"}),
        ([(SimpleNamespace() for _ in "a"), [1]], {"types", "builtins"}),
    ]:
        set_up(fakes, *inputs).start()
        assert fakes.pickle_code.call_args.args[3] == expected


def test_only_large_plain_repeated_arrays_are_sent_with_the_function(monkeypatch):
    monkeypatch.setattr(server_map, "REPEATED_BYTES_MIN", 32)
    values = [np.zeros(3), np.zeros(4), np.zeros(9, object), np.zeros(9).view(np.recarray), "a"]
    inputs, arrays = server_map._extract_repeated_arrays([repeat(value, 2) for value in values])
    assert [*arrays] == [1]
    assert arrays[1] is values[1]
    values[1] = "<array>"
    assert [*map(list, inputs)] == [[value, value] for value in values]


def test_repeated_array_is_passed_in_its_position(fakes, monkeypatch):
    monkeypatch.setattr(server_map, "REPEATED_BYTES_MIN", 8)
    loop = set_up(fakes, [1], repeat(np.array([7.0])), [2])
    first, array, last = loop.job.map.function(loop.items.peek())
    assert (first, array.tolist(), last) == (1, [7], 2)


def test_nodes_with_other_package_versions_are_avoided_only_if_another_remains(monkeypatch):
    def pickle_functions(job, private, used, separate):
        assert (private, separate) == (session.is_private, buffers)
        return b"ab"

    buffers = SimpleNamespace(pickles=[b"bc"])
    session = Mock(inline=None)
    session.recent_members.side_effect = ClusterError("unreachable")
    monkeypatch.setattr(functions, "UsedModules", Mock)
    monkeypatch.setattr(functions, "pickle_functions", pickle_functions)
    monkeypatch.setattr(functions, "find_embedded_secrets", lambda part, _: part.decode())
    monkeypatch.setattr(functions, "describe_imports", lambda *given, **_: (given[4], b"modules"))
    monkeypatch.setattr(required_modules, "list_function_modules", Mock())
    monkeypatch.setattr(package_check, "require_modules", lambda *_: {"missing"})
    monkeypatch.setattr(package_check, "check_packages", lambda *_: {"older"})
    for is_embedded, policy, others, expected in [
        (False, "warn", ["equal"], {"missing", "older"}),
        (False, "warn", [], {"missing"}),
        (False, "ignore", [], {"older"}),
        (True, "warn", ["equal"], set()),
    ]:
        session.configure_mock(is_embedded=is_embedded, last_members=["missing", "older", *others])
        job = SimpleNamespace(options=SimpleNamespace(on_package_mismatch=policy))
        code, avoided = functions.pickle_code(session, job, echo, ["numpy"], buffers)
        assert avoided == expected
    assert session.recent_members.call_count == 3
    assert (code.data, code.imports, code.modules) == (b"ab", ["numpy"], b"modules")
    assert code.secrets == ("a", "b", "c")


def test_inline_code_is_a_token_that_keeps_the_functions_alive(monkeypatch):
    monkeypatch.setattr(functions, "gather_functions", lambda job: "functions")
    session = Mock()
    job = Mock()
    code, avoided = functions.pickle_code(session, job, echo)
    register = session.inline.register_functions
    register.assert_called_once_with("functions", job.options.caching)
    assert (code.lent, code.data, avoided) == (register(), register().token, set())
