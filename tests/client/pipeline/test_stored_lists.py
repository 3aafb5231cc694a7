"""Workers share the lists of a few records before any action, with the results of a plain loop."""

import json
import math
import os
import random
from collections import Counter

import pytest
from waiting import eventually, take_time

from map_reduce import Options, ServerInterface, WholeFiles, errors, origin

pytestmark = pytest.mark.workers

STAGE = "lists of flat_map"
PAGES = 40


@pytest.fixture(scope="module")
def server():
    with ServerInterface("embedded", slots=4, quiet=True) as server:
        yield server


def list_pages(document):
    return [{"document": document, "number": number} for number in range(PAGES)]


def touch(item):
    """Return the item, from a step that calls a library and so could be slow."""
    os.getpid()
    return item


def read_saved(pages, folder, **options):
    pages.save(folder / "out", format="jsonl", **options)
    [path] = [folder / "out"] if options else (folder / "out").glob("*.jsonl")
    return [*map(json.loads, path.read_text().splitlines())]


def count_and_save(pages, folder):
    counts = pages.count_by("document").map(lambda pair: {"count": pair[1]})
    return read_saved(counts, folder)


ACTIONS = {
    "count": (lambda pages, _: pages.count(), PAGES),
    "loop": (lambda pages, _: [page for page in pages], list_pages("a")),  # noqa: C416
    "folder": (read_saved, list_pages("a")),
    "file": (lambda pages, folder: read_saved(pages, folder, single_file=True), list_pages("a")),
    "persist": (lambda pages, _: pages.persist().collect(), list_pages("a")),
    "count_by": (lambda pages, _: pages.count_by("document").collect(), [("a", PAGES)]),
    "saved counts": (count_and_save, [{"count": PAGES}]),
    "sort": (lambda pages, _: pages.sort("number", reverse=True).collect(), list_pages("a")[::-1]),
    "groups": (
        lambda pages, _: pages.group_by("document").map(touch).collect(),
        [("a", list_pages("a"))],
    ),
}
FIRST, *OTHERS = ACTIONS


@pytest.mark.parametrize(
    "action", [FIRST, *(pytest.param(name, marks=pytest.mark.long) for name in OTHERS)]
)
def test_workers_share_one_list(read, tmp_path, calls, action):
    def meet(page):
        take_time(0.03)
        (tmp_path / f"{os.getpid()}.pid").touch()
        if page["number"] == PAGES - 5:
            eventually(lambda: len([*tmp_path.glob("*.pid")]) >= 2)
        return page

    run, expected = ACTIONS[action]
    pages = read(["a"]).flat_map(list_pages).map(calls.wrap("step", meet))
    assert run(pages, tmp_path) == expected
    assert calls.count("step") == PAGES


def test_pages_of_whole_files_keep_their_origins(read, tmp_path):
    for name in "ab":
        (tmp_path / f"{name}.txt").write_text("one\ftwo")
    texts = read(WholeFiles(tmp_path / "*.txt"))
    places = texts.flat_map(lambda text: text.split("\f")).map(lambda _: origin())
    assert [*iter(places)] == [place for place in texts.map(lambda _: origin()) for _ in "12"]
    places.count()
    assert STAGE in places.explain()


def test_steps_that_cannot_be_slow_and_many_records_need_no_further_stage(read):
    quick = read(["a"]).flat_map(list_pages).map(lambda page: page["number"])
    many = read(range(32)).flat_map(list_pages).map(touch)
    assert (quick.count(), many.count()) == (PAGES, 32 * PAGES)
    assert STAGE not in quick.explain() + many.explain()


def test_step_with_a_loop_can_be_slow(read):
    primes = read([30]).flat_map(range).filter(lambda n: all(n % d for d in range(2, n)))
    assert primes.count() == 12
    assert STAGE in primes.explain()


def share_a_list(_):
    seen = []
    return [(seen, number) for number in range(PAGES)]


def take_and_share(record):
    seen = record.pop()
    return [(seen, number) for number in range(PAGES)]


def yield_the_same_list(_):
    seen = []
    return ((seen, len(seen)) for _ in range(PAGES))


