"""After a join or a ``rebalance()``, a bad item costs only itself, whatever the plan is."""

import threading
from operator import imul

import pytest

from map_reduce import Options, counter, reducers
from map_reduce.errors import BadRecordsError, MapReduceWarning
from map_reduce.execution.map import holding
from map_reduce.jobs.scheduling import stages

pytestmark = [
    pytest.mark.long,
    pytest.mark.filterwarnings("ignore:.*skipped, as on_bad_record allows"),
    pytest.mark.filterwarnings("ignore:.*has not counted some failures"),
]

NUMBERS = range(60)
BAD = [4, 7, 31]  # all have the same key
GOOD = [number for number in NUMBERS if number not in BAD]


def key(number):
    return number % 3


def check(number):
    counter("checked").add()
    if number in BAD:
        raise ValueError(number)
    return number


def joined(read, numbers=NUMBERS, rule="skip", **options):
    keys = read([0, 1, 2], options=Options(on_bad_record=rule, **options))
    return keys.join(read(numbers), on=key, how="left").map(lambda pair: pair[1])


def joined_twice(read, **named):
    return joined(read, **named).join(read([0, 1, 2]), on=key, how="left").map(lambda pair: pair[0])


def grouped(read, numbers=NUMBERS, rule="skip", **options):
    groups = read(numbers, options=Options(on_bad_record=rule, **options)).group_by(key)
    return groups.flat_map(lambda group: group[1]).rebalance()


def grouped_rows(read, rule="skip"):
    rows = read([{"key": key(n), "n": n} for n in NUMBERS], options=Options(on_bad_record=rule))
    return (
        rows.group_by("key")
        .flat_map(lambda group: group[1])
        .rebalance()
        .map(lambda row: row.pop("n"))
    )


def run(pipeline):
    handle = pipeline.start()
    items, bad = sorted(handle.result()), sorted(bad.record for bad in handle.bad_records())
    assert handle.skipped_total == len(bad)
    return items, bad, handle.counters.get("checked")


@pytest.mark.workers
@pytest.mark.parametrize("rule", ["skip:1", "skip:34%"])
@pytest.mark.parametrize("make", [joined, joined_twice, grouped, grouped_rows])
def test_each_bad_item_is_listed_and_a_limit_counts_their_source_once(read, make, rule):
    assert run(make(read, rule=rule).map(check)) == (GOOD, BAD, len(GOOD))


def test_a_shuffled_join_skips_the_same_pairs(read, monkeypatch):
    monkeypatch.setattr(stages, "BROADCAST_BYTES_MAX", -1)
    assert run(joined(read).map(check)) == (GOOD, BAD, len(GOOD))


def check_later(number):
    if key(number) == 1 or number > 100:
        raise ValueError(number)
    return number


def test_rescued_items_may_fail_after_a_limit(read):
    lists = read([[1, 4, 10, 13], [0]], options=Options(on_bad_record="skip:1"))
    numbers = lists.flat_map(list).rebalance().map(check)
    first = numbers.limit(9).map(check_later)
    assert first.collect() == first.take(5) == [0]


LATER = {
    "sort": lambda items: items.sort().map(check_later),
    "key": lambda items: items.group_by(abs).map(lambda group: check_later(group[0])),
    "call": lambda items: items.map(check_later, concurrency=2),
    "two stages": lambda items: (
        items.sort().map(lambda n: check_later(n) if n < 15 else n).sort().map(check_later)
    ),
}


