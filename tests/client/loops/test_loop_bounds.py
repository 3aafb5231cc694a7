"""A loop respects its memory limits, even if its items or results become large."""

import itertools
from dataclasses import dataclass

import pytest
from waiting import eventually

from map_reduce import Options
from map_reduce.client.loops import call_feeder, dedupe, feeder, map_loop, run
from map_reduce.client.loops.feeder import LoopInput
from map_reduce.execution.loops import batch
from map_reduce.util.size_meter import STRIDE_MAX

MIB = 1 << 20


@dataclass
class Picture:
    pixels: bytes


def input_of(items, *, can_change=True):
    return LoopInput(iter(items), None, start_singly=False, can_change=can_change)


@pytest.mark.parametrize("wrap", [bytes, Picture, lambda data: {"parts": [data]}])
def test_a_batch_ends_when_its_items_become_large(wrap):
    items = input_of(wrap(bytes(MIB * (n >= 5000))) for n in range(5500))
    assert 5000 < len(items.read(100_000)) <= 5000 + STRIDE_MAX
    assert len(items.read(100_000)) <= 1 + feeder.READ_BYTES_MAX // MIB
    assert items.has_more


@pytest.mark.parametrize("can_change", [True, False])
def test_large_shared_object_does_not_reduce_batch_size(can_change):
    shared = bytes(2 * feeder.READ_BYTES_MAX)
    items = input_of(zip(range(30_000), itertools.repeat(shared)), can_change=can_change)
    assert [number for number, _ in items.read(20_000)] == [*range(20_000)]
    assert (len(items.read(20_000)), items.has_more) == (10_000, False)


@pytest.fixture
def arrived(monkeypatch):
    """The sizes of the results that the script receives, for each attempt."""
    sizes, receive = [], run.LoopRun.receive

    def note(self, timeout_s):
        outcomes = receive(self, timeout_s)
        sizes.extend(len(one.results) for one in outcomes)
        return outcomes

    monkeypatch.setattr(run.LoopRun, "receive", note)
    return sizes


@pytest.mark.long
@pytest.mark.parametrize("options", [Options(), Options(on_bad_record="skip")], ids=["", "skip"])
def test_a_batch_ends_when_its_results_become_large(server, arrived, options):
    def work(number):
        return number, bytes(200_000 * (number >= 20_000))

    results = server.map(work, range(200_000), options=options)
    assert [number for number, _ in itertools.islice(results, 20_600)] == [*range(20_600)]
    results.close()
    assert max(arrived) < batch.PICKLED_BYTES_MAX + batch.UNPICKLED_BYTES_MAX + STRIDE_MAX * 200_000


@pytest.mark.long
@pytest.mark.parametrize("ordered", [True, False])
@pytest.mark.parametrize("way", [{}, {"concurrency": 4}, {"dedupe": True}], ids=str)
def test_loop_finishes_with_minimal_result_buffer(server, monkeypatch, ordered, way):
    monkeypatch.setattr(map_loop, "WAITING_BYTES_MAX", 1)
    items = [number % 70 for number in range(100)]
    results = [*server.map(abs, items, ordered=ordered, **way)]
    assert results == items if ordered else sorted(results) == sorted(items)


@pytest.mark.long
def test_large_results_of_duplicate_items_are_delivered_in_small_groups(server, monkeypatch):
    monkeypatch.setattr(call_feeder, "READ_BYTES_MAX", MIB)
    counts, feed = [], call_feeder.CallFeeder.feed

    def note(self):
        outcomes = feed(self)
        counts.append(len(outcomes))
        return outcomes

    monkeypatch.setattr(call_feeder.CallFeeder, "feed", note)
    # Make most duplicates be read only after the call for their value has finished.
    monkeypatch.setattr(dedupe, "WAITING_ITEMS_MAX", 1)
    sizes = [MIB // 4, MIB // 2] * 200
    assert [*map(len, server.map(bytes, sizes, dedupe=True))] == sizes
    assert 1 < max(counts) <= 4


@pytest.mark.long
def test_slow_consumer_pauses_batch_that_returns_large_results(server, monkeypatch):
    monkeypatch.setattr(map_loop, "WAITING_BYTES_MAX", MIB)
    schedulers, create = [], run._create_scheduler
    monkeypatch.setattr(
        run, "_create_scheduler", lambda *given: schedulers.append(create(*given)) or schedulers[0]
    )
    results = server.map(lambda n: bytes(200_000 * (n >= 20_000)), range(200_000))
    assert any(results)
    [scheduler] = schedulers
    eventually(lambda: not scheduler.attempts and scheduler.ledger.peek() is None)
    assert scheduler.ledger.batches
    assert scheduler.ledger.items_done < 25_000
    results.close()


@pytest.mark.long
def test_read_ahead_of_large_items_is_bounded(server, monkeypatch):
    monkeypatch.setattr(run, "AHEAD_BYTES_MAX", MIB)
    read = itertools.count()
    items = (bytes(MIB * (next(read) >= 1000)) for _ in range(5000))
    results = server.map(len, items, concurrency=2)
    assert any(results)
    assert next(read) < 1020
    results.close()