@pytest.mark.long
@pytest.mark.parametrize("expand", [share_a_list, take_and_share, yield_the_same_list])
def test_items_keep_sharing_an_object(read, expand):
    def count_earlier(page):
        # Stored items would be divided among the workers.
        take_time(0.03)
        page[0].append(page[1])
        return len(page[0]) - 1, page[1]

    counts = read([[[]]]).flat_map(expand).map(count_earlier)
    assert [*iter(counts)] == [(number, number) for number in range(PAGES)]


def test_records_keep_sharing_an_object(read):
    seen = []
    records = read([(seen, 1), (seen, 2)]).flat_map(lambda record: [record])
    sizes = records.map(lambda record: touch(record[0]).append(1) or len(record[0]))
    assert sizes.count_by(lambda size: size).sort().collect() == [(1, 1), (2, 1)]


def test_item_that_a_copy_would_change_stays_with_its_record(read):
    rows = read([1]).flat_map(lambda _: [{"score": math.nan}, {"words": iter("ab")}])
    kept = rows.filter(lambda row: math.nan in touch(row).values() or next(row["words"]))
    assert kept.count() == 2


def test_marker_is_still_recognized_by_its_identity(read):
    end = "<end>"
    words = read(["a b"]).flat_map(lambda text: [*text.split(), end])
    assert words.filter(lambda word: touch(word) is not end).count() == 2


def test_long_list_is_not_stored(read):
    numbers = read([10**15]).flat_map(range).map(lambda number: 1 / touch(3 - number))
    with pytest.raises(errors.MapError, match="ZeroDivisionError"):
        numbers.count()


@pytest.mark.parametrize(
    ("records", "message"),
    [
        (["2", "x"], r"step 1, map\(int\).* item 1 .*: 'x'"),
        (["2", "-1"], r"step 2, flat_map.* item 1 .*: '-1'; the step got -1"),
        (["2", "5"], r"step 3, map.* item 1 .*: '5'; the step got 3"),
    ],
)
def test_failure_names_its_step(read, records, message):
    numbers = read(records).map(int).flat_map(lambda count: [*range(len(bytes(count)))])
    with pytest.raises(errors.MapError, match=message):
        numbers.map(lambda number: 1 / touch(3 - number)).count()


@pytest.mark.long
def test_timeout_names_the_flat_map(read):
    def never_end(_):
        while True:
            pass

    pages = read(["a"], options=Options(timeout_s=0.5)).flat_map(never_end).map(touch)
    with pytest.raises(errors.MapReduceError, match=r"flat_map\(never_end\)"):
        pages.count()


@pytest.mark.long
def test_slow_lists_are_saved_in_one_file(read, tmp_path):
    def compute(document):
        total = sum(number * number for number in range(2_000_000))
        return [{"document": document, "total": total, "number": n} for n in range(5000)]

    rows = read_saved(read(range(8)).flat_map(compute).map(touch), tmp_path)
    assert [(row["document"], row["number"]) for row in rows] == [
        (document, number) for document in range(8) for number in range(5000)
    ]


@pytest.mark.long
def test_random_pipelines_equal_a_plain_loop(read, calls):
    def expand(record):
        size, form = record
        rows = [[size, number] for number in range(size)]
        # Copies cannot replace the items of the last two forms.
        return (rows, tuple(rows), iter(rows), rows + rows[:1])[form]

    def work(row):
        take_time(0.03 * (row[1] == 7))
        row.append(0)
        return row[1] % 5, len(row)

    for seed in range(20):
        rng = random.Random(seed)
        records = [(rng.choice([0, 1, 30, 300]), rng.randrange(4)) for _ in range(seed % 6 + 1)]
        expected = [work(row) for record in records if record[0] != 1 for row in expand(record)]
        rows = read(records).filter(lambda record: record[0] != 1).flat_map(expand)
        results = rows.map(calls.wrap(f"seed{seed}.", work))
        if seed % 2:
            assert [*iter(results)] == expected, seed
        else:
            counts = results.count_by(lambda pair: pair)
            assert dict(counts.collect()) == Counter(expected), seed
            assert STAGE in counts.explain()
        assert calls.count(f"seed{seed}.") == len(expected), seed