@pytest.mark.parametrize("make", [joined, grouped])
class TestAfterABorder:
    def test_the_limit_holds(self, read, make):
        with pytest.raises(BadRecordsError):
            make(read, rule="skip:1").map(lambda number: 1 / (number // 2)).collect()

    @pytest.mark.parametrize("rule", ["skip:1", "skip:34%"])
    @pytest.mark.parametrize("later", LATER)
    def test_the_other_items_of_a_counted_source_may_fail_later(self, read, make, later, rule):
        numbers = make(read, [0, 2, *range(1, 30, 3)], rule=rule, cache=True).map(check)
        pipeline = LATER[later](numbers)
        for _ in range(2):
            handle = pipeline.start()
            assert (sorted(handle.result()), handle.skipped_total) == ([0, 2], 10)
        assert sorted(pipeline.take(5)) == [0, 2]

    @pytest.mark.parametrize("later", ["sort", "key", "call"])
    def test_no_more_may_fail_later_than_these(self, read, make, later):
        numbers = make(read, [0, 1, 4, 101], rule="skip:1").map(check)
        with pytest.raises(BadRecordsError):
            LATER[later](numbers).collect()

    @pytest.mark.parametrize("rule", ["skip:1", "skip:34%"])
    def test_a_later_step_that_always_fails_is_not_excused(self, read, make, rule):
        counts = make(read, rule=rule, cache=True).map(check).count_by(key)
        for items in counts, counts, counts.sort().limit(2):
            with pytest.raises(BadRecordsError):
                items.map(lambda pair: pair.typo).collect()

    @pytest.mark.parametrize("rule", ["skip:1", "skip:34%"])
    def test_they_may_also_fail_after_persist(self, read, make, rule):
        kept = make(read, [0, 2, *range(1, 30, 3)], rule=rule).map(check).persist()
        assert sorted(kept.map(check_later).collect()) == [0, 2]
        assert sorted(kept.map(check_later).take(5)) == [0, 2]

    def test_the_limit_holds_after_persist(self, read, make):
        kept = make(read, [0, 1, 4, 101, 102], rule="skip:1").map(check).persist()
        with pytest.raises(BadRecordsError):
            kept.map(check_later).collect()
        with pytest.raises(BadRecordsError):
            kept.map(check_later).take(5)

    def test_all_that_was_made_of_a_bad_item_is_dropped(self, read, make):
        copies = make(read).flat_map(lambda number: [0] * 20 + [number]).map(check)
        assert run(copies) == ([0] * 20 * len(GOOD) + GOOD, BAD, 21 * len(GOOD))

    def test_a_source_of_which_nothing_remains_is_one_bad_record(self, read, make):
        assert run(make(read, [0, 2, *BAD]).map(check)) == ([0, 2], BAD[:1], 2)

    def test_a_second_run_with_the_cache_keeps_within_the_limit(self, read, make):
        pipeline = make(read, rule="skip:1", cache=True).map(check).sort()
        assert run(pipeline) == run(pipeline) == (GOOD, BAD, len(GOOD))

    def test_items_that_cannot_wait_for_their_source_stay(self, read, make, monkeypatch):
        monkeypatch.setattr(holding, "HELD_ITEMS_MAX", 100)
        numbers = range(14_999, -1, -1)
        assert run(make(read, numbers).map(check)) == (sorted({*numbers} - {*BAD}), BAD, 14_997)

    @pytest.mark.workers
    def test_an_error_that_needs_confirmation_costs_only_its_item(self, read, make):
        def fetch(number):
            if number in BAD:
                raise ConnectionError(number)
            return number

        pipeline = make(read, cache=True).map(fetch)
        assert run(pipeline) == run(pipeline) == (GOOD, BAD, None)


def test_a_bad_pair_in_a_batch(read):
    batches = joined(read, rule="skip:1").map_batches(lambda some: [*map(check, some)], size=8)
    assert run(batches) == (GOOD, [[number] for number in BAD], len(GOOD))


def test_an_error_before_the_join_still_costs_its_record(read):
    numbers = read([[1, 4], [2]], options=Options(on_bad_record="skip")).flat_map(list).map(check)
    assert run(numbers.join(read([1, 2]), on=key, how="left").map(sum)) == ([4], [4], 1)


def test_a_join_separates_the_items_of_a_flat_map(read):
    numbers = read([NUMBERS], options=Options(on_bad_record="skip:1")).flat_map(list)
    kept = numbers.join(read([0, 1, 2]), on=key, how="semi")
    assert run(kept.map(check)) == (GOOD, BAD, len(GOOD))


def test_take_skips_what_collect_skips(read):
    lists = read([NUMBERS[:40], NUMBERS[40:]], options=Options(on_bad_record="skip:1"))
    assert lists.flat_map(list).rebalance().map(check).take(50) == GOOD[:50]


def as_key(number):
    return [] if number in BAD else number


def as_result(number):
    return threading.Lock() if number in BAD else number


UNUSABLE = {
    "count": lambda items: items.count_by(as_key).map(lambda pair: pair[0]),
    "group": lambda items: items.group_by(as_key).map(lambda pair: pair[0]),
    "pickle": lambda items: items.map(as_result),
    "second result": lambda items: items.flat_map(lambda n: [n, as_result(n)]).distinct(str),
}


@pytest.mark.parametrize(
    ("make", "name"),
    [*((joined, name) for name in UNUSABLE), (joined_twice, "count"), (grouped, "pickle")],
)
def test_an_unusable_result_costs_only_its_item(read, make, name):
    counted = make(read, rule="skip:1").map(lambda number: counter("seen").add() or number)
    handle = UNUSABLE[name](counted).start()
    assert sorted(handle.result()) == GOOD
    assert (handle.skipped_total, handle.counters["seen"]) == (len(BAD), len(GOOD))


def test_rescued_items_may_fail_after_two_earlier_jobs(read):
    numbers = joined(read, [0, 1, 4, 10, 13], rule="skip:1").map(check)
    assert numbers.persist().limit(9).map(check_later).collect() == [0]


def copies(number):
    return [number] * 5


def partners(read):
    return read([0, 1, 2, 101, 104] * 5)


MULTIPLYING = {
    "list": lambda items, read: items.sort().flat_map(copies),
    "generator": lambda items, read: items.sort().flat_map(lambda n: iter(copies(n))),
    "group": lambda items, read: items.group_by(abs).flat_map(lambda group: copies(group[0])),
    "batch": lambda items, read: items.map_batches(lambda some: some * 5, size=1),
    "in place": lambda items, read: items.map_batches(lambda some: imul(some, 5), size=1),
    "call": lambda items, read: items.flat_map(copies, concurrency=2),
    "dedupe": lambda items, read: items.flat_map(copies, dedupe=True),
    "persisted": lambda items, read: items.persist().flat_map(copies),
    "left": lambda items, read: items.sort().join(partners(read), on=abs, how="left").map(max),
    "right": lambda items, read: partners(read).join(items, on=abs, how="semi"),
    "shuffled": lambda items, read: (
        items.join(partners(read), on=abs, how="outer").filter(lambda p: None not in p).map(max)
    ),
}


@pytest.mark.parametrize("name", MULTIPLYING)
class TestMultipliedRescuedItems:
    def pipeline(self, read, name, numbers, **options):
        def read_alike(items):
            return read(items, options=Options(on_bad_record="skip:1", **options))

        items = joined(read, numbers, rule="skip:1", **options).map(check)
        return MULTIPLYING[name](items, read_alike).map(check_later, concurrency=2)

    @pytest.mark.filterwarnings("ignore:.*equal items received copies")
    def test_all_their_copies_may_fail(self, read, name):
        pipeline = self.pipeline(read, name, [0, 1, 2, 4], cache=True)
        for items in pipeline.collect(), pipeline.collect(), pipeline.take(20):
            assert sorted(items) == copies(0) + copies(2)

    def test_the_copies_of_other_items_exceed_the_limit(self, read, name):
        with pytest.raises(BadRecordsError):
            self.pipeline(read, name, [0, 1, 4, 101, 104]).collect()


def test_the_rows_that_match_a_rescued_item_may_fail_at_once(read):
    side = joined(read, [0, 1, 2, 4], rule="skip:1").map(check)
    rows = read([0, 1] * 5, options=Options(on_bad_record="skip:1"))
    assert rows.join(side, on=abs, how="semi").map(check_later).collect() == [0] * 5


@pytest.mark.filterwarnings("ignore::map_reduce.errors.MapReduceWarning")
@pytest.mark.parametrize("rule", ["skip:1", "skip:34%"])
@pytest.mark.parametrize("later", LATER)
def test_a_whole_stage_may_fail_if_only_rescued_items_reach_it(read, later, rule):
    numbers = joined(read, rule=rule, cache=True).map(check).sort().filter(lambda n: key(n) == 1)
    assert LATER[later](numbers).collect() == LATER[later](numbers).collect() == []


def test_other_failures_do_not_use_up_the_allowance_of_rescued_items(read):
    numbers = joined(read, [0, 1, 2, 4], rule="skip:34%").map(check)
    assert numbers.sort().filter(lambda n: 1 / n).sort().map(check_later).collect() == [2]


def test_a_batch_can_multiply_a_rescued_item_and_drop_others(read):
    numbers = joined(read, [0, 1, 2, 3, 4, 5, 6], rule="skip:1").map(check).sort().persist()
    some = numbers.map_batches(lambda batch: [n for n in batch if n < 2] * 2, size=9)
    assert some.sort().map(check_later).collect() == [0, 0]


@pytest.mark.parametrize("rule", ["skip:1", "skip:34%"])
def test_a_wide_bound_does_not_hide_a_step_that_always_fails(read, rule):
    kept = joined(read, rule=rule).map(check).persist()
    for items in kept.count_by(key), kept.sort().map_batches(lambda some: some * 2).sort():
        with pytest.raises(BadRecordsError):
            items.map(lambda item: item.typo).collect()


@pytest.mark.parametrize("cache", [False, True])
def test_batches_for_calls_do_not_hide_a_step_that_always_fails(read, cache):
    numbers = joined(read, rule="skip:1", cache=cache).map(check)
    for items in numbers, numbers.sort():
        with pytest.raises(BadRecordsError):
            items.map_batches(lambda some: some.typo, size=10, concurrency=2).collect()


@pytest.mark.parametrize("rule", ["skip:1", "skip:34%", "skip"])
@pytest.mark.parametrize("step", [check_later, abs])
def test_a_warning_tells_when_a_limit_has_excused_failures(read, rule, step):
    pipeline = joined(read, rule=rule, cache=True).map(check).sort().map(step).sort()
    for _ in range(2):
        with pytest.warns(MapReduceWarning) as caught:
            pipeline.collect()
        is_told = any("has not counted" in str(warning.message) for warning in caught)
        assert is_told == (rule != "skip" and step is check_later)


@pytest.mark.parametrize("how", ["left", "inner", "outer"])
def test_a_second_fault_of_a_row_reaches_the_reducer_in_every_plan(read, how):
    keys = read([0, 1, 2], options=Options(on_bad_record="skip:1"))
    numbers = keys.join(read([0, 1, 2, 4]), on=key, how=how).map(lambda pair: check(pair[1]))
    pairs = numbers.map(lambda number: ("total", "n/a" if number == 1 else number))
    with pytest.raises(BadRecordsError, match="total"):
        pairs.reduce_by_key(reducers.sum).collect()
