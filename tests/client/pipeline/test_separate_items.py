"""Only the item that fails is skipped, and each such item counts against the limit."""

import pickle
import threading

import pytest

from map_reduce import Options, counter
from map_reduce.errors import BadRecordsError, ConfigError
from map_reduce.execution.skipping import buffer_limit
from map_reduce.scheduling.jobs import stages

pytestmark = pytest.mark.filterwarnings("ignore:.*skipped, as on_bad_record allows")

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
    return groups.flat_map(lambda group: group[1])


def listed(read, numbers=NUMBERS, rule="skip", form=list, **options):
    pages = [[number for number in numbers if key(number) == page] for page in range(3)]
    return read(pages, options=Options(on_bad_record=rule, **options)).flat_map(form)


def generated(read, numbers=NUMBERS, **named):
    return listed(read, numbers, form=lambda page: (number for number in page), **named)


def reused_rows(read, **named):
    def read_rows(page):
        row = {}
        for row["n"] in page:
            yield row

    return listed(read, form=read_rows, **named).map(lambda row: row["n"])


def batched(read, **named):
    return listed(read, **named).map_batches(list, size=7)


MAKERS = [listed, generated, reused_rows, batched, joined, joined_twice, grouped]


def run(pipeline):
    handle = pipeline.start()
    items, bad = sorted(handle.result()), sorted(bad.record for bad in handle.bad_records())
    assert handle.skipped_total == len(bad)
    return items, bad, handle.counters.get("checked")


@pytest.mark.parametrize("make", MAKERS)
def test_only_the_bad_items_are_skipped(read, make):
    assert run(make(read, rule="skip:3").map(check)) == (GOOD, BAD, len(GOOD))


@pytest.mark.long
@pytest.mark.workers
@pytest.mark.parametrize("make", MAKERS)
@pytest.mark.parametrize(("enough", "too_low"), [("skip:3", "skip:2"), ("skip:5%", "skip:4.9%")])
def test_limit_counts_each_bad_item(read, make, enough, too_low):
    assert run(make(read, rule=enough).map(check)) == (GOOD, BAD, len(GOOD))
    with pytest.raises(BadRecordsError, match=r"3 of 60 items|too many records|3 records"):
        make(read, rule=too_low).map(check).collect()


def test_percentage_is_not_diluted_by_the_items_of_later_steps(read):
    numbers = listed(read, rule="skip:4%").map(check).flat_map(lambda number: [number] * 50)
    with pytest.raises(BadRecordsError, match=r"3 of 60 items \(5 %\)"):
        numbers.count()


@pytest.mark.long
def test_percentage_covers_the_losses_of_all_steps_together(read):
    def count(rule):
        pages = read([[1, 2, 3, 0]] * 3 + [None], options=Options(on_bad_record=rule))
        return pages.flat_map(list).map(lambda number: 1 / number).count()

    assert count("skip:43.75%") == 9
    with pytest.raises(BadRecordsError, match=r"1 of 4 records \(25 %\) and 3 of 12 items"):
        count("skip:43%")


@pytest.mark.long
def test_percentage_includes_the_items_of_cached_output(read, tmp_path):
    def count(rule, *pages):
        for page in pages:
            (tmp_path / f"{page[0]}.txt").write_text(" ".join(map(str, page)))
        lines = read(tmp_path / "*.txt", options=Options(on_bad_record=rule, cache=True))
        return lines.flat_map(str.split).map(int).count()

    assert count("fail", range(99)) == 99
    assert count("skip:1%", ["none"]) == 99


@pytest.mark.parametrize("seed", [None, 1])
@pytest.mark.parametrize("wrap", [int, lambda number: [number]])
@pytest.mark.parametrize("has_steps", [False, True])
def test_items_that_a_generator_yields_before_its_error_stay(read, seed, wrap, has_steps):
    def count_to(length):
        yield from map(wrap, range(length))
        raise ValueError("cut off")

    lengths = [0, 3, 100]
    items = read(lengths, options=Options(on_bad_record="skip", seed=seed)).flat_map(count_to)
    handle = (items.map(lambda item: item) if has_steps else items).start()
    assert handle.result() == [wrap(number) for length in lengths for number in range(length)]
    assert [bad.record for bad in handle.bad_records()] == lengths


def test_shuffled_join_skips_same_pairs_as_broadcast_join(read, monkeypatch):
    monkeypatch.setattr(stages, "BROADCAST_BYTES_MAX", -1)
    assert run(joined(read).map(check)) == (GOOD, BAD, len(GOOD))


@pytest.mark.long
@pytest.mark.parametrize("make", [generated, joined, grouped])
class TestAfterAnExpandingStep:
    def test_other_items_of_a_later_flat_map_stay(self, read, make):
        copies = make(read).flat_map(lambda number: [0] * 20 + [number]).map(check)
        assert run(copies) == ([0] * 20 * 60 + GOOD, BAD, 20 * 60 + len(GOOD))

    def test_record_whose_items_all_fail_counts_each_of_them(self, read, make):
        assert run(make(read, [0, 2, *BAD]).map(check)) == ([0, 2], BAD, 2)

    def test_record_can_have_any_number_of_bad_items(self, read, make):
        handle = make(read, range(1500)).filter(lambda number: 1 / (number % 2)).start()
        assert (len(handle.result()), handle.skipped_total) == (750, 750)

    def test_cached_rerun_does_not_exceed_bad_record_limit(self, read, make):
        pipeline = make(read, rule="skip:3", cache=True).map(check).sort()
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
    batches = joined(read, rule="skip:3").map_batches(lambda some: [*map(check, some)], size=8)
    assert run(batches) == (GOOD, [[number] for number in BAD], len(GOOD))


