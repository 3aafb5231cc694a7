"""Results do not depend on the input size, the C extension or the key type.

Random jobs use keys and values that are mutable, shared, subclassed, or mutated after being
emitted. All thresholds are small, so that a few hundred pairs exercise every buffer type and
spilling. The results are compared with those of a plain loop.
"""

from __future__ import annotations

import datetime
import enum
import pickle
import random
from array import array
from collections import Counter
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any, NamedTuple

import pytest
from assembled import assemble
from execution_runs import attempt, folder, items_split, patch_everywhere, reduce_work, results_of

from map_reduce import reducers
from map_reduce.execution.map.collectors import deferred
from map_reduce.execution.reduce import external_sort, overflow
from map_reduce.execution.shuffle import disk_list, spill, tables, value_file
from map_reduce.messages import Failed, MapWork, Skipping, WholeWork
from map_reduce.util import native
from map_reduce.util.ordering import in_order

pytestmark = pytest.mark.long

JOBS = 600

SMALL = {
    "FIRST_CHUNK_PAIRS": 3,
    "PAIRS_PER_SWEEP": 8,
    "UNCOMBINED_VALUES_MAX": 2,
    "UNCOMBINED_BYTES_MAX": 40,
    "PAIRS_AT_A_TIME": 2,
    "SAMPLE": 4,
    "TABLE_SAMPLES": 2,
    "PROBED_PAIRS": 5,
    "FIRST_CHECK_KEYS": 2,
    "PICKLED_SUMS_MIN": 4,
    "CONVERTED_KEYS_MAX": 6,
    "INDEX_SORT_PAIRS_MAX": 20,
    "FAN_IN": 3,
    "PARTS": 3,
    "GROUP_VALUES_MAX": 30,
    "GROUP_BATCH_KEYS": 3,
    "VALUES_MAX": 5,
    "INITIAL_BUFFER_VALUES": 3,
    "SORT_BATCH_VALUES": 9,
    "CACHED_CHUNKS_MAX": 2,
}


@pytest.fixture(params=["with C", "without C"] if native.compiled else ["without C"])
def is_compiled(request, monkeypatch):
    compiled = native.compiled if request.param == "with C" else None
    patch_everywhere(monkeypatch, compiled=compiled, **SMALL)
    return compiled is not None


class RandomGauge:
    """A memory gauge that reports low memory at random."""

    def __init__(self, draw):
        self._draw = draw
        self._chance = draw.choice([0, 0, 0.03, 0.3])
        self.bound_bytes = draw.choice([0, 1 << 20])

    def is_over(self):
        return self._draw.random() < self._chance

    def should_spill_after(self, pickled_bytes):
        return self.is_over()

    def has_headroom(self):
        return self._draw.random() < 0.5

    def record_spill(self):
        pass

    def growth(self):
        return 1 / 32


class Name(str):
    pass


class Number(int):
    pass


class Row(list):
    pass


class Level(enum.IntEnum):
    LOW = 1
    HIGH = 2


class Point(NamedTuple):
    x: int
    y: int


@dataclass
class Basket:
    level: Level
    items: list = field(default_factory=list)


