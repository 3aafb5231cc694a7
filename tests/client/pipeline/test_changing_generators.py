"""Later steps see a generator's items as a nested loop would, and a lost item fails the run."""

import io
import itertools
import random
from xml.etree import ElementTree

import pytest

from map_reduce import Options, Source
from map_reduce.errors import MapError, MapReduceWarning

pytestmark = pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")

SIZES = [0, 3, 100, 16]


def reuse_row(count):
    row = {}
    for number in range(count):
        row["n"] = number
        yield row


def clear_elements(count):
    pages = "".join(f"<page n='{number}'/>" for number in range(count))
    for _, element in ElementTree.iterparse(io.StringIO(f"<wiki>{pages}</wiki>")):
        if element.tag == "page":
            yield element
            element.clear()


def group_numbers(count):
    return itertools.groupby(range(count), lambda number: number // 2)


def reuse_row_after_strings(count):
    yield from "a" * 40
    yield from (("row", row) for row in reuse_row(count))


class Rows:
    def __init__(self, count):
        self.count = count

    def __iter__(self):
        return reuse_row(self.count)


def fill_sessions(count):
    for number in range(count):
        yield (pages := [])
        pages.append(number)


CASES = {
    "reused row": (reuse_row, dict),
    "cleared element": (clear_elements, lambda page: page.get("n")),
    "groupby": (group_numbers, lambda pair: list(pair[1])),
    "late reuse": (reuse_row_after_strings, repr),
    "iterable": (Rows, dict),
}
OPTIONS = {
    "plain": Options(),
    "skipping": Options(on_bad_record="skip:1"),
    "seed": Options(seed=1),
    "cache": Options(cache=True),
}


@pytest.mark.parametrize("options", OPTIONS)
@pytest.mark.parametrize("case", CASES)
@pytest.mark.sampled
def test_next_step_sees_each_item_before_the_generator_continues(read, case, options):
    generate, look = CASES[case]
    items = read(SIZES, options=OPTIONS[options]).flat_map(generate).filter(lambda _: True)
    assert items.map(look).collect() == [look(item) for size in SIZES for item in generate(size)]


def test_generator_of_a_batch_can_reuse_its_row(read):
    rows = read([20]).map_batches(lambda batch: reuse_row(batch[0]))
    assert rows.map(lambda row: row["n"]).collect() == [*range(20)]


def test_generator_after_a_shuffle_can_reuse_its_row(read):
    rows = read([7] * 20).group_by(str).flat_map(lambda group: reuse_row(len(group[1])))
    assert rows.map(lambda row: row["n"]).collect() == [*range(20)]


def test_nested_generators_can_reuse_their_rows(read):
    rows = read([20]).flat_map(reuse_row).flat_map(lambda row: reuse_row(row["n"]))
    assert rows.count() == 190
    assert rows.map(dict).collect() == [{"n": n} for size in range(20) for n in range(size)]


@pytest.mark.parametrize("generate", [reuse_row, clear_elements, group_numbers])
@pytest.mark.parametrize("holder", ["collect", "filter", "batch", "shuffle"])
@pytest.mark.sampled
def test_held_item_that_changes_fails_the_run(read, generate, holder):
    items = read(SIZES).flat_map(generate)
    held = {
        "collect": items,
        "filter": items.filter(lambda _: True),
        "batch": items.map_batches(lambda batch: [len(batch)]),
        "shuffle": items.group_by(lambda _: 0),
    }[holder]
    with pytest.raises(MapError, match="Yield a copy"):
        held.collect()


def test_step_that_stores_each_call_rejects_a_reused_row(read):
    seeded = read([3], options=Options(seed=1, on_bad_record="skip:1"))
    limited = read([3]).flat_map(reuse_row, concurrency=2)
    for rows in (limited, seeded.map_batches(lambda _: reuse_row(3))):
        with pytest.raises(MapError, match="Yield a copy"):
            rows.map(dict).collect()


@pytest.mark.parametrize("options", OPTIONS)
def test_item_that_is_filled_after_yield_is_complete(read, options):
    sessions = read([5000], options=OPTIONS[options]).flat_map(fill_sessions)
    assert sessions.collect() == [[number] for number in range(5000)]


def test_shared_object_that_does_not_change_is_allowed(read):
    def share(count):
        header = {"names": ["a", "b"]}
        return ({"n": number, "header": header} for number in range(count))

    assert len(read(SIZES).flat_map(share).collect()) == sum(SIZES)


@pytest.mark.parametrize("options", OPTIONS)
@pytest.mark.parametrize("count", [2, 100])
@pytest.mark.sampled
def test_object_that_a_later_step_owns_and_changes_is_allowed(read, count, options):
    totals = [[], []]

    def add_group(row):
        row["group"] = totals[row["n"] // 2 % 2]
        row["group"].append(row["n"])
        return row

    rows = read([count], options=OPTIONS[options]).flat_map(keep_rows).map(add_group)
    assert len(rows.collect()) == count
    assert len(rows.take(2)) == 2
    assert len(rows.filter(lambda row: row["n"] % 2).collect()) == count // 2


def test_object_of_a_later_step_does_not_hide_a_reused_row(read):
    seen = []

    def add_history(row):
        seen.append(row["n"])
        return seen, row

    with pytest.raises(MapError, match="an object of type dict"):
        read([2]).flat_map(reuse_row).map(add_history).collect()


def test_later_step_that_changes_a_repeated_row_is_allowed(read):
    def increment(row):
        row["n"] += 1
        return row

    rows = read([3]).flat_map(lambda count: itertools.repeat({"n": 0}, count)).map(increment)
    assert rows.collect() == [{"n": 3}] * 3


def alternate_rows(count):
    rows = [{}, {}]
    for number in range(count):
        rows[number % 2]["n"] = number
        yield rows[number % 2]


@pytest.mark.parametrize("generate", [reuse_row, alternate_rows])
def test_reused_row_that_a_later_step_also_changes_fails_the_run(read, generate):
    def add_square(row):
        row["square"] = row["n"] ** 2
        return row

    with pytest.raises(MapError, match="Yield a copy"):
        read([5]).flat_map(generate).map(add_square).collect()


@pytest.mark.parametrize("change", [dict.clear, lambda row: row.update(n=[])])
def test_later_step_that_changes_each_new_row_is_allowed(read, change):
    def apply(row):
        change(row)
        return row

    assert len(read(SIZES).flat_map(keep_rows).map(apply).collect()) == sum(SIZES)


def test_later_step_does_not_change_the_random_numbers_of_a_generator(read):
    def draw(count):
        return ([random.random()] for _ in range(count))

    numbers = read(SIZES, options=Options(seed=1)).flat_map(draw)
    assert (
        numbers.map(lambda item: item + [0] * int(random.random())).collect() == numbers.collect()
    )


def keep_rows(count):
    for number in range(count):
        row = {"n": number}
        yield row


def share_header(count):
    header = ["n"]
    return ({"n": number, "header": header} for number in range(count))


def start_with_list(count):
    return [{"n": 0}] if count < 2 else keep_rows(count)


@pytest.mark.parametrize("options", ["plain", "seed", "cache"])
@pytest.mark.parametrize("generate", [keep_rows, share_header, start_with_list])
@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.sampled
def test_take_maps_only_the_items_that_it_returns(read, generate, count, options):
    expected = [*generate(1), *generate(100)][:count]

    def check(item):
        assert next(calls) < count
        return item

    calls = iter(range(1000))
    sizes = read([0], options=OPTIONS[options]).flat_map(lambda _: [1, 100])
    assert sizes.flat_map(generate).map(check).take(count) == expected


@pytest.mark.parametrize(
    ("step", "options"), [("flat_map", "plain"), ("flat_map", "skipping"), ("map_batches", "plain")]
)
def test_take_does_not_map_all_items_that_share_an_object(read, step, options):
    def check(row):
        assert row["n"] < 50
        return row

    items = getattr(read([0], options=OPTIONS[options]), step)(lambda _: share_header(100))
    assert items.map(check).take(3) == [*share_header(3)]


def test_take_after_batch_maps_only_the_first_batch(read):
    def check(row):
        assert row["n"] < 4
        return row

    rows = read([100]).flat_map(share_header).map(check)
    assert rows.map_batches(list, 4).take(3) == [*share_header(3)]


def test_take_sees_each_state_of_a_reused_row_after_a_bad_record(read):
    def generate(count):
        header = ["n"]
        yield from ((row, header) for row in reuse_row(count))
        if count == 4:
            raise ValueError

    items = read([4, 9], options=OPTIONS["skipping"]).flat_map(generate)
    with pytest.warns(MapReduceWarning, match="skip"):
        taken = items.map(lambda pair: (pair[0]["n"], pair[1])).take(5)
    assert taken == [(number, ["n"]) for number in (0, 1, 2, 3, 0)]


@pytest.mark.parametrize("options", OPTIONS)
@pytest.mark.parametrize("step", ["flat_map", "map_batches"])
def test_next_step_sees_a_string_before_the_generator_continues(read, tmp_path, step, options):
    def extract(_):
        for number in range(40):
            (tmp_path / "page").write_text(str(number))
            yield "page"

    names = getattr(read([0], options=OPTIONS[options]), step)(extract)
    assert names.map(lambda name: int((tmp_path / name).read_text())).collect() == [*range(40)]


def test_reused_row_that_passes_a_filter_late_fails_the_run(read):
    with pytest.raises(MapError, match="Yield a copy"):
        read([1000]).flat_map(reuse_row).filter(lambda row: row["n"] == 777).collect()


def test_row_that_only_one_call_reuses_fails_the_run(read):
    rows = read([0]).flat_map(lambda _: [1] * 777 + [2, 1]).flat_map(reuse_row)
    with pytest.raises(MapError, match="Yield a copy"):
        rows.collect()


@pytest.mark.parametrize("name", ["rows.csv", "rows.parquet"])
def test_saving_a_reused_row_fails_and_leaves_no_file(read, tmp_path, name):
    rows = read([3]).flat_map(reuse_row)
    for saved in rows, rows.flat_map(lambda row: [row]):
        with pytest.raises(MapError, match="Yield a copy"):
            saved.save(tmp_path / name, single_file=True)
    assert not (tmp_path / name).exists()


def test_held_slices_of_one_iterator_fail_the_run(read):
    def split(count):
        numbers = iter(range(count))
        for first in numbers:
            yield first, itertools.islice(numbers, 1)

    pairs = read([6]).flat_map(split)
    assert pairs.map(lambda pair: [pair[0], *pair[1]]).collect() == [[0, 1], [2, 3], [4, 5]]
    with pytest.raises(MapError, match="type islice"):
        pairs.map_batches(lambda batch: [[*rest] for _, rest in batch]).collect()


def log_rows(count):
    for number in range(count):
        yield (row := {"n": number})
        repr(row)


@pytest.mark.parametrize("generate", [keep_rows, log_rows, share_header])
@pytest.mark.parametrize("has_step", [False, True])
@pytest.mark.parametrize("is_source", [False, True])
def test_batch_can_change_the_items_that_it_holds(read, generate, has_step, is_source):
    def consume(batch):
        numbers = [row["n"] for row in batch]
        batch[0].get("header", []).append(0)
        batch[0].clear()
        batch[1]["seen"] = True
        return numbers

    rows = read(Source([300], generate)) if is_source else read([300]).flat_map(generate)
    rows = rows.filter(bool) if has_step else rows
    assert rows.map_batches(consume, 5).collect() == [*range(300)]
