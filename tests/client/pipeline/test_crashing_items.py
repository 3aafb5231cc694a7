"""A call that kills its worker, hangs or runs out of memory costs only its own items."""

import os
import signal

import pytest
from waiting import hang

from map_reduce import Options
from map_reduce.errors import BadRecordsError, WorkerDiedError

pytestmark = [
    pytest.mark.workers,
    pytest.mark.filterwarnings("ignore:.*(as on_bad_record allows|given the default)"),
]

NUMBERS = range(60)
BAD = [4, 31]  # both have the same key
GOOD = [number for number in NUMBERS if number not in BAD]
PAGES = [[*NUMBERS[first::3]] for first in range(3)]


def key(number):
    return number % 3


def exits(number):
    if number in BAD:
        os._exit(1)
    return number


def is_killed(number):
    if number in BAD:
        os.kill(os.getpid(), signal.SIGKILL)
    return number


def hangs(number):
    if number in BAD:
        hang()
    return number


def needs_memory(number):
    if number in BAD:
        raise MemoryError
    return number


def on_batches(function):
    return lambda batch: [function(number) for number in batch]


def after_list(read, options, function):
    return read(PAGES, options=options).flat_map(list).map(function)


def after_generator(read, options, function):
    return read(PAGES, options=options).flat_map(lambda page: (n for n in page)).map(function)


def after_group(read, options, function):
    groups = read(NUMBERS, options=options).group_by(key)
    return groups.flat_map(lambda group: group[1]).map(function)


def after_join(read, options, function):
    pairs = read([0, 1, 2], options=options).join(read(NUMBERS), on=key, how="left")
    return pairs.map(lambda pair: pair[1]).map(function)


def before_batch(read, options, function):
    return after_list(read, options, function).map_batches(list, size=7)


def in_batch(read, options, function):
    return read(PAGES, options=options).flat_map(list).map_batches(on_batches(function), size=7)


def after_batch(read, options, function):
    return read(PAGES, options=options).flat_map(list).map_batches(list, size=7).map(function)


def after_calls(read, options, function):
    return read(PAGES, options=options).flat_map(list, concurrency=2).map(function)


SHAPES = [
    after_generator,
    after_group,
    after_join,
    before_batch,
    in_batch,
    after_batch,
    after_calls,
]


def run(pipeline):
    handle = pipeline.start()
    items = sorted(handle.result())
    bad = [*handle.bad_records()]
    assert handle.skipped_total == len(bad)
    return items, bad


def test_crash_after_flat_map_skips_only_its_item(read):
    items, bad = run(after_list(read, Options(on_bad_record="skip:2"), exits))
    assert items == GOOD
    assert [(one.record, one.source, one.error_type) for one in bad] == [
        (number, PAGES[1], "WorkerDiedError") for number in BAD
    ]
    assert "map(exits)" in bad[0].step
    assert "the worker process died" in bad[0].error


@pytest.mark.long
@pytest.mark.parametrize("seed", [None, 1])
@pytest.mark.parametrize("shape", [after_list, *SHAPES])
@pytest.mark.parametrize(
    ("function", "kind"), [(exits, "WorkerDiedError"), (needs_memory, "MemoryError")]
)
def test_only_the_fatal_items_are_skipped(read, shape, function, kind, seed):
    items, bad = run(shape(read, Options(on_bad_record="skip:2", seed=seed), function))
    assert items == GOOD
    assert [one.record for one in bad] == [[n] if shape is in_batch else n for n in BAD]
    assert {one.error_type for one in bad} == {kind}


@pytest.mark.long
@pytest.mark.parametrize("shape", [after_list, after_group])
@pytest.mark.parametrize("function", [is_killed, hangs])
def test_only_the_killed_or_hanging_items_are_skipped(read, shape, function):
    timeout_s = 2 if function is hangs else 600
    items, bad = run(shape(read, Options(on_bad_record="skip:2", timeout_s=timeout_s), function))
    assert (items, [one.record for one in bad]) == (GOOD, BAD)


@pytest.mark.long
@pytest.mark.parametrize("function", [exits, needs_memory])
def test_batches_of_the_other_records_stay_full(read, function):
    pages = read(PAGES, options=Options(on_bad_record="skip:2")).flat_map(list)
    sizes = pages.map_batches(lambda batch: [(function(n), len(batch)) for n in batch], size=5)
    kept = [(n, 1 if key(n) == 1 else 5) for page in PAGES for n in page if n not in BAD]
    assert sizes.collect() == kept