KEYS = {
    "text": lambda n: f"k{n}",
    "unusual text": lambda n: ["é", "\ud800", "", "x" * 40, "日本"][n % 5] + str(n),
    "text and a subclass": lambda n: Name(f"k{n // 2}") if n % 7 == 6 else f"k{n // 2}",
    "ints": lambda n: n,
    "ints and other numbers": lambda n: [n, n, n, Number(n), float(n), Decimal(n)][n % 6] // 2,
    "long ints": lambda n: n + (1 << 63) - 5,
    "text and None": lambda n: None if n % 9 == 8 else f"k{n}",
    "tuples": lambda n: Point(n // 2, 0) if n % 5 == 4 else (n // 2, 0),
    "dates": lambda n: datetime.date(2024, 1, 1) + datetime.timedelta(n),
    "times": lambda n: datetime.datetime(2024 + n // 2, 1, 1, fold=n % 11 == 9),
    "tuples of texts and numbers": lambda n: (f"é{n % 3}", (n, n / 4), n % 2 == 0, b"k"),
    "tuples in several spellings": lambda n: ([int, int, int, float, bool][n % 5](n % 2), n // 9),
    "floats": lambda n: -0.0 if n % 13 == 1 else n // 2 / 2,
    "tuples with None": lambda n: ("k", None if n % 9 == 8 else n),
}


def holding(wrap, make=list):
    def new(number):
        inner = make()
        return wrap(number, inner), inner.append

    return new


def basket(number):
    made = Basket(Level.HIGH)
    return made, made.items.append


def record(number):
    made = {"number": number}
    return made, lambda item: made.update({item: True})


def constant(make):
    return lambda number: (make(number), lambda item: None)


SHARED = {"rate": [19, 7]}

# Each factory returns a new value, and a function that mutates it.
VALUES = {
    "ints": constant(lambda n: n),
    "numbers": constant(lambda n: [n, n, True, n << 60, Number(n), n / 4][n % 6]),
    "text": constant(lambda n: [f"v{n}", Name(n), b"v", None][n % 4]),
    "floats": constant(lambda n: [0.1, 1e16, -1e16][n % 3] * n),
    "tuples": constant(lambda n: (n / 3, f"v{n % 4}", datetime.date(2024, 1, 1 + n % 28), None)),
    "lists in dicts": holding(lambda n, inner: {"number": n, "of": {"items": inner}}),
    "with a shared dict": constant(lambda n: (n, SHARED)),
    "lists": holding(lambda n, inner: inner),
    "lists in tuples": holding(lambda n, inner: (n, ("deep", inner))),
    "lists in lists": holding(lambda n, inner: [n, inner]),
    "one list twice": holding(lambda n, inner: (inner, inner)),
    "lists of a subclass": holding(lambda n, inner: inner, Row),
    "bytearrays": holding(lambda n, inner: inner, bytearray),
    "dicts": record,
    "objects": basket,
}


def new_map(style, make_key, make_value):
    """Return a map function for records that are lists of numbers."""
    buffer, changes = [], []

    def complete(index, numbers):
        pairs = []
        for number in numbers:
            value, change = make_value(number)
            change(number % 256)
            pairs.append((make_key(number), value))
        return pairs

    def filled_after_yield(index, numbers):
        for number in numbers:
            value, change = make_value(number)
            yield make_key(number), value
            if number % 3 == 0:
                yield make_key(number + 1), value
            change(number % 256)

    def filled_at_the_end(index, numbers):
        later = []
        for number in numbers:
            value, change = make_value(number)
            later.append(change)
            yield make_key(number), value
        for change in later:
            change(len(later) % 256)

    def filled_by_the_next_record(index, numbers):
        # Splits start at even indices, so the previous record is in the same task.
        if index % 2:
            for change in changes:
                change(index % 256)
        made = [make_value(number) for number in numbers]
        changes[:] = [change for _, change in made if index % 2 == 0]
        return [(make_key(n), value) for n, (value, _) in zip(numbers, made, strict=True)]

    def in_one_buffer(index, numbers):
        buffer[:] = complete(index, numbers)
        return buffer

    def in_one_pair(index, numbers):
        for buffer[:] in complete(index, numbers):
            yield buffer

    return {name: found for name, found in locals().items() if name in STYLES}[style]


STYLES = (
    *("complete", "filled_after_yield", "filled_at_the_end", "filled_by_the_next_record"),
    *("in_one_buffer", "in_one_pair"),
)


def texts(key, values):
    return [repr(value) for value in values]


def lengths(key, values):
    return array("q", [len(repr(value)) for value in values]).tolist()


def shifted(key, values):
    """A reduce function that mutates later elements of the list while iterating over it."""
    for at, value in enumerate(values):
        if at + 1 < len(values) and at % 3 == 0:
            values[at + 1] = (len(repr(value)), values[at + 1])
    return texts(key, reversed(values))


def sorted_in_place(key, values):
    values.sort(key=repr)
    return texts(key, values)


def marked(key, values):
    """A reduce function that mutates a value through a saved reference, also after a sort."""
    boxes = values if type(values[0]) is dict else []
    for mark in ("first", "second") if boxes else ():
        best = min(boxes, key=lambda box: (len(box), box["number"]))
        if mark == "second":
            boxes.sort(key=lambda box: -box["number"])
        best[mark] = True
    return texts(key, values)


class Texts(list):
    """Marks a list as the output of the combiner."""


def as_texts(key, values):
    each = (value if type(value) is Texts else [repr(value)] for value in values)
    return Texts(text for some in each for text in some)


def total(key, values):
    return sum(values)


class Job(NamedTuple):
    keys: str
    values: str
    style: str
    reduce: Any
    combine: Any
    sorts: bool
    sort_values: Any
    skips: bool


def draw_job(draw):
    kind, style = draw.choice(list(VALUES)), draw.choice(STYLES)
    functions = [(texts, None), (lengths, None), (shifted, None), (sorted_in_place, None)]
    functions += [(as_texts, as_texts), (reducers.count, None), (reducers.first, None)]
    if kind in ("ints", "numbers", "floats"):
        functions += [(total, None)] * 4
    if kind in ("ints", "floats"):
        ready_made = reducers.sum, reducers.mean, reducers.max, reducers.top(2), reducers.distinct
        functions += [(reducer, None) for reducer in ready_made]
    # With "filled_after_yield", two keys share a value, so reduce must not mutate it.
    if kind == "dicts" and style != "filled_after_yield":
        functions += [(marked, None)] * 6
    reduce, combine = draw.choice(functions)
    sort_values = repr if combine is None and draw.random() < 0.15 else False
    options = draw.random() < 0.4, sort_values, draw.random() < 0.1
    return Job(draw.choice(list(KEYS)), kind, style, reduce, combine, *options)


def draw_records(draw):
    keys, most = draw.choice([2, 12, 1000]), draw.choice([2, 5, 40])
    numbers = [draw.randrange(keys) for _ in range(draw.choice([8, 150]))]
    if draw.random() < 0.3:
        numbers.sort()
    records = []
    while numbers:
        cut = draw.randint(0, most)
        records.append(numbers[:cut])
        del numbers[:cut]
    return records


def plain_loop(job, records):
    map_ = new_map(job.style, KEYS[job.keys], VALUES[job.values])
    groups = {}
    for index, numbers in enumerate(records):
        for key, value in map_(index, numbers):
            groups.setdefault(key, []).append(value)
    if job.sort_values:
        groups = {key: sorted(some, key=job.sort_values) for key, some in groups.items()}
    return [(key, job.reduce(key, groups[key])) for key in in_order(groups)]


class Refused(Exception):
    """A map task has failed, because a value was changed after it was spilled."""


def run_tasks(job, records, draw, again=False):
    def run(work, path, local=None):
        map_ = new_map(job.style, KEYS[job.keys], VALUES[job.values])
        functions = assemble(map_, job.reduce, job.combine, job.sorts, job.sort_values)
        skipping = Skipping(-1, ()) if job.skips else None
        gauge = RandomGauge(draw)
        ended = attempt(work, functions, path, local, None, job.skips, skipping, gauge)
        if isinstance(ended[0], Failed) and "map changed this object" in ended[0].failure.message:
            raise Refused
        return ended

    with folder() as here:
        if draw.random() < 0.15:
            return results_of(*run(WholeWork(items_split(records)), here / "whole"))
        bounds = pickle.dumps(([KEYS[job.keys](6)],)) if job.sorts else b""
        cut = 2 * draw.randint(0, len(records) // 2)
        mapped = []
        for first, last in (0, cut), (cut, len(records)):
            work = MapWork(items_split(records[first:last], first), 2, bounds, again=again)
            outcome, path = run(work, here / f"map-{len(mapped)}")
            assert not isinstance(outcome, Failed), outcome
            mapped.append((path, outcome.sizes))
        work, local = reduce_work(mapped, 0, 2)
        outcome, path = run(work, here / "reduce", local)
        if isinstance(outcome, Failed) and outcome.lost_sources and not again:
            return run_tasks(job, records, draw, again=True)
        return results_of(outcome, path)


FORMS = [
    (spill.Spiller, "spill"),
    (external_sort.SortedRuns, "iter_merged_pairs"),
    (overflow.PartitionOverflow, "_write_parts"),
    (disk_list.DiskValuesBuilder, "view"),
    (disk_list.DiskValues, "sort_with"),
    (value_file.ValueChunkCache, "_release_pins"),
]
COMPILED_FORMS = [
    (deferred.DeferringCollector, "finish"),
    (deferred.DeferringCollector, "to_groups"),
    (tables.SumTable, "encode"),
    (tables.GroupTable, "encode"),
    (tables.GroupTable, "packed"),
    (tables.PackedPairs, "encode"),
    (tables.PackedPairs, "group_by_key"),
]


def count_calls(monkeypatch, forms):
    calls = Counter()
    for form in forms:

        def counting(*given, _form=form, _method=getattr(*form), **named):  # noqa: B008
            calls[_form] += 1
            return _method(*given, **named)

        monkeypatch.setattr(*form, counting)
    return calls


@pytest.mark.slow
def test_random_jobs_match_sequential_reference(is_compiled, monkeypatch):
    forms = FORMS + COMPILED_FORMS * is_compiled
    calls = count_calls(monkeypatch, forms)
    refused = 0
    for seed in range(JOBS):
        draw = random.Random(seed)
        job, records = draw_job(draw), draw_records(draw)
        try:
            results = run_tasks(job, records, draw)
        except Refused:
            assert job.style.startswith("filled"), (seed, job)
            refused += 1
            continue
        if not job.sorts:
            results = in_order(results, key=lambda pair: pair[0])
        assert repr(results) == repr(plain_loop(job, records)), (seed, job)
    assert refused < JOBS / 50
    assert [form for form in forms if not calls[form]] == []