def test_bad_item_of_a_batch_is_found_unchanged_and_reported_with_its_record(read):
    def invert(rows):
        return [1 / row.pop("n") for row in rows]

    pages = read([[4, 2], [1, 0, 1], [2]], options=Options(on_bad_record="skip:1"))
    handle = pages.flat_map(lambda page: [{"n": n} for n in page]).map_batches(invert).start()
    assert handle.result() == [0.25, 0.5, 1, 1, 0.5]
    assert [(bad.number, bad.source) for bad in handle.bad_records()] == [(1, [1, 0, 1])]


def test_batch_of_generators_loses_only_its_bad_item(inline_server):
    def add_up(batch):
        return [1 / sum(numbers) for numbers in batch]

    lengths = inline_server.read([[2, 1, 3, 2]], options=Options(on_bad_record="skip"))
    streams = lengths.flat_map(list).map(lambda length: (number for number in range(length)))
    handle = streams.map_batches(add_up, size=3).start()
    assert (handle.result(), handle.skipped_total) == ([1, 1 / 3, 1], 1)


def test_bad_rows_of_frames_are_skipped_singly(read):
    pa = pytest.importorskip("pyarrow")

    def invert(table):
        return pa.table({"n": [12 // number for number in table["n"].to_pylist()]})

    pages = read([[1, 2, 3], [4, 0, 6], [24, 12]], options=Options(on_bad_record="skip:2"))
    rows = pages.flat_map(lambda page: pa.table({"n": page}))
    handle = rows.map_batches(invert, 4, format="arrow").map_batches(invert, format="arrow").start()
    assert [row["n"] for row in handle.result()] == [1, 2, 3, 4, 6, 12]
    assert (handle.skipped_total, next(iter(handle.bad_records())).source) == (2, [4, 0, 6])


def test_flat_map_items_are_skipped_individually_after_join(read):
    numbers = read([NUMBERS], options=Options(on_bad_record="skip:3")).flat_map(list)
    kept = numbers.join(read([0, 1, 2]), on=key, how="semi")
    assert run(kept.map(check)) == (GOOD, BAD, len(GOOD))


def test_take_skips_same_items_as_collect(read):
    lists = read([NUMBERS[:40], NUMBERS[40:]], options=Options(on_bad_record="skip:3"))
    assert lists.flat_map(list).map(check).take(50) == GOOD[:50]


def as_key(number):
    return [] if number in BAD else number


def as_result(number):
    return threading.Lock() if number in BAD else number


UNUSABLE = {
    "count": lambda items: items.count_by(as_key).map(lambda pair: pair[0]),
    "group": lambda items: items.group_by(as_key).map(lambda pair: pair[0]),
    "pickle": lambda items: items.map(as_result),
}


@pytest.mark.parametrize(
    ("make", "name"),
    [*((joined, name) for name in UNUSABLE), (listed, "count"), (grouped, "pickle")],
)
def test_unusable_result_skips_only_its_item(read, make, name):
    numbers = make(read, rule="skip:3")
    handle = UNUSABLE[name](numbers).start()
    assert sorted(handle.result()) == GOOD
    assert handle.skipped_total == len(BAD)


def check_later(number):
    if number in (1, 101):
        raise ValueError(number)
    return number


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
@pytest.mark.parametrize("make", [listed, joined, grouped])
def test_kept_items_can_fail_in_a_later_stage(read, make, later):
    pipeline = LATER[later](make(read, [0, 1, 2, 4, 10], rule="skip:2").map(check))
    assert sorted(pipeline.collect()) == sorted(pipeline.take(5)) == [0, 2, 10]


@pytest.mark.long
@pytest.mark.parametrize("dedupe", [False, True])
def test_good_items_of_a_batch_with_per_item_stay(read, dedupe):
    numbers = read([1, 4, 10, 0, 2], options=Options(on_bad_record="skip:2")).map_batches(
        lambda batch: [*map(check, batch)], size=3, per_item=True, dedupe=dedupe, concurrency=1
    )
    assert numbers.map(check_later).collect() == [10, 0, 2]


def test_items_that_cannot_be_saved_are_skipped_singly(read, tmp_path):
    items = listed(read).map(lambda number: b"\xff" if number in BAD else number)
    items.save(tmp_path / "out.jsonl", single_file=True)
    assert sorted(map(int, (tmp_path / "out.jsonl").read_text().split())) == GOOD


def test_each_bad_item_of_a_write_counts_against_the_limit(read):
    with pytest.raises(BadRecordsError):
        listed(read, rule="skip:2").write(lambda batch: [*map(check, batch)])


@pytest.mark.long
def test_changing_bad_record_limit_repeats_no_call(read, calls):
    noted = calls.wrap("check", check)
    for rule in "skip", "skip:1":
        numbers = joined(read, [0, 1, 2, 4, 10], rule=rule, cache=True)
        assert numbers.map(noted).sort().map(abs).collect() == [0, 1, 2, 10]
    assert calls.count("check") == 5


def test_separate_items_can_be_true_but_not_false(read):
    assert run(listed(read, separate_items=True).map(check))[:2] == (GOOD, BAD)
    with pytest.raises(ConfigError, match="inside the function of flat_map, and return a list"):
        listed(read, separate_items=False).collect()
    assert pickle.loads(pickle.dumps(Options(separate_items=False))).separate_items is False


def test_invalid_separate_items_value_is_rejected():
    with pytest.raises(ConfigError, match="separate_items must be True, False or None"):
        Options(separate_items="yes")