@pytest.mark.long
@pytest.mark.parametrize("rule", ["skip:1", "skip:3%"])
def test_each_crashing_item_counts_against_the_limit(read, rule):
    with pytest.raises(BadRecordsError, match=r"2 records|2 of 60 items"):
        after_list(read, Options(on_bad_record=rule), exits).count()


@pytest.mark.long
@pytest.mark.parametrize("lazy", [map, lambda function, page: (function(n) for n in page)])
def test_items_that_an_iterator_yields_before_its_crash_stay(read, lazy):
    pages = read(PAGES, options=Options(on_bad_record="skip:1"))
    items, bad = run(pages.flat_map(lambda page: lazy(exits, page)).map(int))
    assert items == sorted([*PAGES[0], 1, *PAGES[2]])
    assert [one.record for one in bad] == [PAGES[1]]


@pytest.mark.long
def test_crash_and_exceptions_in_one_record_are_skipped_separately(read):
    def check(number):
        if number in (1, 58):
            raise (OSError if number == 58 else ValueError)(number)
        return number

    items, bad = run(after_list(read, Options(on_bad_record="skip:4"), check).map(exits))
    assert items == [number for number in GOOD if number not in (1, 58)]
    assert [one.record for one in bad] == [1, *BAD, 58]


@pytest.mark.long
@pytest.mark.parametrize("shape", [after_list, after_group])
def test_output_without_a_crashed_item_is_not_cached(read, shape, monkeypatch, tmp_path):
    marker = tmp_path / "broken"
    marker.touch()
    name = str(marker)

    def exits_while_broken(number):
        return exits(number) if os.path.exists(name) else number

    options = Options(on_bad_record="skip", cache=True)
    assert run(shape(read, options, exits_while_broken))[0] == GOOD
    marker.unlink()
    assert run(shape(read, options, exits_while_broken)) == ([*NUMBERS], [])


@pytest.mark.long
def test_crash_that_no_item_can_be_blamed_for_fails_the_run(read):
    class Fragile(int):
        def __del__(self):
            exits(int(self))

    with pytest.raises(WorkerDiedError, match=r"add rebalance\(\)"):
        after_list(read, Options(on_bad_record="skip"), Fragile).map(int).collect()


@pytest.mark.long
@pytest.mark.parametrize("function", [exits, needs_memory])
@pytest.mark.parametrize(("per_item", "seed"), [(False, None), (True, None), (False, 1)])
def test_crashing_batch_of_calls_counts_by_its_items(read, function, per_item, seed):
    def start(rule):
        numbers = read(range(20), options=Options(on_bad_record=rule, seed=seed))
        return numbers.map_batches(on_batches(function), size=5, concurrency=2, per_item=per_item)

    if per_item and function is needs_memory:
        # Such a batch is searched for its bad item.
        assert start("skip:1").collect() == [n for n in range(20) if n != 4]
        return
    for rule in ("skip:5", "skip:25%"):
        handle = start(rule).start()
        assert (handle.result(), handle.skipped_total) == ([*range(5, 20)], 5)
    for rule in ("skip:4", "skip:24%"):
        with pytest.raises(BadRecordsError, match=r"its 5 items|5 of 20 records"):
            start(rule).collect()


@pytest.mark.long
@pytest.mark.parametrize("dedupe", [False, True])
@pytest.mark.parametrize("function", [exits, hangs])
def test_crashing_batch_with_a_default_counts_by_its_items(read, function, dedupe):
    def start(rule):
        options = Options(on_bad_record=rule, timeout_s=1 if function is hangs else 600)
        rows = read([{"n": number} for number in range(20)], options=options)
        rows = rows.with_column(
            "m", on_batches(function), "n", batch_size=5, default=None, dedupe=dedupe
        )
        return rows.start()

    # A fused step can run its rows one by one, so it finds the row that crashes.
    lost = 5 if dedupe else 1
    handle = start(f"skip:{lost}")
    defaults = [row["n"] for row in handle.result() if row["m"] is None]
    assert (len(defaults), 4 in defaults, handle.skipped_total) == (lost, True, lost)
    with pytest.raises(BadRecordsError):
        start(f"skip:{lost - 1}").result()
