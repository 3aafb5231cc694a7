"""After a join or ``rebalance()``, bad items are skipped individually, up to the limit."""

import threading
import uuid

import pytest

from map_reduce import Options, counter, reducers
from map_reduce.errors import BadRecordsError, ConfigError, MapReduceWarning
from map_reduce.execution.skipping import buffer_limit
from map_reduce.scheduling.jobs import stages

pytestmark = [
    pytest.mark.filterwarnings("ignore:.*skipped, as on_bad_record allows"),
    pytest.mark.filterwarnings("ignore:An item failed after"),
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


@pytest.mark.long
@pytest.mark.workers
@pytest.mark.parametrize("rule", ["skip:1", "skip:34%"])
@pytest.mark.parametrize("make", [joined, joined_twice, grouped, grouped_rows])
def test_bad_items_from_same_record_count_once_toward_limit(read, make, rule):
    assert run(make(read, rule=rule).map(check)) == (GOOD, BAD, len(GOOD))


def test_shuffled_join_skips_same_pairs_as_broadcast_join(read, monkeypatch):
    monkeypatch.setattr(stages, "BROADCAST_BYTES_MAX", -1)
    assert run(joined(read).map(check)) == (GOOD, BAD, len(GOOD))


@pytest.mark.long
@pytest.mark.parametrize("make", [joined, grouped])
class TestAfterABorder:
    def test_exceeding_bad_record_limit_raises(self, read, make):
        with pytest.raises(BadRecordsError):
            make(read, rule="skip:1").map(lambda number: 1 / (number // 2)).collect()

    def test_all_output_derived_from_bad_item_is_dropped(self, read, make):
        copies = make(read).flat_map(lambda number: [0] * 20 + [number]).map(check)
        assert run(copies) == ([0] * 20 * len(GOOD) + GOOD, BAD, 21 * len(GOOD))

    def test_source_record_whose_items_all_fail_is_one_bad_record(self, read, make):
        assert run(make(read, [0, 2, *BAD]).map(check)) == ([0, 2], BAD[:1], 2)

    def test_cached_rerun_does_not_exceed_bad_record_limit(self, read, make):
        pipeline = make(read, rule="skip:1", cache=True, separate_items=True).map(check).sort()
        assert run(pipeline) == run(pipeline) == (GOOD, BAD, len(GOOD))

    def test_good_items_are_kept_if_source_record_exceeds_buffer_limit(
        self, read, make, monkeypatch
    ):
        monkeypatch.setattr(buffer_limit, "HELD_ITEMS_MAX", 100)
        numbers = range(14_999, -1, -1)
        assert run(make(read, numbers).map(check)) == (sorted({*numbers} - {*BAD}), BAD, 14_997)

    @pytest.mark.workers
    def test_unconfirmed_failure_skips_only_its_item(self, read, make):
        def fetch(number):
            if number in BAD:
                raise ConnectionError(number)
            return number

        pipeline = make(read, cache=True).map(fetch)
        assert run(pipeline) == run(pipeline) == (GOOD, BAD, None)


def test_only_bad_pairs_are_skipped_within_batch(read):
    batches = joined(read, rule="skip:1").map_batches(lambda some: [*map(check, some)], size=8)
    assert run(batches) == (GOOD, [[number] for number in BAD], len(GOOD))


def test_error_before_join_skips_whole_input_record(read):
    numbers = read([[1, 4], [2]], options=Options(on_bad_record="skip")).flat_map(list).map(check)
    assert run(numbers.join(read([1, 2]), on=key, how="left").map(sum)) == ([4], [4], 1)


def test_flat_map_items_are_skipped_individually_after_join(read):
    numbers = read([NUMBERS], options=Options(on_bad_record="skip:1")).flat_map(list)
    kept = numbers.join(read([0, 1, 2]), on=key, how="semi")
    assert run(kept.map(check)) == (GOOD, BAD, len(GOOD))


def test_take_skips_same_items_as_collect(read):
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
def test_unusable_result_skips_only_its_item(read, make, name):
    numbers = make(read, rule="skip:1", separate_items=True)
    counted = numbers.map(lambda number: counter("seen").add() or number)
    handle = UNUSABLE[name](counted).start()
    assert sorted(handle.result()) == GOOD
    assert (handle.skipped_total, handle.counters["seen"]) == (len(BAD), len(GOOD))


def whole_rows():
    return pytest.warns(MapReduceWarning, match=r"after step \d.*Options.separate_items=True")


def check_later(number):
    if number in (1, 101):
        raise ValueError(number)
    return number


def double_or_drop(batch):
    """Duplicate each 1 and drop each 2, so that the batch [0, 1, 2] keeps its length."""
    return [number for number in batch for _ in range({1: 2, 2: 0}.get(number, 1))]


LATER = {
    "sort": lambda items: items.sort().map(check_later),
    "key": lambda items: items.group_by(abs).map(lambda group: check_later(group[0])),
    "total": lambda items: items.count_by().map(lambda pair: check_later(pair[0])),
    "call": lambda items: items.map(check_later, concurrency=2),
    "persist": lambda items: items.persist().map(check_later),
    "limit": lambda items: items.limit(9).map(check_later),
}


@pytest.mark.long
@pytest.mark.parametrize("later", LATER)
@pytest.mark.parametrize("make", [joined, grouped])
class TestBeforeAStageThatCanFail:
    @pytest.mark.parametrize("rule", ["skip:1", "skip:34%"])
    def test_whole_row_is_skipped_with_warning_if_bad_records_are_limited(
        self, read, make, later, rule
    ):
        numbers = make(read, [0, 1, 2, 4, 10], rule=rule, cache=True).map(check)
        for _ in range(2):
            with whole_rows():
                assert sorted(LATER[later](numbers).collect()) == [0, 2]
        with whole_rows():
            assert sorted(LATER[later](numbers).take(5)) == [0, 2]

    @pytest.mark.parametrize("options", [{}, {"rule": "skip:2", "separate_items": True}])
    def test_good_items_are_kept_if_skipping_is_unlimited_or_per_item(
        self, read, make, later, options
    ):
        pipeline = LATER[later](make(read, [0, 1, 2, 4, 10], **options).map(check))
        assert sorted(pipeline.collect()) == sorted(pipeline.take(5)) == [0, 2, 10]

    @pytest.mark.parametrize("separate_items", [None, True])
    def test_failures_in_later_steps_count_toward_limit(self, read, make, later, separate_items):
        numbers = make(read, [4, 10, 13, 16, 101], rule="skip:1", separate_items=separate_items)
        copies = numbers.map(check).flat_map(lambda number: [number] * 2)
        with pytest.raises(BadRecordsError):
            LATER[later](copies).collect()


def test_row_is_counted_once_even_if_batch_step_changes_item_count(read):
    numbers = joined(read, [0, 1, 2, 4], rule="skip:1").map(check)
    with whole_rows():
        assert numbers.map_batches(double_or_drop, size=3).sort().map(check_later).collect() == [0]


@pytest.mark.long
def test_good_items_of_bad_row_are_kept_if_only_sorted_or_aggregated(read, recwarn):
    numbers = joined(read, rule="skip:1").map(check)
    assert numbers.sort().collect() == numbers.sort().limit(99).collect() == GOOD
    assert numbers.count() == len(GOOD)
    assert numbers.count_by(key).sort(0).collect() == [(0, 20), (1, 17), (2, 20)]
    rows = numbers.map(lambda number: {"key": key(number), "n": number})
    assert rows.aggregate(total=("n", reducers.sum)).collect() == [{"total": sum(GOOD)}]
    totals = rows.aggregate("key", total=("n", reducers.sum)).sort("total").select("total")
    assert totals.collect() == [{"total": 548}, {"total": 570}, {"total": 610}]
    assert not any("An item failed" in str(warning.message) for warning in recwarn)


@pytest.mark.parametrize("before", [lambda pairs: pairs, lambda pairs: pairs.map_batches(list)])
def test_whole_row_is_skipped_if_reducer_rejects_one_of_its_values(read, before):
    numbers = joined(read, [0, 1, 2, 4], rule="skip:1").map(check)
    pairs = before(numbers.map(lambda number: ("total", "n/a" if number == 1 else number)))
    with whole_rows():
        assert pairs.reduce_by_key(reducers.sum).collect() == [("total", 2)]


def test_whole_row_is_skipped_if_its_value_cannot_be_compared(read):
    numbers = joined(read, [0, 1, 2, 4], rule="skip:1").map(check)
    pairs = numbers.map(lambda number: ("best", "n/a" if number == 1 else number))
    with whole_rows():
        assert pairs.reduce_by_key(reducers.max).collect() == [("best", 2)]


def test_whole_row_is_skipped_if_it_causes_failure_after_aggregation(read):
    numbers = joined(read, [0, 1, 2, 4], rule="skip:1").map(check)
    rows = numbers.map(lambda n: {"key": n, "value": {"a": 1} if n == 1 else 5})
    firsts = rows.aggregate("key", value=("value", reducers.first))
    with whole_rows():
        assert firsts.count_by("value").collect() == [(5, 2)]


def test_row_is_skipped_whole_if_its_key_is_invalid_for_partition_by(read, tmp_path):
    numbers = joined(read, [0, 1, 2, 4], rule="skip:1").map(check)
    rows = numbers.map(lambda n: {"key": 1.5 if n == 1 else "a", "n": n})
    totals = rows.aggregate("key", total=("n", reducers.sum))
    with whole_rows():
        totals.save(tmp_path / "totals", format="csv", partition_by="key")
    assert [path.name for path in tmp_path.glob("totals/key=*")] == ["key=a"]


def in_batches(read, step=check, rule="skip:1", dedupe=False, **options):
    numbers = read([1, 4, 10, 0, 2], options=Options(on_bad_record=rule, **options))
    return numbers.map_batches(
        lambda batch: [*map(step, batch)], size=3, per_item=True, dedupe=dedupe, concurrency=1
    )


@pytest.mark.long
@pytest.mark.parametrize("dedupe", [False, True])
def test_whole_batch_is_skipped_unless_separate_items_is_set(read, dedupe):
    numbers = in_batches(read, dedupe=dedupe)
    assert numbers.collect() == numbers.take(9) == [1, 10, 0, 2]
    with pytest.warns(MapReduceWarning, match="a batch of 3 items.*separate_items=True"):
        assert numbers.map(check_later).collect() == numbers.map(check_later).take(9) == [0, 2]
    numbers = in_batches(read, rule="skip:2", dedupe=dedupe, separate_items=True)
    assert numbers.map(check_later).collect() == [10, 0, 2]


SAVED = {
    "sorted": lambda read, step: joined(read, [0, 1, 2, 4, 10], "skip:1").map(step).sort(str),
    "counted": lambda read, step: joined(read, [0, 1, 2, 4, 10], "skip:1").map(step).count_by(),
    "grouped": lambda read, step: grouped(read, [0, 1, 2, 4, 10], "skip:1").map(step),
    "batched": in_batches,
}


@pytest.mark.long
@pytest.mark.parametrize("name", SAVED)
def test_good_items_of_bad_row_are_kept_only_if_they_can_be_saved(read, tmp_path, name):
    def count_saved(step, path):
        SAVED[name](read, step).save(path, single_file=True)
        return len(path.read_text().splitlines())

    assert count_saved(check, tmp_path / "all.jsonl") == 4
    with whole_rows():
        assert count_saved(lambda n: b"\xff" if n == 1 else check(n), tmp_path / "some.jsonl") == 2


@pytest.mark.long
@pytest.mark.parametrize("make", [joined, grouped])
def test_cache_is_not_shared_between_separate_items_settings(read, make):
    for separate_items in False, True, False:
        numbers = make(read, [0, 1, 2, 4], cache=True, separate_items=separate_items).map(check)
        assert numbers.sort().collect() == ([0, 1, 2] if separate_items else [0, 2])


@pytest.mark.long
@pytest.mark.parametrize("make", [joined, grouped])
@pytest.mark.parametrize("order", [1, -1])
def test_adding_step_repeats_no_calls_if_bad_row_has_only_one_item(read, make, order):
    numbers = make(read, [0, 2, 3, 4], rule="skip:1", cache=True).map(check)
    stamps = numbers.map(lambda number: uuid.uuid4().int)
    if make is joined:
        stamps = stamps.sort()
    first, second = (sorted(one.collect()) for one in [stamps, stamps.sort().map(abs)][::order])
    assert len(first) == 3
    assert first == second


def save_lines(items, folder):
    items.save(folder / "out.jsonl", single_file=True, mode="overwrite")
    return [int(line) for line in (folder / "out.jsonl").read_text().split()]


ENDINGS = {
    "save": save_lines,
    "step": lambda items, _: items.sort().map(abs).collect(),
    "persist": lambda items, _: items.persist().collect(),
}


@pytest.mark.long
@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("make", [joined, grouped])
def test_good_items_from_bad_row_are_cached_for_later_steps(read, make, ending, calls, tmp_path):
    numbers = make(read, [0, 1, 2, 4, 10], rule="skip:1", cache=True)
    checked = numbers.map(calls.wrap("check", check))
    if make is joined:
        checked = checked.sort()
    for _ in range(2):
        assert sorted(checked.collect()) == [0, 1, 2, 10]
        assert sorted(ENDINGS[ending](checked, tmp_path)) == [0, 1, 2, 10]
    assert calls.count("check") == 5


@pytest.mark.long
def test_changing_bad_record_limit_repeats_no_call(read, calls):
    noted = calls.wrap("check", check)
    for rule in "skip", "skip:1":
        numbers = joined(read, [0, 1, 2, 4, 10], rule=rule, cache=True)
        assert numbers.map(noted).sort().map(abs).collect() == [0, 1, 2, 10]
    assert calls.count("check") == 5


@pytest.mark.long
def test_limit_error_for_cached_items_suggests_disabling_separate_items(read, calls):
    noted = calls.wrap("check", check)

    def sort(**options):
        return joined(read, [0, 1, 2, 4], rule="skip:1", cache=True, **options).map(noted).sort()

    assert sort().collect() == [0, 1, 2]
    with pytest.raises(BadRecordsError, match="separate_items=False"):
        sort().map(check_later).collect()
    assert calls.count("check") == 4
    assert sort(separate_items=False).map(check_later).collect() == [0, 2]


@pytest.mark.long
def test_limit_error_in_reducer_suggests_disabling_separate_items(read):
    def add_up(rule):
        numbers = joined(read, [0, 1, 2, 4], rule=rule, cache=True).map(check)
        pairs = numbers.map(lambda number: (number, number))
        return pairs.reduce_by_key(lambda _, values: sum(map(check_later, values))).collect()

    assert sorted(add_up("skip")) == [(0, 0), (2, 2)]
    with pytest.raises(BadRecordsError, match="separate_items=False"):
        add_up("skip:1")


def test_limit_error_omits_separate_items_hint_if_it_would_not_help(read):
    with pytest.raises(BadRecordsError) as raised:
        joined(read, rule="skip:1%").map(check).collect()
    assert "separate_items=False" not in str(raised.value)


@pytest.mark.long
def test_enabling_separate_items_recomputes_stage_that_skipped_whole_rows(read, calls):
    noted = calls.wrap("check", check)

    def sort(rule, **options):
        return joined(read, [0, 1, 2, 4], rule=rule, cache=True, **options).map(noted).sort()

    assert sort("skip:1").map(abs).collect() == [0, 2]
    assert sort("skip").collect() == [0, 2]
    assert sort("skip", separate_items=True).collect() == [0, 1, 2]


def test_invalid_separate_items_value_is_rejected():
    with pytest.raises(ConfigError, match="separate_items must be True, False or None"):
        Options(separate_items="yes")
