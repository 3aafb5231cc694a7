"""Batches stay full when tasks are divided, or when another batch crashes its worker."""

import os
from functools import partial

import pytest
from waiting import hang, take_time

from map_reduce import Options, WholeFiles, counter

pytestmark = [
    pytest.mark.long,
    pytest.mark.filterwarnings("ignore:.* bad records? w"),
    pytest.mark.workers,
]


def with_sizes(batch):
    counter("items").add(len(batch))
    return [(item, len(batch)) for item in batch]


def stop_at(bad, stop, item):
    return stop() if item in bad else item


def crash():
    os._exit(3)


def run_with_stops(read, where, bad, stop, **options):
    check = partial(stop_at, bad, stop)
    items = read(range(40), options=Options(on_bad_record=f"skip:{len(bad)}", **options))
    if where == "before":
        items = items.map(check).map_batches(with_sizes, size=8)
    elif where == "inside":
        items = items.map_batches(lambda batch: with_sizes([*map(check, batch)]), size=8)
    else:
        items = items.map_batches(with_sizes, size=8).filter(lambda pair: check(pair[0]) >= 0)
    handle = items.start()
    numbers, sizes = zip(*handle.result(), strict=True)
    assert [*numbers] == [number for number in range(40) if number not in bad]
    assert handle.counters == {"items": 40 if where == "after" else len(numbers)}
    assert [skipped.where.partition(",")[0] for skipped in handle.skipped] == [
        f"item {number}" for number in bad
    ]
    return sizes


@pytest.mark.parametrize(
    ("where", "bad"), [("before", [19]), ("inside", [19]), ("after", [19]), ("inside", [2, 38])]
)
def test_batches_stay_full_after_a_crash(read, where, bad):
    sizes = run_with_stops(read, where, bad, crash)
    assert sizes.count(8) >= 40 - 8 * len(bad)


@pytest.mark.slow
@pytest.mark.real_time("a short time limit must not end the work that is in time")
def test_batches_stay_full_after_a_hang(read):
    assert run_with_stops(read, "inside", [19], hang, timeout_s=1).count(8) == 32


def test_no_record_is_skipped_if_crash_occurs_only_in_full_batch(read):
    numbers = read(range(20), options=Options(on_bad_record="skip:1"))
    handle = numbers.map_batches(
        lambda batch: crash() if batch[1:2] == [9] else batch, size=8
    ).start()
    assert (handle.result(), handle.skipped_total) == ([*range(20)], 0)


def slowly(item):
    take_time(0.005)
    return item


@pytest.mark.parametrize("has_files", [False, True])
def test_slow_tasks_are_divided_at_batch_boundaries(read, tmp_path, has_files):
    for number in range(160):
        (tmp_path / f"{number:03}.png").write_bytes(bytes([number]) * 10)
    source = WholeFiles(str(tmp_path / "*.png"), binary=True) if has_files else range(160)
    results = read(source).map(slowly).map_batches(with_sizes, size=16).collect()
    assert [size for _, size in results] == [16] * 160
