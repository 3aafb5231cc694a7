"""A worker's batches of loop items, and the submitted calls of an executor."""

import contextlib
import copyreg
import math
import pickle
from functools import partial
from types import SimpleNamespace

import pytest
from execution_runs import items_split
from worker_fakes import (
    START_S,
    Clock,
    Node,
    Unloadable,
    Unpicklable,
    catch,
    fail,
    fresh_process,  # noqa: F401
    load_values,
    map_only,
)

from map_reduce.execution.diagnostics.worker_health import HEALTH
from map_reduce.execution.loops import batch, submitted_calls
from map_reduce.execution.loops.function import LoopFunction
from map_reduce.execution.loops.submitted_calls import (
    count_call_bytes,
    find_definition,
    find_submit_time,
    run_call,
    run_chunk,
    with_submit_time,
)
from map_reduce.execution.map import mapper
from map_reduce.execution.tracking.early_results import EarlyResults
from map_reduce.execution.tracking.work_stealing import STUCK_S
from map_reduce.messages import AttemptId, MapWork, Skipping
from map_reduce.pickling import PROCESS
from map_reduce.plan.labels import StepLabel
from map_reduce.util.running_task import running

LABEL = StepLabel(0, "ask")


@pytest.fixture(autouse=True)
def no_reusable_functions(monkeypatch):
    monkeypatch.setattr(submitted_calls, "_reusable", {})


class Definition:
    def __reduce__(self):
        return find_definition, ("token",)


def submit(function, *arguments):
    return run_call({"token": function}, ((pickle.dumps(Definition()), [], False), arguments))


def test_batch_seeds_and_traces_items_and_offers_results_until_one_fails(tmp_path):
    paths = []
    seeder = SimpleNamespace(prepare=lambda function, path: paths.append((function, path)))
    loop = LoopFunction(int, LABEL, seeder=seeder)
    node = Node(tmp_path)
    work = MapWork(items_split([*"12x4"], 10), 1, sends_early_results=True)
    output = node.attempt(work, map_only(loop), careful=True, skipping=Skipping())
    assert load_values(output.kept.part.inline) == [1, 2, 4]
    assert node.tracker.early_results.results == [1, 2]
    assert paths == [(int, f"{number} 0 ") for number in range(10, 14)]
    assert ("map", 11, "item 11, in ask", "'2'") in node.trace
    assert loop(0, ("11", 2)) == 3


def test_restarted_batch_does_not_offer_its_results_twice(tmp_path):
    node = Node(tmp_path)
    work = MapWork(items_split([1, 0]), 1, sends_early_results=True)
    loop = LoopFunction(lambda item: item or Unpicklable(), LABEL)
    output = node.attempt(work, map_only(loop), skipping=Skipping())
    assert load_values(output.kept.part.inline) == [1]
    assert node.tracker.early_results.results.count(1) == 1


@pytest.mark.parametrize("limit", ["PICKLED_BYTES_MAX", "UNPICKLED_BYTES_MAX"])
def test_batch_with_large_results_releases_its_remaining_items(tmp_path, monkeypatch, limit):
    monkeypatch.setattr(batch, limit, 1 << 20)
    node = Node(tmp_path)
    work = MapWork(items_split([600_000] * 9), 1, patience_s=99)
    output = node.attempt(work, map_only(LoopFunction(bytes, LABEL)))
    assert 2 <= output.rest.first == output.kept.part.records < 9
    assert node.tracker.early_results is None


def test_early_results_are_sent_once_when_no_call_finishes():
    early = EarlyResults(AttemptId("job", "map", 0, 0, first=10))
    written = []
    PROCESS.write_memmaps = lambda: written.append(True)
    for now_s, results, first in ((10, [1, 2], 10), (20, [3], 12)):
        early.results += results
        assert early.take_if_stuck(now_s) is None
        assert early.take_if_stuck(now_s + STUCK_S * 0.9) is None
        sent = early.take_if_stuck(now_s + STUCK_S * 1.1)
        assert (sent.first, sent.part.records) == (first, len(results))
        assert load_values(sent.part.inline) == results
        assert written.pop()
        assert early.take_if_stuck(now_s + 1) is None


def test_chunk_error_names_only_the_failed_item():
    assert run_chunk(pow, [(2, 3)], True) == [8]
    for text in ("x12", "1x2", "12x"):
        assert "in the call with 'x'. ValueError" in submit(run_chunk, int, [*text], False)[1]


def test_only_compound_results_are_pickled():
    for value in ("a", b"a", 1, 1.5, True, None):
        assert submit(lambda result: result, value) is value
    data, text = submit(divmod, 7, 2)
    assert (pickle.loads(data), text) == ((3, 1), "")


