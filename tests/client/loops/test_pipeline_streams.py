"""A pipeline streams its results while its last stage is still running."""

import threading

import pytest
from waiting import eventually

from map_reduce.client.results.ready_parts import PartOrder, pop_ready_parts
from map_reduce.errors import BadPairError, JobTimeoutError, MapError
from map_reduce.messages import JobStatus, OutputPart, PartSpan, Progress, StreamPosition


def waiting_at(number, gate):
    wait = gate.waiter()
    return lambda item: wait() if item == number else item


@pytest.mark.long
@pytest.mark.parametrize("get", [iter, lambda steps: steps.start()], ids=["pipeline", "handle"])
def test_iteration_yields_results_before_last_item_finishes(server, gate, get):
    got = []
    for item in get(server.read(range(40)).map(waiting_at(39, gate))):
        gate.open()
        got.append(item)
    assert got == [*range(39), True]


@pytest.mark.long
def test_unordered_stream_is_not_blocked_by_slow_item(server, gate):
    items = server.read(range(9)).map(waiting_at(0, gate)).stream(ordered=False)
    assert sorted(next(items) for _ in range(8)) == list(range(1, 9))
    gate.open()
    assert list(items) == [True]


@pytest.mark.long
def test_breaking_out_of_pipeline_iteration_cancels_run(server, gate):
    for _ in server.read(range(9)).map(waiting_at(8, gate)):
        break
    eventually(lambda: not server.jobs())


@pytest.mark.long
def test_breaking_out_of_handle_iteration_does_not_cancel_run(server, gate):
    handle = server.read(range(9)).map(waiting_at(8, gate)).start()
    for _ in handle:
        break
    gate.open()
    assert handle.result() == [*range(8), True]


@pytest.mark.long
def test_stream_timeout_raises_and_run_continues(server, gate):
    handle = server.read([0]).map(waiting_at(0, gate)).start()
    with pytest.raises(JobTimeoutError):
        handle.stream(timeout_s=0.01)
    gate.open()
    assert list(handle) == [True]


@pytest.mark.long
def test_error_for_bad_line_is_raised_after_preceding_results(server, tmp_path):
    path = tmp_path / "numbers.txt"
    path.write_text("".join(f"{number}\n" for number in [*range(5000), "x", 1, "y"]))
    got = []
    with pytest.raises(MapError, match="line 5001 of"):
        got += server.read(path).map(int)
    assert got == list(range(5000))


@pytest.mark.long
@pytest.mark.parametrize("door", ["pipeline", "file", "map"])
def test_unpicklable_result_raises_after_preceding_results(server, tmp_path, door):
    def convert(item):
        return threading.Lock() if int(item) == 2345 else int(item)

    path = tmp_path / "numbers.txt"
    path.write_text("".join(f"{number}\n" for number in range(5000)))
    pipeline = server.read(path if door == "file" else range(5000)).map(convert)
    got = []
    with pytest.raises(BadPairError, match="lock"):
        got += server.map(convert, range(5000)) if door == "map" else pipeline
    assert got == list(range(2345))


@pytest.mark.long
def test_batch_error_is_raised_after_preceding_complete_batches(server):
    got = []
    with pytest.raises(MapError):
        got += server.read(range(999)).map_batches(
            lambda b: [n + 0 // (n - 555) for n in b], size=10
        )
    assert got == list(range(550))


@pytest.mark.parametrize("ordered", [True, False])
def test_stream_after_sort_yields_items_in_sorted_order(server, ordered):
    assert list(server.read([3, 1, 2]).sort().stream(ordered=ordered)) == [1, 2, 3]


def part(split, first=0, end=0):
    return OutputPart(1, b"", None, span=PartSpan(split, first, end))


@pytest.mark.parametrize("ordered", [True, False])
def test_parts_are_not_yielded_twice_after_master_takeover(ordered):
    parts, order = [part(0, 0, 5), part(0, 5), part(1), part(2)], PartOrder(ordered=ordered)
    got = [
        *order.add([parts[2], parts[0]]),
        *order.add(parts[:3]),
        *order.filter_undelivered(parts),
    ]
    assert got == (parts if ordered else [parts[2], parts[0], parts[1], parts[3]])


@pytest.mark.parametrize(("epoch", "expected"), [(1, (2, 7)), (2, (2, 8)), (3, (3, 1))])
def test_stream_position_is_valid_only_for_one_master_epoch(epoch, expected):
    status = JobStatus("job", "", Progress(), (), 0, None, None, epoch=epoch, ready=(part(0),))
    position, parts = pop_ready_parts(status, StreamPosition(2, 7))
    assert position == StreamPosition(*expected)
    assert parts == (() if epoch == 1 else status.ready)
