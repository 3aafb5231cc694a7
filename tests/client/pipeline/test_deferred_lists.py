"""Workers share the slow steps after a ``flat_map``, and the results are those of a plain loop."""

import math
import os
import random
import threading
from dataclasses import dataclass
from pathlib import Path

import pytest
from waiting import eventually, take_time

from map_reduce import ServerInterface, counter, errors, origin
from map_reduce.analysis.harmless import is_plain_data

pytestmark = pytest.mark.workers

STAGE = "steps after flat_map"
PAGES = 60


@pytest.fixture(scope="module")
def server():
    with ServerInterface("embedded", slots=4, quiet=True) as server:
        yield server


def list_pages(document):
    return [(document, number) for number in range(PAGES)]


def start_slowly(page):
    """Take long for a list's first pages, so that the others are deferred."""
    take_time(0.03 * (page[1] < 2))
    return page


@pytest.mark.parametrize("split", [list_pages, lambda name: list(list_pages(name))])
def test_workers_share_one_list(read, tmp_path, calls, split):
    def meet(page):
        take_time(0.03)
        if page[1] > 30:
            (tmp_path / f"{os.getpid()}.pid").touch()
            eventually(lambda: len([*tmp_path.glob("*.pid")]) >= 2)
        return page

    pages = read(["a"]).flat_map(split).map(calls.wrap("step", meet))
    assert pages.collect() == list_pages("a")
    assert calls.count("step") == PAGES


@pytest.mark.long
@pytest.mark.parametrize("rows", [100, 60_000])
def test_workers_share_one_large_group(read, tmp_path, rows):
    def meet(number):
        take_time(0.03 * (number < 100))
        if 50 < number < 100:
            (tmp_path / f"{os.getpid()}.pid").touch()
            eventually(lambda: len([*tmp_path.glob("*.pid")]) >= 2)
        return number

    groups = read(range(rows)).group_by(lambda number: number < 300)
    numbers = groups.flat_map(lambda group: group[1] if group[0] else []).map(meet)
    assert numbers.collect() == [*range(min(rows, 300))]


def test_fast_steps_need_no_further_stage(read):
    pages = read(["a"]).flat_map(list_pages).filter(lambda _: os.getpid())
    assert pages.collect() == list_pages("a")
    assert STAGE not in pages.explain()


@pytest.mark.long
def test_fast_items_after_a_slow_start_stay_in_their_task(read):
    def locate(number):
        take_time(0.04 * (number < 3))
        return number, os.getpid()

    results = read([300_000]).flat_map(range).map(locate).collect()
    assert [number for number, _ in results] == [*range(300_000)]
    assert sum(worker == results[0][1] for _, worker in results) > 200_000


def test_deferred_items_keep_their_origins(read, letters):
    pages = read(letters).flat_map(list_pages).map(start_slowly).map(lambda _: origin())
    expected = read(letters).map(lambda _: origin()).collect()
    assert pages.collect() == [place for place in expected for _ in range(PAGES)]
    assert STAGE in pages.explain()


def test_failure_of_a_deferred_item_names_its_step_and_record(read, letters):
    pages = read(letters).flat_map(list_pages).map(start_slowly)
    with pytest.raises(errors.MapError, match=r"step 3, .* at line 2 of .*got \('b', 50\)"):
        pages.map(lambda page: 1 / (page != ("b", 50))).collect()


def test_deferred_items_are_counted_once(server):
    def count(page):
        counter("pages").add()
        return page

    pages = server.read(["a"]).flat_map(list_pages).map(start_slowly).map(count)
    assert pages.collect() == list_pages("a")
    assert STAGE in pages.explain()
    assert server.record(server.history()[0].id).counters == {"pages": PAGES}


@pytest.mark.long
def test_table_has_the_rows_of_both_stages(read):
    pytest.importorskip("pandas")
    numbers = read([200]).flat_map(range)

    def make_row(number):
        take_time(0.03 * (120 <= number < 135))
        return {"id": number}

    assert numbers.map(make_row).to_pandas()["id"].tolist() == [*range(200)]


def share_a_list(_):
    seen = []
    return [(seen, number) for number in range(PAGES)]


def share_a_method(_):
    seen = []
    return [(seen.append, number) for number in range(PAGES)]


def share_a_closure(_):
    seen = []
    return [(lambda: seen, number) for number in range(PAGES)]


@pytest.mark.parametrize(
    ("expand", "get_list"),
    [
        (share_a_list, lambda seen: seen),
        (share_a_method, lambda append: append.__self__),
        (share_a_closure, lambda get: get()),
    ],
)
def test_items_keep_sharing_an_object(read, expand, get_list):
    def count_earlier(page):
        seen = get_list(page[0])
        seen.append(page[1])
        return len(seen) - 1

    counts = read(["a"]).flat_map(expand).map(start_slowly).map(count_earlier)
    assert counts.collect() == [*range(PAGES)]