def test_errors_of_submitted_calls_are_returned_with_users_frames():
    for error in (KeyError(1), KeyboardInterrupt("a"), SystemExit(3), SystemExit(None)):
        data, text = submit(fail, error)
        assert repr(pickle.loads(data)) == repr(error)
        assert "in fail" in text
        assert "submitted_calls.py" not in text
    assert pickle.loads(submit(fail, SystemExit(Unpicklable()))[0]).code == "<unpicklable>"
    assert "<unpicklable>" not in submit(len, Unpicklable())[1]
    assert "MR_SLOTS" in submit(fail, MemoryError())[1]
    assert (
        str(pickle.loads(submit(Unpicklable)[0]))
        == "the result of the call cannot be pickled (TypeError: stays here)"
    )
    data, _ = run_call({}, ((pickle.dumps(Unloadable()), [], False), ()))
    assert "argument of the call cannot be unpickled (ValueError" in str(pickle.loads(data))


@pytest.mark.parametrize("code", [3, "no such table"])
def test_exit_keeps_its_code_if_a_library_has_registered_a_reducer(monkeypatch, code):
    # Like tblib's reducer, which Dask registers, this one does not restore the code.
    monkeypatch.setitem(copyreg.dispatch_table, SystemExit, lambda error: (SystemExit, ()))
    data, _ = submit(fail, SystemExit(code))
    assert pickle.loads(data).code == code


def test_traceback_names_the_node_only_on_a_cluster(monkeypatch):
    PROCESS.node = "n:1"
    for kind, start in (("embedded", "Traceback"), ("up", "on node n:1, Traceback")):
        monkeypatch.setattr(submitted_calls, "current_cluster_origin", lambda kind=kind: kind)
        assert submit(lambda: 1 / 0)[1].startswith(start)


def test_broken_worker_is_abandoned_only_if_it_has_per_worker_values():
    HEALTH.is_tracked = True
    for holds_values in (False, False, True):
        PROCESS.holds_values = holds_values
        assert "CUDA" in submit(fail, RuntimeError("CUDA error: device-side assert"))[1]
    error = RuntimeError("CUDA error: device-side assert")
    assert catch(submit, fail, error) is error


def test_only_the_latest_reusable_function_keeps_its_state():
    one, other = (pickle.dumps(partial(next, iter(text))) for text in ("abcd", "xyz"))
    pickled = [pickle.dumps(((), {})), [], False]
    calls = [(one, True, ()), (one, False, ()), (other, False, ()), (one, True, pickled)]
    calls += [(other, True, ()), (one, True, ())]
    results = [run_call({}, ((source, [], reuses), given)) for source, reuses, given in calls]
    assert results == [*"aaxbxa"]


def join(first, second, *, suffix):
    first[0] = second[0] = ord("-")
    return bytes(first) + bytes(second) + suffix


@pytest.mark.parametrize("continues", [False, True])
def test_call_gets_private_buffers_from_the_message_and_from_files(
    tmp_path, monkeypatch, continues
):
    def dump(value):
        return pickle.dumps(value, 5, buffer_callback=lambda _: False)

    Clock(monkeypatch)
    buffer = pickle.PickleBuffer(bytearray(2))
    files = {"function": tmp_path / "function", "buffer": tmp_path / "buffer"}
    files["function"].write_bytes(dump(partial(join, buffer)))
    files["buffer"].write_bytes(b"cd")
    data = dump(1) + dump(2) + dump(((buffer,), {"suffix": b"!"}))
    call = ("function", [b"ab"], True), [data, ["buffer"], continues]
    times = []
    PROCESS.with_current_memmaps = lambda time_s: contextlib.nullcontext(times.append(time_s))
    with running(SimpleNamespace(shared_files=files)):
        assert run_call({}, call) == run_call({}, with_submit_time(call)) == b"-b-d!"
    assert (times, files["buffer"].read_bytes()) == ([math.inf, START_S], b"cd")
    assert count_call_bytes(with_submit_time(call)) == len(data) + 16
    plain = with_submit_time(((b"f", [b"ab"], True), ("text", 1.5)))
    assert plain == ((b"f", [b"ab", START_S], True), ("text", 1.5))
    assert (count_call_bytes(plain), find_submit_time(plain)) == (7, START_S)


def test_pickled_results_no_longer_count_as_waiting(tmp_path, monkeypatch):
    monkeypatch.setattr(batch, "UNPICKLED_BYTES_MAX", 1 << 20)
    monkeypatch.setattr(mapper, "BATCH_RECORDS_MAX", 1)
    work = MapWork(items_split([600_000] * 4), 1)
    assert Node(tmp_path).attempt(work, map_only(LoopFunction(bytes, LABEL))).rest is None
