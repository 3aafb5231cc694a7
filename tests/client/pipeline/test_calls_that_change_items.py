"""A step with call limits fails if it loses changes to its items, or if its results change."""

import functools
import re
import uuid
from collections import deque
from dataclasses import dataclass, field
from datetime import date
from types import SimpleNamespace

import numpy
import pytest

from map_reduce import Cache, Options, ServerInterface
from map_reduce.errors import MapError
from map_reduce.execution.calls.item_changes import has_changed, outline_item

ROWS = [{"id": number, "tags": ["b", "a", str(number)]} for number in range(6)]


def mark(row):
    if row["id"] == 4:
        row["language"] = "en"
    return True


def mark_again(row):
    return mark(row)


async def mark_async(row):
    return mark(row)


def sort_tags(tags):
    tags.sort()
    return len(tags)


def sort_all_tags(ids, tags):
    return [*map(sort_tags, tags)]


def has_tags(row):
    return bool(sorted(row["tags"]))


CHANGING_STEPS = {
    "filter(mark)": lambda rows: rows.filter(mark, retry=1),
    "filter(mark_async)": lambda rows: rows.filter(mark_async),
    "filter(mark_again)": lambda rows: rows.filter(mark_again, dedupe=True),
    "with_column(sort_tags)": lambda rows: rows.with_column("n", sort_tags, "tags"),
    "with_column(sort_all_tags)": lambda rows: rows.with_column(
        "n", sort_all_tags, "id", "tags", batch_size=4, dedupe=True
    ),
}


def test_filter_that_changes_its_row_fails_before_further_calls(tmp_path):
    log = tmp_path / "log"

    def log_and_mark(row):
        with log.open("a") as file:
            file.write(f"{row['id']}\n")
        return mark(row)

    with ServerInterface("embedded", slots=1, quiet=True) as server:
        rows = server.read([{"id": n} for n in range(50)], options=Options(on_bad_record="skip"))
        with pytest.raises(MapError, match="return the changed item"):
            rows.filter(log_and_mark, retry=3).collect()
    assert log.read_text().split() == [*"01234"]


def test_default_does_not_hide_lost_change(read):
    with pytest.raises(MapError, match="changes its argument"):
        read(ROWS).with_column("n", sort_tags, "tags", default=None).collect()


@pytest.mark.long
@pytest.mark.parametrize("name", CHANGING_STEPS)
def test_cached_run_fails_only_if_its_later_steps_see_the_change(read, name):
    options = Options(cache=Cache(values=uuid.uuid4().hex))
    for rows in ROWS, ROWS, ROWS[::-1]:
        changed = CHANGING_STEPS[name](read(rows, options=options))
        assert changed.count() == len(ROWS)
        assert changed.select("id").collect() == [{"id": row["id"]} for row in rows]
        with pytest.raises(MapError, match=rf"{re.escape(name)}.* changes its argument"):
            changed.collect()


@pytest.mark.long
@pytest.mark.parametrize("seed", [None, 1])
@pytest.mark.parametrize("name", CHANGING_STEPS)
@pytest.mark.parametrize(
    "run",
    [
        lambda rows: rows.take(6),
        lambda rows: rows.drop("id").collect(),
        lambda rows: rows.map(repr).count(),
        lambda rows: rows.select(text=repr).collect(),
        lambda rows: rows.select("id").join(rows, "id").collect(),
    ],
)
def test_change_that_later_steps_can_see_fails(read, name, run, seed):
    with pytest.raises(MapError, match="changes its argument"):
        run(CHANGING_STEPS[name](read(ROWS, options=Options(seed=seed))))


@pytest.mark.long
@pytest.mark.parametrize(
    ("run", "expected"),
    [
        (lambda rows: rows.filter(has_tags, retry=1).collect(), ROWS),
        (lambda rows: rows.map(mark, default=None).collect(), [True] * 6),
        (
            lambda rows: rows.filter(lambda row: mark(row) and row["id"] < 4, retry=1).collect(),
            ROWS[:4],
        ),
        (
            lambda rows: rows.with_column("tags", sort_all_tags, "id", "tags", batch_size=4).take(
                1
            ),
            [{"id": 0, "tags": 3}],
        ),
        (
            lambda rows: rows.with_column("n", sort_tags, "tags").drop("tags").collect(),
            [{"id": number, "n": 3} for number in range(6)],
        ),
        (lambda rows: rows.with_column("n", sort_tags, "tags").count_by("n").collect(), [(3, 6)]),
        (
            lambda rows: rows.with_column(
                "n", lambda ids: [ids.pop(0) for _ in ids[:]], "id", batch_size=4
            ).collect(),
            [row | {"n": row["id"]} for row in ROWS],
        ),
    ],
)
def test_step_that_loses_no_visible_change_succeeds(read, run, expected):
    assert run(read(ROWS)) == expected


@pytest.mark.parametrize("limits", [{"retry": 1}, {"concurrency": 1}])
def test_function_that_reuses_its_result_fails(read, limits):
    buffer = []

    def fill(number):
        buffer[:] = [number]
        return number, buffer

    with pytest.raises(MapError, match=r"map\(fill\).* changes an object after returning it"):
        read(range(4), options=Options(on_bad_record="skip")).map(fill, **limits).collect()


def test_function_can_return_an_unchanged_shared_object(read):
    shared = {"label": ["a"]}
    assert read(range(4)).map(lambda _: shared, retry=1).collect() == [shared] * 4


@dataclass
class Ticket:
    text: str = "a b"
    notes: list = field(default_factory=list)

    @functools.cached_property
    def words(self):
        return self.text.split()


@dataclass(slots=True)
class Point:
    x: int = 0


def make_item():
    item = {
        "ticket": Ticket(),
        "pair": (Point(), {1}, deque([1]), SimpleNamespace(a=1)),
        "array": numpy.zeros(3),
        "dates": numpy.array(["2020-01-01"], "datetime64[D]"),
        "day": date(2020, 1, 1),
        "text": "long text " * 5,
        "missing": float("nan"),
    }
    item["cycle"] = item
    return item


@pytest.mark.parametrize(
    ("statement", "is_change"),
    [
        ("item['new'] = None", True),
        ("item['text'] += '!'", True),
        ("item['other'] = item.pop('day')", True),
        ("item['day'] = item['day'].replace(day=2)", True),
        ("item['ticket'].language = 'en'", True),
        ("item['ticket'].notes.append(1)", True),
        ("item['pair'][0].x = 0.0", True),
        ("item['pair'][1].add(2)", True),
        ("item['pair'][2].clear()", True),
        ("item['pair'][3].a = 2", True),
        ("item['array'][2] = 1", True),
        ("item['text'] = item['text'].lower()", False),
        ("item['ticket'].notes = []", False),
        ("item['ticket'].words", False),
        ("item['ticket']._memo = 1", False),
        ("vars(item['ticket']), repr(item)", False),
    ],
)
def test_only_real_changes_are_detected(statement, is_change):
    item = make_item()
    before = outline_item(item)
    exec(statement)
    assert has_changed(item, before) == is_change


def test_change_at_the_end_of_a_large_cyclic_item_is_found():
    item = {"rows": [{"number": number} for number in range(3000)], "data": bytearray(1 << 20)}
    item["self"] = item
    before = outline_item(item)
    assert not has_changed(item, before)
    item["rows"][-1]["number"] = -1
    assert has_changed(item, before)
    before = outline_item(item)
    item["data"][-1] = 1
    assert has_changed(item, before)