class Document:
    def open(self):
        os.environ["OPEN_DOCUMENT"] = "a"
        return list_pages("a")


class Number:
    def __int__(self):
        return len(Document().open())


@pytest.mark.parametrize(
    ("record", "expand"),
    [
        (Number(), lambda pages: [("a", number) for number in range(int(pages))]),
        (Document(), lambda document: document.open()),
        ({"file": Document()}, lambda row: row["file"].open()),
        (Document().open, lambda open_: open_()),
    ],
)
def test_step_sees_the_effect_of_its_records_method(read, record, expand):
    pages = read([record]).flat_map(expand).map(start_slowly)
    pages = pages.map(lambda _: os.environ.get("OPEN_DOCUMENT"))
    assert pages.collect() == ["a"] * PAGES
    assert STAGE not in pages.explain()


@dataclass
class Book:
    path: Path


def test_list_of_a_record_without_methods_is_shared(read):
    pages = read([Book(Path("a"))]).flat_map(lambda book: list_pages(book.path.name))
    pages = pages.map(start_slowly)
    assert pages.collect() == list_pages("a")
    assert STAGE in pages.explain()


def test_record_with_shared_parts_is_checked_in_linear_time():
    tree = []
    for _ in range(60):
        tree = [tree, tree]
    assert is_plain_data(tree)


def seed_and_list_pages(document):
    random.seed(document)
    return list_pages(document)


@pytest.mark.parametrize(
    "expand",
    [
        lambda document: (page for page in list_pages(document)),
        lambda document: [(threading.Lock(), number) for number in range(PAGES)],
        lambda document: [(iter(document), number) for number in range(PAGES)],
        lambda document: [({"score": math.nan}, number) for number in range(PAGES)],
        lambda document: [(frozenset(document), number) for number in range(PAGES)],
        seed_and_list_pages,
    ],
    ids=["generator", "lock", "iterator", "NaN", "frozenset", "side effect"],
)
def test_items_stay_in_their_task(read, expand):
    numbers = read(["a"]).flat_map(expand).map(start_slowly).map(lambda page: page[1])
    assert numbers.collect() == [*range(PAGES)]
    assert STAGE not in numbers.explain()


def make_random_program(rng):
    """Return some records, and steps whose first slow calls come at random positions."""
    records = [(number, rng.choice([0, 1, 40, 300])) for number in range(rng.randint(1, 3))]
    slow = frozenset(rng.sample(range(3), 2)) | {rng.randrange(40) for _ in range(3)}
    container = rng.choice([list, list, tuple, iter])
    # An iterator cannot be copied, so its task runs all later items itself.
    obstacle = rng.choice([None, None, rng.randrange(40)])
    modulus = rng.randint(2, 5)

    def expand(record):
        extras = (iter("") if number == obstacle else [number] for number in range(record[1]))
        return container([{"id": record[0], "n": n, "x": x} for n, x in enumerate(extras)])

    def work(row):
        take_time(0.03 * (row["n"] in slow))
        return row["id"], row["n"], [*row["x"]]

    later = [
        ("filter", lambda item: item[1] % modulus),
        ("flat_map", lambda item: [item] * (item[1] % modulus)),
        ("flat_map", lambda item: ((*item, number) for number in range(2))),
        ("map", lambda item: (*item, len(item))),
    ]
    return records, [("flat_map", expand), ("map", work), *rng.sample(later, rng.randint(0, 3))]


def run_as_loop(items, steps):
    for method, function in steps:
        if method == "flat_map":
            items = [result for item in items for result in function(item)]
        else:
            items = [*(map if method == "map" else filter)(function, items)]
    return items


@pytest.mark.long
def test_random_pipelines_equal_a_plain_loop(read, calls):
    deferred = 0
    for seed in range(30):
        records, steps = make_random_program(random.Random(seed))
        is_grouped = seed % 3 == 0
        pipeline = read(records)
        if is_grouped:
            pipeline = pipeline.group_by(lambda _: 0).flat_map(lambda group: group[1])
        for at, (method, function) in enumerate(steps):
            logged = calls.wrap(f"seed{seed}.", function) if at == 1 else function
            pipeline = getattr(pipeline, method)(logged)
        assert pipeline.collect() == run_as_loop(records, steps), seed
        assert calls.count(f"seed{seed}.") == sum(length for _, length in records), seed
        deferred += STAGE in pipeline.explain()
    assert deferred
